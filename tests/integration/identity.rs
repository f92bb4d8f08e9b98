//! Members that have lost state, because their disk was wiped or replaced by an older copy. They
//! must not rejoin, whatever the startup order, and no acknowledged write may be lost.

use std::path::Path;

use crate::common;
use crate::common::Http;
use crate::common::cluster::Cluster;
use crate::common::wait::wait_until;
use crate::common::writers::Writers;
use crate::standby_faults::TAKE_OVER;
use serde_json::json;

/// The exit code if acknowledged data is missing.
const LOST: Option<i32> = Some(19);

fn put(cluster: &Cluster, at: usize, key: &str) {
    let port = cluster.members[at].place.client;
    Http::connect(port).put(key, "x").expect("a response").expect("a put is accepted");
}

fn stop(cluster: &mut Cluster, at: usize) {
    cluster.members[at].process.signal(libc::SIGTERM);
    let (status, log) = cluster.members[at].process.end();
    assert!(status.success(), "{log}");
}

fn remove_data(cluster: &Cluster, at: usize) {
    std::fs::remove_dir_all(cluster.members[at].place.data()).expect("removed");
}

fn copy(from: &Path, to: &Path) {
    std::fs::create_dir(to).expect("a new directory");
    for entry in std::fs::read_dir(from).expect("readable") {
        let entry = entry.expect("readable");
        let to = to.join(entry.file_name());
        if entry.file_type().expect("a type").is_dir() {
            copy(&entry.path(), &to);
        } else {
            std::fs::copy(entry.path(), to).expect("copied");
        }
    }
}

/// Waits for a member with stale or lost data to exit, and checks that it explains how to replace
/// it.
fn expect_lost(cluster: &mut Cluster, at: usize, why: &str) {
    let (status, log) = cluster.members[at].process.end();
    assert_eq!(status.code(), LOST, "{log}");
    assert!(log.contains(why) && log.contains("etcdctl member remove"), "{log}");
}

#[test]
fn an_older_copy_of_a_data_directory_is_rejected() {
    let mut cluster = Cluster::start();
    let leader = cluster.leader(&[0, 1, 2]);
    let follower = (leader + 1) % 3;
    put(&cluster, leader, "before");
    cluster.wait_equal();
    stop(&mut cluster, follower);
    let data = cluster.members[follower].place.data();
    let older = data.with_extension("older");
    copy(&data, &older);
    cluster.restart(follower);
    cluster.wait_ready(follower);
    for n in 0..50 {
        put(&cluster, leader, &format!("later/{n}"));
    }
    cluster.wait_equal();
    cluster.members[follower].process.kill();
    remove_data(&cluster, follower);
    std::fs::rename(older, data).expect("renamed");
    cluster.restart(follower);
    expect_lost(&mut cluster, follower, "older copy");
    put(&cluster, leader, "the others go on");
}

/// They may have crashed before they logged the commit, and would then need it for their quorum.
#[test]
fn a_removed_member_that_restarts_waits_for_the_others() {
    (0..4).for_each(|_| remove_a_member_and_restart_it());
}

fn remove_a_member_and_restart_it() {
    let mut cluster = Cluster::start_many(2, |_| vec!["--cores=2".to_owned()]);
    let leader = cluster.leader(&[0, 1]);
    let removed = 1 - leader;
    let remove = json!({ "ID": cluster.id(removed).to_string() });
    // Their entries often tell the removed member of the commit, which it then logs.
    let writers = Writers::start(vec![cluster.ports()[leader]]);
    writers.wait_for(50);
    wait_until("it is removed", || {
        // The second status means that an earlier attempt has succeeded.
        matches!(cluster.call(leader, "/v3/cluster/member/remove", &remove).0, 200 | 404)
    });
    assert!(cluster.members[removed].process.end().0.success());
    writers.end(&cluster, &[leader]);
    cluster.members[leader].process.kill();
    cluster.restart(removed);
    assert!(cluster.members[removed].process.output.wait_for("starting a cored member", 0));
    cluster.restart(leader);
    let (_, log) = cluster.members[removed].process.end();
    assert!(log.contains("permanently removed from the cluster"), "{log}");
    cluster.wait_ready(leader);
}

