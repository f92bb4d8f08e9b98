//! The exit codes, by which a supervisor can tell a wrong flag from a broken disk, and some
//! metrics. The codes are listed in `docs/operations.md`.

mod common;

use std::fs;
use std::net::TcpListener;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use serde_json::json;

use common::http::b64;
use common::{Place, Process, Server, refuse};

/// Runs a command. Returns its exit code and output.
fn ends(command: &mut Command) -> (Option<i32>, String) {
    let (status, text) = Process::spawn(command).end();
    (status.code(), text)
}

/// Runs a command, which must end with this code and print `part`.
fn assert_ends(command: &mut Command, code: i32, part: &str) {
    let (found, text) = ends(command);
    assert_eq!(found, Some(code), "{text}");
    assert!(text.contains(part), "no {part:?} in:\n{text}");
}

#[test]
fn wrong_flags_are_1_and_2() {
    if common::stand_in() {
        return;
    }
    let place = Place::new();
    assert_ends(place.command().arg("--nope"), 2, "flag provided but not defined: -nope\nUsage:\n");
    assert_ends(place.command().arg("--name"), 2, "flag needs an argument: -name\n");
    assert_ends(place.command().arg("more"), 1, "\\\"more\\\" is not a valid flag");
    assert_ends(
        place.command().arg("--discovery=x"),
        2,
        "flag provided but not defined: -discovery\n",
    );
    assert!(!place.data().exists(), "nothing was made");
    let mut verify = Command::new(common::binary());
    assert_ends(verify.args(["verify", "--help"]), 0, "cored verify DIR");
}

#[test]
fn missing_system_resources_are_10_and_11() {
    if common::stand_in() {
        return;
    }
    let place = Place::new();
    let mut files = place.command();
    refuse::lower_limit(&mut files, libc::RLIMIT_NOFILE, 40);
    assert_ends(&mut files, 11, "RLIMIT_NOFILE");

    let mut uring = place.command();
    refuse::uring(uring.args(["--io", "uring"]));
    let refused = "io_uring is not available: Operation not permitted";
    assert_ends(&mut uring, 10, refused);
    let mut memory = place.command();
    refuse::lower_limit(memory.args(["--io", "uring"]), libc::RLIMIT_MEMLOCK, 64 << 10);
    let (code, text) = ends(&mut memory);
    // The machine on which the tests run may not allow io_uring at all.
    let told = code == Some(11) && text.contains("RLIMIT_MEMLOCK") || text.contains(refused);
    assert!(told, "{code:?}: {text}");
}

#[test]
fn resources_of_another_process_are_12_and_13() {
    if common::stand_in() {
        return;
    }
    let place = Place::new();
    let taken = TcpListener::bind(("127.0.0.1", place.client)).expect("a free port");
    assert_ends(&mut place.command(), 12, "cannot listen on http://127.0.0.1:");
    let holder = format!("process {} (", std::process::id());
    assert_ends(&mut place.command(), 12, &holder);
    drop(taken);
    let server = Server::start();
    let first = format!("locked by another process (process {})", server.process.child.id());
    let elsewhere = Place::new();
    let mut second = common::command(&server.place.data(), elsewhere.client, elsewhere.peer);
    assert_ends(&mut second, 13, &first);
}

#[test]
fn directories_that_can_not_be_used_are_14_and_15() {
    if common::stand_in() {
        return;
    }
    let place = Place::new();
    let file = place.directory.path().join("file");
    fs::write(&file, "").expect("written");
    let mut below = common::command(&file.join("below"), place.client, place.peer);
    assert_ends(&mut below, 14, "file/below");
    fs::create_dir_all(place.member().join("snap")).expect("made");
    fs::write(place.member().join("snap/db"), "of etcd").expect("written");
    assert_ends(&mut place.command(), 15, "data of etcd");
}

