//! A restored archive has the users of its revision, or the restore fails until the operator chooses.

use crate::archive::{
    archive, archive_with, list, restore, restore_error, stop, try_restore, wait_for_revision,
};
use crate::common::wait::wait_until;
use crate::common::{self, Server, ServerSetup};

fn as_root(port: u16, words: &str) -> String {
    let words: Vec<_> = words.split(' ').chain(["--user=root:pw"]).collect();
    common::ctl::run(&[port], &words).expect("root may do that")
}

fn enable_authentication(port: u16) {
    for words in ["user add root:pw", "user grant-role root root", "auth enable"] {
        as_root(port, words);
    }
}

fn no_restore_has_a_deleted_user_and_a_later_secret(place: ServerSetup) {
    let source = Server::start_in(place, |command| _ = command.arg("--bcrypt-cost=4"));
    let port = source.port();
    enable_authentication(port);
    for name in ["ann", "bob"] {
        as_root(port, &format!("user add {name}:pw"));
    }
    let directory = common::directory();
    let path = directory.path();
    let archiver = archive_with(path, &[port], &["--user=root:pw"], "Snapshot saved");
    // The archiver learns of the deletion only after the secret was written.
    archiver.signal(libc::SIGSTOP);
    as_root(port, "user delete ann");
    as_root(port, "put after-ann secret");
    archiver.signal(libc::SIGCONT);
    assert!(archiver.output.wait_for("Users saved at revision 2", 0), "{}", archiver.output.text());
    as_root(port, "put settled x");
    wait_for_revision(path, 3);

    let has = |restored: &Server, name| as_root(restored.port(), "user list").contains(name);
    let error = restore_error(path, &["--revision=2"]);
    assert!(error.contains("are unknown") && error.contains("--take-users=later"), "{error}");
    for (flags, has_ann) in [
        (&["--revision=2", "--take-users=earlier"][..], true),
        (&["--revision=2", "--take-users=later"], false),
        (&["--revision=3"], false),
        (&["--revision=3", "--take-users=earlier"], false),
    ] {
        assert_eq!(
            has(&try_restore(path, flags).expect("restored").0, "ann"),
            has_ann,
            "{flags:?}"
        );
    }

    // The archiver stops before its next poll, most of the time.
    as_root(port, "user delete bob");
    as_root(port, "put after-bob secret");
    stop(archiver);
    match try_restore(path, &[]) {
        Ok((restored, _)) => {
            let has_secret = as_root(restored.port(), "get after-bob").contains("secret");
            assert!(!(has_secret && has(&restored, "bob")));
        }
        Err(error) => assert!(error.contains("--take-users=earlier"), "{error}"),
    }
}

#[test]
fn no_restore_of_cored_has_a_deleted_user_and_a_later_secret() {
    no_restore_has_a_deleted_user_and_a_later_secret(ServerSetup::new());
}

#[test]
#[ignore = "needs an etcd"]
fn no_restore_of_etcd_has_a_deleted_user_and_a_later_secret() {
    let place = ServerSetup { binary: common::etcd(), ..ServerSetup::new() };
    no_restore_has_a_deleted_user_and_a_later_secret(place);
}

#[test]
fn the_end_needs_no_choice_after_the_source_is_lost_between_two_polls() {
    let mut source = Server::start();
    let directory = common::directory();
    let archiver = archive(directory.path(), source.port(), "Snapshot saved");
    (0..200).for_each(|number| _ = source.put("key", &number.to_string()));
    source.process.kill();
    assert!(archiver.output.wait_for("cannot read from the source", 0));
    stop(archiver);
    try_restore(directory.path(), &[]).expect("restored");
}

#[test]
fn the_revision_before_a_break_in_has_the_users_from_before_it() {
    let source = Server::start_with(|command| _ = command.arg("--bcrypt-cost=4"));
    enable_authentication(source.port());
    let directory = common::directory();
    // Some snapshots have the good revision, and the intruder's users.
    let flags = ["--user=root:pw", "--snapshot-every=1s"];
    let archiver = archive_with(directory.path(), &[source.port()], &flags, "Snapshot saved");
    as_root(source.port(), "put secret value");
    wait_for_revision(directory.path(), 2);
    as_root(source.port(), "user add intruder:mine");
    assert!(archiver.output.wait_for("Users saved at revision 2", 0), "{}", archiver.output.text());
    as_root(source.port(), "auth disable");
    wait_until("that is archived", || list(directory.path()).contains("authentication disabled"));
    as_root(source.port(), "del secret");
    wait_for_revision(directory.path(), 3);
    stop(archiver);

    let (restored, printed) = try_restore(directory.path(), &["--revision=2"]).expect("restored");
    assert!(printed.contains("authentication enabled"), "{printed}");
    assert!(!as_root(restored.port(), "user list").contains("intruder"));
    assert!(as_root(restored.port(), "get secret").contains("value"));
    let (restored, _) = try_restore(directory.path(), &["--revision=3"]).expect("restored");
    assert!(as_root(restored.port(), "user list").contains("intruder"));
}

#[test]
fn the_first_revision_after_a_gap_needs_a_choice_if_the_users_have_changed() {
    let source = Server::start();
    let directory = common::directory();
    let path = directory.path();
    stop(archive(path, source.port(), "Snapshot saved"));
    source.put("key", "compacted");
    let good = source.put("key", "good");
    for words in [&["compact", &good.to_string()][..], &["role", "add", "intruder"]] {
        common::ctl::run(&[source.port()], words).expect("done");
    }
    let archiver = archive(path, source.port(), "Snapshot saved");
    wait_for_revision(path, source.put("key", "bad"));
    stop(archiver);

    let has_intruder = |restored: &Server| {
        common::ctl::run(&[restored.port()], &["role", "list"])
            .expect("a list")
            .contains("intruder")
    };
    let revision = format!("--revision={good}");
    let error = restore_error(path, &[&revision]);
    assert!(
        error.contains("--take-users=earlier") && error.contains("--take-users=later"),
        "{error}"
    );
    let (restored, _) = try_restore(path, &[&revision, "--take-users=later"]).expect("restored");
    assert!(has_intruder(&restored));
    let (restored, _) = try_restore(path, &[&revision, "--take-users=earlier"]).expect("restored");
    assert_eq!(restored.get("key").as_deref(), Some("good"));
    assert!(!has_intruder(&restored));
    assert!(has_intruder(&restore(path, &[]).expect("restored")));
}
