//! Clients that make a member hold memory. An attack sends the same bytes on many connections, never
//! reads, and then leaves them open. It ignores all errors, because the member may defend itself.

use std::io::Write;
use std::net::Ipv4Addr;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use cored_proto::etcdserverpb as pb;
use cored_random::Random;
use pb::compare::{CompareResult, CompareTarget, TargetUnion};
use pb::range_request::{SortOrder, SortTarget};
use pb::request_op::Request;
use pb::watch_request::RequestUnion;
use prost::Message;
use serde_json::json;

use self::Count::{Fixed, Per128Mib};
use super::load::{self, LARGE_VALUES, TXN};
use super::{MEMBERS, Soak, connect, random_period};
use crate::common::attack::{call_head, http2_frame};
use crate::common::grpc::frame;
use crate::common::http::b64;
use crate::common::wait::pace;
use crate::common::workload::{self, PUT, RANGE};

const WATCH: &str = "/etcdserverpb.Watch/Watch";

/// Small, so that unread responses stay in the member and not in the kernel.
const RECEIVE_BYTES: usize = 4 << 10;

/// After this long, an attack leaves the rest unsent and opens its next connection.
const WRITE_TIMEOUT: Duration = Duration::from_millis(50);

const LARGE_BYTES: usize = 900 << 10;

struct Attack {
    name: &'static str,
    connections: Count,
    bytes: fn(&mut Random) -> Vec<u8>,
}

enum Count {
    /// For attacks that cost much CPU time, or whose budget does not depend on the limit.
    Fixed(usize),
    Per128Mib(usize),
}

const ATTACKS: &[Attack] = &[
    Attack {
        name: "idle after a large message",
        connections: Per128Mib(128),
        bytes: large_message,
    },
    Attack { name: "idle after rejected calls", connections: Fixed(64), bytes: rejected_calls },
    Attack {
        name: "streams after a tiny message",
        connections: Per128Mib(64),
        bytes: idle_streams,
    },
    Attack { name: "half-sent gRPC requests", connections: Per128Mib(96), bytes: half_sent_grpc },
    Attack { name: "half-sent JSON requests", connections: Per128Mib(96), bytes: half_sent_json },
    Attack { name: "half-sent headers", connections: Per128Mib(512), bytes: half_sent_headers },
    Attack { name: "unread gRPC ranges", connections: Fixed(32), bytes: unread_grpc_ranges },
    Attack { name: "unread JSON ranges", connections: Fixed(32), bytes: unread_json_range },
    Attack { name: "unread transactions", connections: Fixed(32), bytes: unread_transactions },
    Attack { name: "unread watches", connections: Per128Mib(32), bytes: unread_watches },
    Attack { name: "stalled backups", connections: Fixed(16), bytes: stalled_backup },
    Attack { name: "digests", connections: Fixed(4), bytes: digests },
    Attack { name: "comparisons of many values", connections: Fixed(8), bytes: value_comparisons },
    Attack { name: "kept values", connections: Fixed(4), bytes: kept_values },
    Attack { name: "pipelined metrics", connections: Fixed(32), bytes: pipelined_metrics },
];

/// Runs one attack after another, until the run is over.
pub fn run(soak: &Soak, mut random: Random) {
    while !soak.is_over() {
        let attack = &ATTACKS[random.index(ATTACKS.len())];
        let mut at = random.index(MEMBERS);
        if random.percent(80) {
            at = soak.target.load(SeqCst);
        }
        // Many addresses get more than one does, because each has a share.
        let addresses = [1, 8, 200][random.index(3)];
        let interval = Duration::from_millis([0, 2, 10][random.index(3)]);
        let period = random_period(&mut random, 6, 20);
        let bytes = (attack.bytes)(&mut random);
        soak.note(&format!("attack: {}", attack.name), &format!("(m{at}, {addresses} addresses)"));
        let mut sockets = Vec::new();
        let connections = match attack.connections {
            Fixed(count) => count,
            Per128Mib(count) => count * soak.limit_mib / 128,
        };
        for n in 0..connections {
            if period.is_over() || soak.is_over() {
                break;
            }
            let from = Ipv4Addr::new(127, 0, 1, 1 + (n % addresses) as u8);
            if let Ok(mut socket) = connect(from, soak.ports[at], RECEIVE_BYTES) {
                socket.set_write_timeout(Some(WRITE_TIMEOUT)).expect("a socket");
                let _ = socket.write_all(&bytes);
                sockets.push(socket);
            }
            pace(interval);
        }
        soak.wait_out(&period);
        drop(sockets);
        soak.wait_out(&random_period(&mut random, 0, 2));
    }
}

