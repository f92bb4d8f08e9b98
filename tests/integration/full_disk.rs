//! A small file system is filled by clients or by another process. No acknowledged write is lost,
//! new data is rejected while there is no space, deletions still work, and writes resume once space
//! is freed. In a cluster, the other members carry on. The reserve is a file of unused space that
//! the server deletes when the disk fills up.
//!
//! Needs root for `mount`, and an otherwise idle disk, because client timeouts limit how long a
//! checkpoint may take.

use std::collections::BTreeMap;
use std::fs;
use std::io::{Read as _, Write as _};
use std::path::PathBuf;
use std::process::Command;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::time::Duration;

use serde_json::{Value, json};

use crate::common;
use crate::common::cluster::Cluster;
use crate::common::http::{b64, number, text};
use crate::common::wait::{Period, pace, wait_until};
use crate::common::{Http, Process, Server, ServerSetup, SetOnDrop};

const DISK_BYTES: u64 = 768 << 20;
const WRITERS: usize = 4;
const VALUE_BYTES: usize = 64 << 10;

/// The server checks for space every five seconds. If it rejects writes for longer than this, the
/// disk is really full.
const STAYS_FULL: Duration = Duration::from_secs(8);

/// Acknowledged keys with their revisions.
type AckedKeys = Mutex<BTreeMap<String, i64>>;

/// A small file system, unmounted on drop.
struct Disk {
    at: PathBuf,
    _image: tempfile::TempDir,
}

impl Disk {
    fn new() -> Disk {
        Disk::of(DISK_BYTES)
    }

    fn of(bytes: u64) -> Disk {
        Disk::made_by(Command::new("mkfs.ext4").args(["-q", "-m", "0"]), bytes)
    }

    fn made_by(mkfs: &mut Command, bytes: u64) -> Disk {
        let directory = common::directory();
        let (image, at) = (directory.path().join("image"), directory.path().join("disk"));
        fs::File::create(&image).expect("created").set_len(bytes).expect("its size");
        fs::create_dir(&at).expect("created");
        run(mkfs.arg(&image));
        run(Command::new("mount").args(["-o", "loop"]).arg(&image).arg(&at));
        Disk { at, _image: directory }
    }

    /// Fills the disk to the last block, as another process might.
    fn fill(&self) {
        let mut options = fs::OpenOptions::new();
        let mut file = options.append(true).create(true).open(self.other_file()).expect("created");
        for chunk in [1 << 20, 4096] {
            while file.write_all(&vec![7; chunk]).and_then(|()| file.sync_all()).is_ok() {}
        }
    }

    fn other_file(&self) -> PathBuf {
        self.at.join("other-file")
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        run(Command::new("umount").arg("-l").arg(&self.at));
    }
}

fn run(command: &mut Command) {
    let output = command.output().unwrap_or_else(|error| panic!("{command:?}: {error}"));
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{command:?}: {stderr}; it needs root and loop devices");
}

fn flags(command: &mut Command) {
    command.args(["--cores", "2", "--checkpoint-wal-bytes", "67108864"]);
}

fn start(disk: &Disk) -> Server {
    let directory = tempfile::tempdir_in(&disk.at).expect("a directory");
    Server::start_in(ServerSetup::in_directory(directory), flags)
}

fn value(key: &str) -> String {
    let mut value = key.repeat(VALUE_BYTES / key.len() + 1);
    value.truncate(VALUE_BYTES);
    value
}

/// Writes new keys until the server persistently rejects them. Adds the acknowledged keys to
/// `known`.
fn put_until_full(server: &Server, round: &str, known: &AckedKeys) {
    std::thread::scope(|scope| {
        for writer in 0..WRITERS {
            scope.spawn(move || {
                let mut http = server.http();
                let (mut retries, mut n) = (Period::of(STAYS_FULL), 0);
                while !retries.is_over() {
                    let key = format!("{round}/{writer}/{n:06}");
                    match http.put(&key, &value(&key)).expect("a response") {
                        Ok(revision) => {
                            known.lock().unwrap().insert(key, revision);
                            (retries, n) = (Period::of(STAYS_FULL), n + 1);
                        }
                        Err(rejection) => {
                            assert_no_space(&rejection);
                            pace(Duration::from_millis(20));
                        }
                    }
                }
            });
        }
    });
}

