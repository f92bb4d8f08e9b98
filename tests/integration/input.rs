//! `coredctl` uses all of its arguments and of its standard input, or fails without a change.

use std::io::{Read as _, Seek as _, Write as _};
use std::os::unix::process::CommandExt as _;
use std::process::{Command, Stdio};

use rustix::termios::{LocalModes, tcgetattr};
use serde_json::json;

use crate::common::auth::{enable_for_tenants, log_in};
use crate::common::wait::{wait_for, wait_until};
use crate::common::{Server, ctl};
use crate::start_stop::terminal;

const NAMES: [&str; 2] = ["coredctl", "etcdctl"];

/// The command has no controlling terminal, so it cannot prompt whoever runs the tests.
fn command(server: &Server, line: &str) -> Command {
    let mut command = ctl::without_timeouts();
    command.arg(format!("--endpoints=127.0.0.1:{}", server.port())).args(line.split(' '));
    // SAFETY: `setsid` is async-signal-safe.
    unsafe { command.pre_exec(|| Ok(rustix::process::setsid().map(drop)?)) };
    command
}

fn run_as(name: &str, server: &Server, line: &str, input: &[u8]) -> Result<String, String> {
    let mut file = tempfile::tempfile().expect("a file");
    file.write_all(input).and_then(|()| file.rewind()).expect("written");
    ctl::output(command(server, line).arg0(name).stdin(file))
}

fn run(server: &Server, line: &str, input: &[u8]) -> Result<String, String> {
    run_as("coredctl", server, line, input)
}

/// Changes with any write to the keys, the users or the leases.
fn state(server: &Server) -> String {
    let calls = ["/v3/auth/status", "/v3/lease/leases"];
    calls.map(|path| server.call(path, &json!({})).1.to_string()).concat()
}

#[track_caller]
fn assert_rejected(server: &Server, line: &str, input: &str, why: &str) {
    let before = state(server);
    for name in NAMES {
        let error = run_as(name, server, line, input.as_bytes()).expect_err(line);
        assert!(error.contains(why), "{name} {line} < {input:?}: {error}");
        assert_eq!(state(server), before, "{name} {line} < {input:?}");
    }
}

/// The ways in which editors and shells save `text`.
fn saved(text: &str) -> Vec<Vec<u8>> {
    let windows = format!("\u{feff}{}", text.replace('\n', "\r\n"));
    let utf16 = |bytes: fn(u16) -> [u8; 2]| windows.encode_utf16().flat_map(bytes).collect();
    vec![
        text.into(),
        text.trim_end().into(),
        format!("{text}\n \n").into(),
        utf16(u16::to_le_bytes),
        utf16(u16::to_be_bytes),
        windows.clone().into(),
    ]
}

fn start() -> Server {
    Server::start_with(|command| {
        command.arg("--bcrypt-cost=4");
    })
}

#[test]
fn a_password_is_the_whole_line_of_its_file() {
    const PHRASE: &str = "the blue kettle";
    let server = start();
    let files = saved(&format!("{PHRASE}\n"));
    for (index, file) in files.iter().enumerate() {
        run(&server, &format!("user add u{index} --interactive=false"), file).expect("added");
    }
    for file in saved(&format!("{PHRASE}\n{PHRASE}\n")) {
        run(&server, "user passwd u0", &file).expect("both lines are the same");
    }
    for (input, why) in [
        ("", "empty password"),
        ("\u{feff}\r\n", "empty password"),
        ("one\ntwo\n", "several lines"),
        ("one \n", "white space"),
        ("one\u{a0}two\n", "no-break space"),
    ] {
        assert_rejected(&server, "user add new --interactive=false", input, why);
        assert_rejected(&server, "user passwd u0 --interactive=false", input, why);
    }
    assert_rejected(&server, "user add new:", "", "empty password");
    assert_rejected(&server, "user add new:one\r", "", "control character");
    assert_rejected(&server, "user add new --no-password --new-user-password=a", "", "choose one");

    enable_for_tenants(server.port());
    for (index, file) in files.iter().enumerate() {
        log_in(server.port(), &format!("u{index}"), PHRASE).expect("the whole phrase");
        log_in(server.port(), &format!("u{index}"), "the").expect_err("its first word");
        run(&server, "user get u1 --user=u1", file).expect("the prompt reads the file");
    }
}

