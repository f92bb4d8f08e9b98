//! Keeps each term to one meaning. A comment defines a term by setting it in italics. If a second
//! file defines the same term, the two definitions drift apart, and a reader who has learned one
//! misreads the other module.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;

use super::{fail_if_any, files, links, root};

#[test]
fn a_term_is_defined_in_one_file() {
    let mut wrong = Vec::new();
    for (term, paths) in definitions().iter().filter(|(_, paths)| paths.len() > 1) {
        wrong.push(format!(
            "`{term}` is in italics in {paths:?}. For another meaning, choose another word. For \
             the same meaning, keep one definition, and add the term to docs/glossary.md"
        ));
    }
    fail_if_any(&wrong);
}

/// Whoever defines a word of the glossary in a comment is thus sent to its entry.
#[test]
fn the_glossary_has_one_entry_per_term_which_links_to_its_definition() {
    let glossary = fs::read_to_string(root().join("docs/glossary.md")).expect("a page");
    let definitions = definitions();
    let mut seen = BTreeSet::new();
    let mut wrong = Vec::new();
    for entry in glossary.lines().filter_map(|line| line.strip_prefix("| ")) {
        let (term, rest) = entry.split_once(" | ").expect("several columns");
        if term == "term" {
            continue;
        }
        if !seen.insert(singular(term)) {
            wrong.push(format!("docs/glossary.md: `{term}` has two entries"));
        }
        let links = links(rest);
        if links.is_empty() {
            wrong.push(format!("docs/glossary.md: `{term}` has no link"));
        }
        for path in definitions.get(&singular(term)).into_iter().flatten() {
            if !links.contains(&format!("../{path}")) {
                wrong.push(format!(
                    "{path} defines `{term}`. If it means the same as in docs/glossary.md, link \
                     the entry to this file. Otherwise choose another word"
                ));
            }
        }
    }
    assert!(seen.len() > 50, "found only {seen:?}");
    fail_if_any(&wrong);
}

#[test]
fn only_italics_in_the_prose_of_comments_define_terms() {
    let text =
        "//! A *large\n//! revision* has **many** *Parts*: `*a* b`, 2 * 3 * 4.\nlet c = *d*e;";
    assert_eq!(terms_in(text), ["large revision", "part"]);
}

/// Each term that comments define, with the files that do.
fn definitions() -> BTreeMap<String, BTreeSet<String>> {
    let mut found: BTreeMap<_, BTreeSet<_>> = BTreeMap::new();
    for (path, text) in files("rs") {
        for term in terms_in(&text) {
            found.entry(term).or_default().insert(path.clone());
        }
    }
    found
}

/// The terms in italics in the comments of a Rust file. A term may span two lines.
fn terms_in(text: &str) -> Vec<String> {
    let comments = text.lines().filter_map(|line| line.trim_start().strip_prefix("//"));
    let lines: Vec<&str> = comments.map(|it| it.trim_start_matches(['/', '!']).trim()).collect();
    // Every second piece between backticks is code.
    let prose: String = lines.join(" ").split('`').step_by(2).collect();
    let prose = prose.replace("**", "");
    let pieces: Vec<&str> = prose.split('*').collect();
    let mut terms = Vec::new();
    for window in pieces.windows(3) {
        let [before, term, after] = window else { unreachable!("a window has three pieces") };
        if !before.ends_with(char::is_alphanumeric)
            && !after.starts_with(char::is_alphanumeric)
            && term.starts_with(char::is_alphabetic)
            && term.ends_with(char::is_alphabetic)
            && term.chars().all(|c| c.is_alphabetic() || " -".contains(c))
        {
            terms.push(singular(term));
        }
    }
    terms
}

/// The form in which terms are compared: lower case, and without a final `s`.
fn singular(term: &str) -> String {
    let term = term.to_lowercase();
    term.strip_suffix('s').unwrap_or(&term).to_owned()
}
