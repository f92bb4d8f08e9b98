//! Mutation tests, and a benchmark of the simulation: the CPU-seconds until it finds each mutant. A
//! mutant violates one of the rules in `docs/design.md`, or undoes the fix of a bug. The text that
//! it replaces must occur exactly once in its file, inside a function; a test checks that.
//!
//! All mutants share one build. In a copy of the sources, each mutated function starts with its
//! mutated body, which runs only if `CORED_MUTANT` names that mutant (*mutant schemata*: Untch,
//! Offutt and Harrold, 1993).
//!
//! `cargo test --test mutants -- --ignored --nocapture` runs them, with these variables:
//!
//! ```text
//! CORED_MUTANTS          'part of a name,part of another'; by default, all
//! CORED_MUTANT_SAMPLE    if set, this many random mutants are generated and run instead
//! CORED_MUTANT_SINCE     a commit; the sample is drawn only from the lines changed since then
//! CORED_MUTANT_SECONDS   the budget in CPU-seconds; a mutant that must be found gets five
//! CORED_MUTANT_SEED      the first seed, which also draws the sample; by default, 0
//! CORED_MUTANT_PROFILE   cargo's profile; by default, `sim`. `dev` reuses the build of the tests
//! CORED_MUTANTS_RECORD   if set, the results are written to target/tmp/mutants.md and docs/proof.md
//! ```

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::sync::Mutex;
use std::{env, fs, thread};

mod checkpoints;
mod cluster;
mod fixed;
mod generated;
mod load;
mod positions;
mod promises;
mod report;
mod roster;
mod stale;
mod streams;
mod survivors;
mod table;
mod values;
mod windows;

use table::Mutant;

const BUDGET_S: u64 = 120;

/// A mutant that must be found gets this many budgets. The time until the first failing seed is
/// roughly exponential, and its mean is about a minute for several mutants. With a single budget,
/// one of them would often survive by chance.
const BUDGETS_BEFORE_FAILING: u64 = 5;

struct Simulation {
    flags: &'static [&'static str],
    /// The test fails unless these are found, or are known [survivors].
    mutants: &'static [&'static [Mutant]],
}

const SIMULATIONS: &[Simulation] = &[
    Simulation {
        flags: &[],
        mutants: &[
            table::MUTANTS,
            positions::MUTANTS,
            fixed::SINGLE,
            windows::SINGLE,
            values::SINGLE,
            streams::MUTANTS,
            promises::SINGLE,
            stale::SINGLE,
            checkpoints::SINGLE,
        ],
    },
    Simulation {
        flags: &["--members", "3"],
        mutants: &[
            cluster::MUTANTS,
            positions::OF_CLUSTER,
            fixed::CLUSTER,
            windows::CLUSTER,
            values::CLUSTER,
            promises::CLUSTER,
            stale::CLUSTER,
        ],
    },
    Simulation { flags: &["--members", "3", "--set", "roster=1"], mutants: &[roster::MUTANTS] },
    Simulation {
        flags: &["--members", "2"],
        mutants: &[cluster::TWO_MEMBERS, promises::TWO_MEMBERS],
    },
    Simulation {
        flags: &["--members", "3", "--follow"],
        mutants: &[cluster::FOLLOWING, promises::FOLLOWING],
    },
    Simulation {
        flags: &["--members", "3", "--set", "checkpoint_period=100"],
        mutants: &[checkpoints::CLUSTER],
    },
    Simulation {
        flags: &["--members", "3", "--set", "checkpoint_period=100", "--set", "releases=1"],
        mutants: &[checkpoints::RELEASES],
    },
    Simulation { flags: &["--costs"], mutants: &[checkpoints::COSTS] },
    Simulation { flags: &["--nonsense"], mutants: &[fixed::MALFORMED] },
    Simulation { flags: &["--load"], mutants: &[load::MUTANTS, fixed::LOAD, checkpoints::LOAD] },
    Simulation {
        flags: &["--load", "--members", "3"],
        mutants: &[load::OF_CLUSTER, fixed::LOAD_OF_CLUSTER],
    },
];

/// A mutant's change of the sources.
struct Patch {
    name: String,
    file: String,
    /// The bytes of `file` that `with` replaces.
    range: Range<usize>,
    with: String,
}

/// How each mutant is searched for.
struct Search {
    first_seed: u64,
    budget_s: u64,
    profile: String,
}

