//! `coredctl archive` archives a source, and any revision can be restored with the same revision
//! number, HashKV and leases. The source is cored or, with `--ignored`, etcd
//! (`CORED_TEST_ETCD=/path/to/etcd`, or the one built by `tests/clients/run.sh`).

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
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
pub fn archive(directory: &Path, port: u16, text: &str) -> Process {
    archive_with(directory, &[port], &[], text)
}

pub fn archive_with(directory: &Path, ports: &[u16], flags: &[&str], text: &str) -> Process {
    let endpoints: Vec<_> = ports.iter().map(|port| format!("127.0.0.1:{port}")).collect();
    let mut command = coredctl();
    command.arg("archive").arg(directory).args(flags).args(["--endpoints", &endpoints.join(",")]);
    let archiver = Process::spawn(&mut command);
    assert!(archiver.output.wait_for(text, 0), "{}", archiver.output.text());
    archiver
}

pub fn list(archive: &Path) -> String {
    common::ctl::output(coredctl().args(["archive", "list"]).arg(archive)).expect("a list")
}

/// Waits until the archive ends with `revision`.
pub fn wait_for_revision(archive: &Path, revision: i64) {
    wait_until("the archive has the revision", || {
        let listed = list(archive);
        let end = listed.lines().rfind(|line| line.starts_with("restores"));
        end.is_some_and(|line| line.contains(&format!(" to {revision}, ")))
    });
}

/// Restores a point, and returns its server and what the restore has printed.
pub fn try_restore(archive: &Path, flags: &[&str]) -> Result<(Server, String), String> {
    let place = ServerSetup::new();
    let peer = format!("http://127.0.0.1:{}", place.peer);
    let mut command = coredctl();
    command.args(["snapshot", "restore", "--name=under-test"]).args(flags);
    command.arg(format!("--initial-advertise-peer-urls={peer}"));
    command.arg(format!("--initial-cluster=under-test={peer}"));
    command.arg("--archive").arg(archive).arg("--data-dir").arg(place.data());
    let printed = common::ctl::output(&mut command);
    assert_eq!(printed.is_ok(), place.member().exists(), "{printed:?}");
    printed.map(|printed| (Server::start_in(place, |_| ()), printed))
}

/// Restores a point in time, waiting until the archive contains it.
pub fn restore(archive: &Path, moment: &[&str]) -> Result<Server, String> {
    wait_for("the archive has the revision", || match try_restore(archive, moment) {
        Err(error) if error.contains("has no revision") => None,
        result => Some(result.map(|(server, _)| server)),
    })
}

pub fn restore_error(archive: &Path, flags: &[&str]) -> String {
    try_restore(archive, flags).err().expect("the restore fails")
}

/// The subdirectories of an archive.
fn incarnations(archive: &Path) -> Vec<PathBuf> {
    let paths = fs::read_dir(archive).expect("an archive").flatten().map(|entry| entry.path());
    paths.filter(|path| path.is_dir()).collect()
}

/// The files with this extension in an archive that has one incarnation, in order.
fn files(archive: &Path, extension: &str) -> Vec<PathBuf> {
    let [chain] = &incarnations(archive)[..] else { panic!("{}", list(archive)) };
    let paths = fs::read_dir(chain).expect("a chain").flatten().map(|entry| entry.path());
    let mut paths: Vec<_> = paths.filter(|it| it.extension() == Some(extension.as_ref())).collect();
    paths.sort();
    paths
}

pub fn stop(mut archiver: Process) {
    archiver.signal(libc::SIGTERM);
    let (status, log) = archiver.end();
    assert!(status.success(), "{log}");
}

/// Stops `server`, and restarts it with a copy of `data`.
pub fn replace_data(server: &mut Server, data: &Path) {
    server.stop();
    fs::remove_dir_all(server.place.data()).expect("removed");
    copy(data, &server.place.data());
    server.restart();
}

