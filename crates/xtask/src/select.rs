//! Chooses the suites of the gate from the paths that a change touches, and orders them.

use std::io;

use crate::environment::{is_ci, output};
use crate::suites::{SUITES, Suite};

/// These run however long they take.
const REQUIRED: [&str; 3] = ["lints", "tests", "readme"];

/// Every change selects this suite, and it is the first after the required ones.
const ALWAYS_SELECTED: &str = "instructions";

/// How many commits are searched for the latest change that is relevant to a suite.
const HISTORY_COMMITS: usize = 200;

/// Path prefixes, and the suites that they select. The first match applies. **A path
/// without a match selects every suite**, as `Cargo.lock`, this crate and `tests/harness.py` do.
///
/// Any code can break any suite. A rule names those that are the most likely to notice.
const RULES: &[(&str, &str)] = &[
    // The server.
    ("crates/engine/src/codec", "simulation upgrade"),
    ("crates/store/src/redo crates/store/src/format_version", "simulation upgrade"),
    (
        "crates/engine/src/checkpoint_format crates/engine/src/engine/checkpoint/ \
         crates/engine/src/engine/turn/build",
        "simulation kill-nine full-disk upgrade",
    ),
    ("crates/engine/src/route/", "simulation cores"),
    ("crates/engine/", "simulation"),
    (
        "crates/store/src/mvcc/build/ crates/store/src/mvcc/checkpoint/",
        "simulation same-as-etcd bit-flips kill-nine full-disk upgrade",
    ),
    ("crates/store/", "simulation same-as-etcd"),
    ("crates/disk/src/backup/ crates/disk/src/convert/", "simulation drop-in migration clients"),
    (
        "wal/src/disk/direct/ crates/disk/src/file",
        "simulation kill-nine full-disk capacity machines",
    ),
    ("crates/disk/src/checkpoints/", "simulation kill-nine full-disk upgrade capacity"),
    ("crates/disk/ wal/", "simulation kill-nine full-disk capacity"),
    ("src/background/", "kill-nine full-disk upgrade"),
    ("crates/follow/", "simulation migration kubeadm"),
    ("src/standby/ src/startup/standby", "migration kubeadm"),
    ("crates/handshake/", "simulation upgrade"),
    ("crates/peer/", "upgrade network"),
    ("crates/client/", "ctl migration drop-in"),
    ("crates/net/", "pauses clients network"),
    ("crates/http2/", "http2 clients languages"),
    ("crates/frontend/src/page.html", "page tutorials"),
    ("crates/frontend/", "http2 same-as-etcd clients page cores"),
    ("crates/api/ proto/", "same-as-etcd clients deploy"),
    ("crates/config/", "drop-in deploy"),
    ("crates/metrics/", "deploy page"),
    ("crates/conditions/", "simulation deploy page network"),
    ("crates/ctl/src/follow", "ctl migration kubeadm tutorials"),
    ("crates/ctl/", "ctl migration s3 deploy tutorials"),
    ("src/startup/prepare/io_methods src/cores/threads", "pauses kill-nine machines"),
    ("src/dev/", "deploy tutorials"),
    ("src/ crates/os/", "pauses kill-nine drop-in deploy"),
    // The tests.
    ("crates/sim/ crates/random/", "simulation mutants"),
    ("crates/spec/", "spec"),
    ("tests/mutants/", "mutants"),
    (
        "tests/integration/common/ tests/integration/main.rs",
        "pauses kill-nine full-disk upgrade same-as-etcd drop-in migration network",
    ),
    ("tests/integration/start_stop", "pauses"),
    ("tests/integration/kill_nine", "kill-nine"),
    ("tests/integration/full_disk", "full-disk"),
    ("tests/integration/upgrade", "upgrade"),
    ("tests/integration/same_as_etcd", "same-as-etcd"),
    ("tests/integration/drop_in", "drop-in"),
    ("tests/integration/follow tests/integration/archive tests/integration/standby_", "migration"),
    ("tests/integration/round_trips tests/integration/standby_", "migration"),
    ("tests/integration/network tests/integration/repair", "network"),
    ("tests/clients/languages/", "languages"),
    (
        "tests/clients/build.sh tests/clients/tools/",
        "same-as-etcd drop-in migration clients ctl kubernetes kubeadm programs tutorials",
    ),
    ("tests/clients/", "clients"),
    ("tests/ctl/", "ctl"),
    ("examples/README.md", "languages"),
    ("examples/ tests/examples.py", "examples"),
    ("tests/s3.py tests/faulty_store.py", "s3"),
    ("tests/seaweed.py", "s3 kubelet"),
    ("tests/kubelet/", "kubelet"),
    ("tests/machines/", "machines"),
    ("tests/h2spec.sh", "http2"),
    ("tests/cores.py", "cores"),
    ("tests/capacity.py", "capacity"),
    ("tests/kubernetes/storage/", "kubernetes-storage"),
    ("tests/kubernetes/kubeadm.py tests/kubernetes/nodes.py", "kubeadm"),
    ("tests/kubernetes/tools/", "kubernetes kubeadm kubelet kubernetes-storage"),
    ("tests/kubernetes/", "kubernetes kubeadm"),
    ("tests/programs/", "programs"),
    ("tests/page.py", "page"),
    ("tests/browser.py", "page tutorials"),
    ("tests/production.py tests/systemctl.sh", "tutorials"),
    // Everything else.
    ("deploy/chart/", "deploy kubelet"),
    ("deploy/README.md", "deploy kubeadm"),
    ("deploy/systemd/ deploy/prometheus/", "deploy tutorials"),
    ("deploy/ release/ docs/etcd.md tests/metrics.txt", "deploy"),
    ("docs/recipes.md docs/security.md docs/tenants.md docs/archive.md", "tutorials"),
    ("docs/migration.md docs/production.md", "tutorials"),
    ("perf/benchmarks/capacity.py perf/common/", "benchmarks capacity"),
    ("perf/README.md loadgen/", "benchmarks tutorials"),
    ("perf/", "benchmarks"),
    ("tests/readme.py", "tutorials kubeadm"),
    ("tests/integration/ tests/releases/ tests/first_command.py tests/tidy/ benches/", ""),
    ("tests/instructions/ tests/lints/ tests/README.md", ""),
    ("docs/ ARCHITECTURE.md CHANGELOG.md CONTRIBUTING.md README.md ROADMAP.md SECURITY.md", ""),
    (".github/ clippy.toml deny.toml rustfmt.toml LICENSE", ""),
];

