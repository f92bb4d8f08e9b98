//! The current build must start a cluster that an earlier release has left with logs of different
//! lengths, and restore its archive and its backup. `tests/releases/cluster.sh` generates the fixtures,
//! and describes their contents.

use std::fs::{self, File};
use std::ops::RangeInclusive;
use std::path::Path;
use std::process::Command;

use cored_proto::etcdserverpb as pb;
use cored_proto::mvccpb::KeyValue;
use cored_store::format_version::Release;

use crate::archive::{try_restore, verify};
use crate::common::auth::{call_with_token, error_of, log_in};
use crate::common::wait::wait_until;
use crate::common::{self, Process, READY, Server, ServerSetup, ctl};
use crate::old_data::{BEFORE, LATEST, NOW, extract, fixture};

/// The minor versions of the releases that have an archive and a backup with users.
const RELEASES: RangeInclusive<u8> = 2..=LATEST;

fn unpack(minor: u8) -> tempfile::TempDir {
    println!("0.{minor}");
    let directory = common::directory();
    extract(&fixture(minor, "cluster.tar.gz"), directory.path());
    directory
}

/// The members of all fixtures have the same peer URLs, so only one cluster can run on a machine.
fn lock_peer_urls() -> File {
    let lock = File::create(std::env::temp_dir().join("cored-old-cluster.lock")).expect("a file");
    lock.lock().expect("locked");
    lock
}

/// Returns the command for a member, and its client port.
fn member(directory: &Path, at: usize) -> (Command, u16) {
    let port = common::free_port();
    let name = format!("m{at}");
    let peer = format!("http://127.9.0.{}:11380", at + 1);
    let mut command = common::command(&directory.join(&name), port, 0);
    command.args(["--name", &name, "--cores=1", "--initial-cluster", &format!("{name}={peer}")]);
    command.args(["--listen-peer-urls", &peer, "--initial-advertise-peer-urls", &peer]);
    (command, port)
}

/// The keys at `revision`, in the format of [`NOW`].
fn keys(port: u16, token: &str, revision: i64) -> Vec<String> {
    let all = pb::RangeRequest {
        key: "\0".into(),
        range_end: "\0".into(),
        revision,
        ..Default::default()
    };
    let response: pb::RangeResponse = call_with_token(port, token, "KV/Range", &all).expect("keys");
    let describe = |kv: &KeyValue| {
        let KeyValue { key, value, create_revision, mod_revision, version, lease } = kv;
        let value = if value.len() > 100 {
            value.len().to_string()
        } else {
            value.escape_ascii().to_string()
        };
        format!("{}={value} {create_revision} {mod_revision} {version} {lease}", key.escape_ascii())
    };
    response.kvs.iter().map(describe).collect()
}

/// Checks who can log in, and that a reader may read only `a`. Returns root's token.
fn check_users(port: u16, present: &str, absent: &str) -> String {
    assert!(log_in(port, absent, absent).is_err(), "{absent}");
    for name in ["ann", present] {
        let token = log_in(port, name, name).expect(name);
        let is_allowed = |key: &'static str| {
            let range = pb::RangeRequest { key: key.into(), ..Default::default() };
            error_of(port, &token, "KV/Range", &range).is_none()
        };
        assert!(is_allowed("a") && !is_allowed("d"), "{name}");
    }
    log_in(port, "root", "root").expect("root")
}

fn check_lease(port: u16, token: &str, id: i64) {
    let request = pb::LeaseTimeToLiveRequest { id, keys: true };
    let lease: pb::LeaseTimeToLiveResponse =
        call_with_token(port, token, "Lease/LeaseTimeToLive", &request).expect("a lease");
    assert_eq!((lease.granted_ttl, lease.keys.concat()), (1_000_000, b"leased".to_vec()));
}

