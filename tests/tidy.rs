//! Checks that the sources follow our rules: the direction of `use` between modules, no I/O in the
//! engine, no unfinished code, valid links, and the length of files.

use std::fs;
use std::path::{Path, PathBuf};

/// Longer files probably contain more than one subject.
const LINES_MAX: usize = 630;
/// The same for a file that has only tests.
const TEST_LINES_MAX: usize = 700;

/// Longer functions do not fit on a screen. In these folders there are none.
const FUNCTION_LINES_MAX: usize = 70;
const SHORT_FUNCTIONS: &[&str] = &["src/engine/", "src/node/", "src/storage/"];

/// Files that may be longer, with the reason.
const LONG: &[(&str, &str)] = &[(
    "src/watch/hub/tests/model.rs",
    "the model of the hub, its shards and its clients belongs together",
)];

/// The modules of `src/` in layers, from bottom to top. A module uses only modules of its own and
/// of lower layers.
const LAYERS: &[&[&str]] = &[
    &["config", "keys", "metrics", "release", "sizes"],
    &["redo"],
    &["mvcc", "lease", "auth", "watch", "cluster"],
    &["lane"],
    &["checkpoint", "order", "txn", "route"],
    &["backup", "control", "request"],
    &["replay", "shard"],
    &["engine"],
    // From here on with I/O.
    &["dns", "runtime", "turns"],
    &["tls"],
    &["api", "client", "follow"],
    &["front", "peer"],
    &["node", "storage"],
    &["ctl"],
];

/// Exceptions to this rule, with the reason.
const EXCEPTIONS: &[(&str, &str, &str)] = &[
    ("src/follow/copy.rs", "storage", "makes the data directory of a member at its first start"),
    ("src/follow/error.rs", "node", "an error at that time ends the member"),
];

/// Layers without I/O, threads and clocks.
const PURE_LAYERS: std::ops::RangeInclusive<usize> = 1..=7;

fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
}

/// All files with this extension, with their paths relative to the root.
fn files(extension: &str) -> Vec<(String, String)> {
    let mut found = Vec::new();
    let mut folders = vec![root().to_path_buf()];
    while let Some(folder) = folders.pop() {
        let mut entries: Vec<PathBuf> = fs::read_dir(&folder)
            .expect("a folder")
            .map(|entry| entry.expect("an entry").path())
            .collect();
        entries.sort();
        for path in entries {
            let name = path.file_name().expect("a name").to_string_lossy().into_owned();
            if path.is_dir() {
                if name != "target" && name != ".git" && !name.ends_with(".etcd") {
                    folders.push(path);
                }
            } else if path.extension().is_some_and(|e| e == extension) {
                let text = fs::read_to_string(&path).expect("text");
                let short = path.strip_prefix(root()).expect("below the root");
                found.push((short.to_string_lossy().into_owned(), text));
            }
        }
    }
    assert!(!found.is_empty(), "no .{extension} file at all");
    found
}

/// The files that are compiled only for tests: `#[cfg(test)] mod name;` in their parent module.
fn test_only_files(files: &[(String, String)]) -> Vec<String> {
    let mut found = Vec::new();
    for (path, text) in files {
        let folder = match path.strip_suffix("/mod.rs").or(path.strip_suffix("/lib.rs")) {
            Some(folder) => folder.to_owned(),
            None => path.trim_end_matches(".rs").to_owned(),
        };
        let mut lines = text.lines().peekable();
        while let Some(line) = lines.next() {
            let next = lines.peek().copied().unwrap_or_default().trim().trim_start_matches("pub ");
            let name = next.strip_prefix("mod ").and_then(|rest| rest.strip_suffix(';'));
            if let Some(name) = name.filter(|_| line.trim() == "#[cfg(test)]") {
                found.extend([format!("{folder}/{name}.rs"), format!("{folder}/{name}/mod.rs")]);
            }
        }
    }
    found
}

/// All Rust files, as [`code`] returns them.
fn all_code() -> Vec<(String, Vec<String>)> {
    let files = files("rs");
    let tests = test_only_files(&files);
    let shown = |(path, text): &(String, String)| {
        let lines = if tests.contains(path) { Vec::new() } else { code(path, text) };
        (path.clone(), lines)
    };
    files.iter().map(shown).collect()
}

