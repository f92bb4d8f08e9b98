//! Operator runbooks that manipulate a data directory, including switching between etcd and cored
//! on the same directory.

use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::{Value, json};

use super::Subject;
use crate::common::http::{b64, number};
use crate::common::{Http, Process, READY, Server, ServerSetup};

on_both!(runbooks_yield_the_expected_data, the_member_directory_can_be_swapped_while_running);

/// A shell script to run on a stopped member. Beforehand, `key` has the value `saved` in the
/// snapshot file `backup`, and the value `later` in the data directory.
struct Runbook {
    script: &'static str,
    /// Whether the member runs with `--wal-dir wal`, before and after the script.
    wal_dir: [bool; 2],
    /// The value of the key afterwards.
    expected: Option<&'static str>,
}

const fn runbook(script: &'static str, expected: Option<&'static str>) -> Runbook {
    Runbook { script, wal_dir: [false; 2], expected }
}

const fn with_wal_dir(script: &'static str, expected: Option<&'static str>) -> Runbook {
    Runbook { script, wal_dir: [true; 2], expected }
}

const SWAP: &str = "restore new; mv data.etcd/member data.etcd/member.old; mv new/member data.etcd";
const SAVED: Option<&str> = Some("saved");
const LATER: Option<&str> = Some("later");

const RUNBOOKS: &[Runbook] = &[
    runbook(SWAP, SAVED),
    runbook("rm -r data.etcd; restore data.etcd --bump-revision 1000 --mark-compacted", SAVED),
    // How kubeadm, k3s and start scripts decide that a member has data.
    runbook(
        "restore new; for d in data.etcd new; do test -d $d/member/wal; test -f $d/member/snap/db; done",
        LATER,
    ),
    runbook(
        "tar cSf cold -C data.etcd member; rm -r data.etcd; mkdir data.etcd; tar xf cold -C data.etcd",
        LATER,
    ),
    runbook("mv data.etcd/member disk; ln -s ../disk data.etcd/member", LATER),
    runbook("rm -r data.etcd/member; touch data.etcd/name data.etcd/config", None),
    runbook("rm -r data.etcd/member/*", None),
    with_wal_dir(
        "restore new --wal-dir new-wal; rm -r data.etcd/member wal; mv new/member data.etcd; mv new-wal wal",
        SAVED,
    ),
    with_wal_dir("tar cSf cold data.etcd/member wal; rm -r data.etcd wal; tar xf cold", LATER),
    with_wal_dir("rm -r data.etcd/member wal/*", None),
    Runbook { script: "mv data.etcd/member/wal wal", wal_dir: [false, true], expected: LATER },
];

impl Subject {
    /// The path of `etcdctl` or `etcdutl`, or of cored's replacement for it.
    fn tool(self, name: &str) -> PathBuf {
        match self {
            Subject::Cored => crate::common::ctl::binary(),
            Subject::Etcd => self.binary().with_file_name(name),
        }
    }
}

/// Runs a script next to the data directory. It can call `ctl`, and `restore DIR FLAGS…` for the
/// file `backup`.
fn shell(tools: Subject, place: &ServerSetup, script: &str) {
    let (client, peer) = (place.client, format!("http://127.0.0.1:{}", place.peer));
    let functions = format!(
        r#"ctl() {{ "$CTL" --endpoints 127.0.0.1:{client} --command-timeout 30s "$@"; }}
        restore() {{
          "$UTL" snapshot restore backup --name under-test --initial-cluster under-test={peer} \
            --initial-advertise-peer-urls {peer} --data-dir "$@"
        }}"#
    );
    let mut command = Command::new("sh");
    command.arg("-ec").arg(format!("{functions}\n{script}")).current_dir(place.directory.path());
    command.env("CTL", tools.tool("etcdctl")).env("UTL", tools.tool("etcdutl"));
    let (status, output) = Process::spawn(&mut command).end();
    assert!(status.success(), "{script}\n{output}");
}

fn wal_flag(place: &ServerSetup, has_wal_dir: bool) -> Option<String> {
    has_wal_dir.then(|| format!("--wal-dir={}/wal", place.directory.path().display()))
}

/// A running member in the state that a [`Runbook`] expects.
fn member_with_backup(subject: Subject, has_wal_dir: bool) -> Server {
    let place = subject.place();
    let flag = wal_flag(&place, has_wal_dir);
    let server = Server::start_in(place, |command| _ = command.args(flag));
    shell(subject, &server.place, "ctl put key saved; ctl snapshot save backup; ctl put key later");
    server
}

/// Runs a runbook with the server and the tools of `before`, and then starts `after`.
fn run(runbook: &Runbook, before: Subject, after: Subject) {
    let mut server = member_with_backup(before, runbook.wal_dir[0]);
    server.stop();
    shell(before, &server.place, runbook.script);
    server.place.binary = after.binary();
    let flag = wal_flag(&server.place, runbook.wal_dir[1]);
    server.restart_with(|command| _ = command.args(flag));
    assert_eq!(server.get("key").as_deref(), runbook.expected, "{}", runbook.script);
    server.assert_serves();
}