#[test]
fn a_prompt_hides_the_password_and_restores_the_echo() {
    let server = start();
    let (mut ours, theirs) = terminal();
    let mut add = command(&server, "user add ann");
    let end = || theirs.try_clone().expect("a descriptor");
    let mut child = add.stdin(end()).stdout(end()).spawn().expect("it starts");
    let echoes = || tcgetattr(&theirs).expect("a terminal").local_modes.contains(LocalModes::ECHO);
    let mut shown = Vec::new();
    for prompt in ["Password of ann: ", "confirmation: "] {
        while !shown.ends_with(prompt.as_bytes()) {
            let mut byte = [0];
            ours.read_exact(&mut byte).expect("a prompt");
            shown.extend(byte);
        }
        wait_until("the echo is off", || !echoes());
        ours.write_all(b"two words\n").expect("typed");
    }
    assert!(wait_for("it exits", || child.try_wait().expect("a child")).success());
    assert!(echoes() && !String::from_utf8_lossy(&shown).contains("two"));
    enable_for_tenants(server.port());
    log_in(server.port(), "ann", "two words").expect("what was typed");
}

#[test]
fn a_transaction_runs_however_its_file_was_saved() {
    const JSON: &str = r#"{"city":"New York"}"#;
    let server = start();
    server.put("a", "1");
    let success = format!("  value(\"a\") = \"1\"\n\n\tput k '{JSON}'\n\n\n");
    let failure = format!("value(\"a\") = \"2\"\n\nput k wrong\n\nput k '{JSON}'\n\n");
    for file in saved(&success).into_iter().chain(saved(&failure)) {
        server.put("k", "old");
        run(&server, "txn", &file).expect("it runs");
        assert_eq!(server.get("k").as_deref(), Some(JSON), "{file:?}");
    }

    // An interactive writer does not close its end.
    let mut child = command(&server, "txn -i")
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .spawn()
        .expect("it starts");
    child.stdin.as_mut().expect("piped").write_all(b"\nput k new\n\n\n").expect("written");
    assert!(wait_for("it exits", || child.try_wait().expect("a child")).success());
    assert_eq!(server.get("k").as_deref(), Some("new"));
}

#[test]
fn no_part_of_a_transaction_is_dropped() {
    let server = start();
    server.put("a", "1");
    for (input, why) in [
        ("\nput k {\"city\":\"New York\"}\n\n\n", "whole word"),
        ("\nput k \"open\n\n\n", "not closed"),
        ("\nput k two words\n\n\n", "at most 2 arguments"),
        ("\nput k\nput l v\n\n\n", "value is missing"),
        ("\nput k v\nget a --print-value-only\n\n\n", "no effect"),
        ("value(\"a\") = \"1\" && value(\"a\") = \"2\"\n\nput k v\n\n\n", "its own line"),
        ("\nput k\rv\n\n\n", "carriage return"),
        ("\nput k v\n\n\nput l v\n\n", "after the third list"),
        ("value(\"a\") = \"1\"\n", "EOF"),
    ] {
        assert_rejected(&server, "txn", input, why);
        assert_rejected(&server, "txn -i", input, why);
    }
    let input = "value(\"a\") = \"2\"\n\nput k v\n\n\n";
    assert_rejected(&server, "txn --user=ann", input, "cannot prompt for a password");
}

#[test]
fn a_line_of_watch_is_used_or_reported() {
    let server = start();
    for file in saved("watch a b c\n") {
        let error = run(&server, "watch -i", &file).expect_err("too many words");
        assert!(error.contains("bad number of arguments"), "{file:?}: {error}");
    }
    let error = run(&server, "watch -i", b"watch \"a\nprogress a\n\xe9\n").expect_err("invalid");
    for why in ["not closed", "Invalid command progress a", "line 3 is not valid UTF-8"] {
        assert!(error.contains(why), "{error}");
    }
}