/// The lines of a Rust file, without tests, comments and the content of strings.
fn code(path: &str, text: &str) -> Vec<String> {
    if path.ends_with("/tests.rs")
        || path.contains("/tests/")
        || path.starts_with("tests/")
        || path.starts_with("benches/")
    {
        return Vec::new();
    }
    let mut lines = Vec::new();
    let mut skipping: Option<usize> = None;
    let mut armed = false;
    for line in text.lines() {
        let indent = line.len() - line.trim_start().len();
        if let Some(depth) = skipping {
            if indent <= depth && line.trim_start().starts_with('}') {
                skipping = None;
            }
            lines.push(String::new());
            continue;
        }
        if line.trim() == "#[cfg(test)]" {
            armed = true;
        } else if armed && !line.trim_start().starts_with("#[") {
            armed = false;
            if line.trim_end().ends_with('{') {
                skipping = Some(indent);
                lines.push(String::new());
                continue;
            }
        }
        lines.push(without_comment_and_text(line));
    }
    lines
}

/// Removes the content of strings and the comment.
fn without_comment_and_text(line: &str) -> String {
    let mut out = String::new();
    let mut chars = line.chars().peekable();
    let mut quoted = false;
    while let Some(c) = chars.next() {
        match c {
            '\\' if quoted => {
                chars.next();
            }
            '"' => quoted = !quoted,
            _ if quoted => {}
            '/' if chars.peek() == Some(&'/') => break,
            // A double quote as a character literal.
            '\'' if chars.peek() == Some(&'"') => {
                chars.next();
            }
            c => out.push(c),
        }
    }
    out
}

/// The module of a file in `src/`, with its layer.
fn module(path: &str) -> Option<(usize, &str)> {
    let name = path.strip_prefix("src/")?;
    let name = name.split('/').next()?.trim_end_matches(".rs");
    let layer = LAYERS.iter().position(|modules| modules.contains(&name))?;
    Some((layer, name))
}

fn fail_if_any(wrong: &[String]) {
    assert!(wrong.is_empty(), "\n{}", wrong.join("\n"));
}

#[test]
fn every_module_has_a_layer() {
    let mut wrong = Vec::new();
    for (path, _) in files("rs") {
        let is_root = ["src/lib.rs", "src/main.rs"].contains(&path.as_str())
            || path.starts_with("src/bin/")
            || path.starts_with("src/sim/");
        if path.starts_with("src/") && !is_root && module(&path).is_none() {
            wrong.push(format!("{path}: its module is in no layer"));
        }
    }
    fail_if_any(&wrong);
}

#[test]
fn modules_use_only_lower_layers() {
    let mut wrong = Vec::new();
    for (path, code) in all_code() {
        let Some((layer, _)) = module(&path) else { continue };
        for (number, line) in code.iter().enumerate() {
            for other in named_modules(line) {
                let theirs = LAYERS.iter().position(|modules| modules.contains(&other));
                let excused =
                    EXCEPTIONS.iter().any(|(file, module, _)| *file == path && *module == other);
                if theirs.is_some_and(|theirs| theirs > layer) && !excused {
                    wrong.push(format!("{path}:{}: names `{other}`, a higher layer", number + 1));
                }
            }
        }
    }
    fail_if_any(&wrong);
}

/// The modules that a line names with `crate::…`, also in grouped imports.
fn named_modules(line: &str) -> Vec<&str> {
    let mut modules = Vec::new();
    for part in line.split("crate::").skip(1) {
        if let Some(group) = part.strip_prefix('{') {
            let group = group.split('}').next().unwrap_or(group);
            modules.extend(group.split(',').map(|item| word(item.trim())));
        } else {
            modules.push(word(part));
        }
    }
    modules
}

fn word(text: &str) -> &str {
    let end = text.find(|c: char| !c.is_alphanumeric() && c != '_').unwrap_or(text.len());
    &text[..end]
}

#[test]
fn the_engine_does_no_io() {
    const FORBIDDEN: &[&str] = &[
        "async ",
        ".await",
        "glommio",
        "hyper",
        "tokio",
        "std::fs",
        "std::net",
        "std::thread",
        "std::process",
        "std::env",
        "Instant::now",
        "SystemTime",
        "std::time::Instant",
        "rand::",
        "getrandom",
        "RandomState",
        "println!",
        "eprintln!",
    ];
    let mut wrong = Vec::new();
    for (path, code) in all_code() {
        if !module(&path).is_some_and(|(layer, _)| PURE_LAYERS.contains(&layer)) {
            continue;
        }
        for (number, line) in code.iter().enumerate() {
            for call in FORBIDDEN.iter().filter(|call| has_word(line, call)) {
                wrong.push(format!("{path}:{}: `{call}` in a layer without I/O", number + 1));
            }
        }
    }
    fail_if_any(&wrong);
}

