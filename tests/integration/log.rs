//! The server's log output. It shows who leads and why with one line per event, clients cannot
//! flood it, and a member keeps working when nobody reads it.

use std::fs::File;
use std::io::{BufRead as _, BufReader, Write as _};
use std::os::fd::OwnedFd;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use nix::fcntl::{FcntlArg, OFlag, fcntl};
use serde_json::{Value, json};

use crate::common;
use crate::common::cluster::Cluster;
use crate::common::wait::{Stopwatch, wait_for, wait_until};
use crate::common::{Http, Server, ServerSetup};

/// A full 4 KiB pipe, so that writing to it blocks.
fn full_pipe() -> (File, OwnedFd) {
    let (reader, writer) = std::io::pipe().expect("a pipe");
    let set = |argument| fcntl(&writer, argument).expect("a pipe");
    set(FcntlArg::F_SETPIPE_SZ(4096));
    set(FcntlArg::F_SETFL(OFlag::O_NONBLOCK));
    while let Ok(1..) = (&writer).write(b"full\n") {}
    set(FcntlArg::F_SETFL(OFlag::empty()));
    (OwnedFd::from(reader).into(), writer.into())
}

/// Waits for a process to exit and returns its exit code.
fn code(child: &mut Child) -> Option<i32> {
    wait_for("the process exits", || child.try_wait().expect("a child")).code()
}

#[test]
fn a_member_works_while_nobody_reads_its_log() {
    if common::skips_other_server() {
        return;
    }
    let place = ServerSetup::new();
    let start = |command: &mut Command| {
        let (reader, writer) = full_pipe();
        (reader, command.stdout(Stdio::null()).stderr(writer).spawn().expect("it starts"))
    };
    let (reader, mut child) = start(place.command().args(["--log-level", "debug"]));
    wait_until("it serves", || {
        let put = |mut http: Http| http.put("k", "v").is_ok_and(|put| put.is_ok());
        Http::try_connect(place.client).is_ok_and(put)
    });
    // Once the pipe is read again, the buffered lines appear.
    let mut lines = BufReader::new(reader).lines();
    let line = lines.find(|line| line.as_ref().is_ok_and(|line| line.contains(common::READY)));
    assert!(line.is_some(), "no lines after the pipe was read");
    common::send(libc::SIGTERM, &child);
    assert!(lines.any(|line| line.is_ok_and(|line| line.contains("closed the member"))));
    assert_eq!(code(&mut child), Some(0));

    // The process exits, cleanly or with an error, even if nobody reads its last lines.
    let (_reader, mut child) = start(&mut place.command());
    wait_until("it serves again", || {
        let get = |mut http: Http| http.get("k").is_ok_and(|found| found.as_deref() == Some("v"));
        Http::try_connect(place.client).is_ok_and(get)
    });
    let (_second, mut rejected) = start(&mut place.command());
    assert_eq!(code(&mut rejected), Some(12));
    common::send(libc::SIGTERM, &child);
    assert_eq!(code(&mut child), Some(0));
}

#[test]
fn clients_cannot_flood_the_log() {
    if common::skips_other_server() {
        return;
    }
    const REQUESTS: u64 = 2000;
    let server = Server::start_with(|command| {
        command.args(["--host-whitelist", "good"]);
    });
    let (mut http, flood) = (server.http(), Stopwatch::start());
    for _ in 0..REQUESTS {
        assert_eq!(http.request("GET", "/version", &[]).expect("a response").status, 421);
    }
    let mut logged = 0;
    wait_until("all requests are logged or counted", || {
        let text = server.process.output.text();
        let lines = text.lines().filter(|line| line.contains("rejecting HTTP request"));
        let lines: Vec<Value> =
            lines.map(|line| serde_json::from_str(line).expect("JSON")).collect();
        let left_out = lines.iter().filter_map(|line| line["left-out"].as_u64()).sum::<u64>();
        logged = lines.len() as u64;
        logged + left_out == REQUESTS
    });
    // After a burst of 50 lines, each takes a second.
    flood.assert_at_least(
        Duration::from_secs(logged.saturating_sub(51)),
        &format!("{logged} lines"),
    );
}

#[test]
fn a_connection_that_exceeds_the_flood_limit_is_logged() {
    use std::io::Write as _;

    if common::skips_other_server() {
        return;
    }
    let server = Server::start();
    let mut socket = server.socket();
    socket.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").expect("sent");
    let settings = [0, 0, 0, 4, 0, 0, 0, 0, 0].repeat(5000);
    wait_until("the reason is logged", || {
        // This fails once the connection is closed.
        let _ = socket.write_all(&settings);
        server.process.output.text().contains("ENHANCE_YOUR_CALM too many frames")
    });
}