/// Returns a copy of the data of `server`, which has its identity.
pub fn save_data(server: &mut Server) -> PathBuf {
    wait_until("it states its incarnation", || {
        server.call("/v3/maintenance/status", &json!({})).1["coredIncarnation"].is_string()
    });
    let saved = server.place.directory.path().join("saved");
    server.stop();
    copy(&server.place.data(), &saved);
    server.restart();
    saved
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
    let archiver = archive(directory.path(), port, "Archiving from revision 8");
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
    let error = restore_error(directory.path(), &[&at]);
    assert!(
        ["before is --revision 7", "after is --revision 8"].iter().all(|it| error.contains(it)),
        "{error}"
    );
    stop(archiver);
    let snapshot = fs::metadata(&files(directory.path(), "snapshot")[0]).expect("a file");
    assert_eq!(snapshot.permissions().mode() & 0o077, 0, "it has every secret");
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
    }
    let error = restore_error(directory.path(), &["--revision=4"]);
    assert!(error.contains("the archive has no revision 3 to 4"), "{error}");

    let listed = list(directory.path());
    for line in ["restores  revisions 1 to 2", "gap       revisions 3 to 4", "revisions 5 to 6"] {
        assert!(listed.contains(line), "{listed}");
    }
    assert!(verify(directory.path()).expect("it is intact").contains("intact"));
    let first = &files(directory.path(), "changes")[0];
    let mut bytes = fs::read(first).expect("a complete file");
    bytes[160] ^= 1;
    fs::write(first, bytes).expect("written");
    assert!(verify(directory.path()).expect_err("a flipped bit").contains("is corrupt"));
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
        let earlier = save_data(&mut source);
        let written = is_in_snapshot.then(|| write(&source, "old"));
        let mut archiver = archive(directory.path(), source.port(), "Snapshot saved");
        let last = written.unwrap_or_else(|| write(&source, "old"));
        drop(restore(directory.path(), &[&format!("--revision={last}")]).expect("restored"));
        archiver.kill();
        archive(directory.path(), source.port(), "Archiving from").kill();

        replace_data(&mut source, &earlier);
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
    let archiver =
        archive_with(directory.path(), &[source.port()], &["--user=root:pw"], "Users saved");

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
fn foreign_files_do_not_displace_an_intact_chain() {
    let directories = [common::directory(), common::directory()];
    for (directory, writes) in directories.iter().zip([1, 5]) {
        let source = Server::start();
        (0..writes).for_each(|_| _ = source.put("key", &writes.to_string()));
        stop(archive(directory.path(), source.port(), "Snapshot saved"));
    }
    let [own, other] = directories.each_ref().map(|it| it.path());
    fs::write(own.join("0000000000000000000.changes"), "of release 0.6").expect("written");
    let snapshot = files(other, "snapshot").remove(0);
    let name = snapshot.file_name().expect("a file");
    let subdirectory = incarnations(own).into_iter().find(|it| it.is_dir()).expect("a chain");
    fs::copy(&snapshot, subdirectory.join(name)).expect("copied");
    let (restored, _) = try_restore(own, &["--salvage"]).expect("salvaged");
    assert_eq!(restored.get("key").as_deref(), Some("1"));
}

#[test]
fn a_point_needs_no_later_file_and_a_salvage_says_what_is_missing() {
    let source = Server::start();
    let directory = common::directory();
    let path = directory.path();
    let archiver = archive(path, source.port(), "Snapshot saved");
    wait_for_revision(path, source.put("key", "early"));
    let needed = files(path, "changes").len();
    common::ctl::run(&[source.port()], &["role", "add", "later"]).expect("added");
    source.put("key", "lost");
    wait_for_revision(path, source.put("key", "lost"));
    wait_for_revision(path, source.put("key", "unreachable"));
    stop(archiver);

    let lost = files(path, "changes").swap_remove(needed);
    let name = lost.file_name().expect("a file").to_string_lossy().into_owned();
    for is_removed in [false, true] {
        if is_removed { fs::remove_file(&lost) } else { fs::write(&lost, "") }.expect("changed");
        assert!(verify(path).expect_err("it is corrupt").contains(&name));
        let (restored, _) = try_restore(path, &["--revision=2"]).expect("restored");
        assert_eq!(restored.get("key").as_deref(), Some("early"));
        let error = restore_error(path, &[]);
        assert!(error.contains(&name) && error.contains("--salvage"), "{error}");
        let (restored, printed) = try_restore(path, &["--salvage"]).expect("salvaged");
        assert_eq!(restored.get("key").as_deref(), Some("early"));
        assert!(printed.contains(&name) && printed.contains("after revision 2"), "{printed}");
    }

    // The next archiver makes the end restorable again. Its snapshot alone can be salvaged.
    stop(archive(path, source.port(), "Snapshot saved"));
    let restored = restore(path, &[]).expect("restored");
    assert_eq!(restored.get("key").as_deref(), Some("unreachable"));
    files(path, "changes").iter().for_each(|file| fs::remove_file(file).expect("removed"));
    restore_error(path, &[]);
    let (restored, printed) = try_restore(path, &["--salvage"]).expect("salvaged");
    assert_eq!(restored.get("key").as_deref(), Some("unreachable"));
    assert!(printed.contains("nothing proves"), "{printed}");
}

