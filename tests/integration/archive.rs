//! `coredctl archive` archives a source, and any revision can be restored with the same revision
//! number, HashKV and leases. The source is cored or, with `--ignored`, etcd
//! (`CORED_TEST_ETCD=/path/to/etcd`, or the one built by `tests/clients/run`).

use std::path::Path;
use std::process::{Command, Output};
use std::time::{SystemTime, UNIX_EPOCH};

use cored_os::timestamp;
use cored_proto::etcdserverpb as pb;
use pb::request_op::Request;
use serde_json::json;

use crate::common;
use crate::common::ctl::without_timeouts as coredctl;
use crate::common::http::b64;
use crate::common::relay::Relay;
use crate::common::wait::{wait_for, wait_until};
use crate::common::{Process, Server, ServerSetup, grpc};

/// Starts an archiver for the member at `port` and waits until it prints `text`.
fn archive(directory: &Path, port: u16, text: &str) -> Process {
    let endpoints = format!("--endpoints=127.0.0.1:{port}");
    let archiver = Process::spawn(coredctl().arg("archive").arg(directory).arg(endpoints));
    assert!(archiver.output.wait_for(text, 0), "{}", archiver.output.text());
    archiver
}

/// Restores a point in time, waiting until the archive contains it.
pub fn restore(archive: &Path, moment: &[&str]) -> Result<Server, String> {
    let place = ServerSetup::new();
    let peer = format!("http://127.0.0.1:{}", place.peer);
    wait_for("the archive has the revision", || {
        let Output { status, stderr, .. } = coredctl()
            .args(["snapshot", "restore", "--name=under-test"])
            .arg(format!("--initial-advertise-peer-urls={peer}"))
            .arg(format!("--initial-cluster=under-test={peer}"))
            .arg("--archive")
            .arg(archive)
            .arg("--data-dir")
            .arg(place.data())
            .args(moment)
            .output()
            .expect("it runs");
        let error = String::from_utf8_lossy(&stderr).into_owned();
        match status.success() {
            true => Some(Ok(())),
            false if error.contains("has no revision") => None,
            false => Some(Err(error)),
        }
    })?;
    Ok(Server::start_in(place, |_| ()))
}

fn copy(from: &Path, to: &Path) {
    assert!(Command::new("cp").arg("-a").args([from, to]).status().expect("cp").success());
}

pub fn verify(archive: &Path) -> Result<String, String> {
    common::ctl::output(coredctl().args(["archive", "verify"]).arg(archive))
}

/// The granted TTL of a lease, or 0 if it does not exist.
pub fn ttl(server: &Server, id: i64) -> i64 {
    let (_, lease) = server.call("/v3/lease/timetolive", &json!({ "ID": id }));
    lease["grantedTTL"].as_str().map_or(0, |ttl| ttl.parse().expect("a number"))
}

/// The latest revision and its HashKV.
pub fn hash(server: &Server) -> (i64, u32) {
    let request = pb::HashKvRequest::default();
    let response: pb::HashKvResponse =
        grpc::unary(server.place.client, "/etcdserverpb.Maintenance/HashKV", &request)
            .expect("a response");
    (response.header.expect("a header").revision, response.hash)
}

/// Puts and deletes keys in one transaction, some with a lease.
fn transact(server: &Server, number: usize) {
    let put = |key: String, lease| {
        let value = format!("value {number} of {key}").into();
        let put = pb::PutRequest { key: key.into(), value, lease, ..<_>::default() };
        Request::RequestPut(put)
    };
    let delete = pb::DeleteRangeRequest {
        key: format!("k{}", number - 1).into(),
        range_end: format!("k{number}").into(),
        ..<_>::default()
    };
    let requests = [
        put(format!("k{number}"), 7),
        Request::RequestDeleteRange(delete),
        put("same".into(), 0),
        put(format!("a{number}"), 0),
    ];
    let success = requests.map(|request| pb::RequestOp { request: Some(request) }).to_vec();
    let txn = pb::TxnRequest { success, ..<_>::default() };
    let response: pb::TxnResponse =
        grpc::unary(server.place.client, "/etcdserverpb.KV/Txn", &txn).expect("a write");
    assert!(response.succeeded);
}

