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
    assert_has(&ok(&server, "lease list"), &["found 0 leases"]);

    raw("PUT", "a?ttl=10m");
    for response in [raw("GET", "a"), raw("PUT", "b?ttl=600")] {
        let id = response.header("kv-lease");
        assert_eq!(raw("PUT", &format!("other?lease={id}")).status, 204);
        assert_has(&ok(&server, &format!("lease timetolive {id} --keys")), &["TTL(600s)", "other"]);
    }
}

#[test]
fn a_raw_put_accepts_a_lease_id_in_both_notations() {
    let server = Server::start();
    let grant = |id: i64| {
        let request = serde_json::json!({"ID": id.to_string(), "TTL": 600});
        assert_eq!(server.call("/v3/lease/grant", &request).0, 200);
    };
    let put = |text: &str| raw(&server, "PUT", &format!("a?lease={text}"), "");
    assert_eq!(put("1234567890123456").status, 404);
    for id in [16, 10, 1_234_567_890_123_456, -123_456_789_012_345, 0x2345_6789_0123_4567, i64::MIN]
    {
        grant(id);
        let hexadecimal = format!("{id:016x}");
        for text in [&id.to_string(), &hexadecimal] {
            assert_eq!(put(text).header("kv-lease"), hexadecimal, "{text}");
        }
    }
    grant(0x1234_5678_9012_3456);
    let ambiguous = put("1234567890123456");
    assert_eq!(ambiguous.status, 400);
    assert_has(&ambiguous.text(), &["1311768467284833366", "000462d53c8abac0"]);
}

/// Sends a request with the body `v` and further header lines to `/v3/kv/raw/`.
fn raw(server: &Server, verb: &str, path: &str, headers: &str) -> common::http::Response {
    let mut http = server.http();
    let head = format!("{verb} /v3/kv/raw/{path} HTTP/1.1\r\nhost: localhost\r\n{headers}");
    let body = if verb == "PUT" { "content-length: 1\r\n\r\nv" } else { "\r\n" };
    http.stream.get_mut().write_all((head + body).as_bytes()).expect("it is sent");
    http.response().expect("a response")
}

#[test]
fn refreshing_a_key_leaves_one_lease() {
    let server = Server::start();
    std::thread::scope(|scope| {
        for writer in 0..3 {
            let server = &server;
            scope.spawn(move || {
                for ttl in 600..610 {
                    assert_eq!(raw(server, "PUT", &format!("a?ttl={ttl}"), "").status, 204);
                    assert_eq!(raw(server, "GET", "a", "").status, 200);
                    if writer == 0 {
                        assert_eq!(raw(server, "PUT", "a", "").status, 204);
                    }
                }
            });
        }
    });
    let lease = raw(&server, "PUT", "a?ttl=600", "").header("kv-lease").to_owned();
    assert_eq!(raw(&server, "PUT", "a?ttl=600", "if-match: 1\r\n").status, 412);
    assert_has(&ok(&server, "lease list"), &["found 1 leases", &lease]);
    assert_has(&ok(&server, "space"), &["(leases)", "256 B"]);

    assert_eq!(raw(&server, "DELETE", "a", "").status, 204);
    assert_has(&ok(&server, "lease list"), &["found 0 leases"]);
}

#[test]
fn a_new_ttl_spares_the_lease_of_a_client_and_one_that_is_shared() {
    let server = Server::start();
    let granted = ok(&server, "lease grant 600");
    let of_client = granted.split(' ').nth(1).expect("an ID");
    let writes: [&dyn Fn(); 3] = [
        &|| assert_eq!(raw(&server, "PUT", "a?ttl=600", "").status, 204),
        &|| assert_eq!(raw(&server, "DELETE", "a", "").status, 204),
        &|| assert_eq!(raw(&server, "PUT", "a", "").status, 204),
    ];
    for write in writes {
        ok(&server, &format!("put a v --lease {of_client}"));
        write();
        assert_has(&ok(&server, "lease list"), &[of_client]);

        let shared = raw(&server, "PUT", "a?ttl=600", "").header("kv-lease").to_owned();
        ok(&server, &format!("put other v --lease {shared}"));
        write();
        assert_eq!(server.get("other").as_deref(), Some("v"));
    }
}