/// Two members lose a write without a trace, and elect a leader while the third is down.
#[test]
fn the_only_member_with_a_write_is_not_told_to_discard_it() {
    let mut cluster = Cluster::start();
    let older = |cluster: &Cluster, at: usize| cluster.members[at].place.data().with_extension("0");
    let term = |cluster: &Cluster| cluster.status(0)["raftTerm"].clone();
    // The write must be in the term of the copies. Raft cannot tell entries apart if a term is reused.
    wait_until("no election has intervened", || {
        let before = term(&cluster);
        cluster.wait_equal();
        for at in 1..3 {
            let _ = std::fs::remove_dir_all(older(&cluster, at));
            cluster.members[at].process.signal(libc::SIGSTOP);
            copy(&cluster.members[at].place.data(), &older(&cluster, at));
            cluster.members[at].process.signal(libc::SIGCONT);
        }
        put(&cluster, 0, "acknowledged");
        cluster.wait_equal();
        term(&cluster) == before
    });
    cluster.members[1..].iter_mut().for_each(|member| member.process.kill());
    stop(&mut cluster, 0);
    for at in 1..3 {
        remove_data(&cluster, at);
        std::fs::rename(older(&cluster, at), cluster.members[at].place.data()).expect("renamed");
        cluster.restart(at);
    }
    cluster.wait_ready(1);
    put(&cluster, 1, "instead");
    cluster.restart(0);
    let (status, log) = cluster.members[0].process.end();
    assert_eq!(status.code(), LOST, "{log}");
    assert!(log.contains("Keep this data directory") && !log.contains("member remove"), "{log}");
}

/// One member has missed a write, and another one has lost its disk. These two are a majority, and
/// start first.
#[test]
fn a_member_without_its_disk_does_not_vote() {
    let mut cluster = Cluster::start();
    let leader = cluster.leader(&[0, 1, 2]);
    let (behind, lost) = ((leader + 1) % 3, (leader + 2) % 3);
    put(&cluster, leader, "first");
    cluster.wait_equal();
    cluster.members[behind].process.kill();
    put(&cluster, leader, "acknowledged");
    cluster.members[leader].process.kill();
    cluster.members[lost].process.kill();
    remove_data(&cluster, lost);
    // The others are down, so the wiped member bootstraps as if the cluster were new.
    cluster.restart(lost);
    assert!(cluster.members[lost].process.output.wait_for("starting a cored member", 0));
    cluster.restart(behind);
    expect_lost(&mut cluster, lost, "a data directory other than");
    cluster.restart(leader);
    for at in [behind, leader] {
        cluster.wait_ready(at);
        let mut http = Http::connect(cluster.members[at].place.client);
        assert_eq!(http.get("acknowledged").expect("a response").as_deref(), Some("x"));
    }
    // Wipe it again. Now the others are running, so it learns that it was already bootstrapped.
    remove_data(&cluster, lost);
    cluster.restart(lost);
    let (status, log) = cluster.members[lost].process.end();
    assert!(!status.success() && log.contains("already been bootstrapped"), "{log}");
}

/// The survivor cannot tell a first start from a member that served with the failed one and then
/// lost its disk.
#[test]
fn a_founding_member_that_starts_late_votes_once_a_quorum_has_admitted_it() {
    let (failed, survivor, late) = (0, 1, 2);
    let mut cluster = empty_cluster();
    [failed, survivor].into_iter().for_each(|at| cluster.restart(at));
    [failed, survivor].into_iter().for_each(|at| cluster.wait_ready(at));
    put(&cluster, survivor, "before");
    cluster.members[failed].process.kill();
    cluster.restart(late);
    for at in [survivor, late] {
        let output = &cluster.members[at].process.output;
        assert!(output.wait_for("the cluster does not know it yet", 0), "{}", output.text());
    }
    cluster.restart(failed);
    cluster.wait_ready(late);
    cluster.members[failed].process.kill();
    cluster.leader(&[survivor, late]);
    put(&cluster, late, "two of three");
    cluster.wait_equal_among(&[survivor, late]);
}

/// A service manager keeps restarting the member with the same flags, even while an operator
/// replaces it.
#[test]
fn a_member_without_its_disk_is_replaced_with_the_same_flags() {
    let mut cluster = Cluster::start();
    let (other, lost) = (0, 2);
    put(&cluster, other, "before");
    let id = cluster.id(lost);
    cluster.members[lost].process.kill();
    remove_data(&cluster, lost);
    let rejected = |cluster: &mut Cluster, why: &str| {
        cluster.restart(lost);
        let (status, log) = cluster.members[lost].process.end();
        assert!(status.code() == Some(1) && log.contains(why), "{log}");
    };
    rejected(&mut cluster, "already been bootstrapped");
    cluster.leader(&[0, 1]);
    let change = |cluster: &Cluster, what: &str, body| {
        let (status, response) = cluster.call(other, &format!("/v3/cluster/member/{what}"), &body);
        assert_eq!(status, 200, "{response}");
    };
    change(&cluster, "remove", json!({ "ID": id.to_string() }));
    rejected(&mut cluster, "the cluster has no member at");
    let url = format!("http://127.0.0.1:{}", cluster.members[lost].place.peer);
    change(&cluster, "add", json!({ "peerURLs": [url] }));
    cluster.restart(lost);
    cluster.wait_ready(lost);
    let mut http = Http::connect(cluster.members[lost].place.client);
    assert_eq!(http.get("before").expect("a response").as_deref(), Some("x"));
    assert_ne!(cluster.id(lost), id);
}