fn every_revision_can_be_restored(place: ServerSetup) {
    let mut source = Server::start_in(place, |_| ());
    let directory = common::directory();
    source.put("before", "1");
    let grant = pb::LeaseGrantRequest { id: 7, ttl: 1234 };
    let granted: pb::LeaseGrantResponse =
        grpc::unary(source.place.client, "/etcdserverpb.Lease/LeaseGrant", &grant)
            .expect("a lease");
    assert_eq!(granted.id, 7);

    let port = source.place.client;
    let mut archiver = archive(directory.path(), port, "Snapshot saved at revision 2");
    let mut moments = vec![hash(&source)];
    for number in 1..6 {
        transact(&source, number);
        moments.push(hash(&source));
    }
    drop(restore(directory.path(), &["--revision=7"]).expect("restored"));
    let since_1970 = SystemTime::now().duration_since(UNIX_EPOCH).expect("a clock");
    let at = format!("--at={}", timestamp(since_1970.as_micros() as u64 + 1000));

    // A killed archiver resumes where it stopped, even though the source restarted too.
    archiver.kill();
    transact(&source, 6);
    source.crash();
    moments.push(hash(&source));
    let mut archiver = archive(directory.path(), port, "Archiving from revision 8");
    transact(&source, 7);
    moments.push(hash(&source));

    for (revision, hash_kv) in [moments[0], moments[3], moments[6], moments[7]] {
        let restored =
            restore(directory.path(), &[&format!("--revision={revision}"), "--keep-revision"]);
        let restored = restored.expect("restored");
        assert_eq!(hash(&restored), (revision, hash_kv));
        let request = pb::LeaseTimeToLiveRequest { id: 7, keys: true };
        let path = "/etcdserverpb.Lease/LeaseTimeToLive";
        let lease: pb::LeaseTimeToLiveResponse =
            grpc::unary(restored.place.client, path, &request).expect("a response");
        assert_eq!((lease.granted_ttl, lease.keys.len()), (1234, usize::from(revision > 2)));
    }
    let by_time = restore(directory.path(), &[&at]).err();
    assert!(by_time.is_some_and(|error| error.contains("Choose a --revision from 7 to 8")));
    archiver.signal(libc::SIGTERM);
    let (status, log) = archiver.end();
    assert!(status.success(), "{log}");
}

#[test]
fn every_revision_of_cored_can_be_restored() {
    every_revision_can_be_restored(ServerSetup::new());
}

#[test]
#[ignore = "needs an etcd"]
fn every_revision_of_etcd_can_be_restored() {
    every_revision_can_be_restored(ServerSetup { binary: common::etcd(), ..ServerSetup::new() });
}

#[test]
fn a_gap_is_detected_and_a_new_snapshot_taken() {
    let source = Server::start();
    let directory = common::directory();
    let port = source.place.client;
    let mut archiver = archive(directory.path(), port, "Snapshot saved at revision 1");
    source.put("a", "1");
    drop(restore(directory.path(), &["--revision=2"]).expect("restored"));
    archiver.kill();
    for value in ["2", "3", "4"] {
        source.put("a", value);
    }
    let compact = pb::CompactionRequest { revision: 4, physical: true };
    let path = "/etcdserverpb.KV/Compact";
    let _: pb::CompactionResponse = grpc::unary(port, path, &compact).expect("a compaction");
    let archiver = archive(directory.path(), port, "Snapshot saved at revision 5");
    let log = archiver.output.text();
    assert!(log.contains("The archive has a gap there"), "{log}");
    source.put("a", "5");
    for (revision, value) in [(2, "1"), (6, "5")] {
        let restored = restore(directory.path(), &[&format!("--revision={revision}")]);
        let restored = restored.expect("restored");
        assert_eq!(restored.get("a").as_deref(), Some(value));
        assert_eq!(restored.put("a", "next"), 1_000_000_000_000 + revision + 1);
    }
    let place = common::directory();
    let rejected = coredctl()
        .args(["snapshot", "restore", "--revision=4", "--archive"])
        .arg(directory.path())
        .arg("--data-dir")
        .arg(place.path().join("new"))
        .output()
        .expect("it runs");
    let error = String::from_utf8_lossy(&rejected.stderr).into_owned();
    assert!(error.contains("the archive has no revision 3 to 4"), "{error}");
    assert!(!place.path().join("new").exists());

    let inspect =
        |word| common::ctl::output(coredctl().args(["archive", word]).arg(directory.path()));
    let listed = inspect("list").expect("a list");
    for line in ["restores  revisions 1 to 2", "gap       revisions 3 to 4", "revisions 5 to 6"] {
        assert!(listed.contains(line), "{listed}");
    }
    assert!(inspect("verify").expect("it is intact").contains("intact"));
    let first = directory.path().join(format!("{:019}.changes", 2));
    let mut bytes = std::fs::read(&first).expect("a complete file");
    bytes[160] ^= 1;
    std::fs::write(&first, bytes).expect("written");
    assert!(inspect("verify").expect_err("a flipped bit").contains("is corrupt"));
}

