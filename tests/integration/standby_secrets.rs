//! A standby imports a revision only if it may read it, and has the users that protect it.

use crate::common::wait::wait_until;
use crate::common::{Server, ctl};
use crate::follow::etcd;
use crate::standby_faults::{metric, standby};

const SECRET: &str = "written-later";
const ROOT: &str = "--user=root:pw";

fn run(server: &Server, line: &str) -> Result<String, String> {
    let endpoint = format!("--endpoints=127.0.0.1:{}", server.port());
    ctl::output(ctl::without_timeouts().arg(endpoint).args(line.split(' ')))
}

fn as_root(server: &Server, lines: &[&str]) {
    for line in lines {
        run(server, &format!("{line} {ROOT}")).expect(line);
    }
}

/// Waits until `standby` has polled its source, and so has a watch.
fn wait_until_following(standby: &Server) {
    assert!(standby.process.output.wait_for("following the source", 0));
}

/// Stops `source`. Returns whether the copy that `standby` then gives out with `flags` has the secret.
fn gives_out_secret(source: &mut Server, standby: &Server, flags: &str) -> bool {
    source.process.kill();
    let path = standby.place.directory.path().join("stale");
    let save = format!("snapshot save --allow-stale {}{flags}", path.display());
    let mut is_saved = false;
    wait_until("it responds by itself", || {
        let result = run(standby, &save);
        is_saved = result.is_ok();
        result.err().is_none_or(|error| {
            ["user name is empty", "authentication failed"].iter().any(|it| error.contains(it))
        })
    });
    is_saved && {
        let file = std::fs::read(path).expect("readable");
        file.windows(SECRET.len()).any(|it| it == SECRET.as_bytes())
    }
}

/// Writes the secret until `standby` has noticed that it lacks the permissions, and beyond.
fn write_secrets(source: &Server, standby: &Server) {
    let put = format!("put key {SECRET}");
    as_root(source, &[&put]);
    assert!(standby.process.output.wait_for("cannot follow the source now", 0));
    as_root(source, &[&put]);
}

#[test]
#[ignore = "needs an etcd"]
fn a_standby_without_a_user_imports_nothing_once_authentication_is_enabled() {
    let mut source = etcd();
    as_root(&source, &["user add root:pw", "user grant-role root root"]);
    let standby = standby(&[source.port()], &[]);
    wait_until_following(&standby);
    as_root(&source, &["auth enable"]);
    write_secrets(&source, &standby);
    assert!(!gives_out_secret(&mut source, &standby, ""));
}

#[test]
#[ignore = "needs an etcd"]
fn a_standby_imports_nothing_once_its_user_has_lost_its_role() {
    let mut source = etcd();
    as_root(&source, &["user add root:pw", "user grant-role root root"]);
    as_root(&source, &["user add ann:pw", "user grant-role ann root", "auth enable"]);
    let standby = standby(&[source.port()], &["--follow-user=ann:pw"]);
    wait_until_following(&standby);
    as_root(&source, &["user revoke-role ann root"]);
    write_secrets(&source, &standby);
    assert!(!gives_out_secret(&mut source, &standby, " --user=ann:pw"));
}

fn has_the_users_before_the_secret(mut source: Server) {
    as_root(&source, &["user add root:pw", "user grant-role root root"]);
    as_root(&source, &["user add ann:pw", "user grant-role ann root", "auth enable"]);
    let standby = standby(&[source.port()], &["--follow-user=root:pw"]);
    wait_until_following(&standby);
    let revision = || metric(&standby, "etcd_debugging_mvcc_current_revision");
    let before = revision();
    as_root(&source, &["user delete ann", &format!("put key {SECRET}")]);
    wait_until("it has the secret", || revision() > before);
    assert!(!gives_out_secret(&mut source, &standby, " --user=ann:pw"));
    assert!(gives_out_secret(&mut source, &standby, " --user=root:pw"));
}

#[test]
fn an_administrator_whom_a_cored_has_deleted_gets_no_later_revision() {
    has_the_users_before_the_secret(Server::start());
}

#[test]
#[ignore = "needs an etcd"]
fn an_administrator_whom_an_etcd_has_deleted_gets_no_later_revision() {
    has_the_users_before_the_secret(etcd());
}