fn check_member(port: u16) {
    // A linearizable request, which waits for the leader and for the member to catch up.
    wait_until("the member has the last user", || log_in(port, "carl", "carl").is_ok());
    let token = check_users(port, "carl", "bob");
    assert_eq!(keys(port, &token, 0), NOW);
    assert_eq!(keys(port, &token, 10), BEFORE);
    check_lease(port, &token, 72);
    wait_until("the cluster version has advanced", || {
        let status: Result<pb::StatusResponse, _> =
            call_with_token(port, &token, "Maintenance/Status", &pb::StatusRequest {});
        status.is_ok_and(|it| it.cored_cluster_version == Release::OWN.to_string())
    });
}

#[test]
fn a_stopped_cluster_starts() {
    if common::skips_other_server() {
        return;
    }
    let _lock = lock_peer_urls();
    for minor in 3..=LATEST {
        let directory = unpack(minor);
        let start = |at| {
            let (mut command, port) = member(directory.path(), at);
            (Process::spawn(command.arg(common::cluster::LONG_ELECTION_TIMEOUT)), port)
        };
        // The member that lags is needed for the quorum, while the cluster has its old version.
        let mut members = vec![start(2), start(0)];
        assert!(members[1].0.output.wait_for(READY, 0), "{}", members[1].0.output.text());
        members.push(start(1));
        for (process, port) in &members {
            let _print = common::PrintOnPanic(&process.output);
            assert!(process.output.wait_for(READY, 0));
            check_member(*port);
        }
    }
}

#[test]
fn an_archive_is_restored() {
    if common::skips_other_server() {
        return;
    }
    for minor in RELEASES {
        let directory = unpack(minor);
        let archive = &directory.path().join("archive");
        verify(archive).expect("it is intact");
        let (earlier, _) = try_restore(archive, &["--revision=10", "--without-auth"]).expect("10");
        assert_eq!(keys(earlier.port(), "", 0), BEFORE);
        check_lease(earlier.port(), "", 71);

        if minor <= 4 {
            // Such an archiver has not noticed that bob was deleted after its only snapshot.
            let printed = try_restore(archive, &[]).map_or_else(|error| error, |(_, text)| text);
            assert!(printed.contains("users"), "{printed}");
        }
        let flags: &[&str] = if minor <= 4 { &["--without-auth"] } else { &[] };
        let (latest, _) = try_restore(archive, flags).expect("its end");
        let port = latest.port();
        let token = if minor <= 4 { String::new() } else { check_users(port, "carl", "bob") };
        assert_eq!(keys(port, &token, 0), NOW);
        check_lease(port, &token, 72);
    }
}

#[test]
fn an_old_archive_that_lacks_a_part_is_not_restored_as_if_it_were_whole() {
    if common::skips_other_server() {
        return;
    }
    let last = |archive: &Path, kind: &str| {
        let paths = fs::read_dir(archive).expect("an archive").flatten().map(|it| it.path());
        paths.filter(|path| path.to_string_lossy().contains(kind)).max().expect("a file")
    };
    let directory = unpack(6);
    let archive = &directory.path().join("archive");
    fs::remove_file(last(archive, ".users")).expect("removed");
    let error = verify(archive).expect_err("the users are missing");
    assert!(error.contains("is missing or replaced"), "{error}");

    let directory = unpack(6);
    let archive = &directory.path().join("archive");
    let changes = last(archive, ".changes");
    let mut bytes = fs::read(&changes).expect("readable");
    bytes[300] ^= 1;
    fs::write(&changes, bytes).expect("written");
    let error = try_restore(archive, &["--without-auth"]).err().expect("it is corrupt");
    assert!(error.contains(&*changes.to_string_lossy()), "{error}");
}

#[test]
fn a_backup_has_its_users() {
    if common::skips_other_server() {
        return;
    }
    for minor in RELEASES {
        let directory = unpack(minor);
        let place = ServerSetup::new();
        let mut restore = Command::new(ctl::binary());
        restore.args(["snapshot", "restore"]).arg(directory.path().join("backup"));
        ctl::output(restore.arg("--data-dir").arg(place.data())).expect("restored");
        let server = Server::start_in(place, |_| ());
        let token = check_users(server.port(), "bob", "carl");
        assert_eq!(keys(server.port(), &token, 0), BEFORE);
        check_lease(server.port(), &token, 71);
    }
}
