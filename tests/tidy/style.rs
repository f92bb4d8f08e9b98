//! The rules of style in CONTRIBUTING.md for which clippy has no lint.

use super::{all_code, fail_if_any, files, root};

/// Words that hide the technical term, each with that term. `*` matches any suffix.
const VAGUE_WORDS: &[(&str, &str)] = &[
    ("answer*", "response, reply, respond"),
    ("unanswered", "pending"),
    ("refus*", "reject"),
    ("newest", "latest"),
    ("damag*", "corrupt"),
    ("undamaged", "intact"),
    ("for good", "permanently"),
    ("stand still", "stall"),
    ("stands still", "stalls"),
    ("stood still", "stalled"),
    ("at once", "immediately, concurrently, atomically"),
];

/// Established terms that contain one of those words: from sockets, HTTP/2 and DNS.
const ESTABLISHED_TERMS: &[&str] = &[
    "connection refused",
    "connection was refused",
    "refused connection",
    "refused stream",
    "answer section",
];

/// The README makes the case and starts a server. Everything else belongs in `docs/`, which has no
/// such limit.
const README_WORDS_MAX: usize = 900;

/// Names that others depend on: JSON keys, and a field of `simple_dns`.
const FIXED_NAMES: &[&str] =
    &["\"answer_bytes\"", "\"refusals\"", "\"refused\"", "\"unanswered\"", ".answers."];

#[test]
fn code_and_documents_use_the_technical_terms() {
    let mut wrong = Vec::new();
    let all = files("rs").into_iter().chain(files("md"));
    for (path, text) in all.filter(|(path, _)| path != file!()) {
        for (number, line) in text.lines().enumerate() {
            let remove = |text: String, allowed: &&str| text.replace(allowed, " ");
            let line = FIXED_NAMES.iter().fold(line.to_owned(), remove);
            let words = ESTABLISHED_TERMS.iter().fold(words(&line), remove);
            for (vague, term) in VAGUE_WORDS {
                let pattern = format!(" {vague} ");
                if words.contains(pattern.trim_end_matches("* ")) {
                    wrong.push(format!("{path}:{}: `{vague}`; write: {term}", number + 1));
                }
            }
        }
    }
    fail_if_any(&wrong);
}

/// The line's words in lower case, with a space on both sides of each. Splits identifiers too.
fn words(line: &str) -> String {
    let (mut words, mut previous) = (String::from(" "), ' ');
    for c in line.chars() {
        if previous.is_lowercase() && c.is_uppercase() {
            words.push(' ');
        }
        words.push(if c.is_alphabetic() { c.to_ascii_lowercase() } else { ' ' });
        previous = c;
    }
    words + " "
}

#[test]
fn the_readme_is_short() {
    let readme = std::fs::read_to_string(root().join("README.md")).expect("a page");
    let words = readme.split_whitespace().count();
    assert!(words <= README_WORDS_MAX, "README.md has {words} words");
}

#[test]
fn a_statement_assigns_one_value() {
    let mut wrong = Vec::new();
    for (path, code) in all_code() {
        for (number, line) in code.iter().enumerate() {
            if !line.trim_start().trim_start_matches("let ").starts_with('(') {
                continue;
            }
            let lines: Vec<&str> = code[number..].iter().take(20).map(|it| it.trim()).collect();
            if assigns_a_tuple_literal(&lines.join(" ")) {
                wrong.push(format!("{path}:{}: `(a, b) = (x, y)`", number + 1));
            }
        }
    }
    fail_if_any(&wrong);
}

fn assigns_a_tuple_literal(statement: &str) -> bool {
    let Some(rest) = after_parentheses(statement.trim_start_matches("let ")) else { return false };
    let Some(value) = rest.strip_prefix(" = ") else { return false };
    after_parentheses(value).is_some_and(|rest| rest.starts_with(';'))
}

/// What follows the parenthesis that closes the one with which `text` starts.
fn after_parentheses(text: &str) -> Option<&str> {
    let mut depth = 1;
    let inside = text.strip_prefix('(')?;
    for (at, c) in inside.char_indices() {
        depth += i32::from(c == '(') - i32::from(c == ')');
        if depth == 0 {
            return Some(&inside[at + 1..]);
        }
    }
    None
}

/// A closure that ignores its argument does not filter the data: it is an `if` in disguise.
#[test]
fn no_condition_is_hidden_in_a_filter() {
    let mut wrong = Vec::new();
    for (path, code) in all_code() {
        for (number, line) in code.iter().enumerate() {
            if line.contains(".filter(|_|") {
                wrong.push(format!("{path}:{}: `.filter(|_| ..)`; use `if`", number + 1));
            }
        }
    }
    fail_if_any(&wrong);
}
