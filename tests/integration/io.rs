//! Systems that forbid io_uring, direct I/O or locked memory, as containers do. The member must
//! fall back automatically and work as usual.

use std::process::Command;

use rustix::process::Resource;
use serde_json::json;

use crate::common;
use crate::common::failing_disk::{Disk, Health};
use crate::common::{Process, Server, seccomp};

/// What `/metrics` and the log contain when the server runs without io_uring.
const THREADS: [&str; 2] = [
    "cored_io_info{logs=\"threads\",sockets=\"epoll\"} 1\n",
    "\"sockets\":\"epoll\",\"logs\":\"threads\"",
];

fn metrics(server: &Server) -> String {
    server.http().request("GET", "/metrics", b"").expect("a response").text()
}

fn assert_threads(server: &Server) {
    let (page, log) = (metrics(server), server.process.output.text());
    assert!(page.contains(THREADS[0]) && log.contains(THREADS[1]), "{page}{log}");
}

/// Runs one of our binaries under the same restrictions and asserts that it succeeds.
fn assert_succeeds(binary: &str, arguments: &[&str], reject: fn(&mut Command)) {
    let mut command = Command::new(binary);
    reject(command.args(arguments));
    let (status, text) = Process::spawn(&mut command).end();
    assert!(status.success(), "{binary} {arguments:?}: {status}\n{text}");
}

const NO_DIRECT_WRITES: &str = "the file system does not support direct I/O";

/// Exercises writes, crashes, checkpoints, backup and restore under the restrictions. Returns the
/// log of the first run.
fn run_everything(reject: fn(&mut Command)) -> String {
    let mut server = Server::start_with(reject);
    assert_threads(&server);
    let log = server.process.output.text();
    let value = "v".repeat(5_000);
    for n in 0..100 {
        server.put(&format!("key{n:02}"), &value);
    }
    server.process.kill();
    server.restart_with(reject);
    assert_eq!(server.get("key99"), Some(value.clone()));
    let (status, response) = server.call("/v3/maintenance/defragment", &json!({}));
    assert_eq!(status, 200, "{response}");
    server.put("key00", "new");
    server.process.kill();
    server.restart_with(reject);
    assert_eq!(server.get("key00").as_deref(), Some("new"));
    assert_eq!(server.get("key98"), Some(value.clone()));

    let path = |name: &str| server.place.directory.path().join(name).display().to_string();
    let (backup, restored, data) = (path("backup"), path("restored"), path("data.etcd"));
    let endpoint = format!("127.0.0.1:{}", server.place.client);
    let coredctl = &crate::common::ctl::binary().display().to_string();
    assert_succeeds(coredctl, &["snapshot", "save", &backup, "--endpoints", &endpoint], reject);
    assert_succeeds(coredctl, &["snapshot", "restore", &backup, "--data-dir", &restored], reject);
    let (status, text) = server.stop();
    assert!(status.success(), "{text}");
    for directory in [&data, &restored] {
        assert_succeeds(env!("CARGO_BIN_EXE_cored"), &["verify", directory], reject);
    }
    std::fs::remove_dir_all(&data).expect("removed");
    std::fs::rename(&restored, &data).expect("renamed");
    server.restart_with(reject);
    assert_eq!(server.get("key98"), Some(value));
    log
}

#[test]
fn a_member_without_io_uring_serves_and_recovers() {
    if common::skips_other_server() {
        return;
    }
    let log = run_everything(seccomp::uring);
    assert!(!log.contains(NO_DIRECT_WRITES), "{log}");
}

#[test]
fn a_member_without_io_uring_and_direct_writes_serves_and_recovers() {
    if common::skips_other_server() {
        return;
    }
    let log = run_everything(|command| {
        seccomp::uring(command);
        seccomp::direct_io(command);
    });
    assert!(log.contains(NO_DIRECT_WRITES), "{log}");
}

#[test]
fn a_small_limit_of_locked_memory_is_accepted() {
    if common::skips_other_server() {
        return;
    }
    let server = Server::start_with(|command| {
        seccomp::lower_limit(command, Resource::Memlock, 64 << 10);
    });
    assert_threads(&server);
    server.put("k", "v");
}

#[test]
fn a_member_falls_back_if_only_some_of_its_rings_can_be_created() {
    if common::skips_other_server() {
        return;
    }
    // The logs' rings have 16 entries, and those of the cores more.
    for entries in [1, 16] {
        let server = Server::start_with(|command| seccomp::rings_above(command, entries));
        assert_threads(&server);
        server.put("k", "v");
    }
}

#[test]
fn a_standby_is_seeded_on_a_file_system_without_unnamed_files() {
    if common::skips_other_server() {
        return;
    }
    let source = Server::start();
    source.put("k", "v");
    let standby = Server::start_with(|command| {
        command.arg(format!("--follow=http://127.0.0.1:{}", source.place.client));
        seccomp::unnamed_files(command);
    });
    assert_eq!(standby.get("k").as_deref(), Some("v"));
}

#[test]
fn writes_are_retried_when_the_kernel_is_out_of_memory() {
    let mut server = Server::start_with(|command| {
        command.env("CORED_IO", "auto");
    });
    if common::is_other_server() || metrics(&server).contains(THREADS[0]) {
        return common::skip("cored with io_uring");
    }
    server.process.kill();
    let (data, mut disk) = (server.place.data(), None);
    server.restart_with(|command| {
        disk = Some(Disk::of(command, &data));
        command.env("CORED_IO", "uring");
    });
    disk.expect("just created").set(Health::Busy);
    for n in 0..100 {
        server.put(&format!("key{n}"), "v");
    }
    let (status, text) = server.stop();
    assert!(status.success(), "{text}");
    server.restart();
    assert_eq!(server.get("key99").as_deref(), Some("v"));
}