/// The source is rolled back, so it has the same identity. It also has the same change at the archive's
/// last revision.
#[test]
fn a_source_with_another_history_is_not_archived() {
    for is_in_snapshot in [true, false] {
        let (mut source, directory) = (Server::start(), common::directory());
        let write = |source: &Server, value| {
            // The key that differs is on the second page of the comparison.
            source.put("large", &"x".repeat(1 << 20));
            source.put("other", value);
            source.put("heartbeat", "x")
        };
        let earlier = source.place.directory.path().join("earlier");
        source.stop();
        copy(&source.place.data(), &earlier);
        source.restart();
        let written = is_in_snapshot.then(|| write(&source, "old"));
        let mut archiver = archive(directory.path(), source.port(), "Snapshot saved");
        let last = written.unwrap_or_else(|| write(&source, "old"));
        drop(restore(directory.path(), &[&format!("--revision={last}")]).expect("restored"));
        archiver.kill();
        archive(directory.path(), source.port(), "Archiving from").kill();

        source.stop();
        std::fs::remove_dir_all(source.place.data()).expect("removed");
        std::fs::rename(&earlier, source.place.data()).expect("moved");
        source.restart();
        assert_eq!(write(&source, "new"), last);
        source.put("later", "x");
        let mut archiver = archive(directory.path(), source.port(), "needs a new directory");
        assert!(!archiver.end().0.success());
        let restored = restore(directory.path(), &[]).expect("restored");
        assert_eq!((restored.get("other").as_deref(), restored.get("later")), (Some("old"), None));
    }
}

#[test]
fn a_restore_has_the_users_and_limits_of_its_time() {
    let source = Server::start_with(|command| _ = command.arg("--bcrypt-cost=4"));
    let directory = common::directory();
    let as_root = |port: u16, words: &str| {
        let words: Vec<_> = words.split(' ').chain(["--user=root:pw"]).collect();
        common::ctl::run(&[port], &words).expect("root may do that")
    };
    let mut archiver = archive(directory.path(), source.port(), "Snapshot saved");
    let open = source.put("key", "open");
    drop(restore(directory.path(), &[&format!("--revision={open}")]).expect("restored"));
    archiver.kill();
    source.put("key", "secret");
    for words in [
        "user add root:pw",
        "user grant-role root root",
        "auth enable",
        "limit set --prefix a/ --keys 7",
    ] {
        as_root(source.port(), words);
    }
    let endpoints = format!("--endpoints=127.0.0.1:{}", source.port());
    let mut command = coredctl();
    command.arg("archive").arg(directory.path()).args([&*endpoints, "--user=root:pw"]);
    let archiver = Process::spawn(&mut command);
    assert!(archiver.output.wait_for("Users saved", 0), "{}", archiver.output.text());

    let restored = restore(directory.path(), &[]).expect("restored");
    let denied = common::ctl::run(&[restored.port()], &["get", "key"]).expect_err("no password");
    assert!(denied.contains("user name is empty"), "{denied}");
    assert!(as_root(restored.port(), "limit list").contains("a/"));
    let from = archiver.output.text().len();
    as_root(source.port(), "role add later");
    assert!(archiver.output.wait_for("Users saved", from), "{}", archiver.output.text());
    let restored = restore(directory.path(), &[]).expect("restored");
    assert!(as_root(restored.port(), "role list").contains("later"));
}