#[test]
fn only_the_runtime_names_the_executors() {
    let mut wrong = Vec::new();
    for (path, code) in all_code() {
        // The client of coredctl. A member uses it before it has executors, and in the thread that follows a cluster.
        let is_client =
            ["src/ctl/", "src/client/", "src/follow/"].iter().any(|at| path.starts_with(at));
        let outside = is_client || path.starts_with("src/bin/");
        if !path.starts_with("src/") || path.starts_with("src/runtime/") || outside {
            continue;
        }
        for (number, line) in code.iter().enumerate() {
            for name in ["glommio", "tokio"].iter().filter(|name| has_word(line, name)) {
                wrong.push(format!("{path}:{}: `{name}` outside of src/runtime", number + 1));
            }
        }
    }
    fail_if_any(&wrong);
}

/// Whether the line contains `part` and the word ends there.
fn has_word(line: &str, part: &str) -> bool {
    let open = part.ends_with(|c: char| c.is_alphanumeric());
    line.match_indices(part).any(|(at, _)| {
        let next = line[at + part.len()..].chars().next();
        !open || !next.is_some_and(|c| c.is_alphanumeric() || c == '_')
    })
}

#[test]
fn no_unfinished_code() {
    // Assembled here, so that this file does not contain the words.
    let calls: Vec<String> = ["todo", "unimplemented", "dbg"]
        .iter()
        .map(|name| format!("{name}!"))
        .chain([".unwrap()".to_owned()])
        .collect();
    let words: Vec<String> = [("TO", "DO"), ("FIX", "ME"), ("XX", "X"), ("HA", "CK")]
        .iter()
        .map(|(a, b)| format!("{a}{b}"))
        .collect();
    let mut wrong = Vec::new();
    for (path, code) in all_code() {
        for (number, line) in code.iter().enumerate() {
            for call in calls.iter().filter(|call| line.contains(*call)) {
                wrong.push(format!("{path}:{}: {call} (say what was expected)", number + 1));
            }
        }
    }
    for (path, text) in files("rs") {
        for (number, line) in text.lines().enumerate() {
            for banned in words.iter().filter(|banned| line.contains(*banned)) {
                wrong.push(format!("{path}:{}: {banned} in a comment", number + 1));
            }
        }
    }
    fail_if_any(&wrong);
}

#[test]
fn every_file_begins_with_a_description() {
    let mut wrong = Vec::new();
    for (path, text) in files("rs") {
        let tests = path.ends_with("/tests.rs") || path.contains("/tests/");
        if !tests && !text.trim_start().starts_with("//!") {
            wrong.push(format!("{path}: does not begin with a description"));
        }
    }
    fail_if_any(&wrong);
}

#[test]
fn files_are_not_too_long() {
    let mut wrong = Vec::new();
    for (path, text) in files("rs") {
        let lines = text.lines().count();
        let most = if path.contains("tests") { TEST_LINES_MAX } else { LINES_MAX };
        let allowed = LONG.iter().any(|(long, _)| *long == path);
        if lines > most && !allowed {
            wrong.push(format!("{path}: {lines} lines, more than {most}"));
        } else if lines <= most && allowed {
            wrong.push(format!("{path}: {lines} lines; it needs no exception any more"));
        }
    }
    for (long, reason) in LONG {
        assert!(root().join(long).is_file(), "{long} ({reason}) is gone");
    }
    fail_if_any(&wrong);
}

#[test]
fn functions_are_not_too_long() {
    let mut wrong = Vec::new();
    for (path, code) in all_code() {
        if !SHORT_FUNCTIONS.iter().any(|folder| path.starts_with(folder)) {
            continue;
        }
        for (number, line) in code.iter().enumerate().filter(|(_, line)| has_word(line, "fn ")) {
            let indent = line.len() - line.trim_start().len();
            let ends = |line: &&String| line.len() > indent && line[indent..].starts_with('}');
            let lines = code[number..].iter().position(|line| ends(&line)).unwrap_or(0) + 1;
            if lines > FUNCTION_LINES_MAX && !line.trim_end().ends_with(';') {
                wrong.push(format!("{path}:{}: {lines} lines", number + 1));
            }
        }
    }
    fail_if_any(&wrong);
}