#[test]
fn a_directory_that_does_not_fit_is_16_to_19() {
    if common::stand_in() {
        return;
    }
    let mut server = Server::start_with(|command| {
        command.args(["--lanes", "2"]);
    });
    server.put("k", "v");
    // The first checkpoint changes the identity file, which must still say that there are logs.
    let defragment = server.http().request("POST", "/v3/maintenance/defragment", b"{}");
    assert_eq!(defragment.expect("an answer").status, 200);
    assert!(server.stop().0.success());
    let place = &server.place;
    assert_ends(place.command().args(["--lanes", "3"]), 17, "--lanes 3 differs from the 2 lanes");
    let elsewhere = place.directory.path().join("elsewhere");
    assert_ends(place.command().arg("--wal-dir").arg(&elsewhere), 18, "lacks log 0");

    let identity = place.member().join("identity");
    let ours = fs::read(&identity).expect("readable");
    fs::write(&identity, "cored: member\nformat: 9\n").expect("written");
    assert_ends(&mut place.command(), 16, "has format 9");
    fs::write(&identity, &ours).expect("written");

    damage(&place.member().join("wal"));
    assert_ends(&mut place.command(), 19, "damaged at byte");
}

/// Overwrites the first records of every segment, which were acknowledged before.
fn damage(wal: &Path) {
    for segment in fs::read_dir(wal).expect("readable") {
        let segment = segment.expect("readable").path();
        if segment.extension().is_some_and(|extension| extension == "wal") {
            let mut bytes = fs::read(&segment).expect("readable");
            bytes[4096..8192].fill(0xff);
            fs::write(&segment, bytes).expect("written");
        }
    }
}

/// A stopped server whose keys are all in a checkpoint. They have 20 kB each, so there are several
/// blocks.
fn with_a_checkpoint() -> Server {
    let mut server = Server::start();
    let value = "v".repeat(20_000);
    for n in 0..60 {
        server.put(&format!("key{n:02}"), &value);
    }
    let (status, answer) = server.call("/v3/maintenance/defragment", &json!({}));
    assert_eq!(status, 200, "{answer}");
    assert!(server.stop().0.success());
    server
}

/// Flips the lowest bit of a byte in the checkpoint's only file with this extension. Returns the
/// name of the file.
fn flip(server: &Server, extension: &str, byte: usize) -> String {
    let entries = fs::read_dir(server.place.member().join("checkpoint")).expect("readable");
    let paths = entries.map(|entry| entry.expect("readable").path());
    let mut paths = paths.filter(|path| path.extension().is_some_and(|found| found == extension));
    let path = paths.next().expect("a checkpoint");
    assert_eq!(paths.next(), None, "one checkpoint");
    let mut bytes = fs::read(&path).expect("readable");
    bytes[byte] ^= 1;
    fs::write(&path, bytes).expect("written");
    path.file_name().expect("a name").to_string_lossy().into_owned()
}

#[test]
fn a_flipped_bit_in_the_manifest_of_a_checkpoint_is_19() {
    if common::stand_in() {
        return;
    }
    let mut server = with_a_checkpoint();
    let name = flip(&server, "manifest", 70);
    assert_ends(&mut server.place.command(), 19, &name);
    assert_ends(&mut server.place.command(), 19, "its checksum is wrong");
    flip(&server, "manifest", 70);
    server.start_again();
    assert_eq!(server.get("key59").map(|value| value.len()), Some(20_000));
}