#[test]
fn an_archiver_that_catches_up_loses_no_ttl_and_a_restore_has_no_alarm_and_no_revoked_lease() {
    const LEASES: i64 = 1100;
    let source = Server::start();
    let mut http = source.http();
    let mut call =
        |path: &str, body| assert_eq!(http.call(path, &body).expect("a response").0, 200);
    call("/v3/lease/grant", json!({ "ID": -1, "TTL": 9999 }));
    call(
        "/v3/maintenance/alarm",
        json!({ "action": "ACTIVATE", "memberID": 1, "alarm": "NOSPACE" }),
    );
    let directory = common::directory();
    archive(directory.path(), source.port(), "Snapshot saved").kill();
    common::ctl::run(&[source.port()], &["alarm", "disarm"]).expect("it is cleared");
    call("/v3/lease/revoke", json!({ "ID": -1 }));
    call("/v3/lease/grant", json!({ "ID": -2, "TTL": 9999 }));
    for id in 1..=LEASES {
        call("/v3/lease/grant", json!({ "ID": id, "TTL": 10_000 + id }));
        call("/v3/kv/put", json!({ "key": b64(format!("session/{id}")), "lease": id }));
    }
    let _archiver = archive(directory.path(), source.port(), "Archiving from");
    let last = source.put("last", "x");
    let restored = restore(directory.path(), &[&format!("--revision={last}")]).expect("restored");
    for id in (1..=LEASES).step_by(50).chain([LEASES]) {
        assert_eq!(ttl(&restored, id), 10_000 + id);
    }
    assert_eq!((ttl(&restored, -1), ttl(&restored, -2)), (0, 9999));
    restored.put("no alarm", "x");
}

#[test]
fn a_file_that_is_copied_renamed_or_deleted_is_noticed() {
    let source = Server::start();
    let directory = common::directory();
    let original = directory.path().join("archive");
    // Each gap completes the change file, and brings a snapshot and a users file.
    for round in 0..3 {
        let mut archiver = archive(&original, source.port(), "Snapshot saved");
        let last = source.put("key", &round.to_string());
        drop(restore(&original, &[&format!("--revision={last}")]).expect("restored"));
        archiver.kill();
        source.put("missed", "x");
        let revision = source.put("missed", "y");
        assert_eq!(source.call("/v3/kv/compaction", &json!({ "revision": revision })).0, 200);
    }
    let shown = verify(&original).expect("it is intact");
    assert!(shown.contains("revisions 7 to 8"), "{shown}");

    let name = |number: i64, kind: &str| format!("{number:019}.{kind}");
    for (from, to, is_kept) in [
        (name(1, "users"), Some(name(4, "users")), true),
        (name(1, "users"), Some(name(3, "users")), true),
        (name(3, "users"), None, false),
        (name(2, "users"), None, false),
        (name(1, "snapshot"), Some(name(8, "snapshot")), true),
        (name(4, "snapshot"), Some(name(7, "snapshot")), false),
        (name(2, "changes"), Some(name(5, "changes")), true),
        (name(2, "changes"), Some(name(9, "changes")), true),
        (name(5, "changes"), None, false),
    ] {
        let changed = directory.path().join("changed");
        copy(&original, &changed);
        if let Some(to) = &to {
            std::fs::copy(changed.join(&from), changed.join(to)).expect("copied");
        }
        if !is_kept {
            std::fs::remove_file(changed.join(&from)).expect("removed");
        }
        assert!(verify(&changed).is_err(), "{from} to {to:?}");
        // A restore needs only some of the files.
        if let Ok(restored) = restore(&changed, &[]) {
            assert_eq!(restored.get("key").as_deref(), Some("2"), "{from} to {to:?}");
        }
        std::fs::remove_dir_all(&changed).expect("removed");
    }
}