/// The suites to run.
pub struct Plan {
    pub required: Vec<&'static Suite>,
    /// These run in this order, as far as the gate has time for them.
    pub optional: Vec<&'static Suite>,
    pub unselected: Vec<&'static str>,
}

impl Plan {
    pub fn of(required: Vec<&'static Suite>) -> Plan {
        Plan { required, optional: Vec::new(), unselected: Vec::new() }
    }
}

/// The commit at which the clone left its upstream branch, if it has changes of its own.
pub fn fork_point() -> Option<String> {
    let head = git(&["rev-parse", "HEAD"]).ok()?;
    // In CI the commits are the change, even if the clone has stray files.
    let has_edits = !is_ci() && clean_commit().is_none();
    let fork = git(&["merge-base", "HEAD", "@{upstream}"]).ok()?;
    if fork == head && !has_edits {
        return None;
    }
    Some(fork)
}

/// The suites for the changes since `since`, including uncommitted ones. Without it, each suite has
/// its own base: the latest commit at which it has `passed`. That commit need not be an ancestor,
/// because only the trees are compared. A suite without a base is selected.
pub fn gate(since: Option<&str>, passed: &str) -> io::Result<Plan> {
    let added = git(&["ls-files", "--others", "--exclude-standard"])?;
    let mut names = Vec::new();
    let mut without_base = Vec::new();
    for suite in SUITES {
        let base = match since {
            Some(base) => Some(base).filter(|base| is_commit(base)),
            None => commits_passed(passed, suite.name).find(|base| is_commit(base)),
        };
        let Some(base) = base else {
            without_base.push(suite.name);
            continue;
        };
        let changed = git(&["diff", "--name-only", "--no-renames", base, "--"])?;
        if changed.lines().chain(added.lines()).any(|path| selects(path, suite.name)) {
            names.push(suite.name);
        }
    }
    if !without_base.is_empty() {
        eprintln!("Selected for lack of a base, which `--since` names: {}", without_base.join(" "));
        names.append(&mut without_base);
    }
    let hash = usize::from_str_radix(&git(&["rev-parse", "HEAD"])?[..8], 16);
    let edited = git(&["diff", "--name-only", "--no-renames", "HEAD", "--"])?;
    let count = format!("--max-count={HISTORY_COMMITS}");
    let log = git(&["log", &count, "--name-only", "--no-renames", "--format=%x00"])?;
    let history = format!("{added}\n{edited}\n{log}");
    let changes: Vec<&str> = history.split('\0').collect();
    Ok(plan(names, hash.map_err(io::Error::other)?, &changes))
}

