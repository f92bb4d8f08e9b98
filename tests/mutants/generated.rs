//! Mutants that nobody has chosen, as `cargo-mutants` makes them: each negates a condition, drops a
//! statement or shifts a bound. A random sample shows which checks the simulation and the unit
//! tests lack. Some do not change behaviour, so a survivor does not fail the test.
//!
//! They are found line by line, which relies on the layout of rustfmt.

use std::collections::BTreeSet;
use std::env;
use std::io::{BufRead, BufReader};
use std::ops::Range;
use std::path::Path;
use std::process::{Command, Stdio};

use cored_random::Random;

use super::{Build, Failure, Files, Patch, Search, TestBinary, build_copy, enclosing_body};
use super::{in_parallel, read_directory, simulate, tree};

/// The mutated crates. Each depends on those before it, so its tests also run under their mutants.
const CRATES: &[&str] = &["crates/store", "crates/engine", "crates/disk"];

/// Cargo's flags for the simulation and the tests of [`CRATES`].
const TARGETS: &[&str] =
    &["-pcored-sim", "-pcored-store", "-pcored-engine", "-pcored-disk", "--tests"];

/// The flags of each simulation that a mutant must survive, with its percentage of the budget.
const SIMULATIONS: &[(&[&str], u64)] = &[
    (&[], 20),
    (&["--members", "3"], 60),
    (&["--members", "3", "--follow"], 10),
    (&["--load"], 10),
];

/// A mutant can loop or allocate forever. It counts as found once it has exceeded its budget by this
/// many CPU-seconds, or has this much memory.
const OVERRUN_S: u64 = 30;
const MEMORY_KIB: u64 = 4 << 20;

/// The CPU-seconds after which a binary of unit tests is killed, several times what it needs.
const TESTS_CPU_S: u64 = 90;

/// A process that is blocked uses no CPU time. It is killed once this many times its limit on CPU
/// time has elapsed, which leaves room for a busy machine.
const ELAPSED_PER_CPU_S: u64 = 10;

const SHIFTS: &[(&str, &str)] = &[
    (" < ", " <= "),
    (" <= ", " < "),
    (" > ", " >= "),
    (" >= ", " > "),
    (" + 1", " + 0"),
    (" - 1", " - 0"),
];

/// Statements that only observe or check. Their mutants say nothing about the tests.
const UNMUTATED: &[&str] =
    &["assert", "debug_assert", "probe", "unreachable!", "panic!", "release.check("];

/// Statements without which a function may not compile.
const KEPT: &[&str] = &["let ", "use ", "const ", "return", "break", "continue", "drop("];

/// What has found a mutant.
struct Outcome<'a> {
    name: &'a str,
    simulation: Option<String>,
    unit_test: Option<String>,
}

/// Runs `count` random mutants, and prints what has found each, the totals and the survivors.
pub fn measure_sample(count: usize, search: &Search) {
    let mut all = all_patches(env::var("CORED_MUTANT_SINCE").ok().as_deref());
    let total = all.len();
    let mut random = Random::new(search.first_seed);
    let sample: Vec<Patch> =
        (0..count.min(total)).map(|_| all.swap_remove(random.index(all.len()))).collect();
    println!("seed {} draws {} of {total} mutants:", search.first_seed, sample.len());
    sample.iter().for_each(|patch| println!("  {}", patch.name));
    let build = build_copy(&search.profile, &sample, TARGETS);
    for binary in &build.tests {
        assert_eq!(failing_test(binary, ""), None, "a test fails without a mutant");
    }
    let outcomes = in_parallel(&sample, |patch| run(&build, patch, search));
    let by_simulation = outcomes.iter().filter(|it| it.simulation.is_some()).count();
    let by_unit_tests = outcomes.iter().filter(|it| it.unit_test.is_some()).count();
    let survivors = outcomes.iter().filter(|it| it.simulation.is_none() && it.unit_test.is_none());
    let survivors: BTreeSet<&str> = survivors.map(|it| it.name).collect();
    println!(
        "\nof {}, the simulation found {by_simulation}, unit tests {by_unit_tests}, and either {}. \
         Survivors:",
        sample.len(),
        sample.len() - survivors.len(),
    );
    survivors.iter().for_each(|name| println!("  {name}"));
}