#[test]
fn a_file_that_is_copied_renamed_or_deleted_is_noticed() {
    let source = Server::start();
    let directory = common::directory();
    let original = directory.path().join("archive");
    let flags = ["--snapshot-every=1s"];
    let archiver = archive_with(&original, &[source.port()], &flags, "Snapshot saved");
    for value in ["1", "2"] {
        let saved = format!("Snapshot saved at revision {}", source.put("key", value));
        assert!(archiver.output.wait_for(&saved, 0), "{}", archiver.output.text());
    }
    stop(archiver);
    verify(&original).expect("it is intact");

    for extension in ["changes", "snapshot"] {
        let last = files(&original, extension).len() - 1;
        for (from, to, is_kept) in [(0, last, true), (last, 1, true), (0, 1, false), (1, 0, false)]
        {
            let changed = directory.path().join("changed");
            copy(&original, &changed);
            let files = files(&changed, extension);
            fs::copy(&files[from], &files[to]).expect("copied");
            if !is_kept {
                fs::remove_file(&files[from]).expect("removed");
            }
            assert!(verify(&changed).is_err(), "{extension} {from} to {to}");
            // A restore needs only some of the files.
            if let Ok((restored, _)) = try_restore(&changed, &[]) {
                assert_eq!(restored.get("key").as_deref(), Some("2"), "{extension} {from} to {to}");
            }
            fs::remove_dir_all(&changed).expect("removed");
        }
    }
}

/// Someone hides the end of the archive. The source is rolled back to what is left, and continues it.
#[test]
fn two_forks_with_one_identity_are_never_mixed() {
    let mut source = Server::start();
    let common = save_data(&mut source);
    let directory = common::directory();
    let [first, second, mixed] = ["first", "second", "mixed"].map(|it| directory.path().join(it));
    stop(archive(&first, source.port(), "Snapshot saved"));
    copy(&first, &second);
    let shared = files(&first, "changes").len();
    for (path, fork) in [(&first, "first"), (&second, "second")] {
        let archiver = archive(path, source.port(), "Archiving from");
        for key in ["a", "b"] {
            wait_for_revision(path, source.put(key, fork));
        }
        stop(archiver);
        replace_data(&mut source, &common);
    }

    for replaced in shared..files(&first, "changes").len().min(files(&second, "changes").len()) {
        copy(&second, &mixed);
        let to = &files(&mixed, "changes")[replaced];
        fs::copy(&files(&first, "changes")[replaced], to).expect("copied");
        assert!(verify(&mixed).is_err_and(|error| error.contains("does not follow")));
        restore_error(&mixed, &[]);
        let (restored, _) = try_restore(&mixed, &["--salvage"]).expect("salvaged");
        assert!(restored.get("b").is_none_or(|b| Some(b) == restored.get("a")));
        fs::remove_dir_all(&mixed).expect("removed");
    }
}

