//! Clusters with members of the previous release: a rolling upgrade under load, a downgrade, and
//! checkpoints that are copied between the releases. The suite `upgrade` builds that release from
//! its commit, and passes it as `CORED_PREVIOUS`.
//!
//! For the rolling upgrade, `CORED_UPGRADE_KEYS` sets the size of the store, and `CORED_UPGRADE_MIB`
//! limits each member's memory with a cgroup.

mod updates;

use std::path::{Path, PathBuf};
use std::process::Command;

use crate::common::certificates::Authority;
use crate::common::cgroup::Cgroup;
use crate::common::cluster::{AUTO_MEMBERSHIP, Cluster};
use crate::common::wait::{Stopwatch, wait_until};
use crate::common::workload::Workload;
use crate::common::writers::Writers;
use crate::common::{Http, READY, TIMEOUT, binary, count, ctl};
use cored_store::format_version::Release;
use serde_json::{Value, json};
use updates::Updates;

const OWN: &str = "0.9";
const PREVIOUS: &str = "0.8";

fn previous_release() -> PathBuf {
    std::env::var_os("CORED_PREVIOUS").expect("see the first lines of this test").into()
}

/// Starts three members, and stores values that are large enough for segments.
fn start(binary: &Path) -> Cluster {
    let cluster = Cluster::start_three(binary, "http", |_| Vec::new());
    wait_for_version(&cluster, PREVIOUS);
    write_large_values(&cluster, 0);
    cluster
}

fn large_value(round: usize, number: usize) -> (String, String) {
    (format!("large/{round}/{number}"), format!("{round}.{number};").repeat(100 * number))
}

/// Also has every member put them into a checkpoint.
fn write_large_values(cluster: &Cluster, round: usize) {
    let mut http = Http::connect(cluster.ports()[0]);
    for (key, value) in (1..20).map(|number| large_value(round, number)) {
        http.put(&key, &value).expect("a response").expect("written");
    }
    for at in 0..3 {
        check_large_values(cluster, at, round);
        assert_eq!(cluster.call(at, "/v3/maintenance/defragment", &json!({})).0, 200);
    }
}

fn check_large_values(cluster: &Cluster, at: usize, last_round: usize) {
    let mut http = Http::connect(cluster.ports()[at]);
    for (key, value) in
        (0..=last_round).flat_map(|round| (1..20).map(move |it| large_value(round, it)))
    {
        assert!(http.get(&key).expect("a response") == Some(value), "{key} at member {at}");
    }
}

/// The version of the cluster, and the oldest release that can read the member's directory.
fn versions(cluster: &Cluster, at: usize) -> [Value; 2] {
    let status = cluster.status(at);
    ["coredClusterVersion", "coredStorageVersion"].map(|name| status[name].clone())
}

fn wait_for_version(cluster: &Cluster, wanted: &str) {
    wait_until(&format!("the cluster and all its directories have version {wanted}"), || {
        (0..3).all(|at| versions(cluster, at) == [wanted, wanted])
    });
}

/// Restarts a member with `binary`, and checks that it can write.
fn replace(cluster: &mut Cluster, at: usize, binary: PathBuf) {
    stop(cluster, at);
    restart(cluster, at, binary, |_| ());
}

fn stop(cluster: &mut Cluster, at: usize) {
    cluster.members[at].process.signal(libc::SIGTERM);
    let (status, output) = cluster.members[at].process.end();
    assert!(status.success(), "{output}");
}

/// The second half of [`replace`], with a modified command.
fn restart(cluster: &mut Cluster, at: usize, binary: PathBuf, change: impl FnOnce(&mut Command)) {
    cluster.members[at].place.binary = binary;
    cluster.restart_with(at, |command| change(command.env("CORED_MIN_SHARDS", "2")));
    cluster.wait_ready(at);
    grant(cluster, at);
}

fn grant(cluster: &Cluster, at: usize) {
    let (status, response) = cluster.call(at, "/v3/lease/grant", &json!({ "TTL": "1000" }));
    assert_eq!(status, 200, "{response}");
}

/// Lets each member lead under load, so that each release both leads and follows the other.
fn rotate_leadership(cluster: &Cluster, writers: &Writers) {
    for at in 0..3 {
        let body = json!({ "targetID": cluster.id(at).to_string() });
        // A leader rejects the transfer while the target is catching up.
        wait_until("the member leads", || {
            let leader = cluster.leader(&[0, 1, 2]);
            leader == at
                || cluster.call(leader, "/v3/maintenance/transfer-leadership", &body).0 == 200
        });
        writers.wait_for(100);
    }
}