/// Two of three members have lost their disks and cannot know that there was a cluster. The third
/// one keeps its data.
#[test]
fn a_member_with_data_does_not_join_a_new_cluster_of_the_others() {
    let mut cluster = Cluster::start();
    put(&cluster, 0, "old");
    cluster.wait_equal();
    cluster.members.iter_mut().for_each(|member| member.process.kill());
    (0..2).for_each(|at| remove_data(&cluster, at));
    (0..2).for_each(|at| cluster.restart(at));
    (0..2).for_each(|at| cluster.wait_ready(at));
    put(&cluster, 0, "new");
    cluster.restart(2);
    for at in [2, 0] {
        let output = &cluster.members[at].process.output;
        let is_logged = output.wait_for("data from different clusters with the same name", 0);
        assert!(is_logged, "{}", output.text());
    }
    put(&cluster, 1, "newer");
    // The operator chooses the old data.
    cluster.members.iter_mut().for_each(|member| member.process.kill());
    cluster.restart_with(2, |command| {
        command.arg("--force-new-cluster");
    });
    cluster.wait_ready(2);
    let mut http = Http::connect(cluster.members[2].place.client);
    assert_eq!(http.get("old").expect("a response").as_deref(), Some("x"));
    assert_eq!(http.get("new").expect("a response"), None);
}

/// By the time the absent member returns, every member it knew has been replaced.
#[test]
fn a_member_that_was_away_follows_a_leader_that_was_added_meanwhile() {
    let mut cluster = Cluster::start();
    let (away, old) = (2, [cluster.id(0), cluster.id(1)]);
    cluster.wait_equal();
    stop(&mut cluster, away);
    for (replaced, id) in old.into_iter().enumerate() {
        let new = cluster.grow(1, true);
        for (what, id) in [("promote", new), ("remove", json!(id.to_string()))] {
            let (path, body) = (format!("/v3/cluster/member/{what}"), json!({ "ID": id }));
            wait_until("the membership changes", || cluster.call(3, &path, &body).0 == 200);
        }
        cluster.members[replaced].process.end();
    }
    put(&cluster, 3, "missed");
    cluster.restart(away);
    cluster.wait_ready(away);
    cluster.members[4].process.kill();
    cluster.leader(&[away, 3]);
    put(&cluster, away, "two of three");
    cluster.wait_equal_among(&[away, 3]);
}

/// A stopped cluster whose members have no data.
fn empty_cluster() -> Cluster {
    let mut cluster = Cluster::start();
    cluster.members.iter_mut().for_each(|member| member.process.kill());
    (0..3).for_each(|at| remove_data(&cluster, at));
    cluster
}

/// A server with one key, and a stopped cluster whose members have no data.
fn source_and_empty_cluster() -> (common::Server, Cluster) {
    let source = common::Server::start();
    source.put("copied", "x");
    (source, empty_cluster())
}

fn start_following(cluster: &mut Cluster, at: usize, source: &common::Server) {
    cluster.restart_with(at, |command| {
        command.arg(format!("--follow=http://127.0.0.1:{}", source.place.client));
    });
}

/// Two members have founded an empty cluster, because they lack `--follow`.
#[test]
fn members_that_began_with_different_data_do_not_form_one_cluster() {
    let (source, mut cluster) = source_and_empty_cluster();
    (1..3).for_each(|at| cluster.restart(at));
    (1..3).for_each(|at| cluster.wait_ready(at));
    start_following(&mut cluster, 0, &source);
    let (status, log) = cluster.members[0].process.end();
    assert!(status.code() == Some(1) && log.contains("was started without --follow"), "{log}");
    put(&cluster, 1, "the others go on");
}

/// Two members start with `--follow` and copy the source's data. The third starts later, and must get
/// that data too, rather than apply the leader's log to an empty store.
#[test]
fn an_empty_member_receives_the_initial_data_of_its_cluster() {
    let (source, mut cluster) = source_and_empty_cluster();
    (0..2).for_each(|at| start_following(&mut cluster, at, &source));
    (0..2).for_each(|at| cluster.wait_ready(at));
    cluster.restart(2);
    let (status, log) = cluster.members[2].process.end();
    assert!(status.code() == Some(1) && log.contains("already belong to cluster"), "{log}");
    start_following(&mut cluster, 2, &source);
    cluster.wait_ready(2);
    assert_all_have_the_keys_of(&source, &cluster);
}