fn runbooks_yield_the_expected_data(subject: Subject) {
    RUNBOOKS.iter().for_each(|runbook| run(runbook, subject, subject));
}

fn the_member_directory_can_be_swapped_while_running(subject: Subject) {
    let mut server = member_with_backup(subject, false);
    shell(subject, &server.place, SWAP);
    server.stop();
    server.restart();
    assert_eq!(server.get("key").as_deref(), SAVED);
}

/// Not run against etcd, where the outcome depends on when it last took a Raft snapshot.
#[test]
fn a_partial_restore_is_rejected() {
    for (script, has_wal_dir) in [
        ("cp backup data.etcd/member/snap/db", false),
        ("restore new; cp -r new/member data.etcd", false),
        ("rm -r data.etcd/member/wal", false),
        ("rm -r data.etcd/member", true),
        (SWAP, true),
    ] {
        let mut server = member_with_backup(Subject::Cored, has_wal_dir);
        server.stop();
        shell(Subject::Cored, &server.place, script);
        let flag = wal_flag(&server.place, has_wal_dir);
        // Start twice, as a supervisor would.
        for _ in 0..2 {
            let (status, output) = Process::spawn(server.place.command().args(&flag)).end();
            assert!(matches!(status.code(), Some(15 | 18)), "{script}: {output}");
        }
    }
}

#[test]
#[ignore = "needs an etcd"]
fn cored_continues_after_every_runbook_of_etcd() {
    RUNBOOKS.iter().for_each(|runbook| run(runbook, Subject::Etcd, Subject::Cored));
}

/// The client-visible state of a member that is independent of the server implementation.
fn state(server: &Server) -> Vec<Value> {
    let call = |path| server.call(path, &json!({})).1;
    let (hash, leases) = (call("/v3/maintenance/hashkv"), call("/v3/lease/leases"));
    let header = ["cluster_id", "member_id", "revision"].map(|name| hash["header"][name].clone());
    let members = call("/v3/cluster/member/list")["members"].clone();
    let users = call("/v3/auth/user/list")["users"].clone();
    [&header[..], &[hash["hash"].clone(), leases["leases"].clone(), members, users]].concat()
}

/// The terms and indexes that clients may remember.
fn counters(server: &Server) -> [u64; 4] {
    let status = server.call("/v3/maintenance/status", &json!({})).1;
    let own = ["raftTerm", "raftIndex", "raftAppliedIndex"].map(|name| &status[name]);
    [&status["header"]["raft_term"], own[0], own[1], own[2]]
        .map(|number| number.as_str().and_then(|text| text.parse().ok()).expect("a number"))
}

fn checksums(directory: &Path) -> String {
    let mut command = Command::new("sh");
    command.args(["-c", "find . -type f | sort | xargs cksum"]).current_dir(directory);
    Process::spawn(&mut command).end().1
}

#[test]
#[ignore = "needs an etcd"]
fn cored_replaces_etcd_in_place_and_the_logged_commands_roll_back() {
    // Each script leaves entries that change no key at the end of etcd's WAL.
    for (script, has_wal_dir) in [
        ("ctl compact 2; ctl user add u:p; ctl lease grant 900", false),
        ("ctl del missing; ctl lease revoke 7 || true", true),
    ] {
        let mut server = member_with_backup(Subject::Etcd, has_wal_dir);
        let flag = wal_flag(&server.place, has_wal_dir);
        shell(Subject::Etcd, &server.place, script);
        let etcd_state = state(&server);
        let etcd_counters = counters(&server);

        let other_ports = ServerSetup::new();
        let mut early =
            crate::common::command(&server.place.data(), other_ports.client, other_ports.peer);
        let (status, output) = Process::spawn(early.args(&flag)).end();
        assert_eq!(status.code(), Some(13), "etcd is running: {output}");

        server.stop();
        server.place.binary = Subject::Cored.binary();
        server.restart_with(|command| _ = command.args(&flag));
        assert_eq!(state(&server), etcd_state);
        for (own, of_etcd) in counters(&server).into_iter().zip(etcd_counters) {
            assert!(own > of_etcd, "{own} follows {of_etcd}");
        }
        server.put("key", "of cored");
        let (_, log) = server.stop();

        server.place.binary = Subject::Etcd.binary();
        let before = checksums(server.place.directory.path());
        let (status, output) = Process::spawn(server.place.command().args(&flag)).end();
        assert!(!status.success() && !output.contains(READY), "{output}");
        assert_eq!(checksums(server.place.directory.path()), before);

        let lines = log.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
        let commands: String =
            lines.filter_map(|it| it["go-back"].as_str().map(String::from)).collect();
        shell(Subject::Etcd, &server.place, &commands);
        server.restart_with(|command| _ = command.args(&flag));
        assert_eq!(state(&server), etcd_state);
    }
}

