//! A restore and a standby's copy reject the data of an etcd that they would drop, unless they are told to.

use std::fs;
use std::path::Path;

use serde_json::json;

use crate::common::{self, Process, Server, ServerSetup, ctl};
use crate::follow::etcd;

const DROP: &str = "--drop-unsupported-data";
const FINDING: &str = "unknown bucket \"authUsurp\"";

/// Copies a database of etcd, and gives the bucket of its users a name that cored does not know.
fn rename_bucket(from: &Path, to: &Path) {
    let mut bytes = fs::read(from).expect("readable");
    for at in 0..bytes.len() {
        if bytes[at..].starts_with(b"authUsers") {
            bytes[at..][..9].copy_from_slice(b"authUsurp");
        }
    }
    fs::write(to, bytes).expect("written");
}

#[test]
fn a_restore_drops_an_unknown_bucket_only_on_request() {
    let place = ServerSetup::new();
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let backup = place.directory.path().join("backup");
    rename_bucket(&root.join("crates/disk/src/backup/fixtures/etcd-3.7.snap"), &backup);
    let restore = |flags: &[&str]| {
        let mut command = ctl::without_timeouts();
        command.args(["snapshot", "restore", "--skip-hash-check"]).arg(&backup);
        ctl::output(command.arg("--data-dir").arg(place.data()).args(flags))
    };
    let error = restore(&[]).expect_err("it would drop the bucket");
    assert!(error.contains(FINDING) && error.contains(DROP), "{error}");
    assert!(!place.member().exists());
    restore(&[DROP]).expect("restored");
    let mut verify = std::process::Command::new(common::binary());
    let (status, text) = Process::spawn(verify.arg("verify").arg(place.data())).end();
    assert!(status.success(), "{text}");
}

#[test]
#[ignore = "needs an etcd"]
fn a_standby_drops_an_unknown_bucket_only_on_request() {
    let mut source = etcd();
    source.put("key", "value");
    let user = json!({ "name": "user", "options": { "no_password": true } });
    assert_eq!(source.call("/v3/auth/user/add", &user).0, 200);
    source.stop();
    let database = source.place.member().join("snap/db");
    rename_bucket(&database, &database);
    source.restart();

    let place = ServerSetup::new();
    let follow = format!("--follow=http://127.0.0.1:{}", source.port());
    let mut rejected = Process::spawn(place.command().arg(&follow));
    assert!(!rejected.output.wait_for(common::READY, 0), "it has started");
    let (status, log) = rejected.end();
    assert!(!status.success() && log.contains("authUsurp") && log.contains(DROP), "{log}");
    let standby = Server::start_in(place, |command| _ = command.args([&follow, DROP]));
    assert_eq!(standby.get("key").as_deref(), Some("value"));
}