#[test]
fn no_word_or_flag_is_ignored() {
    let server = start();
    run(&server, "role add r", b"").expect("added");
    for (line, why) in [
        ("put k two words", "at most 2 arguments"),
        ("get a b c", "optional argument as range_end"),
        ("role grant-permission r read a b c", "[endkey]"),
        ("role revoke-permission r a b c", "[endkey]"),
        ("role grant-permission r read  b --prefix", "unexpected endkey"),
        ("lease list extra", "unexpected argument \"extra\""),
        ("put k v -w table", "table not supported"),
        ("lease grant 600 -w table", "table not supported"),
        ("role add s -w table", "table not supported"),
        ("space -w json", "json not supported"),
        ("history a --hex", "--hex has no effect"),
        ("diff 1 1 --prefix= --prefix=b", "only once"),
        ("limit set --of-user=a --of-user=b --leases=1", "only once"),
        ("limit set --of-user=a --requests=0.5/s", "whole number"),
        ("put k v --password=a", "needs --user"),
        ("put k v --user=a:b --auth-jwt-token=c", "cannot be combined"),
        ("put k v --discovery-srv-name=a", "needs --discovery-srv"),
        ("recover --yes", "needs the data directory"),
        ("archive --keep=1d give-up", "--keep has no effect"),
        ("archive directory give-up", "unexpected argument"),
        ("snapshot verify file --wal-dir=wal", "needs a data directory"),
        ("role add \u{feff}s", "control character"),
        ("watch -i a", "must be in the lines"),
        ("watch -i --prefix", "must be in the lines"),
        ("watch a --diff -w json", "--diff is only for"),
        ("watch a b c", "bad number of arguments"),
    ] {
        assert_rejected(&server, line, "", why);
    }
    run(&server, "role grant-permission r read  b", b"").expect("a range from the first key");
    assert!(run(&server, "role get r", b"").expect("it exists").contains("[\0, b)"));
}

#[test]
fn variables_are_used_or_reported() {
    let server = start();
    server.put("a", "1");
    let mut get = command(&server, "get a");
    get.env("\u{feff}ETCDCTL_HEX", "true").env("ETCDCTL_ENDPOINT", "a").env("ETCDCTL_API", "3");
    let warning = "Warning: the environment variable ETCDCTL_ENDPOINT is unknown, and is ignored.";
    assert_eq!(ctl::output(&mut get), Ok(format!("\\x61\n\\x31\n{warning}\n")));
}

#[test]
fn durations_take_days() {
    let server = start();
    let text = run(&server, "lease grant 1d12h --command-timeout=1d", b"").expect("granted");
    assert!(text.contains("TTL(129600s)"), "{text}");
    run(&server, "slow --since=1d", b"").expect("a duration");
    run(&server, "lock l --ttl=1d /bin/true", b"").expect("a duration");
}

#[test]
fn a_name_in_a_pipe_cannot_pose_as_another_line() {
    let server = start();
    let name = "ann\nroot";
    for (path, body) in [
        ("/v3/auth/user/add", json!({ "name": name, "password": "pw" })),
        ("/v3/auth/role/add", json!({ "name": name })),
        ("/v3/lease/grant", json!({ "ID": 7, "TTL": 1000 })),
        ("/v3/kv/put", json!({ "key": crate::common::http::b64(name), "lease": 7 })),
    ] {
        assert_eq!(server.call(path, &body).0, 200, "{path}");
    }
    for line in ["user list", "role list", "lease timetolive 7 --keys"] {
        for (tool, shown) in [("coredctl", r#""ann\nroot""#), ("etcdctl", name)] {
            let text = run_as(tool, &server, line, b"").expect(line);
            assert!(text.contains(shown), "{tool} {line}: {text}");
        }
    }
}
