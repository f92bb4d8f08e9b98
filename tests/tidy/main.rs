//! Checks the rules that Cargo cannot enforce: the order of modules within `store` and `engine`, no
//! I/O in those crates, no unfinished code, standard terms, valid links, size limits, and tests that
//! do not depend on the machine's speed.

mod imports;
mod profiles;
mod style;
mod terms;

use std::fs;
use std::path::{Path, PathBuf};

/// Longer files probably contain more than one subject.
const LINES_MAX: usize = 630;
/// The same for a file that has only tests.
const TEST_LINES_MAX: usize = 700;

/// Longer functions do not fit on a screen. The limit applies below these paths.
const FUNCTION_LINES_MAX: usize = 70;
const SHORT_FUNCTIONS: &[&str] = &["crates/engine/src/engine/", "crates/disk/src/", "src/"];

/// Files that may be longer, with the reason.
const LONG: &[(&str, &str)] = &[(
    "crates/store/src/watch/hub/tests/model.rs",
    "the model of the hub, its shards and its clients belongs together",
)];

/// Directories, each with its path in Rust and its modules from bottom to top. A module may use
/// only those before it, and must name them: a re-export from the parent could hide a cycle.
const MODULE_ORDER: &[(&str, &str, &str)] = &[
    (
        "crates/store/src/",
        "crate::",
        // `fields`, `variants` and `written_as` are `redo`'s macros, which Rust exports at the
        // root.
        "probe pool types moved limits work format_version fields variants written_as tenants standby redo \
         cluster auth mvcc lease txn watch message_fields",
    ),
    (
        "crates/api/src/",
        "crate::",
        // The names before `status` are defined in `lib.rs`.
        "ETCD_CLUSTER_VERSION ProfileFormat ProfileFuture BoxFuture Sleep Settings SignedToken Caller Api encode decode \
         decode_streamed single_request status handover stream wire validate upstream trace shares \
         request_queue corruption auth call ranges Response services http methods admission",
    ),
    (
        "crates/engine/src/",
        "crate::",
        "lane timeouts memory order request route checkpoint_format control_state shard replay engine codec",
    ),
    (
        "crates/engine/src/engine/",
        "crate::engine::",
        "peer_message stats message turn core requests reads watches operations forwarding \
         confirmation members control reports moves transfer log_writer epoch checkpoint \
         coordinator Engine dispatch health progress",
    ),
];

/// The crates without I/O, threads, clocks or randomness.
const DETERMINISTIC: &[&str] = &["crates/store/", "crates/engine/"];

/// All that those crates may depend on. None of these does I/O.
const DETERMINISTIC_DEPENDENCIES: &str = "bytes cored-proto cored-store crc32c elsa foldhash imbl parking_lot prost quick_cache raft rkyv sha1 slog thiserror twox-hash";

/// Each executor, and the paths that may name it. The rest of the server uses `cored_net::runtime`,
/// so that it runs on both.
const EXECUTORS: &[(&str, &[&str])] = &[
    ("glommio", &["crates/net/src/runtime/"]),
    (
        "tokio",
        &[
            "crates/net/src/runtime/",
            // Only its semaphore, which works on any executor.
            "crates/api/src/shares/mod.rs",
            // Clients, which run on their own threads.
            "crates/client/",
            "crates/ctl/",
            "crates/http2/src/client.rs",
            "crates/net/src/testing/mod.rs",
            "examples/",
            "loadgen/",
            // The standby's replicator, which is also a client, and the channel to it.
            "src/standby/",
            "crates/api/src/upstream.rs",
        ],
    ),
];

/// How a test would sleep for an event or assert a time. `cored_net::testing::wait` has the
/// alternatives.
const CLOCK_USES: &[&str] = &[
    "sleep(",
    "sleep_until(",
    ".elapsed()",
    "Instant::now() <",
    "Instant::now() >",
    "Instant::now() -",
    "< Instant::now()",
    "> Instant::now()",
    "Instant::now().duration_since",
];

