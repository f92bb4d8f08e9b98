//! Flags, environment variables and configuration files. The cases are in the `configs` directory,
//! in this format:
//!
//! ```text
//! == a title                           begins a case; `#` begins a comment
//! --name=a                             an argument
//! ETCD_NAME=a                          a variable
//! | name: a                            a line of the file that --config-file names
//! > nobody http://HOST:PORT/PATH 200   a request and its status, optionally followed by a part of the body
//! > alice https://HOST:PORT/PATH none  the same with a certificate, and no response because TLS fails
//! exit TEXT                            the server fails to start, and logs TEXT
//! file PATH                            the server creates this directory, or writes to this file
//! cored: exit TEXT                     an expectation for one server only; likewise `etcd:`
//! ```
//!
//! The server runs in a new directory, `$DIR`, which contains `ca.crt` and a `NAME.crt` and
//! `NAME.key` for `server`, `alice` and `mallory`. `revoked.crl` lists mallory. `$CLIENT`, `$PEER`,
//! `$METRICS` and `$HTTP` are free ports. A request to `/v3/…` is a put. Requests to `[::1]` are
//! skipped on a machine without IPv6.

use std::fs;
use std::io::{self, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::process::Command;

use cored_config::tls::Pair;
use rustls::{ClientConnection, StreamOwned};

use super::Subject;
use crate::common::certificates::Authority;
use crate::common::wait::wait_until;
use crate::common::{self, Process, READY, Server, ServerSetup, TIMEOUT, free_port, seccomp};

on_both!(installers, syntax, protection, flags);
on_both!(an_ipv6_only_cluster_forms, any_address_works_without_ipv6, two_members_share_a_port);

fn installers(subject: Subject) {
    run_all(subject, include_str!("configs/installers.txt"));
}

fn syntax(subject: Subject) {
    run_all(subject, include_str!("configs/syntax.txt"));
}

fn protection(subject: Subject) {
    run_all(subject, include_str!("configs/protection.txt"));
}

fn flags(subject: Subject) {
    run_all(subject, include_str!("configs/flags.txt"));
}

/// As in the Helm chart, members listen on `0.0.0.0`, have only IPv6 addresses, and verify each
/// other's certificates.
fn an_ipv6_only_cluster_forms(subject: Subject) {
    if !has_ipv6() {
        return common::skip("the address ::1");
    }
    let directory = common::directory();
    let authority = Authority::new(directory.path(), "ca");
    let address = rcgen::SanType::IpAddress("::1".parse().unwrap());
    let pair = authority.issue_with("member", |params| params.subject_alt_names = vec![address]);
    let places = [(); 3].map(|()| subject.place());
    let peer = |at: usize| format!("https://[::1]:{}", places[at].peer);
    let members = [0, 1, 2].map(|at| format!("m{at}={}", peer(at))).join(",");
    let mut processes = [0, 1, 2].map(|at| {
        let ServerSetup { client, peer: port, .. } = places[at];
        let mut command = places[at].command();
        command.args([
            format!("--name=m{at}"),
            format!("--initial-cluster={members}"),
            format!("--listen-peer-urls=https://0.0.0.0:{port}"),
            format!("--initial-advertise-peer-urls={}", peer(at)),
            format!("--listen-client-urls=http://0.0.0.0:{client}"),
            format!("--advertise-client-urls=http://[::1]:{client}"),
            format!("--peer-cert-file={}", pair.cert_file.display()),
            format!("--peer-key-file={}", pair.key_file.display()),
            format!("--peer-trusted-ca-file={}", authority.file.display()),
        ]);
        Process::spawn(&mut command)
    });
    for (place, process) in places.iter().zip(&mut processes) {
        let url = format!("http://[::1]:{}/v3/kv/put", place.client);
        let is_done = || request(&url, &authority, None).is_ok_and(|text| has_status(&text, "200"));
        wait_for(process, &url, is_done);
    }
}

fn any_address_works_without_ipv6(subject: Subject) {
    let place = subject.place();
    let flags = [
        format!("--listen-client-urls=http://0.0.0.0:{}", place.client),
        format!("--listen-peer-urls=http://0.0.0.0:{}", place.peer),
    ];
    Server::start_in(place, |command| seccomp::ipv6(command.args(flags))).assert_serves();
}

fn two_members_share_a_port(subject: Subject) {
    let reuse = |command: &mut Command| _ = command.arg("--socket-reuse-port");
    let first = Server::start_in(subject.place(), reuse);
    let ServerSetup { client, peer, .. } = first.place;
    let place = ServerSetup { client, peer, ..subject.place() };
    let (status, _) = Process::spawn(&mut place.command()).end();
    assert!(!status.success(), "without the flag, the port is in use");
    let second = Process::spawn(place.command().arg("--socket-reuse-port"));
    assert!(second.output.wait_for(READY, 0), "{}", second.output.text());
}

fn run_all(subject: Subject, cases: &str) {
    for case in cases.split("\n== ").skip(1) {
        let (title, lines) = case.split_once('\n').expect("a title and lines");
        println!("{title}");
        run(subject, lines);
    }
}

fn run(subject: Subject, case: &str) {
    let place = subject.place();
    let directory = place.directory.path();
    let authority = Authority::new(directory, "ca");
    authority.issue("server");
    authority.issue("alice");
    authority.issue_with("mallory", |params| params.serial_number = Some(7.into()));
    authority.revoke(&[7]);
    let case = case
        .replace("$DIR", &directory.display().to_string())
        .replace("$CLIENT", &place.client.to_string())
        .replace("$PEER", &place.peer.to_string())
        .replace("$METRICS", &free_port().to_string())
        .replace("$HTTP", &free_port().to_string());
    let mut command = Command::new(&place.binary);
    command.env_clear().current_dir(directory);
    let (mut file, mut expectations) = (String::new(), Vec::new());
    for line in case.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
        let (word, rest) = line.split_once(' ').unwrap_or((line, ""));
        match (word, subject) {
            ("|", _) => file += &format!("{rest}\n"),
            (">" | "exit" | "file", _) => expectations.push(line),
            ("cored:", Subject::Cored) | ("etcd:", Subject::Etcd) => expectations.push(rest),
            ("cored:" | "etcd:", _) => {}
            _ if line.starts_with('-') => _ = command.arg(line),
            _ => _ = command.envs([line.split_once('=').expect("a variable")]),
        }
    }
    if !file.is_empty() {
        fs::write(directory.join("etcd.yaml"), file).unwrap();
        command.arg("--config-file=etcd.yaml");
    }
    assert!(!expectations.is_empty(), "the case expects nothing");
    let mut process = Process::spawn(&mut command);
    for line in expectations {
        match line.split_once(' ').expect("an expectation") {
            ("exit", text) => {
                let (status, output) = process.end();
                assert!(!status.success() && output.contains(text), "{line}: {status}\n{output}");
            }
            ("file", path) => {
                let is_written =
                    || fs::metadata(path).is_ok_and(|file| file.is_dir() || file.len() > 0);
                wait_for(&mut process, line, is_written);
            }
            (_, probe) => expect_response(&mut process, directory, &authority, probe),
        }
    }
}

