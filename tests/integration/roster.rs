//! With `--membership auto`, members replace themselves, and `coredctl member apply` resizes the cluster.

use std::fs;
use std::net::TcpStream;
use std::thread;

use serde_json::{Value, json};

use crate::common::cluster::{Cluster, LONG_ELECTION_TIMEOUT};
use crate::common::wait::wait_until;
use crate::common::writers::Writers;
use crate::common::{Http, ServerSetup, ctl};

const AUTO: &str = "--membership=auto";

fn start(members: usize) -> Cluster {
    let cluster = Cluster::start_many(members, |_| vec![AUTO.into()]);
    cluster.wait_for_latest_version();
    wait_for_voters(&cluster, 0, members);
    cluster
}

fn wipe(cluster: &mut Cluster, at: usize) {
    cluster.members[at].process.kill();
    fs::remove_dir_all(cluster.members[at].place.data()).expect("removed");
}

/// The entries of the roster, or none if the member cannot list them now.
fn entries(cluster: &Cluster, at: usize) -> Vec<Value> {
    let (_, response) = cluster.call(at, "/v3/roster/list", &json!({}));
    response["entries"].as_array().cloned().unwrap_or_default()
}

fn wait_for_voters(cluster: &Cluster, at: usize, count: usize) {
    wait_until("all members vote", || {
        let entries = entries(cluster, at);
        entries.len() == count && entries.iter().all(|it| it["state"] == "VOTER")
    });
}

fn roster(cluster: &Cluster, members: &[usize]) -> String {
    let entry = |at: &usize| format!("m{at}=http://127.0.0.1:{}", cluster.members[*at].place.peer);
    members.iter().map(entry).collect::<Vec<_>>().join(",")
}

/// Repeats the command, because an election on a busy machine can make it fail.
fn insist(cluster: &Cluster, through: usize, arguments: &[&str]) {
    wait_until("the command succeeds", || {
        let result = ctl::run(&[cluster.ports()[through]], arguments);
        result.inspect_err(|error| println!("{error}")).is_ok()
    });
}

fn apply(cluster: &Cluster, through: usize, members: &[usize]) {
    insist(cluster, through, &["member", "apply", &roster(cluster, members), "--wait"]);
}

fn conditions(cluster: &Cluster, at: usize) -> String {
    let http = Http::try_connect(cluster.ports()[at]);
    let page = http.and_then(|mut it| it.request("GET", cored_conditions::PATH, b""));
    page.map(|it| String::from_utf8_lossy(&it.body).into_owned()).unwrap_or_default()
}

fn wait_for_condition(cluster: &Cluster, at: usize, part: &str) {
    wait_until(part, || conditions(cluster, at).contains(part));
}

#[test]
fn each_member_in_turn_loses_its_data_and_returns_with_its_usual_flags() {
    let mut cluster = start(3);
    let writers = Writers::start(cluster.ports());
    for at in 0..3 {
        writers.wait_for(10);
        let old_id = cluster.id(at);
        let member = cluster.members[at].place.member();
        cluster.members[at].process.kill();
        match at {
            0 => fs::remove_dir_all(member).expect("removed"),
            1 => fs::remove_dir_all(member.join("wal")).expect("removed"),
            _ => fs::write(member.join("identity"), "garbage").expect("written"),
        }
        cluster.restart(at);
        cluster.wait_ready(at);
        wait_for_voters(&cluster, at, 3);
        assert_ne!(cluster.id(at), old_id);
        let kept = cluster.members[at].place.member().join("old.1/member/identity");
        assert_eq!(kept.exists(), at > 0);
    }
    writers.end(&cluster, &[0, 1, 2]);
    cluster.wait_equal();
}

#[test]
fn a_cluster_grows_shrinks_and_grows_again_on_the_old_volumes() {
    let mut cluster = start(1);
    Http::connect(cluster.ports()[0]).put("key", "kept").expect("a response").expect("written");
    (1..3).for_each(|_| cluster.start_added(ServerSetup::new(), vec![AUTO.into()]));
    apply(&cluster, 0, &[0, 1, 2]);
    (1..3).for_each(|at| cluster.wait_ready(at));

    // One member misses its removal. The other is the leader, and the command's only endpoint.
    cluster.members[1].process.kill();
    apply(&cluster, 0, &[2]);
    assert!(cluster.members[0].process.end().0.success());
    assert_eq!(cluster.member_ids(2).len(), 1);

    for at in 0..2 {
        cluster.restart(at);
        wait_for_condition(&cluster, at, "its member was removed");
    }
    apply(&cluster, 2, &[0, 1, 2]);
    (0..2).for_each(|at| cluster.wait_ready(at));
    cluster.wait_equal();
    assert_eq!(
        Http::connect(cluster.ports()[1]).get("key").expect("a response"),
        Some("kept".into())
    );
}