#[test]
fn unsafe_code_has_a_safety_comment() {
    let mut wrong = Vec::new();
    for (path, text) in files("rs") {
        let lines: Vec<&str> = text.lines().collect();
        for (number, line) in code(&path, &text).iter().enumerate() {
            let block = line.contains("unsafe {") || line.contains("unsafe impl");
            let above =
                lines[number.saturating_sub(6)..=number].iter().any(|l| l.contains("SAFETY:"));
            if block && !above {
                wrong.push(format!("{path}:{}: unsafe without SAFETY", number + 1));
            }
        }
    }
    fail_if_any(&wrong);
}

#[test]
fn links_are_valid() {
    let mut wrong = Vec::new();
    for (path, text) in files("md") {
        let folder = root().join(&path).parent().expect("a folder").to_path_buf();
        for link in links(&text) {
            let target = link.split('#').next().unwrap_or_default();
            if target.is_empty() || target.contains("://") || target.starts_with("mailto:") {
                continue;
            }
            if !folder.join(target).exists() {
                wrong.push(format!("{path}: {link} does not exist"));
            }
        }
    }
    fail_if_any(&wrong);
}

/// The targets of `[text](target)` outside of code blocks.
fn links(text: &str) -> Vec<String> {
    let mut found = Vec::new();
    let mut fenced = false;
    for line in text.lines() {
        if line.trim_start().starts_with("```") {
            fenced = !fenced;
        }
        if fenced {
            continue;
        }
        for part in line.split("](").skip(1) {
            if let Some(end) = part.find(')') {
                found.push(part[..end].to_owned());
            }
        }
    }
    found
}

#[test]
fn tests_that_are_named_as_proof_exist() {
    let page = fs::read_to_string(root().join("docs/proof.md")).expect("a page");
    let is_test = |word: &&str| {
        word.matches('_').count() > 2 && word.chars().all(|c| c == '_' || c.is_ascii_lowercase())
    };
    let named: Vec<&str> = page.split('`').filter(is_test).collect();
    assert!(named.len() > 10, "found only {named:?}");
    let sources = files("rs");
    let is_missing = |name: &&&str| {
        let function = format!("fn {name}()");
        !sources.iter().any(|(_, text)| text.contains(&function))
    };
    let wrong: Vec<String> =
        named.iter().filter(is_missing).map(|name| format!("no test {name}")).collect();
    fail_if_any(&wrong);
}

#[test]
fn tests_that_need_an_etcd_run_in_ci() {
    let script = fs::read_to_string(root().join(".ci/run")).expect("a script");
    let mut wrong = Vec::new();
    for (path, text) in files("rs") {
        if text.lines().any(|line| line == r#"#[ignore = "needs an etcd"]"#) {
            let name = path.split(['/', '.']).nth(1).expect("a file in tests/");
            let flag = format!("--test {name} ");
            if !script.lines().any(|line| line.contains(&flag) && line.contains("--ignored")) {
                wrong.push(format!("{path}: .ci/run has no `{flag}-- --ignored`"));
            }
        }
    }
    fail_if_any(&wrong);
}

#[test]
fn dependencies_have_comments() {
    let mut wrong = Vec::new();
    for manifest in ["Cargo.toml", "proto/Cargo.toml", "wal/Cargo.toml", "loadgen/Cargo.toml"] {
        let text = fs::read_to_string(root().join(manifest)).expect("a manifest");
        let (mut inside, mut commented) = (false, false);
        for line in text.lines() {
            if line.starts_with('[') {
                inside = line == "[dependencies]";
            } else if inside && line.starts_with('#') {
                commented = true;
                continue;
            } else if inside
                && line.contains('=')
                && !line.starts_with(' ')
                && !commented
                && !line.contains('#')
            {
                wrong.push(format!("{manifest}: {line}: no comment says what it is for"));
            }
            // One comment may cover several lines below it.
            commented = commented && !line.is_empty();
        }
    }
    fail_if_any(&wrong);
}