fn assert_no_space(rejection: &Value) {
    assert_eq!(rejection["message"], "etcdserver: mvcc: database space exceeded", "{rejection}");
}

/// Checks that every acknowledged key has its value and revision.
fn assert_all_there(server: &Server, known: &AckedKeys) {
    let mut http = server.http();
    for (key, revision) in known.lock().unwrap().iter() {
        let (status, response) =
            http.call("/v3/kv/range", &json!({"key": b64(key)})).expect("a response");
        assert_eq!(status, 200, "{key}: {response}");
        let found = &response["kvs"][0];
        assert_eq!(number(&found["mod_revision"]), *revision, "{key}");
        assert_eq!(text(&found["value"]), value(key), "{key}");
    }
}

fn call(server: &Server, path: &str, body: &Value) -> Value {
    let (status, response) = server.call(path, body);
    assert_eq!(status, 200, "{path}: {response}");
    response
}

fn is_raised(server: &Server) -> bool {
    let response = call(server, "/v3/maintenance/alarm", &json!({"action": "GET"}));
    response["alarms"][0]["alarm"] == "NOSPACE"
}

fn disarm(server: &Server) {
    let response = call(server, "/v3/maintenance/alarm", &json!({"action": "GET"}));
    let member = &response["alarms"][0]["memberID"];
    let body = json!({"action": "DEACTIVATE", "memberID": member, "alarm": "NOSPACE"});
    call(server, "/v3/maintenance/alarm", &body);
}

fn kill_and_start(server: &mut Server) {
    server.process.kill();
    server.restart_with(flags);
}

fn reserve(server: &Server) -> PathBuf {
    server.place.member().join("reserve")
}

fn delete_key(http: &mut Http, key: &str) -> i64 {
    let (status, response) =
        http.call("/v3/kv/deleterange", &json!({"key": b64(key)})).expect("a response");
    assert_eq!(status, 200, "{response}");
    assert_eq!(number(&response["deleted"]), 1, "{key}");
    number(&response["header"]["revision"])
}

/// Also compacts, which leaves every segment half empty.
fn delete_every_second_key(server: &Server, known: &AckedKeys) {
    let gone: Vec<String> = known.lock().unwrap().keys().step_by(2).cloned().collect();
    let mut http = server.http();
    let mut revision = 0;
    for key in &gone {
        known.lock().unwrap().remove(key);
        revision = delete_key(&mut http, key);
    }
    call(server, "/v3/kv/compaction", &json!({"revision": revision}));
}

#[test]
#[ignore = "needs root and loop devices"]
fn a_disk_that_clients_fill_accepts_no_more_and_loses_nothing() {
    let disk = Disk::new();
    let mut server = start(&disk);
    assert!(reserve(&server).exists(), "there is room for a reserve");
    let known = AckedKeys::default();
    put_until_full(&server, "a", &known);
    assert!(known.lock().unwrap().len() > 1_000, "a few hundred MiB fit");
    assert!(is_raised(&server));
    assert!(server.process.output.wait_for("the disk is full; released the reserve", 0));
    assert_all_there(&server, &known);
    kill_and_start(&mut server);
    assert_all_there(&server, &known);

    // Recover by deleting most keys and compacting.
    let kept = |n: usize| n.is_multiple_of(8);
    let keys = known.lock().unwrap().keys().cloned().enumerate().collect::<Vec<_>>();
    let gone: Vec<String> = keys.into_iter().filter(|(n, _)| !kept(*n)).map(|(_, k)| k).collect();
    let mut revision = 0;
    let mut http = server.http();
    for key in &gone {
        known.lock().unwrap().remove(key);
        revision = delete_key(&mut http, key);
    }
    call(&server, "/v3/kv/compaction", &json!({"revision": revision, "physical": true}));
    call(&server, "/v3/maintenance/defragment", &json!({}));
    wait_until("a reserve again", || reserve(&server).exists());
    wait_until("the alarm is cleared", || !is_raised(&server));
    for n in 0..20 {
        let key = format!("back/{n}");
        let revision = server.put(&key, &value(&key));
        known.lock().unwrap().insert(key, revision);
    }
    assert!(!is_raised(&server));
    // Fill the disk again, with the same logs.
    put_until_full(&server, "b", &known);
    assert!(is_raised(&server));
    kill_and_start(&mut server);
    assert_all_there(&server, &known);
    assert!(server.stop().0.success());
}