#[test]
fn the_log_shows_who_leads_and_why() {
    if common::skips_other_server() {
        return;
    }
    let mut cluster = Cluster::start();
    let leader = cluster.leader(&[0, 1, 2]);
    let [next, last] = [(leader + 1) % 3, (leader + 2) % 3];
    let name = |at: usize| format!("m{at} ({:016x})", cluster.id(at));
    let names = [name(0), name(1), name(2)];
    // Waits for a line with this message and these parts.
    let expect_line = |cluster: &Cluster, at: usize, from: usize, message: &str, parts: &[&str]| {
        let output = &cluster.members[at].process.output;
        wait_until(&format!("m{at} logs {message:?} {parts:?}"), || {
            let text = output.text();
            let mut lines = text[from..].lines().filter(|line| line.contains(message));
            lines.any(|line| parts.iter().all(|part| line.contains(part)))
        });
    };
    let end = |cluster: &Cluster, at: usize| cluster.members[at].process.output.text().len();

    for at in [leader, next, last] {
        expect_line(&cluster, at, 0, "a member became leader", &[&names[leader]]);
        for other in [leader, next, last].into_iter().filter(|other| *other != at) {
            expect_line(
                &cluster,
                at,
                0,
                "established TCP streaming connection with remote peer",
                &[&names[other]],
            );
        }
    }
    let from = [0, 1, 2].map(|at| end(&cluster, at));
    let id = cluster.id(next).to_string();
    let (status, response) =
        cluster.call(leader, "/v3/maintenance/transfer-leadership", &json!({ "targetID": id }));
    assert_eq!(status, 200, "{response}");
    let lost = "a member lost leadership";
    expect_line(
        &cluster,
        leader,
        from[leader],
        lost,
        &[&names[leader], "asked to transfer leadership"],
    );
    expect_line(&cluster, next, from[next], "starting an election", &["term", "lost leadership: "]);
    for at in [0, 1, 2] {
        expect_line(&cluster, at, from[at], "a member became leader", &[&names[next]]);
    }

    let from = [0, 1, 2].map(|at| end(&cluster, at));
    cluster.members[next].process.kill();
    for at in [leader, last] {
        expect_line(&cluster, at, from[at], "lost the connection to a member", &[&names[next]]);
        expect_line(&cluster, at, from[at], lost, &[&names[next]]);
    }
    // Only one survivor must log the reason: the other may have seen its campaign first.
    let logs_reason = |at: usize| {
        cluster.members[at].process.output.text()[from[at]..].contains("its process has exited")
    };
    assert!(logs_reason(leader) || logs_reason(last), "no member logged the reason");
    cluster.leader(&[leader, last]);
    cluster.restart(next);
    cluster.wait_ready(next);
    expect_line(
        &cluster,
        last,
        from[last],
        "established TCP streaming connection with remote peer",
        &[&names[next]],
    );

    let from = end(&cluster, last);
    let number = cluster.grow(leader, true);
    expect_line(&cluster, last, from, "a member was added", &["\"is-learner\":true"]);
    wait_until("the learner can be promoted", || {
        cluster.call(leader, "/v3/cluster/member/promote", &json!({ "ID": number })).0 == 200
    });
    expect_line(&cluster, last, from, "a learner was promoted", &["m3 ("]);
    expect_line(&cluster, last, from, "is now a voter", &["m3 ("]);
    let (status, response) =
        cluster.call(leader, "/v3/cluster/member/remove", &json!({ "ID": number }));
    assert_eq!(status, 200, "{response}");
    expect_line(&cluster, last, from, "a member was removed", &["m3 ("]);
}

#[test]
fn an_abnormal_exit_is_logged_at_level_fatal() {
    if common::skips_other_server() {
        return;
    }
    let server = Server::start();
    for (flag, start) in [
        ("--log-level=fatal", r#"{"level":"fatal""#),
        ("--log-format=console", "\tfatal\t"),
        ("--log-level=unknown", r#"{"level":"fatal""#),
    ] {
        let (status, text) = common::Process::spawn(server.place.command().arg(flag)).end();
        assert!(!status.success() && text.matches(start).count() == 1, "{flag}: {text}");
    }
}

#[test]
fn each_start_says_what_data_the_member_has() {
    if common::skips_other_server() {
        return;
    }
    let data = |server: &Server| {
        let text = server.process.output.text();
        let line = |message: &str| {
            let line = text.lines().rfind(|line| line.contains(message)).expect(message);
            serde_json::from_str::<Value>(line).expect("JSON")
        };
        let opened = line("opened the data");
        let serving = line("serving the data");
        json!([opened["origin"], opened["revision"], serving["revision"], serving["keys"]])
    };
    let mut server = Server::start();
    assert_eq!(data(&server), json!(["new data directory", 1, 1, 0]));
    for key in ["a", "b", "c", "a"] {
        server.put(key, "1");
    }
    server.crash();
    assert_eq!(data(&server), json!(["existing", 5, 5, 3]));

    let place = ServerSetup::new();
    let backup = place.directory.path().join("backup").display().to_string();
    let data_dir = format!("--data-dir={}", place.data().display());
    common::ctl::run(&[server.port()], &["snapshot", "save", &backup]).expect("saved");
    common::ctl::run(
        &[server.port()],
        &["snapshot", "restore", &backup, &data_dir, "--keep-revision"],
    )
    .expect("restored");
    assert_eq!(data(&Server::start_in(place, |_| ())), json!(["restored", 5, 5, 3]));
}