/// Everything that an HTTP/2 client sends.
struct Script {
    bytes: Vec<u8>,
    next_stream: u32,
}

impl Script {
    /// Flow control either lets the member send everything, or nothing.
    fn new(random: &mut Random) -> Script {
        let window: u32 = if random.coin() { 0x7fff_ffff } else { 0 };
        let mut bytes = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec();
        bytes.extend(http2_frame(4, 0, 0, &[&[0, 4][..], &window.to_be_bytes()].concat()));
        bytes.extend(http2_frame(8, 0, 0, &0x7fff_0000_u32.to_be_bytes()));
        Script { bytes, next_stream: 1 }
    }

    /// Opens a stream and sends `body`, without half-closing it. Returns its ID.
    fn open(&mut self, path: &str, body: &[u8]) -> u32 {
        let stream = self.next_stream;
        self.next_stream += 2;
        self.bytes.extend(http2_frame(1, 4, stream, &call_head(path)));
        for chunk in body.chunks(16 << 10) {
            self.bytes.extend(http2_frame(0, 0, stream, chunk));
        }
        stream
    }

    fn call(&mut self, path: &str, message: &impl Message) {
        let stream = self.open(path, &frame(0, &message.encode_to_vec()));
        self.bytes.extend(http2_frame(0, 1, stream, &[]));
    }
}

fn post(path: &str, body: &str) -> Vec<u8> {
    let len = body.len();
    format!("POST {path} HTTP/1.1\r\nhost: localhost\r\ncontent-length: {len}\r\n\r\n{body}").into()
}

fn large_message(random: &mut Random) -> Vec<u8> {
    let mut script = Script::new(random);
    script.call(RANGE, &workload::get(&"k".repeat(LARGE_BYTES)));
    script.bytes
}

fn rejected_calls(random: &mut Random) -> Vec<u8> {
    let mut script = Script::new(random);
    for _ in 0..500 {
        script.call("/unknown", &());
    }
    script.bytes
}

fn watch_request(create: pb::WatchCreateRequest) -> Vec<u8> {
    let request_union = Some(RequestUnion::CreateRequest(create));
    frame(0, &pb::WatchRequest { request_union }.encode_to_vec()).into()
}

/// Health watches with bytes that the member never parses, or watchers of a key that never changes.
fn idle_streams(random: &mut Random) -> Vec<u8> {
    let mut script = Script::new(random);
    let is_health = random.coin();
    let watch = watch_request(pb::WatchCreateRequest { key: "idle".into(), ..<_>::default() });
    for _ in 0..100 {
        if is_health {
            script.open("/grpc.health.v1.Health/Watch", &[&frame(0, &[])[..], &[0; 8000]].concat());
        } else {
            script.open(WATCH, &watch);
        }
    }
    script.bytes
}

fn half_sent_grpc(random: &mut Random) -> Vec<u8> {
    let mut script = Script::new(random);
    let streams = 1 << random.below(5);
    let message = frame(0, &vec![0; 1_400_000]);
    for _ in 0..streams {
        script.open(PUT, &message[..LARGE_BYTES / streams]);
    }
    script.bytes
}

fn half_sent_json(_: &mut Random) -> Vec<u8> {
    let mut bytes = post("/v3/kv/put", &" ".repeat(2 * LARGE_BYTES));
    bytes.truncate(LARGE_BYTES);
    bytes
}

fn half_sent_headers(random: &mut Random) -> Vec<u8> {
    let value = "v".repeat(8000 << random.below(4));
    format!("POST /v3/kv/put HTTP/1.1\r\nhost: localhost\r\nx: {value}").into()
}

