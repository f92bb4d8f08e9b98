//! Mutation tests. Each mutant changes the engine to violate one of the rules in `docs/design.md`,
//! and the simulation must detect it. The text that a mutant replaces must occur exactly once in
//! its file, inside a function; a test checks that.
//!
//! All mutants share one build. In a copy of the sources, each mutated function starts with its
//! mutated body, which runs only if `CORED_MUTANT` names that mutant (*mutant schemata*: Untch,
//! Offutt and Harrold, 1993).
//!
//! `cargo test --test mutants -- --ignored --nocapture` runs all of them. To select some, set
//! `CORED_MUTANTS='part of a name,part of another'`.

use std::collections::BTreeMap;
use std::fs;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

mod cluster;
mod load;
mod table;

use table::Mutant;

/// The simulations, each with its mutants. Every mutant must fail within these seeds.
const SIMULATIONS: [(&[&str], &[Mutant]); 6] = [
    (&["--seeds", "12000"], table::MUTANTS),
    (&["--members", "3", "--seeds", "4000"], cluster::MUTANTS),
    (&["--members", "2", "--seeds", "4000"], cluster::TWO_MEMBERS),
    (&["--members", "3", "--follow", "--seeds", "1000"], cluster::FOLLOWING),
    (&["--load", "--seeds", "16"], load::MUTANTS),
    (&["--load", "--members", "3", "--seeds", "16"], load::OF_CLUSTER),
];

#[test]
fn every_mutant_still_applies() {
    for mutant in all_mutants() {
        assert!(!mutant.rule.is_empty(), "{} breaks no rule", mutant.name);
        assert_eq!(all_mutants().filter(|other| other.name == mutant.name).count(), 1);
    }
    changed_sources();
}

#[test]
#[ignore = "builds the engine once more"]
fn the_simulation_finds_every_mutant() {
    let wanted = std::env::var("CORED_MUTANTS").unwrap_or_default();
    for part in wanted.split(',') {
        let is_known = all_mutants().any(|mutant| mutant.name.contains(part));
        assert!(is_known, "CORED_MUTANTS: {part:?} matches no mutant");
    }
    let is_wanted = |mutant: &&Mutant| wanted.split(',').any(|part| mutant.name.contains(part));
    let binary = build();
    let mut faults = Vec::new();
    for (flags, mutants) in SIMULATIONS {
        for Mutant { name, rule, .. } in mutants.iter().filter(is_wanted) {
            let Some((seed, violation)) = simulate(&binary, name, flags) else {
                println!("{rule:<4} {name}: SURVIVES");
                faults.push(format!("{name} ({rule}) survives"));
                continue;
            };
            println!("{rule:<4} {name}: seed {seed}: {violation:.150}");
            // Check that the seed passes without the mutant.
            let alone = [flags, &["--seed", &seed, "--seeds", "1"]].concat();
            if let Some((_, violation)) = simulate(&binary, "", &alone) {
                faults.push(format!("without a mutant, {alone:?}: {violation}"));
            }
        }
    }
    assert!(faults.is_empty(), "{}", faults.join("\n"));
}

fn all_mutants() -> impl Iterator<Item = &'static Mutant> {
    SIMULATIONS.iter().flat_map(|(_, mutants)| *mutants)
}

/// Runs the simulation with the mutant of this name. Returns the first seed that fails, and its
/// violation.
fn simulate(binary: &Path, name: &str, flags: &[&str]) -> Option<(String, String)> {
    let output = Command::new(binary).args(flags).env("CORED_MUTANT", name).output();
    let Output { status, stdout, .. } = output.expect("the simulation starts");
    let output_text = String::from_utf8_lossy(&stdout);
    let failed =
        output_text.lines().next().and_then(|line| line.strip_prefix("seed ")?.split_once(": "));
    match (status.code(), failed) {
        (Some(0), _) => None,
        (Some(1), Some((seed, violation))) => Some((seed.into(), violation.into())),
        _ => panic!("{name}: the simulation exited with {status}"),
    }
}

/// The new text of each file that has mutants, by its path.
fn changed_sources() -> BTreeMap<&'static str, String> {
    let tree = Path::new(env!("CARGO_MANIFEST_DIR"));
    let mut files: BTreeMap<&str, Vec<(usize, &Mutant)>> = BTreeMap::new();
    for (number, mutant) in all_mutants().enumerate() {
        files.entry(mutant.file).or_default().push((number, mutant));
    }
    let change = |(file, mutants): (&'static str, Vec<(usize, &Mutant)>)| {
        let mut text = fs::read_to_string(tree.join(file)).expect("a source file");
        let branches = mutants.iter().map(|(number, mutant)| branch(&text, *number, mutant));
        let mut branches: Vec<(usize, String)> = branches.collect();
        // Insert from the end, so that the other offsets stay valid.
        branches.sort();
        branches.iter().rev().for_each(|(offset, branch)| text.insert_str(*offset, branch));
        (file, text)
    };
    files.into_iter().map(change).collect()
}

