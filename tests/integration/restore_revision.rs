//! A restore or a recovery continues above every revision that clients have seen, and compacts the rest.

use std::path::Path;
use std::process::Command;

use serde_json::json;

use crate::archive::{archive, replace_data, save_data, stop, try_restore};
use crate::common::http::b64;
use crate::common::{self, Server, ServerSetup, ctl};
use crate::staging::{restore, save};

/// Asserts that a watch cannot resume after the revision `seen`. Returns the revision of a new write.
fn assert_continues_above(server: &Server, seen: i64) -> i64 {
    let read = json!({ "key": b64("key"), "revision": seen + 1 });
    let response = server.call("/v3/kv/range", &read).1.to_string();
    assert!(response.contains("has been compacted"), "after {seen}: {response}");
    let written = (0..5).map(|_| server.put("key", "lost")).max().expect("a revision");
    assert!(written < 1 << 53, "a double cannot hold {written}");
    written
}

fn start_restored(backup: &Path, flags: &[&str]) -> Server {
    let place = ServerSetup::new();
    ctl::output(restore(backup, &place).args(flags)).expect("restored");
    Server::start_in(place, |_| ())
}

#[test]
fn each_restore_and_recovery_continues_above_all_earlier_ones() {
    let mut source = Server::start();
    source.put("key", "saved");
    let directory = common::directory();
    let [backup, archived] = ["backup", "archive"].map(|name| directory.path().join(name));
    save(source.port(), &backup).expect("saved");
    stop(archive(&archived, source.port(), "Snapshot saved"));
    let copy = save_data(&mut source);
    let mut seen = source.put("key", "lost");
    for _ in 0..2 {
        let restored = start_restored(&backup, &[]);
        seen = assert_continues_above(&restored, seen);
        // A backup of a restored cluster has a large revision itself.
        let again = directory.path().join("again");
        save(restored.port(), &again).expect("saved");
        seen = assert_continues_above(&start_restored(&again, &[]), seen);
        seen = assert_continues_above(&try_restore(&archived, &[]).expect("restored").0, seen);

        replace_data(&mut source, &copy);
        source.stop();
        ctl::output(ctl::command(&[source.port()], &["recover", "--yes"]).arg(source.place.data()))
            .expect("recovered");
        source.restart();
        seen = assert_continues_above(&source, seen);
    }
}

#[test]
fn a_flag_and_the_names_of_etcds_tools_keep_the_revision() {
    let source = Server::start();
    let saved = source.put("key", "saved");
    let directory = common::directory();
    let backup = directory.path().join("backup");
    save(source.port(), &backup).expect("saved");
    assert_eq!(start_restored(&backup, &["--keep-revision"]).put("key", "next"), saved + 1);
    for name in ["etcdutl", "etcdctl"] {
        let tool = directory.path().join(name);
        std::os::unix::fs::symlink(ctl::binary(), &tool).expect("a link");
        let place = ServerSetup::new();
        ctl::output(Command::new(tool).args(restore(&backup, &place).get_args()))
            .expect("restored");
        assert_eq!(Server::start_in(place, |_| ()).put("key", "next"), saved + 1);
    }
}

#[test]
fn a_restore_fails_if_the_clock_cannot_give_the_revision() {
    let source = Server::start();
    let directory = common::directory();
    let backup = directory.path().join("backup");
    save(source.port(), &backup).expect("saved");
    let place = ServerSetup::new();

    let mut one_of_two = ctl::without_timeouts();
    one_of_two.args(["snapshot", "restore"]).arg(&backup).arg("--data-dir").arg(place.data());
    one_of_two.arg("--initial-cluster=default=http://localhost:2380,b=http://localhost:2381");
    let error = ctl::output(&mut one_of_two).expect_err("each member has another time");
    let flag = error.split_whitespace().find(|it| it.starts_with("--bump-to=")).expect(&error);
    ctl::output(one_of_two.arg(flag)).expect("restored");

    let ahead = start_restored(&backup, &["--bump-to=9000000000000000"]);
    assert_eq!(ahead.put("key", "next"), 9_000_000_000_000_001);
    save(ahead.port(), &backup).expect("saved");
    let place = ServerSetup::new();
    let error = ctl::output(&mut restore(&backup, &place)).expect_err("it is ahead of the clock");
    assert!(error.contains("check the clock") && !place.member().exists(), "{error}");
}

#[test]
fn a_relative_bump_must_exceed_all_revisions_of_the_archive() {
    let source = Server::start();
    let point = source.put("key", "saved");
    let directory = common::directory();
    let archived = directory.path().join("archive");
    let archiver = archive(&archived, source.port(), "Snapshot saved");
    let seen = (0..3).map(|_| source.put("key", "lost")).max().expect("a revision");
    crate::archive::restore(&archived, &[&format!("--revision={seen}")]).expect("archived");
    stop(archiver);
    let bumped = |by: i64| {
        let flags = [format!("--revision={point}"), format!("--bump-revision={by}")];
        try_restore(&archived, &[&flags[0], &flags[1], "--mark-compacted"])
    };
    let error = bumped(seen - point).err().expect("it would use a revision again");
    assert!(error.contains(&format!("is not above {seen}")), "{error}");
    assert_continues_above(&bumped(seen - point + 2).expect("restored").0, seen);
}