/// The commits at which a suite has passed, latest first. `passed` has lines of `COMMIT SUITE`.
fn commits_passed<'a>(passed: &'a str, suite: &'a str) -> impl Iterator<Item = &'a str> {
    passed.lines().rev().filter_map(move |line| line.strip_suffix(suite)?.strip_suffix(' '))
}

/// The suites that the rule for `path` names, if there is a rule.
fn rule(path: &str) -> Option<&'static str> {
    let matches = |prefixes: &str| prefixes.split(' ').any(|prefix| path.starts_with(prefix));
    RULES.iter().find(|(prefixes, _)| matches(prefixes)).map(|(_, suites)| *suites)
}

/// Whether a change to `path` selects `suite`.
fn selects(path: &str, suite: &str) -> bool {
    rule(path).is_none_or(|suites| suites.split(' ').any(|name| name == suite))
}

/// Plans the `selected` suites, and then one of the others, chosen by `hash`.
///
/// `changes` has the paths of each change, one per line, latest change first. The later a change whose
/// rules name a suite, the earlier that suite runs. Among equals, the shorter one goes first. A path
/// without a rule says nothing about the order.
fn plan(selected: Vec<&str>, hash: usize, changes: &[&str]) -> Plan {
    let (required, others): (Vec<_>, Vec<_>) =
        SUITES.iter().partition(|suite| REQUIRED.contains(&suite.name));
    let is_selected =
        |suite: &&Suite| suite.name == ALWAYS_SELECTED || selected.contains(&suite.name);
    let (mut optional, mut unselected): (Vec<_>, Vec<_>) =
        others.into_iter().partition(is_selected);
    optional.sort_by_cached_key(|suite| {
        let names_it = |paths: &&str| {
            paths
                .lines()
                .filter_map(rule)
                .flat_map(str::split_whitespace)
                .any(|it| it == suite.name)
        };
        let age = changes.iter().position(names_it).unwrap_or(changes.len());
        (suite.name != ALWAYS_SELECTED, age, suite.seconds)
    });
    if let Some(index) = hash.checked_rem(unselected.len()) {
        optional.push(unselected.remove(index));
    }
    Plan { required, optional, unselected: unselected.iter().map(|suite| suite.name).collect() }
}

/// The current commit, unless there are uncommitted changes.
pub fn clean_commit() -> Option<String> {
    git(&["status", "--porcelain"]).ok().filter(String::is_empty)?;
    git(&["rev-parse", "HEAD"]).ok()
}

fn is_commit(name: &str) -> bool {
    git(&["cat-file", "-e", &format!("{name}^{{commit}}")]).is_ok()
}

