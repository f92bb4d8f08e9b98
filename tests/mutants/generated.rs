//! Mutants that nobody has chosen, as `cargo-mutants` makes them: each negates a condition, drops a
//! statement or shifts a bound. A random sample shows which checks the simulation lacks. Some do not
//! change behaviour, so a survivor does not fail the test.
//!
//! They are found line by line, which relies on the layout of rustfmt.

use std::ops::Range;
use std::path::Path;
use std::process::Command;

use cored_random::Random;

use super::{Failure, Files, Patch, Search, build, enclosing_body, in_parallel, read_directory};
use super::{simulate, tree};

/// The prefixes of the mutated files.
const SOURCES: &[&str] = &["crates/engine/src/", "crates/store/src/"];

/// Those among them that only the server, its tools or its logs use.
const UNSIMULATED: &[&str] = &[
    "crates/engine/src/checkpoint_format/snapshot.rs",
    "crates/engine/src/lane/text.rs",
    "crates/engine/src/memory/plan.rs",
    "crates/store/src/pool.rs",
    "crates/store/src/probe.rs",
    "crates/store/src/redo/text.rs",
];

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

const SHIFTS: &[(&str, &str)] = &[
    (" < ", " <= "),
    (" <= ", " < "),
    (" > ", " >= "),
    (" >= ", " > "),
    (" + 1", " + 0"),
    (" - 1", " - 0"),
];

/// Statements that only observe or check. Their mutants say nothing about the simulation.
const UNMUTATED: &[&str] =
    &["assert", "debug_assert", "probe", "unreachable!", "panic!", "release.check("];

/// Statements without which a function may not compile.
const KEPT: &[&str] = &["let ", "use ", "const ", "return", "break", "continue", "drop("];

/// Runs `count` random mutants, and prints the share found and the survivors.
pub fn measure_sample(count: usize, search: &Search) {
    let mut all = all_patches();
    let total = all.len();
    let mut random = Random::new(search.first_seed);
    let sample: Vec<Patch> =
        (0..count.min(total)).map(|_| all.swap_remove(random.index(all.len()))).collect();
    let binary = build(&search.profile, &sample);
    let results = in_parallel(&sample, |Patch { name, .. }| {
        let found = SIMULATIONS.iter().find_map(|(flags, percent)| {
            let budget_s = (search.budget_s * percent).div_ceil(100);
            find(&binary, name, flags, search.first_seed, budget_s)
        });
        match &found {
            Some(how) => println!("found     {name}: {how:.150}"),
            None => println!("NOT FOUND {name}"),
        }
        found.is_none().then_some(name)
    });
    let mut survivors: Vec<&String> = results.into_iter().flatten().collect();
    survivors.sort();
    let found = sample.len() - survivors.len();
    let percent = 100 * found / sample.len().max(1);
    println!("\nfound {found} of {} ({percent} %), drawn from {total}. Survivors:", sample.len());
    survivors.iter().for_each(|name| println!("  {name}"));
}

/// Returns how the simulation with these flags fails under the mutant `name`, if it does.
fn find(binary: &Path, name: &str, flags: &[&str], seed: u64, budget_s: u64) -> Option<String> {
    let cpu_s = budget_s + OVERRUN_S;
    let script = format!(
        "ulimit -c 0; ulimit -t {cpu_s}; ulimit -d {MEMORY_KIB}; \
         exec \"$@\" --seed {seed} --seconds {budget_s} --threads 1 --failures 1"
    );
    let mut command = Command::new("sh");
    command.args(["-c", &script, "sh"]).arg(binary).args(flags).env("CORED_MUTANT", name);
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

fn all_patches() -> Vec<Patch> {
    let mut files = Files::new();
    read_directory(tree(), Path::new("crates"), &mut files);
    let mut patches = Vec::new();
    for (path, bytes) in &files {
        let file = path.to_string_lossy();
        let is_simulated = starts_with_any(&file, SOURCES) && !starts_with_any(&file, UNSIMULATED);
        if is_simulated && !file.contains("/tests") {
            patches.extend(patches_of(&file, &String::from_utf8_lossy(bytes)));
        }
    }
    patches
}

fn patches_of(file: &str, text: &str) -> Vec<Patch> {
    let code = text.split_once("#[cfg(test)]\nmod tests {").map_or(text, |(code, _)| code);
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
        if starts_with_any(first, UNMUTATED) || !can_have_second_body(text, start..end) {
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
    let names: Vec<String> = patches_of("f", text).into_iter().map(|it| it.name).collect();
    let expected = [
        "f:5: if !(self.is_open)",
        "f:7: && last <= end",
        "f:7: && !(last < end)",
        "f:9: self.cut(at - 0);",
        "f:9: if false { self.cut(at - 1); }",
    ];
    assert_eq!(names, expected);
    let all = all_patches();
    assert!(SOURCES.iter().all(|prefix| all.iter().any(|it| it.file.starts_with(prefix))));
}
