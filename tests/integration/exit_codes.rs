//! Exit codes, which let a supervisor distinguish a bad flag from a broken disk, and a few metrics.
//! The codes are listed in `docs/operations/troubleshooting.md`.

use std::fs;
use std::net::TcpListener;
use std::path::Path;
use std::process::Command;

use rustix::process::Resource;
use serde_json::json;

use crate::common;
use crate::common::http::b64;
use crate::common::wait::wait_until;
use crate::common::{Process, Server, ServerSetup, seccomp};

/// Runs a command. Returns its exit code and output.
fn run(command: &mut Command) -> (Option<i32>, String) {
    let (status, text) = Process::spawn(command).end();
    (status.code(), text)
}

/// Runs a command and asserts that it exits with `code` and prints `part`.
fn assert_exits(command: &mut Command, code: i32, part: &str) {
    let (found, text) = run(command);
    assert_eq!(found, Some(code), "{text}");
    assert!(text.contains(part), "no {part:?} in:\n{text}");
}

#[test]
fn invalid_flags_exit_with_1_or_2() {
    if common::skips_other_server() {
        return;
    }
    let place = ServerSetup::new();
    assert_exits(
        place.command().arg("--nope"),
        2,
        "flag provided but not defined: -nope\nUsage:\n",
    );
    assert_exits(place.command().arg("--name"), 2, "flag needs an argument: -name\n");
    assert_exits(place.command().arg("more"), 1, "\\\"more\\\" is not a valid flag");
    assert_exits(
        place.command().arg("--discovery=x"),
        2,
        "flag provided but not defined: -discovery\n",
    );
    assert!(!place.data().exists(), "no data directory may be created");
    let mut verify = Command::new(common::binary());
    assert_exits(verify.args(["verify", "--help"]), 0, "cored verify DIR");
    for wrong in [&["verify"][..], &["dump", "d", "--lane=x"], &["dev", "--members", "6"]] {
        assert_exits(Command::new(common::binary()).args(wrong), 2, "--help");
    }
}

#[test]
fn missing_system_resources_exit_with_10_or_11() {
    if common::skips_other_server() {
        return;
    }
    let place = ServerSetup::new();
    let mut files = place.command();
    seccomp::lower_limit(&mut files, Resource::Nofile, 40);
    assert_exits(&mut files, 11, "RLIMIT_NOFILE");

    let mut uring = place.command();
    seccomp::uring(uring.args(["--io", "uring"]));
    let rejected = "io_uring is not available: Operation not permitted";
    assert_exits(&mut uring, 10, rejected);
    let mut memory = place.command();
    seccomp::lower_limit(memory.args(["--io", "uring"]), Resource::Memlock, 64 << 10);
    assert_exits(&mut memory, 10, "RLIMIT_MEMLOCK is 65536 bytes");
    let mut rings = place.command();
    seccomp::rings_above(rings.args(["--io", "uring"]), 16);
    assert_exits(&mut rings, 10, "io_uring is not available");
}

#[test]
fn resources_held_by_another_process_exit_with_12_or_13() {
    if common::skips_other_server() {
        return;
    }
    let place = ServerSetup::new();
    let taken = TcpListener::bind(("127.0.0.1", place.client)).expect("a free port");
    assert_exits(&mut place.command(), 12, "cannot listen on http://127.0.0.1:");
    let holder = format!("process {} (", std::process::id());
    assert_exits(&mut place.command(), 12, &holder);
    drop(taken);
    let server = Server::start();
    let first = format!("locked by another process (process {})", server.process.child.id());
    let elsewhere = ServerSetup::new();
    let mut second = common::command(&server.place.data(), elsewhere.client, elsewhere.peer);
    assert_exits(&mut second, 13, &first);
}

#[test]
fn unusable_directories_exit_with_14_or_15() {
    if common::skips_other_server() {
        return;
    }
    let place = ServerSetup::new();
    let file = place.directory.path().join("file");
    fs::write(&file, "").expect("written");
    let mut below = common::command(&file.join("below"), place.client, place.peer);
    assert_exits(&mut below, 14, "file/below");
    fs::create_dir_all(place.member().join("snap")).expect("created");
    fs::write(place.member().join("snap/db"), "of etcd").expect("written");
    assert_exits(&mut place.command(), 15, "contains etcd data");
}

#[test]
fn incompatible_or_corrupt_directories_exit_with_16_to_19() {
    if common::skips_other_server() {
        return;
    }
    let mut server = Server::start_with(|command| {
        command.args(["--lanes", "2"]);
    });
    server.put("k", "v");
    // Create a checkpoint, which rewrites the identity file. The file must still record that logs
    // exist, or the wrong `--wal-dir` below would go unnoticed.
    let defragment = server.http().request("POST", "/v3/maintenance/defragment", b"{}");
    assert_eq!(defragment.expect("a response").status, 200);
    assert!(server.stop().0.success());
    let place = &server.place;
    assert_exits(place.command().args(["--lanes", "3"]), 17, "--lanes 3 differs from the 2 lanes");
    let elsewhere = place.directory.path().join("elsewhere");
    assert_exits(place.command().arg("--wal-dir").arg(&elsewhere), 18, "lacks log 0");

    let identity = place.member().join("identity");
    let ours = fs::read(&identity).expect("readable");
    fs::write(&identity, "cored: member\nformat: 9\n").expect("written");
    assert_exits(&mut place.command(), 16, "has format 9");
    fs::write(&identity, &ours).expect("written");

    corrupt_wal(&place.member().join("wal"));
    assert_exits(&mut place.command(), 19, "corrupt at byte");
}