#[test]
#[ignore = "needs root and loop devices"]
fn a_server_starts_on_a_disk_that_others_fill_and_the_alarm_stays_until_there_is_space() {
    let disk = Disk::new();
    let mut server = start(&disk);
    let known = AckedKeys::default();
    for n in 0..50 {
        let key = format!("key/{n}");
        let revision = server.put(&key, &value(&key));
        known.lock().unwrap().insert(key, revision);
    }
    disk.fill();
    // The first restart uses the reserve's space. The second has to work without it.
    for _ in 0..2 {
        kill_and_start(&mut server);
        wait_until("the alarm", || is_raised(&server));
        assert_all_there(&server, &known);
        assert_no_space(&server.http().put("more", "v").expect("a response").expect_err("full"));
        let mut http = server.http();
        let key = known.lock().unwrap().keys().next().cloned().expect("a key");
        known.lock().unwrap().remove(&key);
        delete_key(&mut http, &key);
        // Also take the space that the reserve has released.
        disk.fill();
    }
    disarm(&server);
    wait_until("the alarm comes back", || is_raised(&server));
    fs::remove_file(disk.other_file()).expect("removed");
    wait_until("a reserve again", || reserve(&server).exists());
    wait_until("the alarm is cleared", || !is_raised(&server));
    server.put("more", "v");
    assert_all_there(&server, &known);
    assert!(server.stop().0.success());
}

/// Both file systems then need new blocks for a write into the WAL. On btrfs, the copy also shares the
/// blocks of the reserve.
#[test]
#[ignore = "needs root and loop devices"]
fn a_member_whose_directory_was_copied_survives_a_disk_that_others_fill() {
    for mkfs in ["mkfs.xfs", "mkfs.btrfs"] {
        let disk = Disk::made_by(Command::new(mkfs).arg("-q"), DISK_BYTES);
        let mut server = start(&disk);
        let known = AckedKeys::default();
        known.lock().unwrap().insert("early".into(), server.put("early", &value("early")));
        server.process.kill();
        let copy = disk.at.join("copy");
        run(Command::new("cp").args(["-a", "--reflink=always"]).arg(server.place.data()).arg(copy));
        server.restart_with(flags);
        disk.fill();
        put_until_full(&server, "a", &known);
        assert!(is_raised(&server), "{mkfs}");
        known.lock().unwrap().remove("early");
        delete_key(&mut server.http(), "early");
        fs::remove_file(disk.other_file()).expect("removed");
        wait_until("the alarm is cleared", || !is_raised(&server));
        server.put("back", "v");
        kill_and_start(&mut server);
        assert_all_there(&server, &known);
    }
}

#[test]
#[ignore = "needs root and loop devices"]
fn rewriting_the_logs_uses_the_reserve_and_fails_cleanly_without_it() {
    let disk = Disk::new();
    let mut server = start(&disk);
    let known = AckedKeys::default();
    for n in 0..50 {
        let key = format!("key/{n}");
        let revision = server.put(&key, &value(&key));
        known.lock().unwrap().insert(key, revision);
    }
    let one_core = |command: &mut Command| {
        command.args(["--cores", "1"]);
    };
    server.process.kill();
    disk.fill();
    server.restart_with(one_core);
    assert_all_there(&server, &known);

    server.process.kill();
    disk.fill();
    let (status, log) = Process::spawn(server.place.command().args(["--cores", "2"])).end();
    assert!(status.code() == Some(20) && log.contains("cannot rewrite the logs"), "{log}");
    server.restart_with(one_core);
    assert_all_there(&server, &known);
}

