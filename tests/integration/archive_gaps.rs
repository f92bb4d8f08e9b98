//! An archiver that has been away: what its source has done meanwhile, and what a restore says about
//! that time.

use std::fs;

use cored_os::{timestamp, unix_ms};
use serde_json::json;

use crate::archive::{archive, replace_data, save_data, stop, try_restore, wait_for_revision};
use crate::common::attack::MIB;
use crate::common::wait::{hold_fault, wait_until};
use crate::common::{self, Server, ctl};
use crate::follow::etcd;

fn compact(server: &Server, revision: i64) {
    assert_eq!(server.call("/v3/kv/compaction", &json!({ "revision": revision })).0, 200);
}

/// The source is rolled back, and has compacted the archive's last revision when the archiver returns.
#[test]
fn a_source_with_another_history_is_not_archived_after_a_gap() {
    for keys in [["a", "b"], ["b", "a"]] {
        let (mut source, directory) = (Server::start(), common::directory());
        let earlier = save_data(&mut source);
        let archiver = archive(directory.path(), source.port(), "Snapshot saved");
        source.put("a", "old");
        wait_for_revision(directory.path(), source.put("b", "old"));
        stop(archiver);

        replace_data(&mut source, &earlier);
        // In the first round only the values differ. In the second, only the revisions of creation.
        let rounds = if keys[0] == "a" { 1 } else { 2 };
        keys.repeat(rounds).iter().for_each(|key| _ = source.put(key, "new"));
        source.put("later", "x");
        compact(&source, source.put("later", "y"));
        let mut archiver = archive(directory.path(), source.port(), "another history of");
        assert!(!archiver.end().0.success());
    }
}

/// All keys that it has are the archive's. Only the writes after its backup are missing.
#[test]
#[ignore = "needs an etcd"]
fn an_etcd_that_was_restored_is_not_archived_after_a_gap() {
    a_restored_etcd_is_not_archived(&["--bump-revision=1000000", "--mark-compacted"]);
    a_restored_etcd_is_not_archived(&[]);
}

fn a_restored_etcd_is_not_archived(flags: &[&str]) {
    let (mut source, directory) = (etcd(), common::directory());
    let backup = source.place.directory.path().join("backup");
    (0..20).for_each(|_| _ = source.put("a", "1"));
    crate::staging::save(source.port(), &backup).expect("saved");
    let archiver = archive(directory.path(), source.port(), "Snapshot saved");
    wait_for_revision(directory.path(), source.put("b", "lost"));
    stop(archiver);

    source.stop();
    fs::remove_dir_all(source.place.data()).expect("removed");
    let peer = format!("http://127.0.0.1:{}", source.place.peer);
    let mut restore = std::process::Command::new(common::etcd().with_file_name("etcdutl"));
    restore.args(["snapshot", "restore"]).args(flags);
    restore.arg(&backup).arg("--name=under-test").arg("--data-dir").arg(source.place.data());
    restore.arg(format!("--initial-advertise-peer-urls={peer}"));
    ctl::output(restore.arg(format!("--initial-cluster=under-test={peer}"))).expect("restored");
    source.restart();
    (0..5).for_each(|_| _ = source.put("a", "2"));
    compact(&source, source.put("a", "3"));
    let mut archiver = archive(directory.path(), source.port(), "log entries; was it restored?");
    assert!(!archiver.end().0.success());
}

#[test]
fn a_time_at_which_the_archiver_was_stalled_is_not_restored() {
    let (source, directory) = (Server::start(), common::directory());
    let archiver = archive(directory.path(), source.port(), "Snapshot saved");
    wait_for_revision(directory.path(), source.put("a", "1"));
    archiver.signal(libc::SIGSTOP);
    let status = format!("/proc/{}/status", archiver.child.id());
    wait_until("it is stopped", || {
        fs::read_to_string(&status).is_ok_and(|it| it.contains("stopped"))
    });
    let last = source.put("a", "2");
    let moment = timestamp((unix_ms() + 1) * 1000);
    hold_fault(std::time::Duration::from_millis(3100));
    archiver.signal(libc::SIGCONT);
    wait_for_revision(directory.path(), last);
    let error = try_restore(directory.path(), &["--at", &moment]).err().expect("it fails");
    assert!(error.contains(&format!("The nearest point after is --revision {last}")), "{error}");
}

#[test]
#[ignore = "needs an etcd"]
fn a_backlog_in_one_message_of_etcd_is_read_one_revision_at_a_time() {
    let (source, directory) = (etcd(), common::directory());
    stop(archive(directory.path(), source.port(), "Snapshot saved"));
    let value = "x".repeat(1 << 20);
    let last = (0..150).map(|_| source.put_large("key", &value)).max().expect("a revision");
    let archiver = archive(directory.path(), source.port(), "Archiving from");
    let mut list = ctl::without_timeouts();
    list.args(["archive", "list"]).arg(directory.path());
    wait_until("it catches up", || {
        assert!(archiver.anonymous_bytes() < 75 * MIB, "{} bytes", archiver.anonymous_bytes());
        ctl::output(&mut list).expect("a list").contains(&format!(" to {last}, "))
    });
}