#[test]
fn a_flipped_bit_in_a_block_fails_its_keys_and_ends_all_writing() {
    if common::stand_in() {
        return;
    }
    let corrupt = json!({"code": 15, "message": "etcdserver: corrupt cluster"});
    let mut server = with_a_checkpoint();
    flip(&server, "blocks", 1_000);
    server.start_again();
    // The damage has not been detected yet, and keys in other blocks can be read.
    assert_eq!(server.get("key59").map(|value| value.len()), Some(20_000));
    let get = |key: &str| server.call("/v3/kv/range", &json!({"key": b64(key)}));
    assert_eq!(get("key00"), (500, corrupt.clone()));
    let raised = || {
        let (status, answer) = server.call("/v3/maintenance/alarm", &json!({"action": "GET"}));
        assert_eq!(status, 200, "{answer}");
        answer["alarms"][0]["alarm"] == "CORRUPT"
    };
    // The alarm is written to the log before it is reported.
    let deadline = Instant::now() + common::PATIENCE;
    while !raised() {
        assert!(Instant::now() < deadline, "no alarm");
        std::thread::sleep(Duration::from_millis(5));
    }
    assert!(server.process.output.wait_for("found a damaged checkpoint", 0));
    let put = |server: &Server, key: &str| {
        server.call("/v3/kv/put", &json!({"key": b64(key), "value": b64("new")}))
    };
    for key in ["key00", "key59", "new"] {
        assert_eq!(put(&server, key), (500, corrupt.clone()), "{key}");
    }
    assert_eq!(get("key00"), (500, corrupt.clone()));
    assert_eq!(server.get("key59").map(|value| value.len()), Some(20_000));
    assert_eq!(server.get("new"), None);
    let health = server.http().request("GET", "/health", b"").expect("an answer").text();
    assert!(health.contains("ALARM CORRUPT"), "{health}");
    // A restart does not change that.
    server.crash();
    assert_eq!(put(&server, "new"), (500, corrupt));
    assert_eq!(server.get("key59").map(|value| value.len()), Some(20_000));
}

#[test]
fn a_page_of_the_image_that_can_not_be_read_is_20() {
    if common::stand_in() {
        return;
    }
    let mut server = with_a_checkpoint();
    server.start_again();
    let checkpoint = fs::read_dir(server.place.member().join("checkpoint")).expect("readable");
    let mut paths = checkpoint.map(|entry| entry.expect("readable").path());
    let blocks = paths.find(|path| path.extension().is_some_and(|found| found == "blocks"));
    let blocks = blocks.expect("a file of blocks");
    let file = fs::OpenOptions::new().write(true).open(&blocks).expect("writable");
    file.set_len(0).expect("cut");
    let asked = server.http().call("/v3/kv/range", &json!({"key": b64("key00")}));
    assert!(asked.is_err(), "{asked:?}");
    let (status, text) = server.process.end();
    assert_eq!(status.code(), Some(20), "{text}");
    let part = format!("cored: {}: the disk cannot read the page at byte ", blocks.display());
    assert!(text.contains(&part), "{text}");
}

#[test]
fn extensive_metrics_time_the_calls_and_basic_ones_do_not() {
    if common::stand_in() {
        return;
    }
    let metrics = |server: &Server| {
        server.put("k", "v");
        server.http().request("GET", "/metrics", b"").expect("an answer").text()
    };
    let put = "grpc_method=\"Put\",grpc_service=\"etcdserverpb.KV\",grpc_type=\"unary\"";
    let basic = metrics(&Server::start());
    assert!(basic.contains(&format!("grpc_server_started_total{{{put}}} 1\n")), "{basic}");
    assert!(basic.contains("etcd_mvcc_put_total 1\n") && !basic.contains("handling_seconds"));
    let extensive = metrics(&Server::start_with(|command| {
        command.args(["--metrics", "extensive"]);
    }));
    let count = format!("grpc_server_handling_seconds_count{{{put}}} 1\n");
    assert!(extensive.contains(&count), "{extensive}");
}

/// A log that is idle after a write adds one more, which begins and ends while nothing else happens.
#[test]
fn every_write_to_the_log_takes_time() {
    if common::stand_in() {
        return;
    }
    let server = Server::start();
    let value = |name: &str| -> f64 {
        let page = server.http().request("GET", "/metrics", b"").expect("an answer").text();
        let line = page.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
        line.expect("the metric").parse().expect("a number")
    };
    let before = value("cored_wal_commit_duration_seconds_count");
    server.put("k", "v");
    let deadline = Instant::now() + Duration::from_secs(60);
    while value("cored_wal_commit_duration_seconds_count") < before + 2.0 {
        assert!(Instant::now() < deadline, "the log writes nothing when it is idle");
    }
    assert_eq!(value("cored_wal_commit_duration_seconds_bucket{le=\"1e-06\"}"), 0.0);
}