impl Search {
    /// The CPU-seconds after which `mutant` counts as not found.
    fn limit_s(&self, mutant: &Mutant) -> u64 {
        let is_known_survivor = survivors::explanation(mutant.name).is_some();
        if is_known_survivor { self.budget_s } else { BUDGETS_BEFORE_FAILING * self.budget_s }
    }
}

struct Measurement {
    mutant: &'static Mutant,
    simulation: &'static Simulation,
    found: Option<Failure>,
}

/// The first seed that fails.
struct Failure {
    seed: String,
    violation: String,
    /// Of all seeds up to this one.
    cpu_s: f64,
}

impl Failure {
    /// Reads the report of a batch.
    fn parse(text: &str) -> Option<Failure> {
        let (seed, violation) = text.lines().next()?.strip_prefix("seed ")?.split_once(": ")?;
        let cpu_s = text.split_once(" CPU-seconds")?.0.rsplit(' ').next()?.parse().ok()?;
        Some(Failure { seed: seed.into(), violation: violation.into(), cpu_s })
    }
}

#[test]
fn every_mutant_still_applies() {
    for mutant in all_mutants() {
        assert!(!mutant.rule.is_empty(), "{} breaks no rule", mutant.name);
        assert_eq!(all_mutants().filter(|other| other.name == mutant.name).count(), 1);
    }
    for (name, _) in survivors::SURVIVORS {
        assert!(all_mutants().any(|mutant| mutant.name == *name), "no mutant is named {name:?}");
    }
    changed_sources(&handwritten_patches());
}

#[test]
#[ignore = "builds the engine once more"]
fn the_simulation_finds_every_mutant() {
    let wanted = env::var("CORED_MUTANTS").unwrap_or_default();
    for part in wanted.split(',') {
        let is_known = all_mutants().any(|mutant| mutant.name.contains(part));
        assert!(is_known, "CORED_MUTANTS: {part:?} matches no mutant");
    }
    let records = env::var_os("CORED_MUTANTS_RECORD").is_some();
    assert!(!records || wanted.is_empty(), "CORED_MUTANTS_RECORD needs all mutants");
    let number = |name| env::var(name).ok().map(|text| text.parse().expect("a number"));
    let search = Search {
        first_seed: number("CORED_MUTANT_SEED").unwrap_or(0),
        budget_s: number("CORED_MUTANT_SECONDS").unwrap_or(BUDGET_S),
        profile: env::var("CORED_MUTANT_PROFILE").unwrap_or_else(|_| "sim".to_owned()),
    };
    if let Some(count) = number("CORED_MUTANT_SAMPLE") {
        return generated::measure_sample(count as usize, &search);
    }
    let binary = build(&search.profile, &handwritten_patches());
    let is_wanted = |mutant: &Mutant| wanted.split(',').any(|part| mutant.name.contains(part));
    let mut measured = measure(&binary, is_wanted, &search);
    let mut faults = Vec::new();
    for Measurement { mutant: Mutant { name, rule, .. }, simulation, found } in &measured {
        if let Some(Failure { seed, .. }) = found {
            let alone = [simulation.flags, &["--seed", seed]].concat();
            if let Some(Failure { violation, .. }) = simulate(&binary, "", &alone) {
                faults.push(format!("{name}: {alone:?} also fails without it: {violation}"));
            }
        } else if survivors::explanation(name).is_none() {
            faults.push(format!("{name} ({rule}) survives"));
        }
    }
    if records {
        report::record(&mut measured, &search);
    }
    assert!(faults.is_empty(), "{}", faults.join("\n"));
}

fn tree() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
}

impl Simulation {
    fn mutants(&self) -> impl Iterator<Item = &'static Mutant> + use<> {
        self.mutants.iter().copied().flatten()
    }
}

fn all_mutants() -> impl Iterator<Item = &'static Mutant> {
    SIMULATIONS.iter().flat_map(Simulation::mutants)
}

fn handwritten_patches() -> Vec<Patch> {
    let patch = |&Mutant { name, file, replace, with, .. }: &Mutant| {
        let text = fs::read_to_string(tree().join(file)).expect("a source file");
        assert_eq!(text.matches(replace).count(), 1, "{name}: not exactly once in {file}");
        let start = text.find(replace).expect("it occurs once");
        let range = start..start + replace.len();
        Patch { name: name.into(), file: file.into(), range, with: with.into() }
    };
    all_mutants().map(patch).collect()
}