#[test]
fn a_ttl_needs_only_permission_for_its_key() {
    let server = Server::start();
    for line in [
        "user add root:secret",
        "user grant-role root root",
        "user add ann:secret",
        "role add app",
        "role grant-permission app readwrite both",
        "role grant-permission app write blind",
        "user grant-role ann app",
        "auth enable",
    ] {
        ok(&server, line);
    }
    let login = serde_json::json!({"name": "ann", "password": "secret"});
    let (_, login) = server.call("/v3/auth/authenticate", &login);
    let token = format!("authorization: {}\r\n", login["token"].as_str().expect("a token"));
    for (key, status) in [("both", 204), ("both", 204), ("denied", 403)] {
        assert_eq!(raw(&server, "PUT", &format!("{key}?ttl=600"), &token).status, status);
    }
    assert_has(&ok(&server, "lease list --user root:secret"), &["found 1 leases"]);
    assert!(!raw(&server, "GET", "both", &token).header("kv-ttl").is_empty());

    for _ in 0..3 {
        assert_eq!(raw(&server, "PUT", "blind?ttl=600", &token).status, 204);
    }
    assert_has(&ok(&server, "lease list --user root:secret"), &["found 2 leases"]);
    assert_eq!(raw(&server, "DELETE", "blind", &token).status, 204);
    assert_eq!(raw(&server, "DELETE", "blind", &token).status, 404);
    assert_has(&ok(&server, "lease list --user root:secret"), &["found 1 leases"]);
}

#[test]
fn a_client_that_leaves_during_a_write_leaks_no_lease() {
    let server = Server::start();
    for _ in 0..50 {
        server.http().send("PUT", "/v3/kv/raw/a?ttl=1h", b"v").expect("it is sent");
        // The write above is probably between two of its steps when its connection closes.
        assert_eq!(raw(&server, "PUT", "a?ttl=1h", "").status, 204);
    }
    wait_until("one lease is left", || ok(&server, "lease list").contains("found 1 leases"));
}

#[test]
fn a_standby_rejects_a_ttl_and_revokes_no_lease() {
    let source = Server::start();
    let lease = raw(&source, "PUT", "a?ttl=600", "").header("kv-lease").to_owned();
    let standby = crate::follow::start_standby(&source, 1, &[]);
    let request = |verb, path: &str| {
        let mut http = common::Http::connect(standby.ports()[0]);
        http.request(verb, &format!("/v3/kv/raw/{path}"), b"").expect("a response")
    };
    let rejected = request("PUT", "a?ttl=600");
    assert_eq!(rejected.status, 501);
    assert_has(&rejected.text(), &["standby", "?lease="]);
    assert_eq!(request("DELETE", "a").status, 204);
    assert_has(&ok(&source, "lease list"), &["found 1 leases", &lease]);
}

#[test]
fn the_remaining_ttl_of_a_key_is_shown() {
    let server = Server::start();
    raw(&server, "PUT", "a?ttl=1h", "");
    let ttl_s: u32 = raw(&server, "GET", "a", "").header("kv-ttl").parse().expect("seconds");
    assert!((1..=3600).contains(&ttl_s), "{ttl_s}");
    assert_has(&ok(&server, "lease timetolive --of-key a"), &["TTL(3600s), remaining("]);

    server.put("a", "permanent");
    for path in ["a", "a?revision=2"] {
        let headers = raw(&server, "GET", path, "").headers;
        assert!(headers.iter().all(|(name, _)| name != "kv-ttl"), "{path}");
    }
    for (key, why) in [("a", "has no lease"), ("b", "does not exist")] {
        let error = run(&server, &format!("lease timetolive --of-key {key}")).expect_err(why);
        assert_has(&error, &[why]);
    }
}