/// Runs the simulations and the unit tests under one mutant, each until its first failure.
fn run<'a>(build: &Build, patch: &'a Patch, search: &Search) -> Outcome<'a> {
    let Patch { name, file, .. } = patch;
    let simulation = SIMULATIONS.iter().find_map(|(flags, percent)| {
        let budget_s = (search.budget_s * percent).div_ceil(100);
        find(&build.simulation, name, flags, search.first_seed, budget_s)
    });
    let unit_test = CRATES
        .iter()
        .skip_while(|package| !file.starts_with(**package))
        .flat_map(|package| build.tests.iter().filter(move |it| it.package.ends_with(package)))
        .find_map(|binary| failing_test(binary, name));
    println!(
        "{name}\n    simulation: {:.150}\n    unit tests: {:.150}",
        simulation.as_deref().unwrap_or("NOT FOUND"),
        unit_test.as_deref().unwrap_or("NOT FOUND"),
    );
    Outcome { name, simulation, unit_test }
}

/// A command that runs `binary` under the mutant `name`, with limits on its time and memory.
fn limited(binary: &Path, name: &str, cpu_s: u64) -> Command {
    let elapsed_s = ELAPSED_PER_CPU_S * cpu_s;
    let script = format!(
        "ulimit -c 0; ulimit -t {cpu_s}; ulimit -d {MEMORY_KIB}; \
         exec timeout --signal KILL {elapsed_s} \"$@\""
    );
    let mut command = Command::new("sh");
    command.args(["-c", &script, "sh"]).arg(binary).env("CORED_MUTANT", name);
    command.stdin(Stdio::null());
    command
}

/// Returns the first test in `binary` that fails under the mutant `name`, if one does.
fn failing_test(binary: &TestBinary, name: &str) -> Option<String> {
    let mut command = limited(&binary.path, name, TESTS_CPU_S);
    command.args(["--test-threads", "1"]).current_dir(&binary.package);
    let child = command.stdout(Stdio::piped()).stderr(Stdio::null()).spawn();
    let mut child = child.expect("the tests start");
    // A test's name is printed before it runs, so the last line also names one that is killed.
    let mut last = String::new();
    for line in BufReader::new(child.stdout.take().expect("it is piped")).lines() {
        last = line.expect("a line of text");
        if last.ends_with("FAILED") {
            // This closes the pipe, and the binary exits when it prints the next name.
            break;
        }
    }
    let status = child.wait().expect("the tests exit");
    match status.code() {
        Some(0) => None,
        Some(_) => Some(last),
        None => Some(format!("{last} is killed by {status}")),
    }
}

/// Returns how the simulation with these flags fails under the mutant `name`, if it does.
fn find(binary: &Path, name: &str, flags: &[&str], seed: u64, budget_s: u64) -> Option<String> {
    let mut command = limited(binary, name, budget_s + OVERRUN_S);
    command.args(flags).args(["--seed", &seed.to_string(), "--seconds", &budget_s.to_string()]);
    command.args(["--threads", "1", "--failures", "1"]);
    let output = command.output().expect("the simulation starts");
    if output.status.success() {
        return None;
    }
    if output.status.code().is_none() {
        return Some(format!("{flags:?} is killed by {}", output.status));
    }
    let Failure { seed, violation, .. } = Failure::parse(&String::from_utf8_lossy(&output.stdout))
        .unwrap_or_else(|| panic!("{name}: the simulation exited with {}", output.status));
    let alone = [flags, &["--seed", &seed]].concat();
    assert!(simulate(binary, "", &alone).is_none(), "{alone:?} also fails without a mutant");
    Some(format!("{alone:?}: {violation}"))
}