/// Runs the mutants, and prints each result as it arrives.
fn measure(
    binary: &Path,
    is_wanted: impl Fn(&Mutant) -> bool,
    search: &Search,
) -> Vec<Measurement> {
    let all = SIMULATIONS.iter().flat_map(|it| it.mutants().map(move |mutant| (it, mutant)));
    let queue: Vec<_> = all.filter(|(_, mutant)| is_wanted(mutant)).collect();
    let seed = search.first_seed.to_string();
    in_parallel(&queue, |&(simulation, mutant)| {
        let Mutant { name, rule, .. } = mutant;
        let seconds = search.limit_s(mutant).to_string();
        let batch = ["--seed", &seed, "--seconds", &seconds, "--threads", "1", "--failures", "1"];
        let found = simulate(binary, name, &[simulation.flags, &batch].concat());
        match &found {
            Some(Failure { seed, violation, cpu_s }) => {
                println!("{cpu_s:7.1} s {rule:<4} {name}: seed {seed}: {violation:.150}");
            }
            None => println!("NOT FOUND {rule:<4} {name}"),
        }
        Measurement { mutant, simulation, found }
    })
}

/// Runs one job per CPU at a time. The results are in any order.
fn in_parallel<'a, J: Sync, R: Send>(jobs: &'a [J], run: impl Fn(&'a J) -> R + Sync) -> Vec<R> {
    let queue = Mutex::new(jobs.iter());
    let next = || queue.lock().expect("no run holds the lock").next();
    thread::scope(|scope| {
        let work = || std::iter::from_fn(next).map(&run).collect::<Vec<_>>();
        let cpus = thread::available_parallelism().map_or(1, usize::from);
        let workers: Vec<_> = (0..cpus).map(|_| scope.spawn(work)).collect();
        workers.into_iter().flat_map(|worker| worker.join().expect("no panic")).collect()
    })
}

/// Runs the simulation with the mutant of this name.
fn simulate(binary: &Path, name: &str, flags: &[&str]) -> Option<Failure> {
    let output = Command::new(binary).args(flags).env("CORED_MUTANT", name).output();
    let Output { status, stdout, .. } = output.expect("the simulation starts");
    let text = String::from_utf8_lossy(&stdout);
    match (status.code(), Failure::parse(&text)) {
        (Some(0), _) => None,
        (Some(1), Some(failure)) => Some(failure),
        _ => panic!("{name}: the simulation exited with {status}: {text}"),
    }
}

/// The new text of each file that has mutants, by its path.
fn changed_sources(patches: &[Patch]) -> BTreeMap<&str, String> {
    let mut files: BTreeMap<&str, Vec<(usize, &Patch)>> = BTreeMap::new();
    for (number, patch) in patches.iter().enumerate() {
        files.entry(&patch.file).or_default().push((number, patch));
    }
    let mut changed = BTreeMap::new();
    for (file, patches) in files {
        let mut text = fs::read_to_string(tree().join(file)).expect("a source file");
        let branches = patches.iter().map(|(number, patch)| branch(&text, *number, patch));
        let mut branches: Vec<(usize, String)> = branches.collect();
        // Insert from the end, so that the other offsets stay valid.
        branches.sort();
        branches.iter().rev().for_each(|(offset, branch)| text.insert_str(*offset, branch));
        changed.insert(file, text);
    }
    changed
}

/// The statement that runs the changed body of a mutant's function, and the offset in `text` at
/// which it belongs.
fn branch(text: &str, number: usize, patch: &Patch) -> (usize, String) {
    let Patch { name, file, range, with } = patch;
    let body = enclosing_body(text, range.clone());
    let body = body.unwrap_or_else(|| panic!("{name}: not inside a function of {file}"));
    let changed = [&text[body.start..range.start], with, &text[range.end..body.end]].concat();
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
        let is_function = matches!(visibility, "" | "async ") || visibility.starts_with("pub");
        // A trait can declare a function without a body.
        let has_body = !text[at..start].contains(";\n");
        (is_function && has_body && start <= inner.start && inner.end <= end).then_some(start..end)
    })
}

