//! Isolation between clients: an abusive client must not starve the others.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use crate::common;
use cored_proto::etcdserverpb as pb;
use cored_wal::segment::parse_name;
use prost::Message;
use rustix::process::{Pid, Resource, Rlimit, prlimit};
use serde_json::json;

use crate::common::attack::{Attack, MIB, UnreadWatches, rejected_calls};
use crate::common::cluster::Cluster;
use crate::common::grpc::{self, Request};
use crate::common::http::b64;
use crate::common::wait::{Period, Stopwatch, wait_until};
use crate::common::{Http, Server, TIMEOUT};

/// One connection watches the whole history thousands of times, 2 GiB in all, and stops reading.
#[test]
fn unread_watches_do_not_starve_other_clients() {
    const WATCHES: u64 = 2000;
    let mut attack = Attack::on(Server::start_with(|command| {
        command.args(["--cores", "1"]);
    }));
    let value = "v".repeat(64 << 10);
    for i in 0..16 {
        let put = attack.other_client.put(&format!("history/{i}"), &value);
        put.expect("a response").expect("accepted");
    }
    attack.memory_bytes = attack.server.memory_bytes();
    let mut stalled = UnreadWatches::connect(&attack.server);
    stalled.open(WATCHES as usize - 100, 1);
    stalled.open(1, 100);
    // The server pauses the requests of a client that does not read, so read until all are served.
    wait_until("all watchers exist", || {
        stalled.read_some();
        watchers(&mut attack.other_client) == WATCHES
    });

    let create = json!({"key": b64("history/"), "range_end": b64("history0"), "start_revision": 1});
    let watch = attack.server.http().stream("/v3/watch", &json!({ "create_request": create }));
    let (mut watch, mut events) = (watch.expect("a stream"), 0);
    while events < 16 {
        let response = watch.next().expect("served").expect("the stream stays open");
        events += response["result"]["events"].as_array().map_or(0, Vec::len);
    }
    attack.assert_others_served("unread watches");
    attack.assert_never_grew_by(384 * MIB, "unread watches");
    drop(stalled);
    wait_until("the memory is freed", || {
        attack.server.memory_bytes() < attack.memory_bytes + 64 * MIB
    });
}

/// jetcd opens a stream for each watcher. Version 0.8.3 leaves it half-closed when the watcher is
/// closed.
#[test]
fn half_closed_streams_do_not_use_up_a_connection() {
    let server = Server::start();
    let port = server.place.client;
    let calls = async {
        let mut connection = grpc::connect(port).await.expect("a connection");
        let mut open = Vec::new();
        for _ in 0..24 {
            let mut responses = Vec::new();
            for _ in 0..500 {
                let url = format!("http://127.0.0.1:{port}/etcdserverpb.Watch/Watch");
                let head = http::Request::post(url).header("content-type", "application/grpc");
                connection = connection.ready().await.expect("open");
                let sent = connection.send_request(head.body(()).expect("a request"), true);
                responses.push(sent.expect("sent").0);
            }
            for response in responses {
                open.push(response.await.expect("headers"));
            }
        }
        assert!(open.iter().all(|response| !response.headers().contains_key("grpc-status")));
        let put = pb::PutRequest { key: "a".into(), ..Default::default() }.encode_to_vec();
        grpc::exchange_on(connection, port, &Request::new("/etcdserverpb.KV/Put", &put)).await
    };
    let reply = grpc::runtime().block_on(async { tokio::time::timeout(TIMEOUT, calls).await });
    assert_eq!(reply.expect("no call waits for a stream").expect("a response").code, 0);
}

fn watchers(http: &mut Http) -> u64 {
    let page = http.request("GET", "/metrics", b"").expect("a response").text();
    let line =
        page.lines().find_map(|line| line.strip_prefix("etcd_debugging_mvcc_watcher_total "));
    line.and_then(|count| count.parse().ok()).expect("a number")
}

/// With HPACK, a few request bytes can refer to a large header sent earlier. The error response
/// must not echo it.
#[test]
fn unread_error_responses_use_little_memory() {
    let mut attack = Attack::on(Server::start());
    let stalled: Vec<_> = (0..4).map(|_| rejected_calls(&attack.server)).collect();
    attack.assert_others_served("unread errors");
    attack.assert_never_grew_by(48 * MIB, "unread errors");
    drop(stalled);
}

/// Writes values of 1.4 MB on one connection, 64 at a time, until `over` is set. Returns how many
/// were written.
fn flood(port: u16, over: &Arc<AtomicBool>) -> usize {
    grpc::runtime().block_on(async {
        let connection = grpc::connect(port).await.expect("a connection");
        let writers = (0..64).map(|at| {
            let (connection, over) = (connection.clone(), Arc::clone(over));
            tokio::spawn(async move {
                let (key, value) = (format!("flood/{at}").into(), vec![7; 1_400_000].into());
                let put = pb::PutRequest { key, value, ..Default::default() };
                let request = Request::new("/etcdserverpb.KV/Put", &put.encode_to_vec());
                let mut written = 0;
                while !over.load(Ordering::Relaxed) {
                    let reply = grpc::exchange_on(connection.clone(), port, &request).await;
                    written += usize::from(reply.is_ok_and(|reply| reply.code == 0));
                }
                written
            })
        });
        let mut written = 0;
        for writer in writers.collect::<Vec<_>>() {
            written += writer.await.expect("no panic");
        }
        written
    })
}

