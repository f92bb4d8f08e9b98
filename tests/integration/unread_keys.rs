//! Thousands of reads of one key whose responses are never received harm only their client. The test
//! needs permission to create a cgroup, and is skipped otherwise.

use std::cell::Cell;
use std::io::Write as _;
use std::net::{Ipv4Addr, TcpStream};

use cored_proto::etcdserverpb as pb;
use prost::Message as _;

use crate::common;
use crate::common::attack::{call_head, http2_frame};
use crate::common::cgroup::Cgroup;
use crate::common::cluster::{Cluster, LONG_ELECTION_TIMEOUT, Member};
use crate::common::grpc::{self, Stream};
use crate::common::http::{self, Http};
use crate::common::wait::wait_until;
use crate::memory_soak::BACKSTOP;

/// The first row is counted with its stream. The second is read in a second step, the third too if
/// its connection has memory to spare, and the last is sent in parts.
const VALUES: [(&str, usize); 4] = [("a", 3900), ("b", 40_000), ("c", 60 << 10), ("d", 1 << 20)];
const READS_PER_CONNECTION: u32 = 400;
const JSON_READS: u32 = 3000;

/// Less than a member with 256 MiB plans for connections, with their loan, and for responses. All
/// responses together have 1 GB.
const PLANNED_BYTES: u64 = 80 << 20;

fn get(key: &'static str, serializable: bool) -> pb::RangeRequest {
    pb::RangeRequest { key: key.into(), serializable, ..Default::default() }
}

fn started_reads(port: u16) -> u32 {
    let page = Http::connect(port).request("GET", "/metrics", b"").expect("a page").text();
    let lines = page.lines().filter(|line| {
        line.starts_with("grpc_server_started_total") && line.contains("grpc_method=\"Range\"")
    });
    lines.filter_map(|line| line.rsplit(' ').next()?.parse::<u32>().ok()).sum()
}

/// Sends a request `count` times with a stream window of 0, so that no response can be sent.
fn send_unread(port: u16, head: &[u8], body: &[u8], count: u32) -> TcpStream {
    let mut frames = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec();
    frames.extend(http2_frame(4, 0, 0, &[0, 4, 0, 0, 0, 0]));
    for stream in (0..count).map(|at| 2 * at + 1) {
        frames.extend(http2_frame(1, 4, stream, head));
        frames.extend(http2_frame(0, 1, stream, body));
    }
    let mut socket = http::socket(port);
    socket.write_all(&frames).expect("sent");
    socket
}

/// Leaves reads of all values unread, while another client reads each of them.
fn attack(member: &Member, has_quorum: bool) {
    let port = member.place.client;
    let before_bytes = member.process.anonymous_bytes();
    let mut expected = started_reads(port) + JSON_READS + READS_PER_CONNECTION;
    // As text, each byte of the value takes six.
    let path = "/v3/kv/range?encoding=utf8";
    let head = [&[0x83, 0x86, 0x04, path.len() as u8], path.as_bytes(), b"\x01\x01x"].concat();
    let mut sockets = vec![
        send_unread(port, &head, br#"{"key":"a"}"#, JSON_READS),
        send_unread(port, &head, br#"{"key":"b"}"#, READS_PER_CONNECTION),
    ];
    let head = call_head("/etcdserverpb.KV/Range");
    for (key, _) in VALUES {
        for serializable in [false, true] {
            let body = grpc::frame(0, &get(key, serializable).encode_to_vec());
            sockets.push(send_unread(port, &head, &body, READS_PER_CONNECTION));
            expected += READS_PER_CONNECTION;
        }
    }
    // After five seconds, the member closes the connections that the attacker's other ones wait for.
    let has_closed = || member.process.output.text().contains("closing a connection");
    wait_until("all reads have started", || started_reads(port) >= expected || has_closed());
    grpc::runtime().block_on(async {
        let other = Ipv4Addr::new(127, 0, 0, 2);
        let connection = grpc::connect_from(other, port, 65_535).await.unwrap();
        for (key, bytes) in VALUES {
            let mut stream = Stream::open(&connection, "KV/Range").await;
            stream.send(&get(key, !has_quorum));
            assert_eq!(stream.next::<pb::RangeResponse>().await.kvs[0].value.len(), bytes);
        }
    });
    let grown_bytes = member.process.anonymous_bytes().saturating_sub(before_bytes);
    assert!(grown_bytes < PLANNED_BYTES, "the member has grown by {grown_bytes} bytes");
    let log = member.process.output.text();
    assert!(!log.contains(BACKSTOP) && !log.contains("this client holds the most"), "{log}");
}

#[test]
fn unread_reads_of_one_key_stay_within_the_plan_with_or_without_a_quorum() {
    let cgroups = (0..3).map(|at| Cgroup::with_memory(&format!("unread-keys-{at}"), 256 << 20));
    let Some(cgroups) = cgroups.collect::<Option<Vec<_>>>() else {
        return common::skip("permission to create a cgroup with a memory limit");
    };
    let started = Cell::new(0);
    let cluster = Cluster::start_many_with(
        3,
        |_| vec![LONG_ELECTION_TIMEOUT.to_owned(), "--cores=2".to_owned()],
        |command| cgroups[started.replace(started.get() + 1)].add(command),
    );
    let at = cluster.leader(&[0, 1, 2]);
    let [leader, follower, third] = [0, 1, 2].map(|offset| &cluster.members[(at + offset) % 3]);
    for (key, bytes) in VALUES {
        let value = vec![1; bytes].into();
        let put = pb::PutRequest { key: key.into(), value, ..Default::default() };
        let path = "/etcdserverpb.KV/Put";
        grpc::unary::<pb::PutResponse>(leader.place.client, path, &put).expect("written");
    }
    cluster.wait_equal();
    attack(follower, true);
    follower.process.signal(libc::SIGSTOP);
    third.process.signal(libc::SIGSTOP);
    attack(leader, false);
    leader.process.signal(libc::SIGSTOP);
    third.process.signal(libc::SIGCONT);
    attack(third, false);
    assert!(cgroups.iter().all(|cgroup| cgroup.oom_kills() == 0));
}
