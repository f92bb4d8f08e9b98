//! With `--membership auto`, `coredctl cluster init` creates the cluster, members replace themselves, and
//! `coredctl member apply` resizes the cluster.

use std::fs;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::Duration;

use cored_config::UNUSABLE_DATA_VARIABLE;
use cored_config::tls::{Pair, Tls};
use cored_peer::{InitCall, InitData, InitReply};
use serde_json::{Value, json};

use crate::common::certificates::Authority;
use crate::common::cluster::{AUTO_MEMBERSHIP as AUTO, Cluster, LONG_ELECTION_TIMEOUT};
use crate::common::wait::{Period, wait_until};
use crate::common::writers::Writers;
use crate::common::{Http, Process, READY, ServerSetup, ctl};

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

fn wait_for_rejection(cluster: &Cluster, at: usize, part: &str) {
    wait_until(part, || {
        let arguments = ["cluster", "init", "--command-timeout=2s"];
        ctl::run(&[cluster.ports()[at]], &arguments).expect_err("rejected").contains(part)
    });
}

fn put(cluster: &Cluster, at: usize, value: &str) {
    insist(cluster, at, &["put", "key", value]);
}

fn assert_value(cluster: &Cluster, value: &str) {
    (0..cluster.members.len()).for_each(|at| cluster.wait_ready(at));
    for port in cluster.ports() {
        let is_found = |found: String| found.trim() == value;
        wait_until("a member has the value", || {
            ctl::run(&[port], &["get", "key", "--print-value-only"]).is_ok_and(is_found)
        });
    }
}

fn save(cluster: &Cluster) -> String {
    let backup = cluster.members[0].place.directory.path().join("backup");
    let backup = backup.to_str().expect("a UTF-8 path");
    insist(cluster, 0, &["snapshot", "save", backup]);
    backup.to_owned()
}

fn restart_all_empty(cluster: &mut Cluster) {
    (0..cluster.members.len()).for_each(|at| wipe(cluster, at));
    (0..cluster.members.len()).for_each(|at| cluster.restart(at));
}

fn has_identity(cluster: &Cluster, at: usize) -> bool {
    cluster.members[at].place.member().join("identity").exists()
}

/// Stops a member, and makes its data directory a link to an empty one. Returns its volume.
fn unmount(cluster: &mut Cluster, at: usize) -> PathBuf {
    cluster.members[at].process.kill();
    let place = &cluster.members[at].place;
    let volume = place.directory.path().join("volume");
    let below = place.directory.path().join("below");
    fs::rename(place.data(), &volume).expect("moved");
    fs::create_dir(&below).expect("created");
    mount(cluster, at, &below);
    volume
}

/// Like a mount, it exchanges the directory atomically, and leaves open files as they are.
fn mount(cluster: &Cluster, at: usize, volume: &Path) {
    let place = &cluster.members[at].place;
    let link = place.directory.path().join("link");
    std::os::unix::fs::symlink(volume, &link).expect("created");
    fs::rename(link, place.data()).expect("moved");
}

