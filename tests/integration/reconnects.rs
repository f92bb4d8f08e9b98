//! `coredctl` and a standby outlast outages, also behind a proxy.

use std::io::{BufRead as _, BufReader};
use std::net::TcpListener;

use serde_json::json;

use crate::common::proxy::Proxy;
use crate::common::wait::wait_until;
use crate::common::{self, Process, Server, ctl};
use crate::locks::expect;
use crate::{archive, standby_faults};

const LEASES: i64 = 150;

/// Fewer than one round of lookups for [`LEASES`].
const CALLS_MAX: usize = 40;

fn spawn(port: u16, words: &[&str]) -> Process {
    Process::spawn(&mut ctl::command(&[port], words))
}

fn source_with_leases() -> Server {
    let source = Server::start();
    let mut http = source.http();
    for id in 1..=LEASES {
        let granted = http.call("/v3/lease/grant", &json!({"ID": id, "TTL": 3600}));
        assert_eq!(granted.expect("a response").0, 200);
    }
    source
}

/// `port` leads to `server`. The outage lasts until every command has noticed it.
fn commands_outlast_an_outage(mut server: Server, port: u16) {
    let destination = Server::start();
    server.put("key", "before");
    server.call("/v3/lease/grant", &json!({"ID": 7, "TTL": 45}));
    let leader = spawn(port, &["elect", "e", "first-leader"]);
    expect(&leader, "first-leader");
    let keeper = spawn(port, &["lease", "keep-alive", "7"]);
    let watch = spawn(port, &["watch", "--rev=1", "key"]);
    let observer = spawn(port, &["elect", "--listen", "e"]);
    let to = format!("127.0.0.1:{}", destination.port());
    let mirror = spawn(port, &["make-mirror", "--prefix=key", &to]);
    expect(&keeper, "keepalived");
    expect(&watch, "before");
    expect(&observer, "first-leader");
    wait_until("the key is mirrored", || destination.get("key").is_some());

    server.process.kill();
    for command in [&leader, &keeper, &watch, &observer, &mirror] {
        // Only an attempt that has used up `--command-timeout` names the endpoint.
        expect(command, &format!("127.0.0.1:{port}: "));
    }
    let printed = keeper.output.text().len();
    server.restart();
    server.put("key", "after");
    expect(&watch, "after");
    assert_eq!(watch.output.text().matches("PUT").count(), 2);
    wait_until("the change is mirrored", || destination.get("key").as_deref() == Some("after"));
    assert!(keeper.output.wait_for("keepalived", printed), "{}", keeper.output.text());
    let _next = spawn(port, &["elect", "e", "second-leader"]);
    leader.signal(libc::SIGTERM);
    expect(&observer, "second-leader");
    assert_eq!(observer.output.text().matches("first-leader").count(), 1);
}

#[test]
fn commands_outlast_a_restart() {
    let server = Server::start();
    let port = server.port();
    commands_outlast_an_outage(server, port);
}

#[test]
fn commands_outlast_a_restart_behind_a_proxy() {
    let server = Server::start();
    let proxy = Proxy::to(server.port(), 3);
    commands_outlast_an_outage(server, proxy.port);
    assert!(proxy.failures() > 0);
}

#[test]
fn a_mirror_waits_for_its_destination() {
    let source = Server::start();
    let mut destination = Server::start();
    source.put("key", "before");
    let mirror =
        spawn(source.port(), &["make-mirror", &format!("127.0.0.1:{}", destination.port())]);
    wait_until("the key is mirrored", || destination.get("key").is_some());
    destination.stop();
    source.put("key", "after");
    expect(&mirror, "cannot reach the destination");
    destination.restart();
    wait_until("the change is mirrored", || destination.get("key").as_deref() == Some("after"));
}

#[test]
fn a_proxy_without_its_member_is_skipped_even_for_a_write() {
    let server = Server::start();
    let proxy = Proxy::to(common::free_port(), CALLS_MAX);
    ctl::run(&[proxy.port, server.port()], &["put", "key", "value"]).expect("written");
    assert!(proxy.failures() > 0);
    let error = ctl::run(&[proxy.port], &["get", "key"]).expect_err("no member");
    assert!(error.contains("code = Unavailable") && error.contains("502"), "{error}");
}

#[test]
fn a_write_after_a_goaway_is_applied_once() {
    let server = Server::start();
    let proxy = Proxy::to(server.port(), 1);
    ctl::run(&[proxy.port], &["put", "key", "value"]).expect("written");
    assert_eq!(server.put("other", "value"), 3);
}

#[test]
fn an_archiver_keeps_its_progress_through_goaways() {
    let source = source_with_leases();
    let proxy = Proxy::to(source.port(), CALLS_MAX);
    let directory = common::directory();
    let archiver = archive::archive(directory.path(), proxy.port, "Snapshot saved");
    archive::wait_for_revision(directory.path(), source.put("key", "value"));
    assert!(!archiver.output.text().contains("Warning"), "{}", archiver.output.text());
    archive::stop(archiver);
    let (copy, _) = archive::try_restore(directory.path(), &[]).expect("restored");
    assert!(archive::ttl(&copy, LEASES) > 0);
}

#[test]
fn a_standby_keeps_its_progress_through_goaways() {
    let source = source_with_leases();
    let proxy = Proxy::to(source.port(), CALLS_MAX);
    let standby = standby_faults::standby(&[proxy.port], &[]);
    source.put("key", "value");
    wait_until("it takes over", || standby_faults::take_over(&standby, &[]).is_ok());
    assert_eq!(standby.get("key").as_deref(), Some("value"));
    assert!(archive::ttl(&standby, LEASES) > 0);
}

/// A tunnel shows the name that is looked up, without a nameserver.
#[test]
fn a_host_name_keeps_its_final_dot() {
    let tunnel = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let mut command = ctl::without_timeouts();
    command.env("HTTPS_PROXY", format!("http://{}", tunnel.local_addr().expect("an address")));
    let _get = Process::spawn(command.args(["--endpoints=store.test.:2379", "get", "key"]));
    let mut lines = BufReader::new(tunnel.accept().expect("a connection").0).lines();
    assert_eq!(lines.next().expect("a line").expect("text"), "CONNECT store.test.:2379 HTTP/1.1");

    let server = Server::start();
    let endpoints = format!("--endpoints=localhost.:{}", server.port());
    ctl::output(ctl::without_timeouts().args([&endpoints, "get", "key"])).expect("in /etc/hosts");
}