/// Has the members build checkpoints while clients write, until the checkpoints of all three have
/// deltas.
fn write_deltas(cluster: &Cluster) {
    wait_until("all checkpoints have deltas", || {
        let has_deltas = |at: &usize| cluster.members[*at].place.deltas().is_some_and(|it| it > 0);
        let Some(at) = (0..3).find(|at| !has_deltas(at)) else { return true };
        // A backup starts with a checkpoint. The rest of it is not needed.
        let backup =
            Http::connect(cluster.ports()[at]).stream("/v3/maintenance/snapshot", &json!({}));
        backup.and_then(|mut lines| lines.next()).expect("a backup");
        false
    });
}

/// Prints the member's latest checkpoint, with the size of its index and the time of its build.
fn print_checkpoint(cluster: &Cluster, at: usize) {
    let log = cluster.log(at);
    let latest = log.lines().rfind(|line| line.contains("created a checkpoint"));
    println!("m{at}: {}", latest.unwrap_or_default());
}

/// A cgroup for each member, or none without `CORED_UPGRADE_MIB`.
fn memory_limits() -> Vec<Cgroup> {
    let bytes = (count("CORED_UPGRADE_MIB", 0) as u64) << 20;
    if bytes == 0 {
        return Vec::new();
    }
    let group = |at| Cgroup::with_memory(&format!("upgrade-{at}"), bytes).expect("it needs root");
    (0..3).map(group).collect()
}

fn downgrade(cluster: &Cluster, action: &str) -> (u16, Value) {
    cluster.call(0, "/v3/maintenance/downgrade", &json!({ "action": action, "version": PREVIOUS }))
}

#[test]
#[ignore = "it needs another build"]
fn a_cluster_is_upgraded_and_downgraded_while_clients_write() {
    let (old, next) = (previous_release(), binary());
    let groups = memory_limits();
    let restart = |cluster: &mut Cluster, at: usize, binary: &Path| {
        restart(cluster, at, binary.to_owned(), |command| {
            if let Some(group) = groups.get(at) {
                group.add(command);
            }
        });
    };
    let directory = crate::common::directory();
    let authority = Authority::new(directory.path(), "authority");
    let mut cluster = Cluster::start_three(&old, "https", |at| {
        let pair = authority.issue(&format!("m{at}"));
        vec![
            format!("--peer-cert-file={}", pair.cert_file.display()),
            format!("--peer-key-file={}", pair.key_file.display()),
            format!("--peer-trusted-ca-file={}", authority.file.display()),
            "--peer-client-cert-auth".to_owned(),
        ]
    });
    wait_for_version(&cluster, PREVIOUS);
    // A member enters its cgroup when it starts.
    for at in 0..groups.len() {
        stop(&mut cluster, at);
        restart(&mut cluster, at, &old);
    }
    // The `Updates` change the whole index. The `Workload` clients verify what they read and must
    // see no errors. The `Writers` measure the longest gap between writes.
    let updates = Updates::start(cluster.ports(), count("CORED_UPGRADE_KEYS", 3000));
    write_large_values(&cluster, 0);
    (0..3).for_each(|at| grant(&cluster, at));
    let work = Workload::start(cluster.ports(), TIMEOUT);
    let writers = Writers::start(cluster.ports());
    writers.wait_for(200);
    writers.measure();
    for at in 0..3 {
        assert_eq!(versions(&cluster, at), [PREVIOUS, PREVIOUS]);
        stop(&mut cluster, at);
        restart(&mut cluster, at, &next);
        rotate_leadership(&cluster, &writers);
    }
    wait_for_version(&cluster, OWN);
    write_large_values(&cluster, 1);
    writers.wait_for(200);

    // The older release rejects the directory without modifying it.
    write_deltas(&cluster);
    stop(&mut cluster, 2);
    let untouched = directory.path().join("untouched");
    let data = cluster.members[2].place.data();
    let copy = Command::new("cp").arg("-r").arg(&data).arg(&untouched).status();
    assert!(copy.expect("there is cp").success());
    cluster.members[2].place.binary = old.clone();
    cluster.restart(2);
    let (status, output) = cluster.members[2].process.end();
    assert_eq!(status.code(), Some(16), "{output}");
    assert!(!output.contains(READY) && output.contains("etcdctl downgrade enable"), "{output}");
    // The lock file has only the ID of the last process.
    let diff =
        Command::new("diff").args(["-r", "--exclude=lock"]).arg(&data).arg(&untouched).status();
    assert!(diff.expect("there is diff").success());
    restart(&mut cluster, 2, &next);

    write_deltas(&cluster);
    (0..3).for_each(|at| print_checkpoint(&cluster, at));
    let stopwatch = Stopwatch::start();
    let (status, response) = downgrade(&cluster, "ENABLE");
    assert_eq!((status, &response["version"]), (200, &json!(PREVIOUS)), "{response}");
    let (_, response) = downgrade(&cluster, "VALIDATE");
    assert_eq!(response["message"], "etcdserver: cluster has a downgrade job in progress");
    wait_for_version(&cluster, PREVIOUS);
    println!("{:?} until all members had the older formats", stopwatch.read());
    (0..3).for_each(|at| print_checkpoint(&cluster, at));
    for at in 0..3 {
        stop(&mut cluster, at);
        restart(&mut cluster, at, &old);
        rotate_leadership(&cluster, &writers);
    }
    wait_until("the downgrade has finished", || {
        (0..3).all(|at| cluster.status(at)["downgradeInfo"]["enabled"] != true)
    });
    (0..3).for_each(|at| check_large_values(&cluster, at, 1));
    let (longest, _) = writers.measured();
    println!("{longest:?} without a put");
    assert_eq!(cluster.election_timeouts(), 0, "a stopping leader transfers leadership");
    assert_eq!(work.failures(), []);
    let acknowledged = updates.stop();
    writers.end(&cluster, &[0, 1, 2]);
    work.end(&cluster);
    cluster.ports().into_iter().for_each(|port| acknowledged.check(port));
}