#[test]
#[ignore = "needs root and loop devices"]
fn a_member_exits_when_its_reserve_is_used_up_and_restarts_once_there_is_space() {
    let disk = Disk::new();
    let place = ServerSetup::in_directory(tempfile::tempdir_in(&disk.at).expect("a directory"));
    let mut cluster = Cluster::start_in(place, &["--checkpoint-wal-bytes=67108864"]);
    let (is_over, port) = (AtomicBool::new(false), cluster.members[1].place.client);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let mut http = Http::connect(port);
            for n in 0.. {
                if is_over.load(SeqCst) {
                    break;
                }
                let key = format!("key/{}", n % 100);
                http.put(&key, &value(&key)).expect("a response").expect("two members have space");
                pace(Duration::from_millis(10));
            }
        });
        // Stops the writer even on a panic, so that the scope can exit.
        let _over = SetOnDrop(&is_over);
        let expect_exit_on_full_disk = |cluster: &mut Cluster| {
            let process = &mut cluster.members[0].process;
            // Its log waits 30 s for space.
            wait_until("the member exits", || {
                // Also take the space that the member has released.
                disk.fill();
                process.child.try_wait().expect("a child").is_some()
            });
            let (status, log) = process.end();
            assert_eq!(status.code(), Some(20), "{log}");
            assert!(log.contains("No space left on device"), "{log}");
            assert!(log.contains("Free a few hundred MiB on its file system"), "{log}");
        };
        expect_exit_on_full_disk(&mut cluster);
        fs::remove_file(disk.other_file()).expect("removed");
        cluster.restart(0);
        cluster.wait_ready(0);
    });
    cluster.wait_equal();
}

#[test]
#[ignore = "needs root and loop devices"]
fn writes_resume_on_a_small_disk_after_half_of_every_segment_is_deleted() {
    let disk = Disk::of(192 << 20);
    let directory = tempfile::tempdir_in(&disk.at).expect("a directory");
    let server = Server::start_in(ServerSetup::in_directory(directory), |_| ());
    let known = AckedKeys::default();
    put_until_full(&server, "a", &known);
    delete_every_second_key(&server, &known);
    wait_until("the alarm is cleared", || !is_raised(&server));
    assert!(reserve(&server).exists(), "no write is accepted without a reserve");
    let key = "back";
    known.lock().unwrap().insert(key.to_owned(), server.put(key, &value(key)));
    call(&server, "/v3/maintenance/defragment", &json!({}));
    let files = fs::read_dir(server.place.member().join("checkpoint")).expect("readable");
    let file_bytes = |entry: fs::DirEntry| match entry.metadata() {
        // The previous manifest may be removed meanwhile.
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => 0,
        found => found.expect("a file").len(),
    };
    let bytes: u64 = files.map(|it| file_bytes(it.expect("an entry"))).sum();
    let live_bytes = (known.lock().unwrap().len() * VALUE_BYTES) as u64;
    assert!(bytes < live_bytes * 105 / 100, "{bytes} bytes for {live_bytes}");
    assert_all_there(&server, &known);
}

/// Each batch has one key of 2 KB under each of this many prefixes.
const PREFIXES: usize = 100;

fn put_long_keys(server: &Server, batch: usize) -> (u16, Value) {
    let key = |prefix| b64(format!("{prefix:02}/{batch:02000}"));
    let puts = (0..PREFIXES).map(|prefix| json!({"request_put": {"key": key(prefix)}}));
    server.call("/v3/kv/txn", &json!({"success": puts.collect::<Vec<_>>()}))
}

/// Continues after `batches`, and counts those that are accepted.
fn put_long_keys_until_full(server: &Server, batches: &mut usize) {
    let mut retries = Period::of(STAYS_FULL);
    while !retries.is_over() {
        let (status, response) = put_long_keys(server, *batches);
        if status == 200 {
            *batches += 1;
            retries = Period::of(STAYS_FULL);
        } else {
            assert_no_space(&response);
            pace(Duration::from_millis(20));
        }
    }
}

#[test]
#[ignore = "needs root and loop devices"]
fn an_estimate_rejects_no_write_on_a_disk_that_has_room() {
    let disk = Disk::new();
    let server = start(&disk);
    // The server measures the disk at this checkpoint, and finds little room.
    let free = rustix::fs::statvfs(&disk.at).expect("mounted");
    let other_bytes = free.f_bavail * free.f_frsize - (40 << 20);
    run(Command::new("fallocate").arg(format!("--length={other_bytes}")).arg(disk.other_file()));
    server.put("first", "v");
    call(&server, "/v3/maintenance/defragment", &json!({}));
    // Its thread runs one job after another, so the measurement precedes this checkpoint.
    server.put("second", "v");
    call(&server, "/v3/maintenance/defragment", &json!({}));
    fs::remove_file(disk.other_file()).expect("removed");
    // These keys have 24 MB, and are estimated at three times that.
    for batch in 0..120 {
        let (status, response) = put_long_keys(&server, batch);
        assert_eq!(status, 200, "batch {batch}: {response}");
    }
    assert!(!server.process.output.text().contains("released the reserve"));
}

