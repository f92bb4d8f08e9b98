//! A standby whose source is partitioned, silent or lost, or whose clients misbehave.

use std::io::{Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::thread;

use cored_proto::etcdserverpb as pb;
use serde_json::json;

use crate::common::attack::{Attack, MIB, UnreadWatches, unread_ranges};
use crate::common::cluster::Cluster;
use crate::common::network::LinkState;
use crate::common::wait::wait_until;
use crate::common::workload::{RANGE, get};
use crate::common::{Http, Server, ctl, grpc};

pub fn standby(ports: &[u16], flags: &[&str]) -> Server {
    let urls: Vec<_> = ports.iter().map(|port| format!("http://127.0.0.1:{port}")).collect();
    Server::start_with(|command| {
        _ = command.args(["--cores=1", "--follow", &urls.join(",")]).args(flags)
    })
}

/// `None` if the call fails.
fn imported_revision(standby: &Server) -> Option<i64> {
    crate::follow::status_at(standby.port()).map(|report| report.revision)
}

pub fn metric(standby: &Server, name: &str) -> f64 {
    let page = standby.http().request("GET", "/metrics", b"").expect("a response").text();
    page.lines().find_map(|line| line.strip_prefix(name)?.trim().parse().ok()).expect("a metric")
}

/// Writes through `port`, retrying until the source has a leader.
fn write(port: u16) -> i64 {
    let mut revision = None;
    wait_until("a write succeeds", || {
        revision = Http::connect(port).put("key", "x").expect("a response").ok();
        revision.is_some()
    });
    revision.expect("just written")
}

pub fn take_over(standby: &Server, flags: &[&str]) -> Result<String, String> {
    ctl::run(&[standby.port()], &[&["follow", "take-over"], flags].concat())
}

#[test]
fn a_standby_leaves_an_endpoint_that_is_cut_off_or_silent() {
    let (source, network) = Cluster::start_through_proxies(3);
    let standby = standby(&source.ports(), &[]);
    let status = standby.call("/v3/maintenance/status", &json!({})).1;
    assert!(
        (0..3).all(|at| status["header"]["member_id"] != source.status(at)["header"]["member_id"]),
        "{status}"
    );
    write(standby.port());
    network.separate(&[0], LinkState::Lost);
    let revision = write(source.ports()[2]);
    wait_until("it follows the majority", || imported_revision(&standby) >= Some(revision));
    write(standby.port());
    let text = take_over(&standby, &["--without-source"]).expect_err("the source can write");
    assert!(text.contains("the source may still accept writes"), "{text}");

    network.heal();
    source.wait_equal();
    source.members[1].process.signal(libc::SIGSTOP);
    let revision = write(standby.port());
    wait_until("it follows the others", || imported_revision(&standby) >= Some(revision));
    wait_until("the lag is known", || metric(&standby, "cored_standby_lag_revisions") == 0.0);
}

#[test]
fn a_takeover_without_the_source_asks_every_member_and_works_without_a_majority() {
    let (mut source, network) = Cluster::start_through_proxies(3);
    let standby = standby(&source.ports()[..1], &[]);
    let revision = write(standby.port());
    wait_until("it has the revision", || imported_revision(&standby) == Some(revision));
    network.separate(&[0], LinkState::Lost);
    source.leader(&[1, 2]);
    wait_until("the lag is unknown", || metric(&standby, "cored_standby_lag_revisions").is_nan());
    wait_until("the last contact ages", || {
        metric(&standby, "cored_standby_last_contact_seconds") > 1.0
    });
    wait_until("it is stalled", || {
        let status = ctl::run(&[standby.port()], &["follow", "status"]);
        status.is_err_and(|it| it.contains("state     stalled") && it.contains("lag unknown"))
    });
    let text = take_over(&standby, &["--without-source"]).expect_err("two members can write");
    assert!(text.contains("the source may still accept writes"), "{text}");

    (1..3).for_each(|at| source.members[at].process.kill());
    let text = take_over(&standby, &["--without-source"]).expect_err("one member still runs");
    assert!(text.contains("has no quorum") && text.contains("nothing was changed"), "{text}");
    let text = take_over(&standby, &["--without-source", "--yes"]).expect("the majority is lost");
    assert!(text.starts_with(&format!("Serving since revision {revision}")), "{text}");
    assert_eq!(standby.put("key", "y"), revision + 1);
}

#[test]
fn a_rehearsal_lists_everything_that_would_go_wrong() {
    let source = Server::start();
    source.put("key", &"x".repeat(100_000));
    let standby = standby(&[source.port(), 1], &["--quota-backend-bytes=50000"]);
    let alarm = json!({ "action": "ACTIVATE", "memberID": "1", "alarm": "NOSPACE" });
    assert_eq!(source.call("/v3/maintenance/alarm", &alarm).0, 200);
    let parts = [
        "the source has the alarm NOSPACE",
        "--quota-backend-bytes is 50000",
        "127.0.0.1:1 is not responding",
        "hashes    equal",
    ];
    wait_until("all are listed", || {
        take_over(&standby, &["--dry-run"])
            .is_err_and(|text| parts.iter().all(|part| text.contains(part)))
    });
}

/// Forwards connections to `port`. The first request that raises `CORRUPT` still arrives, but sets
/// the returned flag, and while that is set, all bytes are dropped.
fn relay_that_fails_after_the_fence(port: u16) -> (u16, Arc<AtomicBool>) {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let (own, is_down) =
        (listener.local_addr().expect("bound").port(), Arc::<AtomicBool>::default());
    let (flag, has_failed) = (Arc::clone(&is_down), Arc::<AtomicBool>::default());
    thread::spawn(move || {
        for client in listener.incoming().flatten() {
            let (client, server) = (
                Arc::new(client),
                Arc::new(TcpStream::connect(("127.0.0.1", port)).expect("it runs")),
            );
            for (from, to) in [(Arc::clone(&client), Arc::clone(&server)), (server, client)] {
                let (is_down, has_failed) = (Arc::clone(&is_down), Arc::clone(&has_failed));
                thread::spawn(move || {
                    let mut buffer = vec![0; 64 << 10];
                    while let Ok(count @ 1..) = (&*from).read(&mut buffer)
                        && !is_down.load(SeqCst)
                    {
                        // `action: ACTIVATE` and the tag of the member ID, then `alarm: CORRUPT`.
                        let bytes = &buffer[..count];
                        let is_fence = bytes.windows(3).any(|it| it == [8, 1, 16])
                            && bytes.windows(2).any(|it| it == [24, 2]);
                        let is_request = from.local_addr().is_ok_and(|it| it.port() == own);
                        is_down.fetch_or(
                            is_request && is_fence && !has_failed.swap(true, SeqCst),
                            SeqCst,
                        );
                        let _ = (&*to).write_all(bytes);
                    }
                    let _ = from.shutdown(std::net::Shutdown::Both);
                });
            }
        }
    });
    (own, flag)
}

#[test]
fn a_fence_is_lifted_once_the_network_returns() {
    let source = Server::start();
    let (relay, is_down) = relay_that_fails_after_the_fence(source.port());
    let standby = standby(&[relay], &[]);
    let mut text = String::new();
    wait_until("a takeover reaches the fence", || {
        text = take_over(&standby, &[]).expect_err("the network fails");
        is_down.load(SeqCst)
    });
    assert!(
        text.contains(&format!("etcdctl --endpoints http://127.0.0.1:{relay} alarm disarm")),
        "{text}"
    );
    assert!(source.http().put("key", "x").expect("a response").is_err(), "fenced");
    is_down.store(false, SeqCst);
    write(source.port());
    wait_until("it can take over", || take_over(&standby, &[]).is_ok());
}

#[test]
fn unread_streams_through_a_standby_use_bounded_memory_and_block_nobody() {
    let source = Server::start();
    let mut attack = Attack::on(standby(&[source.port()], &[]));
    let mut unread = UnreadWatches::connect(&attack.server);
    unread.open(200, 1);
    let create = json!({ "create_request": { "key": "cG9saXRl" } });
    let mut polite = attack.server.http().stream("/v3/watch", &create).expect("a stream");
    assert_eq!(polite.next().expect("a message").expect("not the end")["result"]["created"], true);
    let value = "x".repeat(1 << 20);
    for _ in 0..10 {
        source.put_large("polite", &value);
        assert!(
            polite.next().expect("a message").expect("not the end")["result"]["events"].is_array()
        );
    }
    attack.assert_others_served("unread streams");
    attack.assert_never_grew_by(150 * MIB, "unread streams");
}

#[test]
fn one_client_that_reads_no_large_response_blocks_no_other() {
    let source = Server::start();
    let value = "x".repeat(1_400_000);
    (0..8).for_each(|at| _ = source.put_large(&format!("large/{at}"), &value));
    let standby = standby(&[source.port()], &[]);
    let (key, range_end) = ("large/".into(), "large0".into());
    let mut unread =
        unread_ranges(&standby, &pb::RangeRequest { key, range_end, ..Default::default() }, 60);
    for _ in 0..20 {
        let range = grpc::unary::<pb::RangeResponse>(standby.port(), RANGE, &get("large/0"));
        assert_eq!(range.expect("a response").kvs[0].value.len(), value.len());
    }
    unread.set_nonblocking(true).expect("a socket");
    let error = std::io::copy(&mut unread, &mut std::io::sink()).expect_err("still connected");
    assert_eq!(error.kind(), std::io::ErrorKind::WouldBlock);
}

#[test]
fn coredctl_skips_a_silent_member_of_a_standby() {
    let source = Server::start();
    let standby = standby(&[source.port()], &[]);
    let silent = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let ports = [silent.local_addr().expect("bound").port(), standby.port()];
    wait_until("it takes over", || ctl::run(&ports, &["follow", "take-over"]).is_ok());
}