/// The root of `cored_store`, with a static that holds the index of the chosen mutant.
fn changed_root(text: &str, patches: &[Patch]) -> String {
    let names: Vec<&String> = patches.iter().map(|patch| &patch.name).collect();
    format!(
        "{text}
        extern crate self as cored_store;
        pub static MUTANT: std::sync::LazyLock<Option<usize>> = std::sync::LazyLock::new(|| {{
            let chosen = std::env::var(\"CORED_MUTANT\").ok()?;
            {names:?}.iter().position(|name| *name == chosen)
        }});"
    )
}

/// Builds the simulation with these mutants, and returns its path.
fn build(profile: &str, patches: &[Patch]) -> PathBuf {
    // Select the same packages as the builds whose dependencies it reuses, for the same features.
    let packages = match profile {
        "dev" => &["--workspace", "--examples"][..],
        _ => &["--package=cored-sim"][..],
    };
    build_copy(profile, patches, packages).simulation
}

/// The executables that contain the mutants.
struct Build {
    simulation: PathBuf,
    /// Ordered by path.
    tests: Vec<TestBinary>,
}

struct TestBinary {
    path: PathBuf,
    /// The directory of its package in the copy of the sources.
    package: PathBuf,
}

/// Builds the simulation and the `targets`, which are flags of cargo, from a copy of the sources
/// that has these mutants.
fn build_copy(profile: &str, patches: &[Patch], targets: &[&str]) -> Build {
    let scratch = Path::new(env!("CARGO_TARGET_TMPDIR"));
    let root = scratch.join("mutants");
    let read = |file| fs::read_to_string(tree().join(file)).expect("a file of the sources");
    let mut files = changed_sources(patches);
    files
        .insert("crates/store/src/lib.rs", changed_root(&read("crates/store/src/lib.rs"), patches));
    files.insert("Cargo.lock", read("Cargo.lock"));
    // The copy shares the target directory, to reuse the dependencies. Another version and binary
    // name keep its own artifacts from replacing the real ones.
    let version = concat!("version = \"", env!("CARGO_PKG_VERSION"));
    files.insert(
        "Cargo.toml",
        read("Cargo.toml").replacen(version, &format!("{version}-mutants"), 1),
    );
    let manifest = read("crates/sim/Cargo.toml").replace("name = \"sim\"", "name = \"mutant\"");
    // The simulation's own tests are never run, so `--tests` must not build them.
    files.insert("crates/sim/Cargo.toml", manifest.replace("[lib]\n", "[lib]\ntest = false\n"));
    let mut copy = BTreeMap::new();
    for name in ["src", "proto", "wal", "crates", "loadgen", "benches"] {
        read_directory(tree(), Path::new(name), &mut copy);
    }
    copy.extend(files.into_iter().map(|(file, text)| (file.into(), text.into_bytes())));
    update_directory(&root, &copy);
    let target = scratch.parent().expect("it is in the target directory");
    let output = Command::new(env!("CARGO"))
        .args(["build", "--quiet", "--offline", "--profile", profile, "--bin", "mutant"])
        .args(["--message-format", "json-render-diagnostics"])
        .args(targets)
        .current_dir(&root)
        .env("CARGO_TARGET_DIR", target)
        .output()
        .expect("cargo runs");
    let output_text = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "the mutants do not build:\n{output_text}");
    let mut tests = Vec::new();
    for line in String::from_utf8_lossy(&output.stdout).lines() {
        let message: serde_json::Value = serde_json::from_str(line).expect("a message of cargo");
        if message["profile"]["test"] == true {
            let path = |field: &str| PathBuf::from(message[field].as_str().expect("a path"));
            let package = path("manifest_path").parent().expect("a directory").to_owned();
            tests.push(TestBinary { path: path("executable"), package });
        }
    }
    tests.sort_by(|a, b| a.path.cmp(&b.path));
    let directory = if profile == "dev" { "debug" } else { profile };
    Build { simulation: target.join(directory).join("mutant"), tests }
}

/// File contents, by relative path.
type Files = BTreeMap<PathBuf, Vec<u8>>;

fn read_directory(root: &Path, directory: &Path, files: &mut Files) {
    for entry in fs::read_dir(root.join(directory)).expect("a directory") {
        let entry = entry.expect("an entry");
        let path = directory.join(entry.file_name());
        if entry.path().is_dir() {
            read_directory(root, &path, files);
        } else {
            files.insert(path, fs::read(entry.path()).expect("a file"));
        }
    }
}

/// Makes `root` contain exactly `files`. Unchanged files keep their modification time, so that
/// cargo rebuilds only what has changed.
fn update_directory(root: &Path, files: &Files) {
    fs::create_dir_all(root).expect("a directory");
    let mut before = Files::new();
    read_directory(root, Path::new(""), &mut before);
    for stale in before.keys().filter(|path| !files.contains_key(*path)) {
        fs::remove_file(root.join(stale)).expect("a file of the previous copy");
    }
    for (path, bytes) in files.iter().filter(|(path, bytes)| before.get(*path) != Some(bytes)) {
        let path = root.join(path);
        fs::create_dir_all(path.parent().expect("it is in the root")).expect("a directory");
        fs::write(path, bytes).expect("a file of the copy");
    }
}