#[test]
#[ignore = "needs root and loop devices"]
fn writes_resume_on_a_small_disk_full_of_keys_after_one_deletion() {
    for deleted_prefixes in [PREFIXES / 2, PREFIXES - 1] {
        let disk = Disk::of(256 << 20);
        let directory = tempfile::tempdir_in(&disk.at).expect("a directory");
        let mut server = Server::start_in(ServerSetup::in_directory(directory), |_| ());
        let mut batches = 0;
        // A checkpoint frees the logs, so there can be room for a few more keys after a restart.
        let stays_full = (0..3).any(|_| {
            put_long_keys_until_full(&server, &mut batches);
            server.crash();
            !reserve(&server).exists()
        });
        assert!(stays_full, "the room for the index is not used for a reserve");
        println!("{batches} batches");

        let range = json!({"key": b64("00"), "range_end": b64(deleted_prefixes.to_string())});
        let response = call(&server, "/v3/kv/deleterange", &range);
        assert_eq!(number(&response["deleted"]), (batches * deleted_prefixes) as i64);
        call(&server, "/v3/kv/compaction", &json!({"revision": response["header"]["revision"]}));
        wait_until("the alarm is cleared", || !is_raised(&server));
        server.put("back", "v");
        call(&server, "/v3/maintenance/defragment", &json!({}));
    }
}

#[test]
#[ignore = "needs root and loop devices"]
fn all_keys_can_be_deleted_on_a_disk_that_others_have_filled() {
    let disk = Disk::of(400 << 20);
    let directory = tempfile::tempdir_in(&disk.at).expect("a directory");
    let server = Server::start_in(ServerSetup::in_directory(directory), |_| ());
    // Logging their deletion takes 50 MB, which is more than the fixed part of the reserve.
    let batches = 250;
    (0..batches).for_each(|batch| assert_eq!(put_long_keys(&server, batch).0, 200));
    // The disk is measured after a checkpoint, and before the next one.
    for key in ["first", "second"] {
        server.put(key, "v");
        call(&server, "/v3/maintenance/defragment", &json!({}));
    }
    let reserve_bytes = || fs::metadata(reserve(&server)).expect("a reserve").len();
    wait_until("the reserve has room for the deletion", || reserve_bytes() > 100 << 20);
    disk.fill();
    for tenth in 0..10 {
        let range = json!({"key": b64(format!("{tenth}0")), "range_end": b64(format!("{tenth}:"))});
        let response = call(&server, "/v3/kv/deleterange", &range);
        assert_eq!(number(&response["deleted"]), (batches * PREFIXES / 10) as i64);
        call(&server, "/v3/kv/compaction", &json!({"revision": response["header"]["revision"]}));
    }
    wait_until("the alarm is cleared", || !is_raised(&server));
    server.put("back", "v");
}

#[test]
#[ignore = "needs root and loop devices"]
fn writes_resume_on_a_small_disk_once_a_backup_has_released_its_files() {
    let disk = Disk::of(192 << 20);
    let directory = tempfile::tempdir_in(&disk.at).expect("a directory");
    let server = Server::start_in(ServerSetup::in_directory(directory), |_| ());
    let known = AckedKeys::default();
    put_until_full(&server, "a", &known);
    let mut backup = common::http::socket(server.port());
    // Only the native format holds files.
    let request = "POST /v3/maintenance/snapshot HTTP/1.1\r\nhost: a\r\ncontent-length: 20\r\n\r\n\
        {\"coredNative\":true}";
    backup.write_all(request.as_bytes()).expect("sent");
    backup.read_exact(&mut [0; 4096]).expect("the backup starts");

    delete_every_second_key(&server, &known);
    let (_, rejection) = server.call("/v3/maintenance/defragment", &json!({}));
    assert!(rejection.to_string().contains("a backup holds the old files"), "{rejection}");
    assert!(!server.process.output.text().contains("cannot create a checkpoint"));
    drop(backup);
    wait_until("the alarm is cleared", || !is_raised(&server));
    server.put("back", "v");
    assert_all_there(&server, &known);
}