#[test]
fn a_wiped_majority_waits_until_the_survivor_is_recovered() {
    let mut cluster = start(3);
    Http::connect(cluster.ports()[0]).put("key", "kept").expect("a response").expect("written");
    cluster.members[0].process.kill();
    (1..3).for_each(|at| wipe(&mut cluster, at));
    (1..3).for_each(|at| cluster.restart(at));
    wait_for_condition(&cluster, 1, "m0 does not respond");
    cluster.restart(0);
    wait_for_condition(&cluster, 2, "m0 belongs to an existing cluster");
    assert!((1..3).all(|at| !cluster.members[at].place.member().join("identity").exists()));

    cluster.members[0].process.kill();
    cluster.restart_with(0, |command| _ = command.arg("--force-new-cluster"));
    cluster.wait_ready(0);
    apply(&cluster, 0, &[0, 1, 2]);
    cluster.wait_ready(2);
    assert_eq!(
        Http::connect(cluster.ports()[2]).get("key").expect("a response"),
        Some("kept".into())
    );
}

#[test]
fn shrinking_just_after_a_member_has_stopped_keeps_the_quorum() {
    let mut cluster = Cluster::start_many(3, |_| Vec::new());
    cluster.wait_for_latest_version();
    let leader = cluster.leader(&[0, 1, 2]);
    let mut followers = [(leader + 1) % 3, (leader + 2) % 3];
    // Of two members that both seem to run, the one with the lower ID would be removed first.
    followers.sort_by_key(|at| cluster.id(*at));
    let [running, stopped] = followers;
    let id = format!("{:x}", cluster.id(running));
    let port = cluster.ports()[leader];
    cluster.members[stopped].process.kill();
    let text = ctl::run(&[port], &["member", "remove", &id]).expect_err("the quorum needs it");
    assert!(text.contains("etcdserver: unhealthy cluster"), "{text}");

    cluster.restart(stopped);
    cluster.wait_ready(stopped);
    cluster.wait_equal();
    cluster.members[stopped].process.kill();
    let alone = roster(&cluster, &[leader]);
    ctl::run(&[port], &["member", "apply", &alone, "--wait"]).expect("it shrinks");
    ctl::run(&[port], &["put", "a", "b"]).expect("it has a quorum");
}

#[test]
fn a_wrong_roster_is_rejected_or_reported_and_removes_nobody() {
    let cluster = Cluster::start_many(3, |_| vec![LONG_ELECTION_TIMEOUT.into()]);
    cluster.wait_for_latest_version();
    let members = cluster.member_ids(0);
    let first = roster(&cluster, &[0]);
    for (roster, why) in [
        (String::new(), "roster"),
        ("a=http://127.0.0.1:1,b=http://127.0.0.1:1".into(), "duplicate URL"),
        (format!("{first},{first}"), "duplicate URL"),
        (format!("x{first}"), "conflicts with member m0"),
        ("m1=http://127.0.0.1:1".into(), "conflicts with member m1"),
    ] {
        let text = ctl::run(&cluster.ports(), &["member", "apply", &roster]).expect_err(&roster);
        assert!(text.contains(why), "{roster}: {text}");
    }
    assert_eq!(cluster.call(0, "/v3/roster/apply", &json!({})).0, 400);

    let absent = format!("{first},x=http://127.0.0.1:1,y=http://127.0.0.1:2,y=http://127.0.0.10:2");
    insist(&cluster, 1, &["member", "apply", &absent]);
    wait_for_condition(&cluster, 2, "x at http://127.0.0.1:1 has yet to start");
    wait_for_condition(&cluster, 2, "y at http://127.0.0.10:2,http://127.0.0.1:2");
    assert_eq!(cluster.member_ids(0), members);

    // etcd's commands edit the roster, so the leader does not undo them.
    insist(&cluster, 0, &["member", "add", "z", "--learner", "--peer-urls=http://127.0.0.1:3"]);
    assert!(entries(&cluster, 0).iter().any(|it| it["state"] == "LEARNER"));

    apply(&cluster, 2, &[0, 1, 2]);
    assert_eq!(cluster.member_ids(2), members);
    wait_until("the condition is cleared", || !conditions(&cluster, 2).contains("roster_pending"));
}