fn expect_response(process: &mut Process, directory: &Path, authority: &Authority, probe: &str) {
    let mut words = probe.splitn(4, ' ');
    let [user, url, status, part] = [(); 4].map(|()| words.next().unwrap_or_default());
    if url.contains("[::1]") && !has_ipv6() {
        return common::skip("the address ::1");
    }
    let file = |extension| directory.join(user).with_extension(extension);
    let pair = (user != "nobody").then(|| Pair { cert_file: file("crt"), key_file: file("key") });
    wait_for(process, probe, || match request(url, authority, pair.as_ref()) {
        Ok(text) => {
            assert_ne!(status, "none", "{probe}: {text}");
            has_status(&text, status) && text.contains(part)
        }
        // "Connection refused" only means that the server is not listening yet.
        Err(error) => {
            use io::ErrorKind::{ConnectionRefused, WouldBlock};
            status == "none" && !matches!(error.kind(), ConnectionRefused | WouldBlock)
        }
    });
}

/// Polls until `holds` returns true. Waiting for the readiness log line would not work, because a
/// case may redirect the log. Panics with the server's output if it exits first.
fn wait_for(process: &mut Process, what: &str, mut holds: impl FnMut() -> bool) {
    let output = process.output.clone();
    let _log = crate::common::PrintOnPanic(&output);
    wait_until(what, || {
        let is_done = holds();
        if !is_done && process.child.try_wait().unwrap().is_some() {
            panic!("{what}: the server exited with {}", process.end().0);
        }
        is_done
    });
}

/// Returns the raw response, including its headers.
fn request(url: &str, authority: &Authority, pair: Option<&Pair>) -> io::Result<String> {
    let (scheme, rest) = url.split_once("://").expect("a URL");
    let (address, path) = rest.split_once('/').expect("a path");
    let socket = TcpStream::connect(address)?;
    socket.set_read_timeout(Some(TIMEOUT))?;
    if scheme == "http" {
        return exchange(socket, path);
    }
    let tls = ClientConnection::new(authority.client(pair), "localhost".try_into().unwrap());
    exchange(StreamOwned::new(tls.unwrap(), socket), path)
}

fn exchange(mut stream: impl Read + Write, path: &str) -> io::Result<String> {
    let (verb, body) =
        if path.starts_with("v3/") { ("POST", r#"{"key":"YQ=="}"#) } else { ("GET", "") };
    let headers = format!("host: localhost\r\nconnection: close\r\ncontent-length: {}", body.len());
    stream.write_all(format!("{verb} /{path} HTTP/1.1\r\n{headers}\r\n\r\n{body}").as_bytes())?;
    let mut response = Vec::new();
    // A server may close the connection without a TLS close_notify.
    match stream.read_to_end(&mut response) {
        outcome if response.is_empty() => {
            Err(outcome.err().unwrap_or(io::ErrorKind::UnexpectedEof.into()))
        }
        _ => Ok(String::from_utf8_lossy(&response).into_owned()),
    }
}

fn has_status(response: &str, status: &str) -> bool {
    response.split(' ').nth(1) == Some(status)
}

fn has_ipv6() -> bool {
    TcpListener::bind("[::1]:0").is_ok()
}