/// Writes small values sequentially for a few seconds, and at least ten. Returns how many were
/// rejected.
fn write_small_values(port: u16) -> usize {
    let (mut http, period) = (Http::connect(port), Period::of(Duration::from_secs(3)));
    let (mut took, mut rejected) = (Vec::new(), 0);
    while !period.is_over() || took.len() < 10 {
        let sent = Stopwatch::start();
        // Ignore other errors: on a very busy machine, the leader can change.
        let put = http.put("polite", "x").expect("a response");
        rejected += usize::from(put.is_err_and(|it| it.to_string().contains("too many requests")));
        took.push(sent.read());
    }
    took.sort();
    let [p50, p99] = [50, 99].map(|share| took[took.len() * share / 100]);
    println!("{} small writes, {rejected} rejected, p50 {p50:?}, p99 {p99:?}", took.len());
    rejected
}

/// One client floods a member with large values while others write small ones to every member.
#[test]
fn small_writes_are_not_rejected_during_a_flood_of_large_ones() {
    let cluster = Cluster::start();
    let leader = cluster.leader(&[0, 1, 2]);
    for at in [leader, (leader + 1) % 3] {
        let over = Arc::new(AtomicBool::new(false));
        let (port, until) = (cluster.members[at].place.client, Arc::clone(&over));
        let abusive = std::thread::spawn(move || flood(port, &until));
        let well_behaved = cluster.ports().into_iter();
        let well_behaved =
            well_behaved.map(|port| std::thread::spawn(move || write_small_values(port)));
        let well_behaved: Vec<_> = well_behaved.collect();
        let rejected: usize =
            well_behaved.into_iter().map(|it| it.join().expect("it is served")).sum();
        over.store(true, Ordering::Relaxed);
        println!("{} large values were written", abusive.join().expect("no panic"));
        assert_eq!(rejected, 0, "small writes were rejected");
    }
}

/// An unprivileged client combines large writes, unread watches, idle connections, and requests
/// that are rejected and logged.
#[test]
fn a_combined_attack_harms_only_the_attacker() {
    let mut attack = Attack::on(Server::start_with(|command| {
        // On a fast disk, this test would exceed the default quota.
        command.args(["--quota-backend-bytes", "64000000000"]);
    }));
    let over = Arc::new(AtomicBool::new(false));
    let (port, until) = (attack.port(), Arc::clone(&over));
    let large_values = std::thread::spawn(move || flood(port, &until));
    let mut stalled = UnreadWatches::connect(&attack.server);
    stalled.open(1000, 1);
    let silent: Vec<_> = (0..500).map(|_| attack.server.socket()).collect();
    let until = Arc::clone(&over);
    let rejected = std::thread::spawn(move || {
        let credentials = json!({ "name": "\u{1b}[2J", "password": "x".repeat(1000) });
        let mut http = Http::connect(port);
        while !until.load(Ordering::Relaxed) {
            let response = http.call("/v3/auth/authenticate", &credentials);
            // The server may close an abusive client's connection.
            response.map(drop).unwrap_or_else(|_| http = Http::connect(port));
        }
    });
    attack.assert_other_client_completes("combined attack", 10, Duration::from_secs(4));
    over.store(true, Ordering::Relaxed);
    println!("{} long values were written", large_values.join().expect("no panic"));
    rejected.join().expect("no panic");
    drop(silent);
    attack.assert_others_served("combined attack");
}

/// Idle connections hold all file descriptors when the log needs one for its next segment.
#[test]
fn idle_connections_leave_descriptors_to_the_log() {
    if common::skips_other_server() {
        return;
    }
    let mut server = Server::start_with(|command| {
        command.args(["--cores", "1"]);
    });
    // Make a request on each, so that the server accepts them all before the writer connects.
    let mut idle: Vec<_> = (0..100).map(|_| server.http()).collect();
    for http in &mut idle {
        http.request("GET", "/version", b"").expect("a response");
    }
    let (mut writer, value) = (server.http(), "v".repeat(512 << 10));
    writer.put("filler", "short").expect("a response").expect("accepted");
    allow_no_more_files(&server);
    let logs = server.place.member().join("wal");
    let before = latest_segment(&logs);
    while latest_segment(&logs) < before + 3 {
        writer.put("filler", &value).expect("a response").expect("accepted");
    }
    server.assert_serves();
    assert_eq!(server.process.output.text().matches("too many connections: closing").count(), 1);
    drop(idle);
}

/// Lowers the server's descriptor limit to the number it has open.
fn allow_no_more_files(server: &Server) {
    let pid = server.process.child.id();
    let open = std::fs::read_dir(format!("/proc/{pid}/fd")).expect("it runs").count() as u64;
    let limit = Rlimit { current: Some(open), maximum: Some(open) };
    prlimit(Some(Pid::from_child(&server.process.child)), Resource::Nofile, limit)
        .expect("it runs");
}

/// The highest segment number in this directory.
fn latest_segment(logs: &Path) -> u64 {
    let entries = std::fs::read_dir(logs).expect("the logs").flatten();
    let number = |name: &str| match parse_name(name)? {
        (_, segment, "wal") => Some(segment),
        _ => None,
    };
    let segments = entries.filter_map(|entry| number(entry.file_name().to_str()?));
    segments.max().expect("there is one")
}