/// Starts a standby of `binary`, whose source runs the previous release. Returns both.
fn migration(binary: &Path) -> (Cluster, Cluster) {
    let source = start(&previous_release());
    let follow = format!("--follow=http://127.0.0.1:{}", source.ports()[0]);
    (source, Cluster::start_three(binary, "http", |_| vec![follow.clone()]))
}

fn take_over(standby: &Cluster) {
    wait_until("it takes over", || {
        ctl::run(&standby.ports(), &crate::standby_faults::TAKE_OVER).is_ok()
    });
    (0..3).for_each(|at| grant(standby, at));
}

#[test]
#[ignore = "it needs another build"]
fn a_cluster_is_upgraded_while_it_follows() {
    let (source, mut standby) = migration(&previous_release());
    wait_for_version(&standby, PREVIOUS);
    for at in 0..3 {
        standby.members[at].process.kill();
        standby.members[at].place.binary = binary();
        standby.restart(at);
        standby.wait_ready(at);
        write_large_values(&source, at + 1);
    }
    wait_for_version(&standby, OWN);
    take_over(&standby);
    (0..3).for_each(|at| check_large_values(&standby, at, 3));
}

#[test]
#[ignore = "it needs another build"]
fn a_cluster_that_has_taken_over_is_downgraded() {
    let (_source, mut cluster) = migration(&binary());
    take_over(&cluster);
    let (status, response) = downgrade(&cluster, "ENABLE");
    assert_eq!(status, 200, "{response}");
    wait_for_version(&cluster, PREVIOUS);
    (0..3).for_each(|at| replace(&mut cluster, at, previous_release()));
    write_large_values(&cluster, 1);
}

/// The previous release can still return to the one before it, whose data this release opens.
#[test]
#[ignore = "it needs another build"]
fn a_cluster_with_the_oldest_formats_is_upgraded_in_one_restart() {
    let mut cluster = start(&previous_release());
    let oldest = Release::OLDEST.to_string();
    let body = json!({ "action": "ENABLE", "version": oldest });
    assert_eq!(cluster.call(0, "/v3/maintenance/downgrade", &body).0, 200);
    wait_for_version(&cluster, &oldest);
    write_large_values(&cluster, 1);
    for member in &mut cluster.members {
        member.process.kill();
        member.place.binary = binary();
    }
    (0..3).for_each(|at| cluster.restart(at));
    (0..3).for_each(|at| cluster.wait_ready(at));
    (0..3).for_each(|at| check_large_values(&cluster, at, 1));
    assert_eq!(downgrade(&cluster, "CANCEL").0, 200);
    wait_for_version(&cluster, OWN);
    write_large_values(&cluster, 2);
    cluster.wait_equal();
}