fn assert_all_have_the_keys_of(source: &common::Server, cluster: &Cluster) {
    wait_until("it takes over", || common::ctl::run(&cluster.ports(), &TAKE_OVER).is_ok());
    put(cluster, 0, "own");
    cluster.wait_equal();
    for port in cluster.ports() {
        let copied = common::Http::connect(port).get("copied").expect("a response");
        assert_eq!(copied, source.get("copied"));
    }
}

/// The second member has the first copy, and has seen no election. If it is running, the first member
/// takes that copy. Otherwise it makes another, to which the second one must give way.
#[test]
fn a_new_standby_forms_although_its_first_member_was_wiped() {
    for is_second_running in [true, false] {
        let (source, mut cluster) = source_and_empty_cluster();
        (0..2).for_each(|at| start_following(&mut cluster, at, &source));
        assert!(cluster.members[1].process.output.wait_for("copied the checkpoint", 0));
        (0..2).for_each(|at| cluster.members[at].process.kill());
        // Their last lines may still be in the pipes.
        (0..2).for_each(|at| _ = cluster.members[at].process.end());
        if cluster.log(0).contains("became leader") || cluster.log(1).contains("became leader") {
            // The first member has taken part, and would have to be replaced like any other.
            continue;
        }
        remove_data(&cluster, 0);
        source.put("copied", "later");
        if is_second_running {
            start_following(&mut cluster, 1, &source);
            assert!(cluster.members[1].process.output.wait_for("read the logs", 0));
        }
        start_following(&mut cluster, 0, &source);
        assert!(cluster.members[0].process.output.wait_for("read the logs", 0));
        if !is_second_running {
            start_following(&mut cluster, 1, &source);
        }
        start_following(&mut cluster, 2, &source);
        (0..3).for_each(|at| cluster.wait_ready(at));
        assert_all_have_the_keys_of(&source, &cluster);
    }
}

/// Restored members have seen no election either, and may still have `--follow` from a migration.
#[test]
fn restored_data_does_not_give_way_to_a_copy_of_the_source() {
    let (source, mut cluster) = source_and_empty_cluster();
    let other = common::Server::start();
    other.put("restored", "x");
    let backup = other.place.directory.path().join("backup");
    crate::staging::save(other.port(), &backup).expect("saved");
    start_following(&mut cluster, 0, &source);
    assert!(cluster.members[0].process.output.wait_for("read the logs", 0));
    for at in 1..3 {
        let place = &cluster.members[at].place;
        let mut restore = common::ctl::without_timeouts();
        restore.args(["snapshot", "restore"]).arg(&backup).arg("--data-dir").arg(place.data());
        restore.arg("--keep-revision");
        restore.args([format!("--name=m{at}"), format!("--initial-cluster={}", cluster.list)]);
        restore.arg(format!("--initial-advertise-peer-urls=http://127.0.0.1:{}", place.peer));
        common::ctl::output(&mut restore).expect("restored");
        start_following(&mut cluster, at, &source);
    }
    cluster.wait_ready(1);
    assert!(
        common::Http::connect(cluster.ports()[1]).get("restored").expect("a response").is_some()
    );
}

#[test]
fn a_new_cluster_is_not_forced_while_the_old_one_runs() {
    let mut cluster = Cluster::start();
    cluster.members[0].process.kill();
    cluster.restart_with(0, |command| {
        command.arg("--force-new-cluster");
    });
    let (status, log) = cluster.members[0].process.end();
    assert!(status.code() == Some(1) && log.contains("of the same cluster is running"), "{log}");
    cluster.restart(0);
    cluster.wait_ready(0);
    assert_eq!(cluster.member_ids(1).len(), 3);
}

#[test]
fn a_member_with_a_new_peer_url_serves_and_can_report_it() {
    let mut cluster = Cluster::start();
    let id = cluster.id(0);
    stop(&mut cluster, 0);
    let url = format!("http://127.0.0.1:{}", common::free_port());
    cluster.restart_with(0, |command| {
        command.arg(format!("--listen-peer-urls={url}"));
        command.arg(format!("--initial-advertise-peer-urls={url}"));
    });
    let advice = format!("etcdctl member update {id:x} --peer-urls={url}");
    let output = &cluster.members[0].process.output;
    assert!(output.wait_for(&advice, 0), "{}", output.text());
    let body = json!({ "ID": id.to_string(), "peerURLs": [url] });
    cluster.wait_ready(0);

    wait_until("the others report it", || {
        let page = Http::connect(cluster.ports()[1]).request("GET", "/health/conditions", b"");
        page.expect("a response").text().contains("cannot dial")
    });

    // It counts toward the quorum, although nobody can dial it.
    stop(&mut cluster, 1);
    wait_until("the member updates itself", || {
        cluster.call(0, "/v3/cluster/member/update", &body).0 == 200
    });
    cluster.wait_equal_among(&[0, 2]);
}