#[test]
fn an_applied_write_whose_response_is_not_text_does_not_look_rejected() {
    let server = Server::start();
    server.http().request("PUT", "/v3/kv/raw/a", b"\xff").expect("a response");
    let put = serde_json::json!({"key": "a", "value": "text", "prev_kv": true});
    let (status, error) = server.call("/v3/kv/put?encoding=utf8", &put);
    assert_eq!((status, server.get("a").as_deref()), (500, Some("text")), "{error}");
}

#[test]
fn status_is_available_as_json() {
    let server = Server::start_with(|command| {
        command.arg("--quota-backend-bytes=5000000");
    });
    let revision = server.put("a", "v");
    let text = ok(&server, "status -w json --command-timeout=60s");
    let status: serde_json::Value = serde_json::from_str(&text).expect(&text);
    assert_eq!(status["revision"], revision);
    assert_eq!(status["writes_fail"], false);
    assert_eq!(status["members"][0]["role"], "leader");
    assert_eq!(status["members"][0]["quota_bytes"], 5_000_000);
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

/// Runs a `revert` that must skip a key, and returns its standard output.
fn partly(server: &Server, line: &str) -> String {
    let endpoint = format!("--endpoints=127.0.0.1:{}", server.port());
    let output = ctl::without_timeouts().arg(endpoint).args(line.split(' ')).output().expect(line);
    assert_has(&String::from_utf8_lossy(&output.stderr), &["not reverted"]);
    assert_eq!(output.status.code(), Some(1));
    String::from_utf8(output.stdout).expect("text")
}

#[test]
fn revert_undoes_one_revision_and_keeps_later_writes() {
    let server = Server::start();
    for key in ["a/1", "a/2", "a/3", "b"] {
        server.put(key, "good");
    }
    let bad = server.put("c", "good") + 1;
    ok(&server, "del a/ c");
    server.put("a/2", "later");
    server.put("a/25", "later");
    assert_has(&ok(&server, &format!("revert a/1 --undo {bad} --yes")), &["Reverted 1 key "]);
    let shown = partly(&server, &format!("revert a/ --prefix --undo {bad} --yes"));
    assert_has(&shown, &["a/2: skip", "a/3: recreate", "Reverted 1 key "]);
    assert_eq!(server.get("b"), None);
    partly(&server, &format!("revert --undo {bad} --yes"));
    let values = ok(&server, "get a c --print-value-only");
    assert_eq!(
        values.split_whitespace().collect::<Vec<_>>(),
        ["good", "later", "later", "good", "good"]
    );

    let last = server.put("c", "bad");
    ok(&server, &format!("revert --undo {last} --yes"));
    assert_eq!(server.get("c").as_deref(), Some("good"));
    assert_has(&ok(&server, &format!("revert --undo {last} --yes")), &["Nothing to revert."]);
    for words in ["--undo 1", "--undo 999", "--to-rev 2", "c", "c --undo 3 --to-rev 2"] {
        run(&server, &format!("revert --yes {words}")).expect_err(words);
    }
}

#[test]
fn undo_skips_a_key_that_has_changed_and_changed_back() {
    let server = Server::start();
    server.put("a", "good");
    let [overwritten, ..] = ["bad", "later", "bad"].map(|value| server.put("a", value));
    let deleted = server.put("b", "good") + 1;
    for line in ["del b", "put b later", "del b"] {
        ok(&server, line);
    }
    for revision in [overwritten, deleted] {
        let why = format!("skip, because a later revision has changed it: {}", revision + 1);
        assert_has(&partly(&server, &format!("revert --undo {revision} --yes")), &[&why]);
    }
    assert_eq!((server.get("a").as_deref(), server.get("b")), (Some("bad"), None));

    ok(&server, &format!("compaction {}", deleted + 2));
    let error = run(&server, &format!("revert --undo {deleted} --yes")).expect_err("compacted");
    assert_has(&error, &["compacted", "nothing was changed"]);
}

#[test]
fn undo_does_not_recreate_a_key_that_was_created_and_deleted_after_it_was_shown() {
    let server = Server::start();
    server.put("a", "good");
    ok(&server, "del a");
    let mut command = ctl::command(&[server.port()], &["revert", "--undo=3"]);
    command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::piped());
    let mut child = command.spawn().expect("it runs");
    child.stderr.as_mut().expect("piped").read_exact(&mut [0]).expect("a question");
    let created = server.put("a", "concurrent");
    ok(&server, "del a");
    child.stdin.take().expect("piped").write_all(b"y\n").expect("it reads");
    let output = child.wait_with_output().expect("it exits");
    assert!(!output.status.success());
    assert_has(&String::from_utf8_lossy(&output.stderr), &["has changed since"]);
    assert_eq!(server.put("b", "v"), created + 2, "nothing was written");
}