/// Overwrites the first, already acknowledged, records of every segment.
fn corrupt_wal(wal: &Path) {
    for segment in fs::read_dir(wal).expect("readable") {
        let segment = segment.expect("readable").path();
        if segment.extension().is_some_and(|extension| extension == "wal") {
            let mut bytes = fs::read(&segment).expect("readable");
            bytes[4096..8192].fill(0xff);
            fs::write(&segment, bytes).expect("written");
        }
    }
}

/// A stopped server whose keys are all in a checkpoint. The values are large, so they are in a
/// segment.
fn with_a_checkpoint() -> Server {
    let mut server = Server::start();
    let value = "v".repeat(20_000);
    for n in 0..60 {
        server.put(&format!("key{n:02}"), &value);
    }
    // Long keys make several blocks.
    for n in 0..40 {
        server.put(&format!("key30{n}{value}"), "");
    }
    assert!(server.process.output.wait_for("the cluster version changed", 0));
    let (status, response) = server.call("/v3/maintenance/defragment", &json!({}));
    assert_eq!(status, 200, "{response}");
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
fn a_corrupt_checkpoint_manifest_exits_with_19() {
    if common::skips_other_server() {
        return;
    }
    let mut server = with_a_checkpoint();
    let name = flip(&server, "manifest", 70);
    assert_exits(&mut server.place.command(), 19, &name);
    assert_exits(&mut server.place.command(), 19, "its checksum is wrong");
    flip(&server, "manifest", 70);
    server.restart();
    assert_eq!(server.get("key59").map(|value| value.len()), Some(20_000));
}

#[test]
fn a_single_member_with_a_corrupt_block_exits() {
    if common::skips_other_server() {
        return;
    }
    let mut server = with_a_checkpoint();
    flip(&server, "blocks", 1_000);
    let (status, output) = Process::spawn(&mut server.place.command()).end();
    assert_eq!(status.code(), Some(19), "{output}");
    assert!(output.contains(".blocks: wrong checksum"), "{output}");
    flip(&server, "blocks", 1_000);
    server.restart();
    assert_eq!(server.get("key00").map(|value| value.len()), Some(20_000));
}

#[test]
fn an_unreadable_value_fails_only_the_requests_that_need_it() {
    if common::skips_other_server() {
        return;
    }
    let mut server = with_a_checkpoint();
    server.restart_with(|command| _ = command.arg("--value-cache-bytes=0"));
    let checkpoint = fs::read_dir(server.place.member().join("checkpoint")).expect("readable");
    let mut paths = checkpoint.map(|entry| entry.expect("readable").path());
    let segment = paths.find(|path| path.extension().is_some_and(|found| found == "values"));
    let file = fs::OpenOptions::new().write(true).open(segment.expect("a segment"));
    file.and_then(|file| file.set_len(1 << 20)).expect("truncated");
    let (_, response) = server.call("/v3/kv/range", &json!({"key": b64("key59")}));
    assert_eq!(response["message"], "etcdserver: corrupt cluster");
    assert!(server.process.output.wait_for("the disk cannot read it", 0));
    assert_eq!(server.get("key00").map(|value| value.len()), Some(20_000));
    server.put("key59", "new");
}

#[test]
fn extensive_metrics_time_the_calls_and_basic_ones_do_not() {
    if common::skips_other_server() {
        return;
    }
    let metrics = |server: &Server| {
        server.put("k", "v");
        server.http().request("GET", "/metrics", b"").expect("a response").text()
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

/// A second after the last write, the WAL writes a seal (an empty frame that marks earlier records
/// as durable). That write happens while the server is idle, and must be timed too.
#[test]
fn every_wal_write_has_a_nonzero_duration_metric() {
    if common::skips_other_server() {
        return;
    }
    let server = Server::start();
    let value = |name: &str| -> f64 {
        let page = server.http().request("GET", "/metrics", b"").expect("a response").text();
        let line = page.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
        line.expect("the metric").parse().expect("a number")
    };
    let before = value("cored_wal_commit_duration_seconds_count");
    server.put("k", "v");
    wait_until("the idle log writes a seal", || {
        value("cored_wal_commit_duration_seconds_count") >= before + 2.0
    });
    assert_eq!(value("cored_wal_commit_duration_seconds_bucket{le=\"1e-06\"}"), 0.0);
}