/// A cluster logs no version until all its members have started once.
#[test]
#[ignore = "it needs another build"]
fn a_cluster_without_a_version_is_upgraded() {
    let mut cluster = start(&previous_release());
    for member in &mut cluster.members {
        member.process.kill();
        std::fs::remove_dir_all(member.place.data()).expect("removed");
    }
    (0..2).for_each(|at| cluster.restart(at));
    (0..2).for_each(|at| cluster.wait_ready(at));
    let (key, value) = large_value(0, 5);
    Http::connect(cluster.ports()[0]).put(&key, &value).expect("a response").expect("written");
    for at in 0..2 {
        assert_eq!(versions(&cluster, at)[0], "0.3");
        assert_eq!(cluster.call(at, "/v3/maintenance/defragment", &json!({})).0, 200);
        replace(&mut cluster, at, binary());
    }
    cluster.members[2].place.binary = binary();
    cluster.restart(2);
    cluster.wait_ready(2);
    wait_for_version(&cluster, OWN);
    assert!(Http::connect(cluster.ports()[2]).get(&key).expect("a response") == Some(value));
    cluster.wait_equal();
}

#[test]
#[ignore = "it needs another build"]
fn members_of_both_releases_copy_checkpoints_from_each_other() {
    for (senders, receiver) in [(previous_release(), binary()), (binary(), previous_release())] {
        // One member keeps the cluster version from advancing.
        let mut cluster = start(&previous_release());
        for at in 0..2 {
            stop(&mut cluster, at);
            restart(&mut cluster, at, senders.clone(), |command| {
                command.arg("--checkpoint-wal-bytes=1048576");
            });
        }
        write_large_values(&cluster, 1);
        cluster.members[2].process.kill();
        cluster.leader(&[0, 1]);
        // A member retains entries of one and a half times that flag.
        let missed = "x".repeat(700_000);
        for _ in 0..3 {
            Http::connect(cluster.ports()[0])
                .put("missed", &missed)
                .expect("a response")
                .expect("written");
            (0..2).for_each(|at| {
                assert_eq!(cluster.call(at, "/v3/maintenance/defragment", &json!({})).0, 200)
            });
        }
        cluster.members[2].place.binary = receiver;
        cluster.restart(2);
        assert!(cluster.members[2].process.output.wait_for("the checkpoint was replaced", 0));
        let output = &cluster.members[2].process.output;
        assert!(output.wait_for(
            READY,
            output.text().find("the checkpoint was replaced").expect("just seen")
        ));
        check_large_values(&cluster, 2, 1);
        cluster.wait_equal();
        // The receiver can lead with the copy, and build its next checkpoint on it.
        let writers = Writers::start(cluster.ports());
        rotate_leadership(&cluster, &writers);
        write_large_values(&cluster, 2);
        writers.end(&cluster, &[0, 1, 2]);
        assert!((0..3).all(|at| versions(&cluster, at) == [PREVIOUS, PREVIOUS]));
        cluster.wait_equal();
    }
}

#[test]
#[ignore = "it needs another build"]
fn each_release_admits_an_empty_member_of_the_other_and_they_found_a_cluster_together() {
    let mut cluster =
        Cluster::start_three(&previous_release(), "http", |_| vec![AUTO_MEMBERSHIP.into()]);
    wait_for_version(&cluster, PREVIOUS);
    write_large_values(&cluster, 0);
    let wipe = |cluster: &mut Cluster, at: usize| {
        cluster.members[at].process.kill();
        std::fs::remove_dir_all(cluster.members[at].place.data()).expect("removed");
    };
    cluster.members[2].place.binary = binary();
    for (at, leader) in [(2, 0), (1, 2)] {
        let id = format!("{:x}", cluster.id(leader));
        wait_until("the other release leads", || {
            ctl::run(&cluster.ports(), &["move-leader", &id]).is_ok()
        });
        wipe(&mut cluster, at);
        cluster.restart(at);
        cluster.wait_ready(at);
        check_large_values(&cluster, at, 0);
    }

    (0..3).for_each(|at| wipe(&mut cluster, at));
    (0..3).for_each(|at| cluster.restart(at));
    cluster.init(&[]).expect("the cluster is created");
    (0..3).for_each(|at| cluster.wait_ready(at));
    wait_for_version(&cluster, PREVIOUS);
    write_large_values(&cluster, 0);
    cluster.wait_equal();
}