#[test]
fn undo_deletes_a_key_again_that_was_created_and_deleted_just_before_its_write() {
    let server = Server::start();
    server.put("a", "precious");
    ok(&server, "del a");
    let proxy = std::net::TcpListener::bind("127.0.0.1:0").expect("a free port");
    let port = proxy.local_addr().expect("bound").port();
    let target = server.port();
    std::thread::spawn(move || {
        for client in proxy.incoming().flatten() {
            let mut upstream = common::http::socket(target);
            let mut responses = upstream.try_clone().expect("a descriptor");
            let mut requests = client.try_clone().expect("a descriptor");
            std::thread::spawn(move || std::io::copy(&mut responses, &mut &client));
            std::thread::spawn(move || {
                let mut buffer = [0; 4096];
                while let Ok(len @ 1..) = requests.read(&mut buffer) {
                    // Only the transaction carries the old value.
                    if buffer[..len].windows(8).any(|bytes| bytes == b"precious") {
                        ctl::run(&[target], &["put", "a", "concurrent"]).expect("a put");
                        ctl::run(&[target], &["del", "a"]).expect("a deletion");
                    }
                    upstream.write_all(&buffer[..len]).expect("sent");
                }
            });
        }
    });
    let mut undo = ctl::without_timeouts();
    undo.arg(format!("--endpoints=127.0.0.1:{port}")).args(["revert", "--undo=3", "--yes"]);
    let error = ctl::output(&mut undo).expect_err("it has changed");
    assert_has(&error, &["deleted again"]);
    assert_eq!(server.get("a"), None);
}

#[test]
fn revert_leaves_keys_with_leases_to_their_clients() {
    let server = Server::start();
    raw(&server, "PUT", "a/released?ttl=10m", "");
    let good = server.put("a/setting", "good");
    server.put("a/setting", "bad");
    raw(&server, "PUT", "a/held?ttl=10m", "");
    ok(&server, "del a/released");
    let revert = format!("revert a/ --prefix --to-rev {good} --yes");
    assert_has(&partly(&server, &revert), &["a/held: skip", "a/released: skip", "Reverted 1 key "]);
    partly(&server, &format!("revert --undo {} --yes", good + 2));
    assert!(server.get("a/held").is_some() && server.get("a/released").is_none());
    ok(&server, &format!("{revert} --include-leased"));
    assert!(server.get("a/held").is_none() && server.get("a/released").is_some());
}

#[test]
fn stored_bytes_do_not_pose_as_lines_of_the_history() {
    let server = Server::start();
    server.put("a/1 deleted\r", "1\nrevision 9: a/2 deleted");
    let expected = "revision 2: \"a/1 deleted\\r\" version 1\n  1\n  revision 9: a/2 deleted";
    assert_eq!(ok(&server, "history --prefix a/").trim_end(), expected);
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
    let shown = partly(&server, "revert a/ --prefix --to-rev 3 --yes --include-leased");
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