#[test]
fn only_a_cluster_that_was_restored_from_an_archive_continues_it() {
    let mut source = Server::start();
    let directory = common::directory();
    let path = directory.path().join("archive");
    let mut archiver = archive(&path, source.port(), "Snapshot saved");
    let first = source.put("key", "first");
    let last = source.put("key", "undone");
    drop(restore(&path, &[&format!("--revision={last}")]).expect("restored"));

    // An empty process takes the address, with the same cluster ID.
    source.stop();
    std::fs::remove_dir_all(source.place.data()).expect("removed");
    source.restart();
    let foreign = (0..5).map(|_| source.put("foreign", "x")).max();
    assert_eq!(source.call("/v3/kv/compaction", &json!({ "revision": foreign })).0, 200);
    assert!(
        archiver.output.wait_for("belongs to another cluster", 0),
        "{}",
        archiver.output.text()
    );

    // Then a restore of an earlier point does, which has compacted since.
    let mut restored = restore(&path, &[&format!("--revision={first}")]).expect("restored");
    let revision = restored.put("later", "x");
    assert_eq!(restored.call("/v3/kv/compaction", &json!({ "revision": revision })).0, 200);
    restored.stop();
    source.stop();
    std::fs::remove_dir_all(source.place.data()).expect("removed");
    copy(&restored.place.data(), &source.place.data());
    source.restart();
    let saved = format!("Snapshot saved at revision {revision}");
    assert!(archiver.output.wait_for(&saved, 0), "{}", archiver.output.text());
    verify(&path).expect("it is intact");
    let end = restore(&path, &[]).expect("restored");
    let values = ["key", "later", "foreign"].map(|key| end.get(key));
    assert_eq!(values, [Some("first".into()), Some("x".into()), None]);

    let page = |path| source.http().request("GET", path, b"").expect("a response").text();
    let never = "cored_backup_last_timestamp_seconds 0\n";
    wait_until("the archiver reports", || !page("/metrics").contains(never));
    archiver.kill();
    wait_until("its silence is noticed", || page("/health/conditions").contains("backup_old"));
}

#[test]
fn a_recovery_and_a_forced_start_get_new_incarnations_and_the_first_continues_the_archive() {
    let mut source = Server::start();
    let incarnation = |server: &Server| {
        wait_for("it states its incarnation", || {
            let (_, status) = server.call("/v3/maintenance/status", &json!({}));
            status["coredIncarnation"].as_str().map(str::to_owned)
        })
    };
    let directory = common::directory();
    let archiver = archive(directory.path(), source.port(), "Snapshot saved");
    let mut seen = vec![incarnation(&source)];
    source.put("key", "x");
    source.crash();
    assert_eq!(incarnation(&source), seen[0], "a restart keeps it");

    source.stop();
    common::ctl::output(coredctl().args(["recover", "--yes"]).arg(source.place.data()))
        .expect("it is recovered");
    source.restart();
    seen.push(incarnation(&source));
    let saved = "Snapshot saved at revision 1000000000002";
    assert!(archiver.output.wait_for(saved, 0), "{}", archiver.output.text());
    seen.push(incarnation(&restore(directory.path(), &[]).expect("restored")));

    source.stop();
    source.restart_with(|command| _ = command.arg("--force-new-cluster"));
    seen.push(incarnation(&source));
    assert_eq!(std::collections::BTreeSet::from_iter(&seen).len(), 4, "{seen:?}");
}

#[test]
fn an_archiver_returns_to_its_source_after_a_standby_has_had_the_address() {
    let mut source = Server::start();
    wait_until("it states its incarnation", || {
        source.call("/v3/maintenance/status", &json!({})).1["coredIncarnation"].is_string()
    });
    let standby = crate::follow::start_standby(&source, 1, &[]);
    let address = Relay::to(source.port());
    let directory = common::directory();
    let archiver = archive(directory.path(), address.port, "Snapshot saved");

    address.point_to(&standby.ports());
    source.stop();
    assert!(archiver.output.wait_for("another cluster", 0), "{}", archiver.output.text());
    source.restart();
    address.point_to(&[source.port()]);
    address.close_connections();
    source.put("key", "x");
    let end = restore(directory.path(), &["--revision=2"]).expect("restored");
    assert_eq!(end.get("key"), Some("x".into()));
    assert!(!archiver.output.text().contains("successor"), "{}", archiver.output.text());
}
