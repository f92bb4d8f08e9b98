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
use crate::common::relay::Relay;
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

/// Most tests write to the source directly, and would have to wait until that is forgotten.
pub const TAKE_OVER: [&str; 3] = ["follow", "take-over", "--allow-direct-writes"];

pub fn take_over(standby: &Server, flags: &[&str]) -> Result<String, String> {
    ctl::run(&[standby.port()], &[&TAKE_OVER, flags].concat())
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

    network.heal();
    source.wait_equal();
    source.members[1].process.signal(libc::SIGSTOP);
    let revision = write(standby.port());
    wait_until("it follows the others", || imported_revision(&standby) >= Some(revision));
    wait_until("the lag is known", || metric(&standby, "cored_standby_lag_revisions") == 0.0);
}

#[test]
fn a_standby_whose_only_endpoint_is_cut_off_is_stalled() {
    let (source, network) = Cluster::start_through_proxies(3);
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
    take_over(&standby, &[]).expect_err("the source cannot be fenced");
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

/// Where a [`tap`] stops a connection.
#[derive(Clone, Copy, PartialEq)]
pub enum Stop {
    /// The request is held back until the flag is cleared.
    Before,
    /// The request still arrives, and all later bytes are dropped until the flag is cleared.
    After,
}

/// Forwards connections to `port`, until a client first sends bytes that match. That sets the flag.
pub fn tap(port: u16, stop: Stop, matches: fn(&[u8]) -> bool) -> (u16, Arc<AtomicBool>) {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let own = listener.local_addr().expect("bound").port();
    let flag = Arc::<AtomicBool>::default();
    let is_down = Arc::clone(&flag);
    let has_matched = AtomicBool::new(false);
    let forward = move |mut from: &TcpStream, mut to: &TcpStream, is_request: bool| {
        let mut buffer = vec![0; 64 << 10];
        while let Ok(count @ 1..) = from.read(&mut buffer)
            && !(stop == Stop::After && is_down.load(SeqCst))
        {
            let bytes = &buffer[..count];
            if is_request && matches(bytes) && !has_matched.swap(true, SeqCst) {
                is_down.store(true, SeqCst);
                if stop == Stop::Before {
                    wait_until("the request may pass", || !is_down.load(SeqCst));
                }
            }
            let _ = to.write_all(bytes);
        }
        let _ = from.shutdown(std::net::Shutdown::Both);
    };
    let forward = Arc::new(forward);
    thread::spawn(move || {
        for client in listener.incoming().flatten() {
            let Ok(server) = TcpStream::connect(("127.0.0.1", port)) else { continue };
            let sockets = Arc::new([client, server]);
            for from in 0..2 {
                let sockets = Arc::clone(&sockets);
                let forward = Arc::clone(&forward);
                thread::spawn(move || forward(&sockets[from], &sockets[1 - from], from == 0));
            }
        }
    });
    (own, flag)
}

/// Looks for `action: ACTIVATE` and the tag of the member ID, and for `alarm: CORRUPT`.
pub fn raises_fence(bytes: &[u8]) -> bool {
    bytes.windows(3).any(|it| it == [8, 1, 16]) && bytes.windows(2).any(|it| it == [24, 2])
}

/// Both standbys have the same flags. The fence of one is held back, after all its
/// checks have passed, until the other has taken over.
fn only_one_of_two_standbys_takes_over(source: &Server) {
    let flags = [
        "--initial-advertise-peer-urls=http://127.0.0.1:1",
        "--initial-cluster=under-test=http://127.0.0.1:1",
    ];
    let (slow_link, is_held) = tap(source.port(), Stop::Before, raises_fence);
    let loser = standby(&[slow_link], &flags);
    let winner = standby(&[source.port()], &flags);
    thread::scope(|scope| {
        scope.spawn(|| {
            let mut has_raced = false;
            wait_until("a takeover reaches the fence", || {
                let text = take_over(&loser, &[]).expect_err("the other one wins");
                has_raced |= text.contains("fence");
                has_raced
            });
        });
        wait_until("its fence is on the way", || is_held.load(SeqCst));
        wait_until("the other one takes over", || take_over(&winner, &[]).is_ok());
        is_held.store(false, SeqCst);
    });
    winner.put("key", "new");
    // Each poll of the loser lifts the fences that it takes for its own.
    let caught_up = || metric(&loser, "cored_standby_caught_up_timestamp_seconds");
    for _ in 0..2 {
        let before = caught_up();
        wait_until("the loser has polled", || caught_up() > before);
    }
    wait_until("only one fence is left", || {
        source.call("/v3/maintenance/alarm", &json!({})).1["alarms"]
            .as_array()
            .expect("a fence")
            .len()
            == 1
    });
    assert!(source.http().put("key", "old").expect("a response").is_err(), "fenced");
    take_over(&loser, &[]).expect_err("the source is fenced");
}

#[test]
fn only_one_of_two_standbys_takes_over_from_a_cored() {
    only_one_of_two_standbys_takes_over(&Server::start());
}

#[test]
#[ignore = "needs an etcd"]
fn only_one_of_two_standbys_takes_over_from_an_etcd() {
    only_one_of_two_standbys_takes_over(&crate::follow::etcd());
}

#[test]
fn a_cluster_that_has_taken_over_never_contacts_its_source() {
    let source = Server::start();
    let address = Relay::to(source.port());
    let mut standby = standby(&[address.port], &[]);
    standby.put("key", "proxied");
    wait_until("it takes over", || take_over(&standby, &[]).is_ok());
    wait_until("it has closed its connections", || address.open_connections() == 0);

    let trap = TcpListener::bind("127.0.0.1:0").expect("a free port");
    address.point_to(&[trap.local_addr().expect("bound").port()]);
    standby.process.kill();
    let follow = format!("--follow=https://127.0.0.1:{}", address.port);
    standby.restart_with(|command| _ = command.args([&follow, "--follow-cacert=deleted.crt"]));
    standby.put("key", "local");
    let status = ctl::run(&[standby.port()], &["follow", "status"]).expect("a status");
    assert!(status.contains("not a standby"), "{status}");
    trap.set_nonblocking(true).expect("a socket");
    trap.accept().expect_err("nothing has connected");
}

#[test]
fn a_fence_is_lifted_once_the_network_returns() {
    let source = Server::start();
    let (relay, is_down) = tap(source.port(), Stop::After, raises_fence);
    let mut standby = standby(&[relay], &[]);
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
    // Only the log tells the next process that the fence is its own.
    standby.process.kill();
    standby.restart_with(|command| _ = command.arg(format!("--follow=http://127.0.0.1:{relay}")));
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