#[test]
fn an_applicant_at_another_address_or_with_another_name_replaces_nobody() {
    let mut cluster = start(3);
    let members = cluster.member_ids(0);
    wipe(&mut cluster, 2);
    let list = roster(&cluster, &[0, 1, 2]).replace("m2=", "other=");
    cluster.restart_with(2, |it| _ = it.args(["--name=other", "--initial-cluster", &list]));
    wait_until("the leader rejects it", || {
        (0..2).any(|at| conditions(&cluster, at).contains("it is named other, not m2"))
    });
    cluster.members[2].process.kill();
    let elsewhere = format!("--listen-peer-urls=http://127.0.0.1:{}", crate::common::free_port());
    cluster.restart_with(2, |command| _ = command.arg(elsewhere));
    wait_for_condition(&cluster, 2, "waiting for a leader that has it in its roster");
    assert_eq!(cluster.member_ids(0), members);
}

#[test]
fn data_that_arrives_while_a_member_waits_is_used() {
    let mut cluster = start(3);
    let members = cluster.member_ids(0);
    cluster.members.iter_mut().for_each(|member| member.process.kill());
    for (at, late) in [(0, "identity"), (1, "wal")] {
        let path = cluster.members[at].place.member().join(late);
        let away = cluster.members[at].place.data().join("away");
        fs::rename(&path, &away).expect("moved");
        cluster.restart(at);
        wait_for_condition(&cluster, at, "waiting for a leader");
        fs::rename(&away, &path).expect("moved back");
    }
    (0..2).for_each(|at| cluster.wait_ready(at));
    assert_eq!(cluster.member_ids(0), members);
}

#[test]
fn an_applicant_leaves_the_logs_of_a_running_member_alone() {
    let mut cluster = start(3);
    let members = cluster.member_ids(0);
    wipe(&mut cluster, 2);
    let wal = cluster.members[1].place.member().join("wal");
    cluster.restart_with(2, |command| _ = command.arg("--wal-dir").arg(&wal));
    assert_eq!(cluster.members[2].process.end().0.code(), Some(13));
    assert!(!wal.join("old.1").exists());
    assert_eq!(cluster.member_ids(0), members);
}

#[test]
fn members_that_are_wiped_one_after_another_wait_for_their_restore() {
    let mut cluster = start(3);
    Http::connect(cluster.ports()[0]).put("key", "kept").expect("a response").expect("written");
    let backup = cluster.members[0].place.directory.path().join("backup");
    let backup = backup.to_str().expect("a UTF-8 path");
    insist(&cluster, 0, &["snapshot", "save", backup]);
    let restore = |cluster: &Cluster| {
        let place = &cluster.members[0].place;
        let mut command = ctl::without_timeouts();
        command.args(["snapshot", "restore", backup, "--bootstrap", "--name=m0"]);
        command.arg("--data-dir").arg(place.data());
        command.arg(format!("--initial-cluster={}", roster(cluster, &[0, 1, 2])));
        command.arg(format!("--initial-advertise-peer-urls=http://127.0.0.1:{}", place.peer));
        ctl::output(&mut command).expect("it succeeds")
    };

    for member in &mut cluster.members {
        member.flags.push("--initial-cluster-state=existing".into());
    }
    cluster.members[2].process.kill();
    (0..2).for_each(|at| wipe(&mut cluster, at));
    (1..3).for_each(|at| cluster.restart(at));
    assert!(restore(&cluster).contains("m2 belongs to an existing cluster"));
    cluster.restart(0);
    wait_for_condition(&cluster, 0, "restore a backup");
    // As when a container restarts without its init container.
    for at in [2, 0] {
        wipe(&mut cluster, at);
        cluster.restart(at);
    }
    for at in 0..3 {
        wait_for_condition(&cluster, at, "restore a backup");
    }

    cluster.members[0].process.kill();
    assert!(restore(&cluster).contains("Restored"));
    cluster.restart(0);
    cluster.wait_ready(2);
    wait_for_voters(&cluster, 0, 3);
    assert_eq!(
        Http::connect(cluster.ports()[2]).get("key").expect("a response"),
        Some("kept".into())
    );
}

#[test]
fn nothing_is_restored_while_a_member_outside_the_flags_dials() {
    let place = ServerSetup::new();
    let url = format!("http://127.0.0.1:{}", place.peer);
    let mut command = ctl::without_timeouts();
    command.args(["snapshot", "restore", "unread", "--bootstrap", "--name=m0"]);
    command.arg("--data-dir").arg(place.data());
    command.arg(format!("--initial-cluster=m0={url}"));
    command.arg(format!("--initial-advertise-peer-urls={url}"));
    let restore = thread::spawn(move || ctl::output(&mut command));
    wait_until("it listens", || TcpStream::connect(("127.0.0.1", place.peer)).is_ok());
    let output = restore.join().expect("no panic").expect("it succeeds");
    assert!(output.contains("127.0.0.1 has dialed this member"), "{output}");
}