#[test]
fn a_unix_peer_url_does_not_prevent_startup() {
    let mut server = member_with_backup(Subject::Cored, false);
    let socket =
        format!("--listen-peer-urls=unix://{}/peer", server.place.directory.path().display());
    for flag in ["--force-new-cluster=true", "--force-new-cluster=false"] {
        server.stop();
        server.restart_with(|command| _ = command.args([socket.as_str(), flag]));
        assert_eq!(server.get("key").as_deref(), LATER);
    }
}

#[test]
fn nothing_is_converted_if_a_certificate_is_rejected() {
    let fixture =
        concat!(env!("CARGO_MANIFEST_DIR"), "/crates/disk/src/convert/fixtures/stopped-3.7.tar.gz");
    for (side, prefix) in [("client", ""), ("peer", "peer-")] {
        let place = ServerSetup::new();
        let script = format!(
            "mkdir -p data.etcd; tar xf '{fixture}' -C data.etcd; test -f data.etcd/member/snap/db
            openssl req -x509 -newkey rsa:1024 -nodes -subj /CN=weak -keyout weak.key -out weak.crt"
        );
        shell(Subject::Cored, &place, &script);
        let before = checksums(&place.data());
        let port = if side == "client" { place.client } else { place.peer };
        let mut command = place.command();
        command.current_dir(place.directory.path());
        command.arg(format!("--listen-{side}-urls=https://127.0.0.1:{port}"));
        command.args([
            format!("--{prefix}cert-file=weak.crt"),
            format!("--{prefix}key-file=weak.key"),
        ]);
        let (status, output) = Process::spawn(&mut command).end();
        assert!(!status.success() && output.contains("1024 bits"), "{output}");
        assert_eq!(checksums(&place.data()), before, "{side}");
    }
}

#[test]
#[ignore = "needs an etcd"]
fn the_printed_commands_migrate_a_directory_that_cannot_be_converted() {
    let mut server = member_with_backup(Subject::Etcd, true);
    let flag = wal_flag(&server.place, true);
    let script =
        "ctl member add b --learner --peer-urls http://127.0.0.1:1; ctl snapshot save etcd.snap";
    shell(Subject::Etcd, &server.place, script);
    server.stop();
    server.place.binary = Subject::Cored.binary();
    let before = checksums(server.place.directory.path());
    let (status, output) = Process::spawn(server.place.command().args(&flag)).end();
    assert_eq!(status.code(), Some(15), "{output}");
    assert_eq!(checksums(server.place.directory.path()), before);

    let commands = output.rsplit_once("coredctl snapshot restore").expect("commands").1;
    let commands = commands.split('"').next().expect("their end");
    shell(Subject::Cored, &server.place, &format!("\"$UTL\" snapshot restore {commands}"));
    server.restart_with(|command| _ = command.args(&flag));
    assert_eq!(server.get("key").as_deref(), LATER);
}

#[test]
#[ignore = "needs an etcd"]
fn members_that_etcdutl_restored_form_a_cluster_if_they_have_the_same_state() {
    let source = member_with_backup(Subject::Etcd, false);
    let backup = source.place.directory.path().join("backup");
    let places = [(); 3].map(|()| ServerSetup::new());
    let named =
        |(at, place): (usize, &ServerSetup)| format!("m{at}=http://127.0.0.1:{}", place.peer);
    let list = places.iter().enumerate().map(named).collect::<Vec<_>>().join(",");
    let start = |at: usize, bump: u32| {
        let script = format!(
            "rm -rf data.etcd; cp {} backup
            restore data.etcd --name m{at} --initial-cluster {list} --bump-revision {bump} --mark-compacted",
            backup.display()
        );
        shell(Subject::Etcd, &places[at], &script);
        // As with etcd, the membership comes from the restore, not from the flags.
        Process::spawn(places[at].command().args(["--cores", "1"]))
    };
    let wait = |member: &Process, text| {
        assert!(member.output.wait_for(text, 0), "{}", member.output.text());
    };
    let members = [start(0, 1000), start(1, 1000)];
    members.iter().for_each(|member| wait(member, READY));
    wait(&start(2, 2000), "belong to different clusters");
    let third = start(2, 1000);
    wait(&third, READY);

    let mut client = Http::connect(places[2].client);
    let (_, found) =
        client.call("/v3/kv/range", &json!({ "key": b64("key") })).expect("a response");
    assert_eq!(found["kvs"][0]["value"], b64("saved"));
    assert_eq!(number(&found["header"]["revision"]), 1002);
    assert_eq!(client.put("key", "new").expect("a response"), Ok(1003));
}

#[test]
#[ignore = "needs an etcd"]
fn each_single_member_that_etcdutl_restored_is_another_cluster() {
    let mut server = member_with_backup(Subject::Etcd, false);
    server.stop();
    server.place.binary = Subject::Cored.binary();
    let mut cluster_id = || {
        shell(Subject::Etcd, &server.place, "rm -r data.etcd; restore data.etcd");
        server.restart();
        let id = state(&server).remove(0);
        server.stop();
        id
    };
    assert_ne!(cluster_id(), cluster_id());
}