/// The mutants of [`CRATES`], or only those in lines that have changed `since` a commit.
fn all_patches(since: Option<&str>) -> Vec<Patch> {
    let changed = since.map(|commit| changed_lines(&diff_since(commit)));
    let mut files = Files::new();
    for package in CRATES {
        read_directory(tree(), &Path::new(package).join("src"), &mut files);
    }
    let mut patches = Vec::new();
    for (path, bytes) in &files {
        let file = path.to_string_lossy().into_owned();
        if !file.ends_with(".rs") || file.contains("/tests") {
            continue;
        }
        let is_wanted =
            |line| changed.as_ref().is_none_or(|changed| changed.contains(&(file.clone(), line)));
        patches.extend(patches_of(&file, &String::from_utf8_lossy(bytes), is_wanted));
    }
    patches
}

/// The diff of [`CRATES`] between `commit` and the working tree, without context.
fn diff_since(commit: &str) -> String {
    let output = Command::new("git")
        .args(["diff", "--unified=0", "--find-renames", "--no-prefix", "--no-color"])
        .args(["--no-ext-diff", commit, "--"])
        .args(CRATES)
        .current_dir(tree())
        .output()
        .expect("git runs");
    assert!(output.status.success(), "git diff: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8_lossy(&output.stdout).into_owned()
}

/// The file and the number of each line that `diff` adds. A line whose text the diff also removes
/// somewhere has only been moved or indented, and is left out.
fn changed_lines(diff: &str) -> BTreeSet<(String, usize)> {
    let removed: BTreeSet<&str> =
        diff.lines().filter_map(|line| line.strip_prefix('-')).map(str::trim).collect();
    let mut changed = BTreeSet::new();
    let mut file = "";
    let mut number = 0;
    for line in diff.lines() {
        if let Some(path) = line.strip_prefix("+++ ") {
            file = path;
        } else if let Some(hunk) = line.strip_prefix("@@ ") {
            // For example, `@@ -7,2 +9,3 @@` adds three lines, starting with line 9.
            let start = hunk.split('+').nth(1).and_then(|added| added.split([',', ' ']).next());
            number = start.and_then(|start| start.parse().ok()).expect("the header of a hunk");
        } else if let Some(added) = line.strip_prefix('+') {
            if !removed.contains(added.trim()) {
                changed.insert((file.to_owned(), number));
            }
            number += 1;
        }
    }
    changed
}

/// The mutants of the lines whose number `is_wanted`.
fn patches_of(file: &str, text: &str, is_wanted: impl Fn(usize) -> bool) -> Vec<Patch> {
    let tests = ["#[cfg(test)]\nmod tests {", "#[cfg(test)]\npub mod "];
    let code = &text[..tests.iter().filter_map(|it| text.find(it)).min().unwrap_or(text.len())];
    let lines: Vec<&str> = code.split_inclusive('\n').collect();
    let mut patches = Vec::new();
    let mut end = 0;
    // The first line of the current statement, or `None` between two.
    let mut statement = None;
    for (index, raw) in lines.iter().enumerate() {
        end += raw.len();
        let start = end - raw.trim_start().len();
        let line = raw.trim();
        if line.is_empty() || line.starts_with("//") {
            continue;
        }
        let is_first = statement.is_none();
        let first: &str = statement.get_or_insert(line);
        if line.ends_with([';', '{', '}']) {
            statement = None;
        }
        if !is_wanted(index + 1)
            || starts_with_any(first, UNMUTATED)
            || !can_have_second_body(text, start..end)
        {
            continue;
        }
        let next = lines.get(index + 1).map_or("", |next| next.trim());
        let mut mutated = shifted(line);
        mutated.extend(negated(line, next));
        if is_first && can_be_dropped(line) {
            // It stays in the code, because it may determine the type of a variable.
            mutated.push(format!("if false {{ {line} }}"));
        }
        patches.extend(mutated.into_iter().map(|with| Patch {
            name: format!("{file}:{}: {with}", index + 1),
            file: file.to_owned(),
            range: start..start + line.len(),
            with,
        }));
    }
    patches
}

/// Whether `line` is in a function that can choose its body at run time. Two bodies would return
/// different types for an `impl Trait`.
fn can_have_second_body(text: &str, line: Range<usize>) -> bool {
    let Some(body) = enclosing_body(text, line) else { return false };
    let (before, signature) = text[..body.start].rsplit_once("fn ").expect("it is a function");
    let returned = signature.rsplit_once("->").map_or("", |(_, returned)| returned);
    !before.ends_with("const ") && !returned.contains("impl ")
}

/// Whether `line` is a whole statement, without which its function still compiles.
fn can_be_dropped(line: &str) -> bool {
    // It may initialize a variable, or one whose value was moved.
    let assigns_variable =
        line.trim_start_matches(|c: char| c.is_alphanumeric() || c == '_').starts_with(" = ");
    line.ends_with(';') && is_balanced(line) && !starts_with_any(line, KEPT) && !assigns_variable
}

/// `line` with one of its bounds shifted, for each of them.
fn shifted(line: &str) -> Vec<String> {
    let mut mutated = Vec::new();
    for (from, to) in SHIFTS {
        for (at, _) in line.match_indices(from) {
            let rest = &line[at + from.len()..];
            let is_longer_number =
                from.ends_with('1') && rest.starts_with(|c: char| c.is_ascii_digit() || c == '_');
            if !is_longer_number {
                mutated.push(format!("{}{to}{rest}", &line[..at]));
            }
        }
    }
    mutated
}

/// `line` with its condition negated, or its part of a condition that continues in line `next`.
fn negated(line: &str, next: &str) -> Option<String> {
    let start = match ["if ", "while ", "&& ", "|| "].iter().find(|it| line.starts_with(**it)) {
        Some(keyword) => keyword.len(),
        None => line.find(" if ")? + " if ".len(),
    };
    let (head, tail) = line.split_at(start);
    let len = match [" {", " =>"].iter().filter_map(|end| tail.find(end)).min() {
        Some(len) => len,
        None if starts_with_any(next, &["&& ", "|| ", "{"]) => tail.len(),
        None => return None,
    };
    let (condition, rest) = tail.split_at(len);
    let is_expression = is_balanced(condition) && !condition.contains("let ");
    is_expression.then(|| format!("{head}!({condition}){rest}"))
}

fn starts_with_any(line: &str, prefixes: &[&str]) -> bool {
    prefixes.iter().any(|prefix| line.starts_with(prefix))
}

fn is_balanced(code: &str) -> bool {
    let mut depth = 0_usize;
    for c in code.chars() {
        match c {
            '(' | '[' | '{' => depth += 1,
            ')' | ']' | '}' if depth == 0 => return false,
            ')' | ']' | '}' => depth -= 1,
            _ => {}
        }
    }
    depth == 0
}

#[test]
fn conditions_statements_and_bounds_are_mutated() {
    let text = "\
fn trim(&mut self, at: u64) {
    assert!(at > 0);
    // Nothing is dropped if at < 10.
    let end = at + 10;
    if self.is_open
        && let Some(last) = self.last
        && last < end
    {
        self.cut(at - 1);
    }
}

fn below(&self) -> impl Iterator<Item = u64> {
    self.all().filter(|it| *it < 5)
}
";
    let names: Vec<String> =
        patches_of("f", text, |_| true).into_iter().map(|it| it.name).collect();
    let expected = [
        "f:5: if !(self.is_open)",
        "f:7: && last <= end",
        "f:7: && !(last < end)",
        "f:9: self.cut(at - 0);",
        "f:9: if false { self.cut(at - 1); }",
    ];
    assert_eq!(names, expected);
    let all = all_patches(None);
    assert!(CRATES.iter().all(|prefix| all.iter().any(|it| it.file.starts_with(prefix))));
}

#[test]
fn a_moved_line_has_not_changed() {
    let diff = "\
--- a.rs
+++ a.rs
@@ -3 +2,0 @@ fn close() {
-    self.flush();
@@ -9 +8 @@ fn next() {
-    at + 1
+    at + 2
--- b.rs
+++ b.rs
@@ -4,0 +5,3 @@ fn close() {
+    if self.is_open {
+        self.flush();
+    }
";
    let expected = [("a.rs", 8), ("b.rs", 5), ("b.rs", 7)];
    assert_eq!(changed_lines(diff), expected.map(|(file, line)| (file.to_owned(), line)).into());
}