/// The statement that runs the changed body of a mutant's function, and the offset in `text` at
/// which it belongs.
fn branch(text: &str, number: usize, mutant: &Mutant) -> (usize, String) {
    let Mutant { name, file, replace, with, .. } = mutant;
    assert_eq!(text.matches(replace).count(), 1, "{name}: not exactly once in {file}");
    let start = text.find(replace).expect("it occurs once");
    let body = enclosing_body(text, start..start + replace.len());
    let body = body.unwrap_or_else(|| panic!("{name}: not inside a function of {file}"));
    let changed = text[body.clone()].replacen(replace, with, 1);
    (
        body.start,
        format!("if *cored_store::MUTANT == Some({number}) {{ return {{\n{changed}}}; }}\n"),
    )
}

/// The lines between the braces of the outermost function that contains `inner`. It relies on the
/// indentation of rustfmt.
fn enclosing_body(text: &str, inner: Range<usize>) -> Option<Range<usize>> {
    text.match_indices("fn ").find_map(|(at, _)| {
        let line = &text[text[..at].rfind('\n').map_or(0, |end| end + 1)..at];
        let visibility = line.trim_start();
        let indentation = &line[..line.len() - visibility.len()];
        let start = at + text[at..].find("{\n")? + 2;
        let end = start + text[start..].find(&format!("\n{indentation}}}\n"))? + 1;
        let is_function = visibility.is_empty() || visibility.starts_with("pub");
        (is_function && start <= inner.start && inner.end <= end).then_some(start..end)
    })
}

/// The root of `cored_store`, with a static that holds the index of the chosen mutant.
fn changed_root(text: &str) -> String {
    let names: Vec<&str> = all_mutants().map(|mutant| mutant.name).collect();
    format!(
        "{text}
        extern crate self as cored_store;
        pub static MUTANT: std::sync::LazyLock<Option<usize>> = std::sync::LazyLock::new(|| {{
            let chosen = std::env::var(\"CORED_MUTANT\").ok()?;
            {names:?}.iter().position(|name| *name == chosen)
        }});"
    )
}

/// Builds the simulation with all mutants from a copy of the sources, and returns its path.
fn build() -> PathBuf {
    let from = Path::new(env!("CARGO_MANIFEST_DIR"));
    let scratch = Path::new(env!("CARGO_TARGET_TMPDIR"));
    let root = scratch.join("mutants");
    if root.exists() {
        fs::remove_dir_all(&root).expect("the previous copy can be removed");
    }
    for name in ["src", "proto", "wal", "crates", "loadgen", "benches"] {
        copy_directory(&from.join(name), &root.join(name));
    }
    let read = |file| fs::read_to_string(from.join(file)).expect("a file of the sources");
    let mut files = changed_sources();
    files.insert("crates/store/src/lib.rs", changed_root(&read("crates/store/src/lib.rs")));
    files.insert("Cargo.lock", read("Cargo.lock"));
    // The copy shares the target directory, to reuse the dependencies. Another version and binary
    // name keep its own artifacts from replacing the real ones.
    let version = concat!("version = \"", env!("CARGO_PKG_VERSION"));
    files.insert(
        "Cargo.toml",
        read("Cargo.toml").replacen(version, &format!("{version}-mutants"), 1),
    );
    let manifest = read("crates/sim/Cargo.toml").replace("name = \"sim\"", "name = \"mutant\"");
    files.insert("crates/sim/Cargo.toml", manifest);
    for (file, text) in files {
        fs::write(root.join(file), text).expect("a file of the copy");
    }
    let target = scratch.parent().expect("it is in the target directory");
    let output = Command::new(env!("CARGO"))
        .args(["build", "--quiet", "--offline", "--workspace", "--bin", "mutant"])
        .current_dir(&root)
        .env("CARGO_TARGET_DIR", target)
        .output()
        .expect("cargo runs");
    let output_text = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "the mutants do not build:\n{output_text}");
    target.join("debug/mutant")
}

fn copy_directory(from: &Path, to: &Path) {
    fs::create_dir_all(to).expect("a directory");
    for entry in fs::read_dir(from).expect("a directory") {
        let entry = entry.expect("an entry");
        let (from, to) = (entry.path(), to.join(entry.file_name()));
        if from.is_dir() {
            copy_directory(&from, &to);
        } else {
            fs::copy(&from, &to).expect("a file");
        }
    }
}
