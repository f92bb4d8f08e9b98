//! The everyday commands that etcd lacks.

use std::io::{Read as _, Write as _};
use std::process::{Command, Stdio};

use crate::common::cluster::Cluster;
use crate::common::wait::wait_until;
use crate::common::{self, Process, Server, ctl};

fn run(server: &Server, line: &str) -> Result<String, String> {
    let endpoint = format!("--endpoints=127.0.0.1:{}", server.port());
    ctl::output(ctl::without_timeouts().arg(endpoint).args(line.split(' ')))
}

fn ok(server: &Server, line: &str) -> String {
    run(server, line).expect(line)
}

#[track_caller]
fn assert_has(text: &str, parts: &[&str]) {
    for part in parts {
        assert!(text.contains(part), "no {part:?} in:\n{text}");
    }
}

#[test]
fn a_ttl_grants_a_lease_whose_id_works_everywhere() {
    let server = Server::start();
    let raw = |verb, path: &str| {
        server.http().request(verb, &format!("/v3/kv/raw/{path}"), b"").expect("a response")
    };
    for query in ["ttl=0", "ttl=-1", "ttl=", "ttl=%zz", "tll=5", "ttl=5&lease=1", "revision=1"] {
        assert_eq!(raw("PUT", &format!("a?{query}")).status, 400, "{query}");
    }
    assert_eq!(raw("DELETE", "a?prefix=true").status, 400);
    assert_eq!(raw("GET", "a?wait=true").status, 400);
    assert_eq!(raw("PUT", "?ttl=600").status, 400);
    run(&server, "put a --ignore-value --ttl 10m").expect_err("the key does not exist");
    assert_has(&ok(&server, "lease list"), &["found 0 leases"]);

    ok(&server, "put a 1 --ttl 10m");
    for response in [raw("GET", "a"), raw("PUT", "b?ttl=600")] {
        let id = response.header("kv-lease");
        assert_eq!(raw("PUT", &format!("other?lease={id}")).status, 204);
        assert_has(&ok(&server, &format!("lease timetolive {id} --keys")), &["TTL(600s)", "other"]);
    }
}

#[test]
fn a_put_with_a_ttl_survives_a_response_that_the_client_rejects() {
    let server = Server::start();
    server.put("a", &"v".repeat(10_000));
    run(&server, "put a new --ttl 10m --prev-kv --max-recv-bytes 2000").expect_err("too large");
    assert_has(&ok(&server, "get a"), &["new"]);
}

#[test]
fn revert_restores_a_prefix_in_transactions_that_the_server_accepts() {
    let server = Server::start_with(|command| {
        command.args(["--max-txn-ops=50", "--max-request-bytes=30000"]);
    });
    let mut good = 0;
    for number in 0..150 {
        good = server.put(&format!("a/{number:03}"), &"v".repeat(number * 20));
    }
    let expected = ok(&server, "get --prefix a/");
    ok(&server, "del --prefix a/");
    for key in ["a/007", "a/new", "b"] {
        server.put(key, "later");
    }
    let deletion = format!("revision {}: a/149 deleted", good + 1);
    assert_has(&ok(&server, "history --prefix a/"), &[&deletion, "a/new version 1"]);

    let revert = format!("revert a/ --prefix --to-rev {good} --yes");
    let shown = ["a/001: recreate", "a/007: change\n- later\n+ v", "a/new: delete", "151 keys"];
    assert_has(&ok(&server, &revert), &shown);
    assert_eq!(ok(&server, "get --prefix a/"), expected);
    assert_eq!(server.get("b").as_deref(), Some("later"));
    assert_has(&ok(&server, &revert), &["Nothing to revert."]);

    ok(&server, &format!("compaction {}", good + 1));
    assert_has(&run(&server, &revert).expect_err("compacted"), &["compacted", "--archive"]);
}

