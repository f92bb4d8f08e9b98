//! `cored dump` prints the contents of a data directory, even a partly corrupt one.

use std::fs;
use std::process::Command;

use serde_json::json;

use crate::common;
use crate::common::{Process, Server};

/// Runs `cored dump` on the server's data directory. Returns the exit code and the output.
fn dump(server: &Server, flags: &[&str]) -> (Option<i32>, String) {
    let mut dump = Command::new(common::binary());
    let (status, text) =
        Process::spawn(dump.arg("dump").arg(server.place.data()).args(flags)).end();
    (status.code(), text)
}

fn assert_has(text: &str, part: &str) {
    assert!(text.contains(part), "no {part:?} in:\n{text}");
}

#[test]
fn a_data_directory_is_printed_without_secrets() {
    if common::skips_other_server() {
        return;
    }
    let mut server = Server::start_with(|command| {
        command.args(["--lanes", "2"]);
    });
    // That record takes a position too.
    assert!(server.process.output.wait_for("the cluster version changed", 0));
    let first = server.put("first", "value-of-first");
    let user = json!({"name": "ann", "password": "secret-of-ann"});
    assert_eq!(server.call("/v3/auth/user/add", &user).0, 200);
    let last = server.put("last", "12345");
    assert_eq!(dump(&server, &[]).0, Some(13), "a server runs on the directory");

    server.process.kill();
    let (code, text) = dump(&server, &[]);
    assert_eq!(code, Some(0), "{text}");
    assert_has(&text, r#"name "under-test""#);
    assert_has(&text, "identity: 2 lanes");
    assert_has(&text, "no checkpoint");
    assert_has(&text, &format!(r#": write at {first}+2: put "first" (14 bytes)"#));
    assert_has(&text, &format!(r#": write at {last}+3: put "last" (5 bytes)"#));
    assert_has(&text, r#"changed: user "ann""#);
    for secret in ["value-of-first", "secret-of-ann", "$2"] {
        assert!(!text.contains(secret), "{secret} in:\n{text}");
    }

    let (_, later) = dump(&server, &["--from", &last.to_string()]);
    assert!(!later.contains(r#""first""#) && later.contains(r#""last""#), "{later}");
    let lane = text.lines().find(|line| line.contains(r#"put "last""#)).expect("found above");
    let other = if lane.contains("lane 0 ") { "1" } else { "0" };
    let (_, others) = dump(&server, &["--lane", other]);
    assert!(!others.contains(r#"put "last""#), "{others}");

    server.restart();
    assert_eq!(server.call("/v3/maintenance/defragment", &json!({})).0, 200, "makes a checkpoint");
    assert!(server.stop().0.success());
    let (code, text) = dump(&server, &[]);
    assert_eq!(code, Some(0), "{text}");
    assert_has(
        &text,
        &format!("checkpoint 1: revision {last}, never compacted, 2 keys in 1 blocks"),
    );
    assert_has(&text, "checkpoint 1: lane 1 up to entry ");
    assert_has(&text, "000000000001.blocks");
    assert_has(&text, r#"changed: user "ann""#);
    assert!(!text.contains("$2"), "a password hash in:\n{text}");
}

#[test]
fn a_dump_reports_corruption_and_prints_the_rest() {
    if common::skips_other_server() {
        return;
    }
    let mut server = Server::start_with(|command| {
        command.args(["--cores", "1", "--lanes", "1"]);
    });
    for number in 0..20 {
        server.put(&format!("key-{number}"), "value");
    }
    server.process.kill();
    let log = server.place.member().join("wal/00000-000000000001.wal");
    let mut bytes = fs::read(&log).expect("the first segment");
    let at = bytes.windows(6).position(|part| part == b"key-10").expect("a key");
    bytes[at] ^= 1;
    fs::write(&log, bytes).expect("written");
    let identity = server.place.member().join("identity");
    let text = fs::read_to_string(&identity).expect("an identity");
    fs::write(&identity, text.replace("lanes: 1", "lanes: 3")).expect("written");

    let (code, text) = dump(&server, &[]);
    assert_eq!(code, Some(15), "{text}");
    assert_has(&text, "identity: cannot continue: ");
    assert_has(&text, "its identity is corrupt");
    assert_has(&text, r#"put "key-9""#);
    assert!(!text.contains(r#"put "key-10""#), "{text}");
    assert_has(&text, "log 0: cannot continue: log 0: 00000-000000000001.wal: corrupt at byte ");
}

#[test]
fn a_dump_creates_nothing_in_a_foreign_directory() {
    if common::skips_other_server() {
        return;
    }
    let directory = common::directory();
    let mut dump = Command::new(common::binary());
    let (status, text) = Process::spawn(dump.arg("dump").arg(directory.path())).end();
    assert_eq!(status.code(), Some(15), "{text}");
    assert_eq!(fs::read_dir(directory.path()).expect("a directory").count(), 0);
    let (status, text) = Process::spawn(Command::new(common::binary()).args(["dump", "-h"])).end();
    assert!(status.success() && text.contains("cored dump DIR"), "{text}");
}