fn git(arguments: &[&str]) -> io::Result<String> {
    output("git", arguments)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    /// The optional suites after [`ALWAYS_SELECTED`], if these are all changes, latest first.
    fn names(changes: &[&str], hash: usize) -> Vec<&'static str> {
        let mut names: Vec<&str> = SUITES.iter().map(|suite| suite.name).collect();
        names.retain(|name| {
            changes.iter().flat_map(|it| it.lines()).any(|path| selects(path, name))
        });
        let plan = plan(names, hash, changes);
        assert!(plan.required.iter().map(|suite| suite.name).eq(REQUIRED));
        assert_eq!(plan.optional[0].name, ALWAYS_SELECTED);
        assert_eq!(REQUIRED.len() + plan.optional.len() + plan.unselected.len(), SUITES.len());
        plan.optional[1..].iter().map(|suite| suite.name).collect()
    }

    #[test]
    fn a_pass_counts_only_for_its_own_suite() {
        let passed = "a kubernetes\nb kubernetes-storage\nc kubernetes\nd\ne same-as-etcd\n";
        assert!(commits_passed(passed, "kubernetes").eq(["c", "a"]));
        assert_eq!(commits_passed(passed, "etcd").count(), 0);
    }

    #[test]
    fn paths_select_their_suites_and_the_hash_one_more() {
        assert_eq!(names(&["docs/design.md"], 0), ["simulation"]);
        assert_eq!(names(&["perf/benchmarks/steady.py"], 0), ["benchmarks", "simulation"]);
        let chosen: BTreeSet<_> = (0..SUITES.len()).flat_map(|hash| names(&[], hash)).collect();
        assert_eq!(chosen.len(), SUITES.len() - REQUIRED.len() - 1);
    }

    #[test]
    fn the_suites_of_the_latest_change_come_first() {
        let changes = ["docs/design.md", "tests/s3.py", "Cargo.lock", "crates/spec/src/lib.rs"];
        assert_eq!(names(&changes, 0)[..2], ["s3", "spec"]);
        let changes = ["crates/spec/src/lib.rs", "README.md\ntests/s3.py"];
        assert_eq!(names(&changes, 0), ["spec", "s3", "simulation"]);
    }

    #[test]
    fn every_part_of_a_checkpoints_build_selects_the_suites_with_real_files() {
        for path in [
            "crates/store/src/mvcc/build/mod.rs",
            "crates/store/src/mvcc/checkpoint/merge.rs",
            "crates/engine/src/checkpoint_format/manifest.rs",
            "crates/engine/src/engine/checkpoint/director/mod.rs",
            "crates/engine/src/engine/turn/build.rs",
            "crates/disk/src/checkpoints/mod.rs",
            "src/background/worker.rs",
        ] {
            for suite in ["kill-nine", "full-disk", "upgrade"] {
                assert!(rule(path).is_some() && selects(path, suite), "{path}: {suite}");
            }
        }
    }

    #[test]
    fn a_path_without_a_rule_selects_every_suite() {
        for path in ["Cargo.lock", "crates/new/src/lib.rs", "crates/xtask/src/main.rs", "tests/new"]
        {
            assert_eq!(names(&[path], 0).len(), SUITES.len() - REQUIRED.len() - 1, "{path}");
        }
    }

    #[test]
    fn the_rules_name_every_suite_and_nothing_else() {
        let lists =
            RULES.iter().map(|(_, suites)| *suites).chain(REQUIRED).chain([ALWAYS_SELECTED]);
        let named: BTreeSet<_> = lists.flat_map(str::split_whitespace).collect();
        assert_eq!(named, SUITES.iter().map(|suite| suite.name).collect());
    }

    #[test]
    fn every_prefix_of_a_rule_exists() {
        let root = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
        for prefix in RULES.iter().flat_map(|(prefixes, _)| prefixes.split(' ')) {
            let (directory, start) = prefix.rsplit_once('/').unwrap_or(("", prefix));
            let mut entries = root.join(directory).read_dir().expect(prefix).flatten();
            assert!(
                entries.any(|it| it.file_name().to_string_lossy().starts_with(start)),
                "{prefix}"
            );
        }
    }
}
