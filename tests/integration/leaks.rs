//! The names that clients choose reach no page without a login and no report, and control no terminal.

use std::fs;
use std::io::Read as _;
use std::process::Command;

use cored_proto::authpb::permission::Type;
use cored_proto::etcdserverpb as pb;

use crate::common::auth::{PASSWORD, add_role, add_user, error_of, log_in, token_of};
use crate::common::wait::wait_until;
use crate::common::{self, Server, ctl};
use crate::start_stop::terminal;

fn enable_auth(port: u16) {
    add_user(port, "", "root", PASSWORD, "root");
    assert_eq!(error_of(port, "", "Auth/AuthEnable", &pb::AuthEnableRequest {}), None);
}

fn coredctl(port: u16, arguments: &[&str]) -> Command {
    let mut command = ctl::without_timeouts();
    command.arg(format!("--endpoints=127.0.0.1:{port}")).args(arguments);
    command
}

fn as_root(port: u16, arguments: &[&str]) -> String {
    let mut command = coredctl(port, arguments);
    ctl::output(command.env("ETCDCTL_USER", format!("root:{PASSWORD}"))).expect("it succeeds")
}

#[test]
fn no_open_page_and_no_report_names_a_user_or_a_prefix() {
    let directory = common::directory();
    let path = |name: &str| directory.path().join(name).display().to_string();
    let (log, audit, report) = (path("log"), path("audit"), path("report.tar.gz"));
    let server = Server::start_with(|command| {
        command.args(["--bcrypt-cost=4", "--warning-unary-request-duration=1ns"]);
        command.args(["--audit-log", &audit, "--audit-prefixes=/planted/"]);
        command.arg(format!("--log-outputs=stderr,{log}"));
    });
    let port = server.port();
    let page = |path| server.http().request("GET", path, b"").expect("a response").text();
    add_role(port, "", "planted-role", Type::Readwrite, "/planted/", "/planted0");
    add_user(port, "", "planted-user", PASSWORD, "planted-role");
    as_root(port, &["limit", "set", "--prefix=/planted/", "--keys=1"]);
    as_root(port, &["limit", "set", "--of-user=planted-user", "--requests=20/s"]);
    assert!(page("/metrics").contains("subject=\"/planted/\""), "anyone may list the limits");
    enable_auth(port);

    log_in(port, "planted-user", "wrong").expect_err("rejected");
    let token = token_of(port, "planted-user");
    // The calls wait for the user's rate, and so they are slow.
    for number in 0..20 {
        let put = pb::PutRequest { key: format!("/planted/{number}").into(), ..<_>::default() };
        error_of(port, &token, "KV/Put", &put);
    }
    wait_until("the logs have the names", || {
        let has_user = |path| fs::read_to_string(path).is_ok_and(|it| it.contains("planted-user"));
        has_user(&log) && has_user(&audit) && as_root(port, &["slow"]).contains("planted-user")
    });
    for path in ["/metrics", "/debug/vars", "/debug/limits", "/health/conditions", "/readyz"] {
        assert!(!page(path).contains("planted"), "{path}: {}", page(path));
    }
    assert!(page("/metrics").contains("cored_limit_used{limit=\"keys\"} 1\n"));

    as_root(port, &["report", &report, "--log", &log, "--log", &audit]);
    let mut text = Vec::new();
    let packed = fs::File::open(&report).expect("a report");
    flate2::read::GzDecoder::new(packed).read_to_end(&mut text).expect("gzip");
    let text = String::from_utf8_lossy(&text);
    assert!(text.contains("authentication failed") && text.contains("cored_limit_used"), "{text}");
    let leaks: Vec<_> = text.lines().filter(|line| line.contains("planted")).collect();
    assert_eq!(leaks, [""; 0]);
}

const HOSTILE: &str = "ann\x1b[2J\u{9b}2J\u{202e}\nforged";

#[track_caller]
fn assert_harmless(text: &str) {
    assert!(text.contains("forged"), "{text}");
    assert!(
        !text.contains(['\x1b', '\u{9b}', '\u{202e}']) && !text.contains("\nforged"),
        "{text:?}"
    );
}

#[test]
fn a_name_is_escaped_in_the_log_and_in_the_audit_log() {
    for format in ["--log-format=json", "--log-format=console"] {
        let directory = common::directory();
        let audit = directory.path().join("audit");
        let mut server = Server::start_with(|command| {
            command.args(["--bcrypt-cost=4", format, "--audit-log"]).arg(&audit);
        });
        add_user(server.port(), "", HOSTILE, PASSWORD, "root");
        enable_auth(server.port());
        log_in(server.port(), HOSTILE, "wrong").expect_err("rejected");
        assert_harmless(&server.stop().1);
        assert_harmless(&fs::read_to_string(&audit).expect("readable"));
    }
}

#[test]
fn coredctl_escapes_a_value_on_a_terminal_but_not_in_a_pipe() {
    let server = Server::start();
    let value = HOSTILE.replace('\n', " ");
    server.put("key", &value);
    let get = ["get", "key", "--write-out=simple"];
    assert_eq!(ctl::output(&mut coredctl(server.port(), &get)), Ok(format!("key\n{value}\n")));

    let (mut output, stdout) = terminal();
    assert!(coredctl(server.port(), &get).stdout(stdout).status().expect("it runs").success());
    let mut shown = Vec::new();
    // On Linux, reading fails once the other end is closed.
    let _ = output.read_to_end(&mut shown);
    assert_harmless(&String::from_utf8_lossy(&shown));
}

#[test]
fn coredctl_rejects_a_control_character_in_a_path_or_a_name() {
    let server = Server::start_with(|command| _ = command.arg("--bcrypt-cost=4"));
    let run = |line: &str| {
        let arguments: Vec<&str> = line.split(' ').collect();
        let mut command = coredctl(server.port(), &arguments);
        ctl::output(command.current_dir(server.place.directory.path()))
    };
    for line in [
        "snapshot save backup\r",
        "snapshot restore backup --wal-dir wal\r",
        "report report\n",
        "user add ann\r --no-password",
        "role add app\x1b",
        "member add m\r --peer-urls=http://127.0.0.1:1 --learner",
        "get key --user=ann\r:secret",
        "get key --cacert=ca\r",
    ] {
        let error = run(line).expect_err(line);
        assert!(error.contains("has a control character") && !error.contains("secret"), "{error}");
    }
    add_user(server.port(), "", "old\r", PASSWORD, "root");
    for line in [
        "put key\r value\n",
        "user add ann:pass\tword",
        "role add app",
        "role grant-permission app read key\r",
        "limit set --prefix=key\r --keys=1",
        "user delete old\r",
    ] {
        run(line).expect(line);
    }
}