#[test]
fn revert_asks_and_overwrites_nothing_that_it_has_not_shown() {
    let server = Server::start();
    server.put("a", "good");
    server.put("a", "bad");
    for (reply, error) in [("n\n", "nothing was changed"), ("y\n", "has changed since")] {
        let mut command = ctl::command(&[server.port()], &["revert", "a", "--to-rev=2"]);
        command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::piped());
        let mut child = command.spawn().expect("it runs");
        child.stderr.as_mut().expect("piped").read_exact(&mut [0]).expect("a question");
        server.put("a", "concurrent");
        child.stdin.take().expect("piped").write_all(reply.as_bytes()).expect("it reads");
        let output = child.wait_with_output().expect("it exits");
        assert!(!output.status.success());
        assert_has(&String::from_utf8_lossy(&output.stderr), &[error]);
        assert_eq!(server.get("a").as_deref(), Some("concurrent"));
    }
}

#[test]
fn revert_lets_no_key_outlive_its_lease() {
    let server = Server::start();
    let [kept, gone] = ["a/kept", "a/gone"].map(|key| {
        let id = ok(&server, "lease grant 600").split(' ').nth(1).expect("an ID").to_owned();
        ok(&server, &format!("put {key} 1 --lease {id}"));
        id
    });
    server.put("a/kept", "1");
    ok(&server, &format!("lease revoke {gone}"));
    let error = run(&server, "revert a/gone --rev 3 --yes").expect_err("its only key is skipped");
    assert_has(&error, &["not reverted"]);
    let shown = ok(&server, "revert a/ --prefix --to-rev 3 --yes");
    assert_has(&shown, &["a/gone: skip", &gone, &kept, "Reverted 1 key "]);
    assert_eq!(server.get("a/gone"), None);
    assert_has(&ok(&server, &format!("lease timetolive {kept} --keys")), &["a/kept"]);
}

#[test]
fn status_shows_all_members_in_80_columns() {
    let mut cluster = Cluster::start();
    let ports = cluster.ports();
    let wait_for = |parts: &[&str]| {
        wait_until(&format!("a status with {parts:?}"), || {
            let Ok(text) = ctl::run(&ports[..1], &["status"]) else { return false };
            assert!(text.lines().all(|line| line.chars().count() <= 80), "{text}");
            parts.iter().all(|part| text.contains(part))
        });
    };
    wait_for(&["  leader", "  follower", "no backup"]);
    cluster.members[2].process.kill();
    wait_for(&["  leader", "  unknown", "is not responding"]);

    let other = Server::start();
    let error = ctl::run(&[ports[0], other.port()], &["status", "--command-timeout=5s"])
        .expect_err("two clusters");
    assert_has(&error, &["is in cluster"]);
}

#[test]
fn a_backup_from_several_endpoints_starts_with_the_command_that_its_restore_prints() {
    let server = Server::start();
    server.put("a", "saved");
    let directory = common::directory();
    let [closed, client, peer] = [(); 3].map(|()| common::free_port());
    let run = |arguments: &[&str]| {
        let mut command = ctl::command(&[closed, server.port()], arguments);
        ctl::output(command.current_dir(directory.path())).expect("it succeeds")
    };
    run(&["snapshot", "save", "file"]);
    let urls = format!("--initial-advertise-peer-urls=http://127.0.0.1:{peer}");
    let members = format!("--initial-cluster=b=http://127.0.0.1:{peer}");
    let text =
        run(&["snapshot", "restore", "file", "--name=b", "--data-dir=b's data", &urls, &members]);

    let flags = text.lines().find_map(|line| line.strip_prefix("  cored ")).expect(&text);
    let url = format!("http://127.0.0.1:{client}");
    let script =
        format!("exec \"$0\" {flags} --listen-client-urls={url} --advertise-client-urls={url}");
    let mut shell = Command::new("sh");
    shell.args(["-c", &script]).arg(common::binary()).current_dir(directory.path());
    let _restored = Process::spawn(&mut shell);
    wait_until("the restored key", || {
        ctl::run(&[client], &["get", "a"]).is_ok_and(|text| text.contains("saved"))
    });
}

#[test]
fn history_and_space_finish_after_a_compaction_at_the_latest_revision() {
    let server = Server::start();
    ok(&server, &format!("compaction {}", server.put("a", "kept")));
    assert_has(&ok(&server, "history a"), &["kept"]);
    ok(&server, "space");
}