/// Sends one member the request that `cluster init` sends to each, until it is accepted.
fn request_init(cluster: &Cluster, at: usize, data: InitData) -> InitCall {
    let urls = [format!("http://127.0.0.1:{}", cluster.members[at].place.peer)];
    let mut accepted = None;
    wait_until("the request is accepted", || {
        let Ok(mut call) = InitCall::start(&urls, &Tls::default(), data) else { return false };
        if let Ok(InitReply::Created { .. } | InitReply::NeedsData { .. }) = call.reply() {
            accepted = Some(call);
        }
        accepted.is_some()
    });
    accepted.expect("just found")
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
    wait_for_rejection(&cluster, 1, "m0 does not respond");
    cluster.restart(0);
    assert!(cluster.init(&[]).expect("harmless").contains("exists already"));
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
        ("a=http://127.0.0.1:1,a=http://127.0.0.1:1".into(), "duplicate URL"),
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
fn empty_members_wait_for_init_which_restores_once_however_often_it_runs() {
    let mut cluster = start(3);
    put(&cluster, 0, "saved");
    let backup = save(&cluster);
    restart_all_empty(&mut cluster);
    (0..3).for_each(|at| wait_for_condition(&cluster, at, "coredctl cluster init"));

    // An upload that breaks off leaves the member empty.
    request_init(&cluster, 0, InitData::Ready).connection.write_all(b"\x04file").expect("sent");
    assert!(cluster.members[0].process.output.wait_for("cannot receive the data", 0));
    assert!((0..3).all(|at| !has_identity(&cluster, at)));

    let ports = cluster.ports();
    let arguments = ["cluster", "init", "--command-timeout=2m", "--backup", &backup];
    let outputs = thread::scope(|scope| {
        let runs = [0, 2].map(|at| {
            let port = ports[at];
            scope.spawn(move || ctl::run(&[port], &arguments))
        });
        runs.map(|run| run.join().expect("no panic").expect("it succeeds"))
    });
    assert_eq!(outputs.iter().filter(|it| it.contains("Created")).count(), 1, "{outputs:?}");
    assert_value(&cluster, "saved");

    put(&cluster, 1, "later");
    wipe(&mut cluster, 0);
    cluster.restart(0);
    assert!(cluster.init(&["--backup", &backup]).expect("harmless").contains("exists already"));
    assert_value(&cluster, "later");
}

#[test]
fn init_gives_volumes_time_to_appear_and_returns_once_every_member_has_joined() {
    let mut cluster = start(3);
    restart_all_empty(&mut cluster);
    // The member that creates the cluster has waited long enough, but another has not.
    drop(request_init(&cluster, 0, InitData::Offered));
    let mount_time = Period::of(Duration::from_secs(5));
    wipe(&mut cluster, 2);
    cluster.restart(2);
    assert!(cluster.init(&[]).expect("it succeeds").contains("Created"));
    assert!(mount_time.is_over());
    assert!((0..3).all(|at| has_identity(&cluster, at)));
}

#[test]
fn an_interrupted_init_is_completed_by_the_next() {
    let mut cluster = start(3);
    restart_all_empty(&mut cluster);
    request_init(&cluster, 0, InitData::Nothing);
    cluster.members.iter_mut().for_each(|member| member.process.kill());
    assert_eq!([0, 1, 2].map(|at| has_identity(&cluster, at)), [true, false, false]);
    (0..3).for_each(|at| cluster.restart(at));
    let output = cluster.init(&["--backup", "unread"]).expect("it succeeds");
    assert!(output.contains("the data of an earlier command"), "{output}");
    put(&cluster, 2, "new");
    assert_value(&cluster, "new");
}

#[test]
fn init_is_rejected_while_a_member_has_old_files_or_other_flags() {
    let mut cluster = start(3);
    cluster.members[2].process.kill();
    fs::write(cluster.members[2].place.member().join("identity"), "garbage").expect("written");
    (0..2).for_each(|at| wipe(&mut cluster, at));
    (0..3).for_each(|at| cluster.restart(at));
    wait_for_rejection(&cluster, 0, "m2 has files of an earlier member");
    wipe(&mut cluster, 2);
    cluster.restart_with(2, |command| _ = command.arg("--initial-cluster-token=other"));
    wait_for_rejection(&cluster, 0, "m2 has another");
    assert!((0..3).all(|at| !has_identity(&cluster, at)));
}

#[test]
fn init_is_rejected_unless_all_endpoints_are_empty_and_have_the_same_flags() {
    let mut cluster = start(3);
    (0..3).for_each(|at| wipe(&mut cluster, at));
    let alone = format!("--initial-cluster={}", roster(&cluster, &[0]));
    cluster.restart_with(0, |command| _ = command.arg(alone));
    (1..3).for_each(|at| cluster.restart(at));
    let error = cluster.init(&[]).expect_err("rejected");
    assert!(error.contains("has another --initial-cluster"), "{error}");

    for at in 1..3 {
        cluster.members[at].process.kill();
        fs::write(cluster.members[at].place.member().join("identity"), "garbage").expect("written");
        cluster.restart(at);
    }
    let error = cluster.init(&[]).expect_err("rejected");
    assert!(error.contains("has files of an earlier member"), "{error}");
    assert!(!has_identity(&cluster, 0));
}

#[test]
fn init_is_rejected_while_a_member_outside_the_flags_dials() {
    let mut cluster = start(1);
    cluster.start_added(ServerSetup::new(), vec![AUTO.into()]);
    apply(&cluster, 0, &[0, 1]);
    wipe(&mut cluster, 0);
    let alone = format!("--initial-cluster={}", roster(&cluster, &[0]));
    cluster.restart_with(0, |command| _ = command.arg(alone));
    let urls = [format!("http://127.0.0.1:{}", cluster.members[0].place.peer)];
    wait_until("it is rejected", || {
        let call = InitCall::start(&urls, &Tls::default(), InitData::Offered);
        format!("{:?}", call.and_then(|mut it| it.reply())).contains("is being dialed")
    });
}

#[test]
fn init_needs_a_peer_certificate() {
    let place = ServerSetup::new();
    let authority = Authority::new(place.directory.path(), "authority");
    let member = authority.issue("member");
    let url = format!("https://127.0.0.1:{}", place.peer);
    let mut command = place.command();
    command.args([AUTO, "--name=m0", "--peer-cert-allowed-cn=member"]);
    command.args(["--listen-peer-urls", &url, "--initial-advertise-peer-urls", &url]);
    command.arg(format!("--initial-cluster=m0={url}"));
    command.arg("--peer-cert-file").arg(&member.cert_file);
    command.arg("--peer-key-file").arg(&member.key_file);
    command.arg("--peer-trusted-ca-file").arg(&authority.file);
    let process = Process::spawn(&mut command);
    assert!(process.output.wait_for("waiting to be admitted", 0));
    let init = |pair: Option<&Pair>, timeout: &str| {
        let mut command = ctl::command(&[place.client], &["cluster", "init", "--peer-url", &url]);
        command.args(["--command-timeout", timeout]).arg("--cacert").arg(&authority.file);
        if let Some(pair) = pair {
            command.arg("--cert").arg(&pair.cert_file).arg("--key").arg(&pair.key_file);
        }
        ctl::output(&mut command)
    };
    init(None, "1s").expect_err("a stranger");
    init(Some(&authority.issue("client")), "1s").expect_err("a client");
    assert!(!place.member().join("identity").exists());
    assert!(init(Some(&member), "2m").expect("a member").contains("Created"));
    assert!(process.output.wait_for(READY, 0));
}

/// The first member has lost its volume, and those of the others appear after the restore.
#[test]
fn a_restored_cluster_stops_when_the_volumes_of_the_old_one_appear() {
    let mut cluster = start(3);
    let backup = save(&cluster);
    put(&cluster, 0, "latest");
    let volumes = [1, 2].map(|at| unmount(&mut cluster, at));
    wipe(&mut cluster, 0);
    (0..3).for_each(|at| cluster.restart(at));
    assert!(cluster.init(&["--backup", &backup]).expect("it succeeds").contains("Created"));
    (0..3).for_each(|at| cluster.wait_ready(at));
    (1..3).for_each(|at| mount(&cluster, at, &volumes[at - 1]));
    for at in 1..3 {
        wait_until("the old cluster is back", || {
            ctl::run(&[cluster.ports()[at]], &["get", "key"]).is_ok_and(|it| it.contains("latest"))
        });
    }
    ctl::run(&[cluster.ports()[0]], &["put", "key", "lost"]).expect_err("it has no quorum");
}

#[test]
fn new_members_that_start_before_their_roster_wait_for_it() {
    let mut old = start(1);
    put(&old, 0, "kept");
    let mut new = start(3);
    for (at, member) in new.members.iter_mut().enumerate() {
        member.flags.push(format!("--name=new-m{at}"));
    }
    let list = roster(&new, &[0, 1, 2]).replace('m', "new-m");
    new.members.iter_mut().for_each(|it| it.flags.push(format!("--initial-cluster={list}")));
    restart_all_empty(&mut new);
    (0..3).for_each(|at| wait_for_condition(&new, at, "coredctl cluster init"));
    insist(&old, 0, &["member", "apply", &list]);
    assert!(old.members[0].process.end().0.success());
    assert_value(&new, "kept");
}

#[test]
fn a_volume_that_appears_after_its_member_was_replaced_costs_no_quorum() {
    let mut cluster = start(3);
    for at in 0..2 {
        let volume = unmount(&mut cluster, at);
        cluster.restart(at);
        cluster.wait_ready(at);
        wait_for_voters(&cluster, 2, 3);
        let hidden = cluster.id(at);
        mount(&cluster, at, &volume);
        wait_until("it is replaced once more", || {
            !cluster.member_ids(2).contains(&hidden.to_string().into())
        });
        wait_for_voters(&cluster, 2, 3);
    }
    put(&cluster, 2, "kept");
    cluster.members.iter_mut().for_each(|member| member.process.kill());
    (0..3).for_each(|at| cluster.restart(at));
    assert_value(&cluster, "kept");
}

#[test]
fn a_volume_is_used_although_it_covers_the_data_of_a_removed_member() {
    let mut cluster = start(3);
    let removed = unmount(&mut cluster, 0);
    cluster.restart(0);
    cluster.wait_ready(0);
    wait_for_voters(&cluster, 2, 3);
    put(&cluster, 0, "kept");
    let volume = fs::read_link(cluster.members[0].place.data()).expect("a link");
    (0..2).for_each(|at| cluster.members[at].process.kill());
    mount(&cluster, 0, &removed);
    cluster.restart(0);
    wait_for_condition(&cluster, 0, "it cannot use its data");
    mount(&cluster, 0, &volume);
    cluster.wait_ready(0);
    put(&cluster, 0, "with a quorum");
}

#[test]
fn a_volume_that_is_mounted_during_a_restart_does_not_inherit_the_verdict_on_the_covered_data() {
    let mut cluster = start(1);
    put(&cluster, 0, "kept");
    cluster.members[0].process.kill();
    let verdict = "1:1 its member was removed";
    cluster.restart_with(0, |command| _ = command.env(UNUSABLE_DATA_VARIABLE, verdict));
    cluster.wait_ready(0);
    assert_value(&cluster, "kept");
}

#[test]
fn an_old_volume_rejoins_although_all_members_that_it_knows_are_gone() {
    let mut cluster = start(3);
    put(&cluster, 0, "kept");
    cluster.members[2].process.kill();
    cluster.start_added(ServerSetup::new(), vec![AUTO.into()]);
    apply(&cluster, 0, &[3]);
    cluster.restart(2);
    apply(&cluster, 3, &[2, 3]);
    let found = ctl::run(&[cluster.ports()[2]], &["get", "key"]).expect("it serves");
    assert!(found.contains("kept"), "{found}");
}

#[test]
fn a_leader_without_the_flag_invites_nobody() {
    let mut cluster = Cluster::start_with_default_timeouts();
    cluster.wait_for_latest_version();
    cluster.start_added(ServerSetup::new(), vec![AUTO.into()]);
    insist(&cluster, 0, &["member", "apply", &roster(&cluster, &[0, 1, 2, 3])]);
    wait_for_condition(&cluster, 3, "coredctl cluster init");
    // It is announced after several rounds of invitations.
    wait_for_condition(&cluster, 0, "roster_pending");
    assert_eq!(cluster.member_ids(0).len(), 3);
}
