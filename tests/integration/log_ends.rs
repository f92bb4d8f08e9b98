//! A WAL that has lost its end, with every frame that could show it, stops the member. Whatever
//! shortens or replaces the logs legitimately does not.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::common;
use crate::common::wait::wait_until;
use crate::common::{Process, Server};

const LOST: &str = "which was durable";
const LAST_KEY: &str = "the-last-key";

fn one_core(command: &mut Command) {
    command.args(["--cores", "1", "--lanes", "2"]);
}

fn run(command: &mut Command) -> (Option<i32>, String) {
    let (status, text) = Process::spawn(command).end();
    (status.code(), text)
}

fn inspect(tool: &str, data: &Path) -> (Option<i32>, String) {
    run(Command::new(common::binary()).arg(tool).arg(data))
}

/// Replaces the directory `to` by a copy of the files in `from`.
fn copy_files(from: &Path, to: &Path) {
    if to.exists() {
        fs::remove_dir_all(to).expect("removed");
    }
    fs::create_dir_all(to).expect("created");
    for entry in fs::read_dir(from).expect("readable").flatten() {
        fs::copy(entry.path(), to.join(entry.file_name())).expect("copied");
    }
}

fn segment(data: &Path) -> PathBuf {
    data.join("member/wal/00000-000000000001.wal")
}

/// Zeroes the log from the block with [`LAST_KEY`] on.
fn erase_last_put(data: &Path) {
    let mut bytes = fs::read(segment(data)).expect("readable");
    let at = bytes.windows(LAST_KEY.len()).position(|part| part == LAST_KEY.as_bytes());
    bytes[at.expect("the key") / 4096 * 4096..].fill(0);
    fs::write(segment(data), bytes).expect("written");
}

fn assert_rejected(server: &Server) {
    let data = server.place.data();
    let before = fs::read(segment(&data)).expect("readable");
    let assert_lost = |(code, text): (Option<i32>, String)| {
        assert!(code == Some(19) && text.contains(LOST), "{code:?}: {text}");
    };
    assert_lost(inspect("verify", &data));
    assert_lost(inspect("dump", &data));
    for flags in [&["--cores=1"][..], &["--cores=2"], &["--force-new-cluster"]] {
        assert_lost(run(server.place.command().args(flags)));
    }
    assert!(fs::read(segment(&data)).expect("readable") == before, "the log was modified");
}

#[test]
fn a_log_that_is_zeroed_to_its_end_is_rejected_after_a_clean_stop() {
    if common::skips_other_server() {
        return;
    }
    let mut server = Server::start_with(one_core);
    server.put("first", "v");
    server.put(LAST_KEY, "v");
    assert!(server.stop().0.success());
    erase_last_put(&server.place.data());
    assert_rejected(&server);
}

#[test]
fn a_running_member_records_the_end_of_its_log() {
    if common::skips_other_server() {
        return;
    }
    let mut server = Server::start_with(one_core);
    server.put("first", "v");
    server.put(LAST_KEY, "v");
    let member = server.place.member();
    let copy = server.place.directory.path().join("copy");
    wait_until("a copy without the last put is rejected", || {
        copy_files(&member.join("wal"), &copy.join("member/wal"));
        for name in ["identity", "log-ends"] {
            // The second file may not exist yet.
            let _ = fs::copy(member.join(name), copy.join("member").join(name));
        }
        erase_last_put(&copy);
        inspect("verify", &copy).1.contains(LOST)
    });
    server.process.kill();
    erase_last_put(&server.place.data());
    assert_rejected(&server);
}

#[test]
fn an_older_copy_of_the_wal_is_rejected() {
    if common::skips_other_server() {
        return;
    }
    let mut server = Server::start_with(one_core);
    server.put("first", "v");
    assert!(server.stop().0.success());
    let wal = server.place.member().join("wal");
    let older = server.place.directory.path().join("older");
    copy_files(&wal, &older);
    server.restart_with(one_core);
    server.put(LAST_KEY, "v");
    assert!(server.stop().0.success());
    copy_files(&older, &wal);
    assert_rejected(&server);
}

#[test]
fn an_outdated_or_unusable_record_stops_no_member() {
    if common::skips_other_server() {
        return;
    }
    let file = |server: &Server| server.place.member().join("log-ends");
    let long_record = |server: &mut Server| {
        for _ in 0..50 {
            server.put("key", "v");
        }
        assert!(server.stop().0.success());
        fs::read(file(server)).expect("a record")
    };
    let foreign = long_record(&mut Server::start_with(one_core));
    let mut server = Server::start_with(one_core);
    server.put("key", "v");
    assert!(server.stop().0.success());
    let check = |server: &mut Server, flags: &[&str]| {
        let (code, text) = inspect("verify", &server.place.data());
        assert_eq!(code, Some(0), "{text}");
        server.restart_with(|command| _ = command.args(flags));
        assert_eq!(server.get("key").as_deref(), Some("v"));
        server.put("key", "v");
        let (status, log) = server.stop();
        assert!(status.success(), "{log}");
        log
    };

    let outdated = fs::read(file(&server)).expect("a record");
    let mut torn = outdated.clone();
    torn[44] ^= 1;
    for (record, is_corrupt) in
        [(foreign, false), (outdated, false), (Vec::new(), false), (torn, true)]
    {
        fs::write(file(&server), record).expect("written");
        let log = check(&mut server, &["--cores=1"]);
        assert_eq!(log.contains("cannot check whether the WAL has lost its end"), is_corrupt);
    }

    // Each of these starts writes new logs, which may be shorter than the recorded ones.
    server.restart_with(one_core);
    let of_first_logs = long_record(&mut server);
    for flags in [&["--cores=2"][..], &["--cores=1"], &["--cores=1", "--force-new-cluster"]] {
        fs::write(file(&server), &of_first_logs).expect("written");
        check(&mut server, flags);
    }

    fs::remove_file(file(&server)).expect("removed");
    fs::create_dir(file(&server)).expect("created");
    let log = check(&mut server, &["--cores=1"]);
    assert_eq!(log.matches("cannot record the end of the WAL").count(), 1, "{log}");
}