/// Test code that may use the clock directly.
const CLOCK_USERS: &[&str] = &[
    // A fake source, which implements the clock.
    "crates/follow/src/feed/tests.rs",
    // The tests of `sleep` itself.
    "crates/net/src/runtime/tests.rs",
    // A fake server that limits its rate.
    "loadgen/src/fake.rs",
];

/// Nobody writes their files by hand.
const SKIPPED_DIRECTORIES: &[&str] = &[".git", "generated", "target"];

fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
}

/// All files with this extension, with their paths relative to the root.
fn files(extension: &str) -> Vec<(String, String)> {
    let mut found = Vec::new();
    let mut directories = vec![root().to_path_buf()];
    while let Some(directory) = directories.pop() {
        let mut entries: Vec<PathBuf> = fs::read_dir(&directory)
            .expect("a directory")
            .map(|entry| entry.expect("an entry").path())
            .collect();
        entries.sort();
        for path in entries {
            let name = path.file_name().expect("a name").to_string_lossy().into_owned();
            if path.is_dir() {
                if !SKIPPED_DIRECTORIES.contains(&name.as_str()) && !name.ends_with(".etcd") {
                    directories.push(path);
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
        let directory = match path.strip_suffix("/mod.rs").or(path.strip_suffix("/lib.rs")) {
            Some(directory) => directory.to_owned(),
            None => path.trim_end_matches(".rs").to_owned(),
        };
        let mut lines = text.lines().peekable();
        while let Some(line) = lines.next() {
            let next = lines.peek().copied().unwrap_or_default().trim().trim_start_matches("pub ");
            let name = next.strip_prefix("mod ").and_then(|rest| rest.strip_suffix(';'));
            if let Some(name) = name.filter(|_| line.trim() == "#[cfg(test)]") {
                found.extend([
                    format!("{directory}/{name}.rs"),
                    format!("{directory}/{name}/mod.rs"),
                ]);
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

fn is_below(path: &str, prefixes: &[&str]) -> bool {
    prefixes.iter().any(|prefix| path.starts_with(prefix))
}

fn fail_if_any(wrong: &[String]) {
    assert!(wrong.is_empty(), "\n{}", wrong.join("\n"));
}

#[test]
fn modules_use_only_the_modules_below_them() {
    let mut wrong = Vec::new();
    for (path, code) in all_code().iter().filter(|(_, code)| !code.is_empty()) {
        for (directory, parent, order) in MODULE_ORDER {
            let Some(file) = path.strip_prefix(directory) else { continue };
            if ["lib.rs", "mod.rs"].contains(&file) {
                continue;
            }
            let order: Vec<&str> = order.split_whitespace().collect();
            let Some(rank) = order.iter().position(|module| *module == word(file)) else {
                wrong.push(format!("{path}: its module is missing from MODULE_ORDER"));
                continue;
            };
            let supers = "super::".repeat(file.trim_end_matches("/mod.rs").split('/').count());
            // In an inline module, `super` is the file itself.
            let code = code.join("\n").replace("    use super::", "");
            for name in [*parent, &supers].iter().flat_map(|prefix| names_after(&code, prefix)) {
                if name != "super" && !order[..=rank].contains(&name) {
                    wrong.push(format!("{path}: `{parent}{name}` is not a module below it"));
                }
            }
        }
    }
    fail_if_any(&wrong);
}

/// The next segment of every path that starts with `prefix`, including those in `prefix{a, b::C}`.
fn names_after<'a>(code: &'a str, prefix: &str) -> Vec<&'a str> {
    let mut names = Vec::new();
    for (at, _) in code.match_indices(prefix).filter(|(at, _)| !code[..*at].ends_with([':', '$'])) {
        let rest = &code[at + prefix.len()..];
        if !rest.starts_with('{') {
            names.push(word(rest));
            continue;
        }
        let mut depth = 0;
        for (at, c) in rest.char_indices() {
            depth += i32::from(c == '{') - i32::from(c == '}');
            match (c, depth) {
                (_, 0) => break,
                ('{' | ',', 1) => names.push(word(rest[at + 1..].trim_start())),
                _ => {}
            }
        }
    }
    names.retain(|name| !name.is_empty());
    names
}

fn word(text: &str) -> &str {
    let end = text.find(|c: char| !c.is_alphanumeric() && c != '_').unwrap_or(text.len());
    &text[..end]
}

#[test]
fn the_deterministic_crates_do_no_io() {
    const STD_MODULES: &[&str] = &["env", "fs", "net", "os", "process", "thread", "time"];
    const FORBIDDEN: &[&str] = &[
        "async ",
        ".await",
        "Instant",
        "SystemTime",
        "RandomState",
        "stdin",
        "stdout",
        "stderr",
        "print!",
        "println!",
    ];
    let mut wrong = Vec::new();
    for (path, code) in all_code().iter().filter(|(path, _)| is_below(path, DETERMINISTIC)) {
        let code = code.join(" ");
        let modules = names_after(&code, "std::").into_iter().filter(|it| STD_MODULES.contains(it));
        for name in modules.chain(FORBIDDEN.iter().copied().filter(|it| has_word(&code, it))) {
            wrong.push(format!("{path}: `{name}` in a deterministic crate"));
        }
    }
    fail_if_any(&wrong);
}

#[test]
fn the_deterministic_crates_have_no_dependency_that_does_io() {
    let mut wrong = Vec::new();
    for (path, text) in files("toml").iter().filter(|(path, _)| is_below(path, DETERMINISTIC)) {
        for (name, _) in dependencies(text, |table| !table.contains("dev-dependencies")) {
            if !DETERMINISTIC_DEPENDENCIES.split(' ').any(|allowed| allowed == name) {
                wrong.push(format!("{path}: {name} is not in DETERMINISTIC_DEPENDENCIES"));
            }
        }
    }
    fail_if_any(&wrong);
}

/// The dependencies in the selected tables of a manifest, each with whether it has a comment. One
/// comment may cover several lines below it.
fn dependencies(manifest: &str, is_selected: impl Fn(&str) -> bool) -> Vec<(&str, bool)> {
    let (mut found, mut inside, mut commented) = (Vec::new(), false, false);
    for line in manifest.lines() {
        if line.starts_with('[') {
            assert!(!line.contains("dependencies."), "{line}: use an inline table");
            inside = line.ends_with("dependencies]") && is_selected(line);
        } else if inside && line.starts_with(char::is_alphabetic) {
            let name = line.split(['.', ' ', '=']).next().unwrap_or(line);
            found.push((name, commented || line.contains('#')));
        }
        commented = line.starts_with('#') || commented && !line.is_empty();
    }
    found
}

#[test]
fn only_the_runtime_and_the_clients_name_an_executor() {
    let mut wrong = Vec::new();
    for (path, code) in all_code() {
        for (name, _) in EXECUTORS.iter().filter(|(_, allowed)| !is_below(&path, allowed)) {
            if code.iter().any(|line| has_word(line, name)) {
                wrong.push(format!("{path}: names `{name}`; use `cored_net::runtime`"));
            }
        }
    }
    fail_if_any(&wrong);
}

/// The engine does not check the member's own permit, so a handler must use its caller's.
#[test]
fn no_handler_acts_in_the_members_name() {
    let allowed = ["crates/api/src/request_queue/", "crates/api/src/services/alarm.rs"];
    let names = ["MEMBER", "Permit::from_number", "of_member", "alarm::change"];
    let mut all = all_code();
    all.retain(|(path, _)| is_below(path, &["crates/api/", "crates/frontend/"]));
    for (path, code) in all.iter().filter(|(path, _)| !is_below(path, &allowed)) {
        let found = names.iter().find(|name| code.iter().any(|line| has_word(line, name)));
        assert_eq!(found, None, "{path} uses the member's permit");
    }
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
fn only_conditions_and_exits_are_logged_as_errors() {
    let allowed = ["crates/conditions/src/list.rs", "src/main.rs"];
    for (path, code) in all_code().iter().filter(|(path, _)| !is_below(path, &allowed)) {
        assert!(
            !code.iter().any(|line| line.contains("tracing::error!")),
            "{path}: set a condition"
        );
    }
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
fn tests_neither_sleep_nor_measure_time() {
    let sources = files("rs").into_iter().zip(all_code());
    let mut wrong = Vec::new();
    for ((path, text), (_, code)) in sources {
        if path.starts_with("benches/") || is_below(&path, CLOCK_USERS) {
            continue;
        }
        // Test code is what `code` leaves out.
        let is_test = |number: &usize| code.get(*number).is_none_or(String::is_empty);
        for (number, line) in text.lines().enumerate().filter(|(number, _)| is_test(number)) {
            let line = without_comment_and_text(line);
            for found in CLOCK_USES.iter().filter(|it| line.contains(*it)) {
                wrong.push(format!("{path}:{}: `{found}`; use `testing::wait`", number + 1));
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
fn every_crate_begins_with_its_invariants_and_what_it_must_not_know() {
    let mut wrong = Vec::new();
    for (path, text) in files("rs").iter().filter(|(path, _)| path.ends_with("/src/lib.rs")) {
        let description: Vec<_> = text.lines().map_while(|line| line.strip_prefix("//!")).collect();
        let description = description.concat();
        for part in ["**Invariant", "**It must not know**"] {
            if !description.contains(part) {
                wrong.push(format!("{path}: its description has no `{part}`"));
            }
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
        if !is_below(&path, SHORT_FUNCTIONS) {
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
        let directory = root().join(&path).parent().expect("a directory").to_path_buf();
        for link in links(&text) {
            let target = link.split('#').next().unwrap_or_default();
            if target.is_empty() || target.contains("://") || target.starts_with("mailto:") {
                continue;
            }
            if !directory.join(target).exists() {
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
    let read = |path| fs::read_to_string(root().join(path)).expect("a page");
    let page = read("docs/proof.md") + &read("SECURITY.md");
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
fn every_ignored_test_belongs_to_a_suite() {
    let suites = fs::read_to_string(root().join("crates/xtask/src/suites.rs")).expect("a file");
    let steps = suites.lines().filter(|line| line.contains(" --ignored"));
    let words = steps.flat_map(|step| step.split([' ', '"']));
    // A filter is a module or several words of a name.
    let filters: Vec<&str> = words.filter(|it| it.ends_with("::") || it.contains('_')).collect();
    let mut wrong = Vec::new();
    for (path, text) in files("rs") {
        let lines: Vec<&str> = text.lines().map(str::trim).collect();
        for (number, _) in lines.iter().enumerate().filter(|(_, it)| it.starts_with("#[ignore")) {
            let (_, function) =
                lines[number + 1..].iter().find_map(|it| it.split_once("fn ")).expect("a test");
            let module = path.trim_end_matches(".rs").replace('/', "::");
            let name = format!("{module}::{}", word(function));
            if !filters.iter().any(|filter| name.contains(filter)) {
                wrong.push(format!("{name}: no suite runs it with `--ignored`"));
            }
        }
    }
    fail_if_any(&wrong);
}

#[test]
fn third_party_dependencies_have_a_reason() {
    let workspace = fs::read_to_string(root().join("Cargo.toml")).expect("a manifest");
    let shared = dependencies(&workspace, |table| table == "[workspace.dependencies]");
    let mut wrong = Vec::new();
    for (path, text) in files("toml").iter().filter(|(path, _)| path.ends_with("Cargo.toml")) {
        for (name, commented) in dependencies(text, |_| true) {
            if !commented && !shared.contains(&(name, true)) && !name.starts_with("cored-") {
                wrong.push(format!("{path}: no comment says what {name} is for"));
            }
        }
    }
    fail_if_any(&wrong);
}
