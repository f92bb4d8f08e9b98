//! `coredctl status` says nothing false about members that are down, also right after they fail.

use std::net::TcpListener;

use serde_json::json;

use crate::common::cluster::Cluster;
use crate::common::wait::wait_until;
use crate::common::{self, Process, Server, ServerSetup, ctl};

const CALM: &str = "Nothing stands out";

/// Returns the output on one line, whatever the exit code.
fn status(ports: &[u16]) -> String {
    let (Ok(text) | Err(text)) = ctl::run(ports, &["status"]);
    text.split_whitespace().collect::<Vec<_>>().join(" ")
}

fn assert_is_not_running(text: &str) {
    assert!(!text.contains("It is running") && !text.contains(CALM), "{text}");
}

#[test]
fn a_member_that_was_just_killed_or_paused_is_not_running() {
    let mut cluster = Cluster::start();
    let ports = cluster.ports();
    wait_until("all members are known", || !status(&ports).contains("unknown"));
    cluster.members[2].process.signal(libc::SIGSTOP);
    assert_is_not_running(&status(&ports[..1]));
    cluster.members[2].process.signal(libc::SIGCONT);
    cluster.wait_ready(2);
    cluster.members[2].process.kill();
    assert_is_not_running(&status(&ports));
}

#[test]
fn a_cluster_that_never_had_a_leader_always_stands_out() {
    let silent = TcpListener::bind("127.0.0.1:0").expect("a port");
    let address = silent.local_addr().expect("an address");
    let place = ServerSetup::new();
    let peers = format!("other=http://{address},under-test=http://127.0.0.1:{}", place.peer);
    let _process = Process::spawn(place.command().args(["--initial-cluster", &peers]));
    wait_until("it names the cause", || {
        let text = ctl::run(&[place.client], &["status", "--command-timeout=300ms"])
            .expect_err("writes fail");
        assert!(!text.contains(CALM), "{text}");
        text.contains("under-test is starting, and is") || text.contains("has no leader, and")
    });
}

#[test]
fn a_member_is_not_healthy_because_another_responds_at_its_url() {
    let shared = common::free_port();
    let mut cluster = Cluster::start_many(3, |_| {
        vec![format!("--advertise-client-urls=http://127.0.0.1:{shared}")]
    });
    cluster.members[0].process.kill();
    cluster.restart_with(0, |command| {
        command.arg(format!("--listen-client-urls=http://127.0.0.1:{shared}"));
    });
    wait_until("it says so", || {
        let text = status(&[shared]);
        assert!(!text.contains(CALM), "{text}");
        text.contains("another member responds there. It is running")
    });
}

#[test]
fn a_wrong_endpoint_and_a_member_that_never_started_stand_out() {
    let server = Server::start();
    wait_until("it names the endpoint", || {
        status(&[server.port(), 1]).contains("127.0.0.1:1 did not respond as a member")
    });
    let learner = json!({ "peerURLs": ["http://127.0.0.1:1"], "isLearner": true });
    assert_eq!(server.call("/v3/cluster/member/add", &learner).0, 200);
    wait_until("it names the member", || status(&[server.port()]).contains("has not joined yet"));
}