/// The large values or all keys, with or without a limit, and sometimes sorted.
fn large_range(random: &mut Random) -> pb::RangeRequest {
    let mut range = pb::RangeRequest { key: "\0".into(), range_end: "\0".into(), ..<_>::default() };
    if random.percent(75) {
        range.key = LARGE_VALUES.start.into();
        range.range_end = LARGE_VALUES.end.into();
        range.limit = [0, 3, 12][random.index(3)];
        if random.one_in(3) {
            range.sort_order = SortOrder::Descend.into();
            range.sort_target = SortTarget::Mod.into();
        }
    }
    range
}

fn unread_grpc_ranges(random: &mut Random) -> Vec<u8> {
    let mut script = Script::new(random);
    for _ in 0..4 {
        script.call(RANGE, &large_range(random));
    }
    script.bytes
}

fn unread_json_range(random: &mut Random) -> Vec<u8> {
    let pb::RangeRequest { key, range_end, limit, .. } = large_range(random);
    let range = json!({ "key": b64(key), "range_end": b64(range_end), "limit": limit });
    post("/v3/kv/range", &range.to_string())
}

/// Writes with large responses. A follower gets those from the leader.
fn unread_transactions(random: &mut Random) -> Vec<u8> {
    let mut script = Script::new(random);
    let range = pb::RangeRequest {
        key: LARGE_VALUES.start.into(),
        range_end: LARGE_VALUES.end.into(),
        limit: [3, 12, 40][random.index(3)],
        ..<_>::default()
    };
    // A range between two writes to its keys cannot be read from the history afterwards.
    let prefix = if random.coin() { LARGE_VALUES.start } else { "hostile/" };
    let put = |name| Request::RequestPut(workload::put(&format!("{prefix}{name}"), "x"));
    let txn = load::txn([put("x"), Request::RequestRange(range), put("y")]);
    for _ in 0..2 {
        script.call(TXN, &txn);
    }
    script.bytes
}

fn unread_watches(random: &mut Random) -> Vec<u8> {
    let mut script = Script::new(random);
    let watch = watch_request(pb::WatchCreateRequest {
        key: "\0".into(),
        range_end: "\0".into(),
        prev_kv: random.coin(),
        ..<_>::default()
    });
    for _ in 0..4 {
        script.open(WATCH, &watch);
    }
    script.bytes
}

fn stalled_backup(random: &mut Random) -> Vec<u8> {
    if random.coin() {
        return post("/v3/maintenance/snapshot", "{}");
    }
    let mut script = Script::new(random);
    script.call(load::SNAPSHOT, &());
    script.bytes
}

fn digests(random: &mut Random) -> Vec<u8> {
    let mut script = Script::new(random);
    for _ in 0..16 {
        script.call("/etcdserverpb.Maintenance/HashKV", &());
    }
    script.bytes
}

/// Small writes with small responses, which read all large values.
fn value_comparisons(random: &mut Random) -> Vec<u8> {
    let mut script = Script::new(random);
    let compare = vec![pb::Compare {
        result: CompareResult::NotEqual.into(),
        target: CompareTarget::Value.into(),
        key: LARGE_VALUES.start.into(),
        range_end: LARGE_VALUES.end.into(),
        target_union: Some(TargetUnion::Value("x".into())),
    }];
    let put = Request::RequestPut(workload::put(&format!("{}x", LARGE_VALUES.start), "y"));
    let txn = pb::TxnRequest { compare, ..load::txn([put]) };
    for _ in 0..16 {
        script.call(TXN, &txn);
    }
    script.bytes
}

/// Small writes that store large values again.
fn kept_values(random: &mut Random) -> Vec<u8> {
    let mut script = Script::new(random);
    let keep = |n| {
        let key = format!("{}{n}", LARGE_VALUES.start).into();
        Request::RequestPut(pb::PutRequest { key, ignore_value: true, ..Default::default() })
    };
    for values in [1, 4, 7, 48] {
        script.call(TXN, &load::txn((0..values).map(keep)));
    }
    script.bytes
}

fn pipelined_metrics(_: &mut Random) -> Vec<u8> {
    "GET /metrics HTTP/1.1\r\nhost: localhost\r\n\r\n".repeat(1000).into()
}