#[test]
fn each_incarnation_has_its_own_chain_which_no_other_expires() {
    let mut source = Server::start();
    let directory = common::directory();
    let path = directory.path();
    let mut archiver = archive(path, source.port(), "Snapshot saved");
    wait_for_revision(path, source.put("key", "real"));
    let real = incarnations(path).remove(0);
    let real = format!("--incarnation={}", real.file_name().expect("a name").display());

    // An empty process takes the address, with the same cluster ID.
    source.stop();
    fs::remove_dir_all(source.place.data()).expect("removed");
    source.restart();
    let (status, log) = archiver.end();
    assert!(!status.success() && log.contains("another cluster has taken the place"), "{log}");
    source.put("foreign", "x");
    stop(archive_with(path, &[source.port()], &["--keep=1h"], "Snapshot saved"));
    verify(path).expect("it is intact");
    let error = restore_error(path, &[]);
    assert!(error.contains("several incarnations") && error.contains(&real), "{error}");
    assert!(restore_error(path, &["--incarnation=other"]).contains("has no incarnation other"));
    let restored = restore(path, &[&real]).expect("restored");
    assert_eq!(["key", "foreign"].map(|key| restored.get(key)), [Some("real".into()), None]);

    // The revision of a second restore exceeds those of the first.
    let revision = restored.put("key", "restored");
    stop(archive(path, restored.port(), "Snapshot saved"));
    assert!(restore(path, &[&real]).expect("restored").put("key", "again") > revision + 1000);

    let flags = ["--keep=1s", "--snapshot-every=1s"];
    let archiver = archive_with(path, &[restored.port()], &flags, "Snapshot saved");
    wait_until("its own files expire", || {
        let first = |chain: &PathBuf| chain.join("0000000000000000001.changes").exists();
        !incarnations(path).iter().all(first)
    });
    let from = archiver.output.text().len();
    assert!(archiver.output.wait_for("Snapshot saved", from), "{}", archiver.output.text());
    stop(archiver);
    assert_eq!(incarnations(path).len(), 3, "{}", list(path));
    assert_eq!(restore(path, &[&real]).expect("restored").get("key").as_deref(), Some("real"));
}

#[test]
fn an_archiver_passes_over_another_cluster_at_a_minority_of_its_endpoints() {
    let source = Server::start();
    let other = Server::start();
    let second = Relay::to(source.port());
    let directory = common::directory();
    let ports = [other.port(), source.port(), second.port];
    stop(archive_with(directory.path(), &ports, &[], "Snapshot saved"));
    let _archiver = archive_with(directory.path(), &ports[..2], &[], "Archiving from");
    other.put("key", "foreign");
    source.put("key", "real");
    let restored = restore(directory.path(), &["--revision=2"]).expect("restored");
    assert_eq!(restored.get("key").as_deref(), Some("real"));
}

#[test]
fn an_archiver_that_finds_its_next_name_taken_exits() {
    let source = Server::start();
    let directory = common::directory();
    let path = directory.path();
    let mut first = archive(path, source.port(), "Snapshot saved");
    first.signal(libc::SIGSTOP);
    let second = archive(path, source.port(), "Archiving from");
    wait_for_revision(path, source.put("key", "1"));
    first.signal(libc::SIGCONT);
    let (status, log) = first.end();
    assert!(status.code() == Some(15) && log.contains("another archiver has written"), "{log}");
    wait_for_revision(path, source.put("key", "2"));
    stop(second);
    verify(path).expect("it is intact");
}

#[test]
fn a_recovery_a_restore_and_a_forced_start_get_new_incarnations() {
    let mut source = Server::start();
    let directory = common::directory();
    let path = directory.path();
    stop(archive(path, source.port(), "Snapshot saved"));
    let restored = restore(path, &[]).expect("restored");
    source.crash();
    stop(archive(path, source.port(), "Archiving from"));
    assert_eq!(incarnations(path).len(), 1, "a restart keeps it");

    stop(archive(path, restored.port(), "Snapshot saved"));
    source.stop();
    common::ctl::output(coredctl().args(["recover", "--yes"]).arg(source.place.data()))
        .expect("it is recovered");
    source.restart();
    stop(archive(path, source.port(), "Snapshot saved"));
    source.stop();
    source.restart_with(|command| _ = command.arg("--force-new-cluster"));
    stop(archive(path, source.port(), "Snapshot saved"));
    assert_eq!(incarnations(path).len(), 4, "{}", list(path));
}

#[test]
fn an_archive_of_release_0_6_is_not_continued() {
    let directory = common::directory();
    let path = directory.path();
    for name in ["0000000000000000001.snapshot", "0000000000000000002.changes.open"] {
        fs::write(path.join(name), "old").expect("written");
    }
    let error = common::ctl::output(coredctl().arg("archive").arg(path)).expect_err("it is old");
    assert!(error.contains("archive to a new directory"), "{error}");
    assert_eq!(fs::read_dir(path).expect("a directory").count(), 2);
}
