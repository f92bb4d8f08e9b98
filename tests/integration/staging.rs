//! A data directory whose filling is interrupted.

use std::path::Path;
use std::process::Command;

use crate::common::wait::wait_until;
use crate::common::{Process, Server, ServerSetup, ctl};
use crate::follow::status_at;

pub fn restore(backup: &Path, place: &ServerSetup) -> Command {
    let peer = format!("http://127.0.0.1:{}", place.peer);
    let mut command = ctl::without_timeouts();
    command.args(["snapshot", "restore", "--name=under-test"]).arg(backup);
    command.arg(format!("--initial-cluster=under-test={peer}"));
    command.arg(format!("--initial-advertise-peer-urls={peer}"));
    command.arg("--data-dir").arg(place.data());
    command
}

pub fn save(port: u16, backup: &Path) -> Result<String, String> {
    ctl::output(ctl::command(&[port], &["snapshot", "save"]).arg(backup))
}

fn wait_for_revision(port: u16, revision: i64) {
    wait_until("it has the revision", || status_at(port).is_some_and(|it| it.revision == revision));
}

#[test]
fn a_member_does_not_start_after_an_interrupted_restore_until_that_is_repeated() {
    let source = Server::start();
    source.put("key", "saved");
    let place = ServerSetup::new();
    let [backup, pipe] = ["backup", "pipe"].map(|name| place.directory.path().join(name));
    save(source.port(), &backup).expect("saved");
    // The restore blocks when it opens this file, as it would in a long download.
    assert!(Command::new("mkfifo").arg(&pipe).status().expect("it runs").success());
    let mut interrupted = Process::spawn(&mut restore(&pipe, &place));
    wait_until("it has begun", || place.member().join("lock").exists());
    interrupted.kill();

    // Start twice, as a supervisor would.
    for _ in 0..2 {
        let (status, output) = Process::spawn(&mut place.command()).end();
        assert!(status.code() == Some(15) && output.contains("was interrupted"), "{output}");
    }
    ctl::output(&mut restore(&backup, &place)).expect("restored");
    ctl::output(&mut restore(&backup, &place)).expect_err("it has data now");
    assert_eq!(Server::start_in(place, |_| ()).get("key").as_deref(), Some("saved"));
}

#[test]
fn a_standby_that_is_killed_during_its_first_copy_starts_again() {
    let source = Server::start();
    let value = "x".repeat(1 << 20);
    let last = (0..8).map(|key| source.put_large(&key.to_string(), &value)).max();
    let follow = format!("--follow=http://127.0.0.1:{}", source.port());
    let place = ServerSetup::new();
    for path in ["staged", "staged/member/checkpoint"] {
        let mut process = Process::spawn(place.command().arg(&follow));
        let has = |path| place.member().join(path).exists();
        wait_until("it copies", || has(path) || has("identity"));
        process.kill();
    }
    let standby = Server::start_in(place, |command| _ = command.arg(&follow));
    wait_for_revision(standby.port(), last.expect("it has keys"));
}

#[test]
fn a_backup_file_is_not_restored_with_the_point_of_an_archive() {
    for flag in ["--at=2026-12-24T02:15:00Z", "--revision=2", "--take-users=later"] {
        for command in [["snapshot", "restore", "file"], ["cluster", "init", "--backup=file"]] {
            let error = ctl::output(ctl::without_timeouts().args(command).arg(flag));
            assert!(
                error.as_ref().is_err_and(|it| it.contains("cannot be used with")),
                "{error:?}"
            );
        }
    }
}

/// etcd sends a snapshot without asking its peers.
#[test]
#[ignore = "needs an etcd"]
fn a_backup_of_an_etcd_without_a_quorum_must_be_asked_for() {
    let source = crate::follow::etcd();
    let peer_urls = format!("--peer-urls=http://127.0.0.1:{}", crate::common::free_port());
    wait_until("it has an absent voter", || {
        ctl::run(&[source.port()], &["member", "add", "absent", &peer_urls]).is_ok()
    });
    let backup = source.place.directory.path().join("backup");
    let mut save = ctl::command(&[source.port()], &["snapshot", "save", "--command-timeout=3s"]);
    let error = ctl::output(save.arg(&backup)).expect_err("it has no quorum");
    assert!(error.contains("--allow-stale") && !backup.exists(), "{error}");
    ctl::output(save.arg("--allow-stale")).expect("saved");
}
