//! Chooses the suites of the gate from the paths that a change touches.

use std::io;

use crate::environment::{is_ci, output};
use crate::suites::{SUITES, Suite};

const ALWAYS: &str = "lints tests readme instructions";

/// Path prefixes, and the suites that they add to [`ALWAYS`]. The first match applies. **A path
/// without a match selects every suite**, as `Cargo.lock`, this crate and `tests/harness.py` do.
///
/// Any code can break any suite. A rule names those that are the most likely to notice.
const RULES: &[(&str, &str)] = &[
    // The server.
    ("crates/engine/src/codec crates/engine/src/checkpoint_format", "simulation upgrade"),
    ("crates/store/src/redo crates/store/src/format_version", "simulation upgrade"),
    ("crates/engine/src/route/", "simulation cores"),
    ("crates/engine/", "simulation"),
    ("crates/store/src/mvcc/checkpoint/block", "simulation same-as-etcd bit-flips"),
    ("crates/store/", "simulation same-as-etcd"),
    ("crates/disk/src/backup/ crates/disk/src/convert/", "simulation drop-in migration clients"),
    (
        "wal/src/disk/direct/ crates/disk/src/file",
        "simulation kill-nine full-disk capacity machines",
    ),
    ("crates/disk/ wal/", "simulation kill-nine full-disk capacity"),
    ("src/background/", "kill-nine full-disk"),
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
    ("tests/s3.py", "s3"),
    ("tests/seaweed.py", "s3 kubelet"),
    ("tests/kubelet/", "kubelet"),
    ("tests/machines/", "machines"),
    ("tests/h2spec.sh", "http2"),
    ("tests/cores.py", "cores"),
    ("tests/capacity.py perf/benchmarks/capacity.py perf/common/", "capacity"),
    ("tests/kubernetes/storage/", "kubernetes-storage"),
    ("tests/kubernetes/kubeadm.py tests/kubernetes/nodes.py", "kubeadm"),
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
    ("docs/migration.md docs/production.md perf/README.md loadgen/", "tutorials"),
    ("tests/readme.py", "tutorials kubeadm"),
    ("tests/integration/ tests/releases/ tests/first_command.py tests/tidy/ benches/ perf/", ""),
    ("tests/instructions/ tests/README.md", ""),
    ("docs/ ARCHITECTURE.md CHANGELOG.md CONTRIBUTING.md README.md ROADMAP.md SECURITY.md", ""),
    (".github/ clippy.toml deny.toml rustfmt.toml LICENSE", ""),
];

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
/// because only the trees are compared. A suite without a base runs.
pub fn gate(since: Option<&str>, passed: &str) -> io::Result<Vec<&'static Suite>> {
    let added = git(&["ls-files", "--others", "--exclude-standard"])?;
    let mut names = Vec::new();
    for suite in SUITES {
        let base = match since {
            Some(base) => Some(base).filter(|base| is_commit(base)),
            None => commits_passed(passed, suite.name).find(|base| is_commit(base)),
        };
        let Some(base) = base else {
            eprintln!("{} runs, because its base is unknown. `--since` names one.", suite.name);
            names.push(suite.name);
            continue;
        };
        let changed = git(&["diff", "--name-only", "--no-renames", base, "--"])?;
        if changed.lines().chain(added.lines()).any(|path| selects(path, suite.name)) {
            names.push(suite.name);
        }
    }
    let hash = usize::from_str_radix(&git(&["rev-parse", "HEAD"])?[..8], 16);
    let suites = complete(names, hash.map_err(io::Error::other)?);
    let names: Vec<&str> = suites.iter().map(|suite| suite.name).collect();
    eprintln!("Suites: {}", names.join(" "));
    Ok(suites)
}

/// The commits at which a suite has passed, latest first. `passed` has lines of `COMMIT SUITE`.
fn commits_passed<'a>(passed: &'a str, suite: &'a str) -> impl Iterator<Item = &'a str> {
    passed.lines().rev().filter_map(move |line| line.strip_suffix(suite)?.strip_suffix(' '))
}

/// Whether a change to `path` makes the gate run `suite`.
fn selects(path: &str, suite: &str) -> bool {
    let matches = |prefixes: &str| prefixes.split(' ').any(|prefix| path.starts_with(prefix));
    match RULES.iter().find(|(prefixes, _)| matches(prefixes)) {
        Some((_, suites)) => suites.split(' ').any(|name| name == suite),
        None => true,
    }
}

/// The named suites, those of [`ALWAYS`], and one of the others, chosen by `hash`.
fn complete(mut names: Vec<&str>, hash: usize) -> Vec<&'static Suite> {
    names.extend(ALWAYS.split(' '));
    let others: Vec<_> = SUITES.iter().filter(|suite| !names.contains(&suite.name)).collect();
    names.extend(hash.checked_rem(others.len()).map(|index| others[index].name));
    SUITES.iter().filter(|suite| names.contains(&suite.name)).collect()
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

    fn names(paths: &[&str], hash: usize) -> Vec<&'static str> {
        let mut names: Vec<&str> = SUITES.iter().map(|suite| suite.name).collect();
        names.retain(|name| paths.iter().any(|path| selects(path, name)));
        complete(names, hash).iter().map(|suite| suite.name).collect()
    }

    #[test]
    fn a_pass_counts_only_for_its_own_suite() {
        let passed = "a kubernetes\nb kubernetes-storage\nc kubernetes\nd\ne same-as-etcd\n";
        assert!(commits_passed(passed, "kubernetes").eq(["c", "a"]));
        assert_eq!(commits_passed(passed, "etcd").count(), 0);
    }

    #[test]
    fn paths_select_their_suites_and_the_hash_one_more() {
        assert_eq!(
            names(&["docs/design.md"], 0),
            ["lints", "tests", "simulation", "readme", "instructions"]
        );
        assert_eq!(
            names(&["crates/sim/src/lib.rs", "tests/clients/languages/run.py"], 0),
            [
                "lints",
                "tests",
                "simulation",
                "spec",
                "mutants",
                "languages",
                "readme",
                "instructions"
            ]
        );
        let chosen: BTreeSet<_> = (0..SUITES.len()).flat_map(|hash| names(&[], hash)).collect();
        assert_eq!(chosen.len(), SUITES.len());
    }

    #[test]
    fn a_path_without_a_rule_selects_every_suite() {
        for path in ["Cargo.lock", "crates/new/src/lib.rs", "crates/xtask/src/run.rs", "tests/new"]
        {
            assert_eq!(names(&["README.md", path], 0).len(), SUITES.len(), "{path}");
        }
    }

    #[test]
    fn the_rules_name_every_suite_and_nothing_else() {
        let lists = RULES.iter().map(|(_, suites)| *suites).chain([ALWAYS]);
        let named: BTreeSet<_> = lists.flat_map(str::split_whitespace).collect();
        assert_eq!(named, SUITES.iter().map(|suite| suite.name).collect());
    }
}
