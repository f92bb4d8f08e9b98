//! Clients that stop at any byte delay no honest client, not even one that shares their connection.
//!
//! `CORED_WAITING_SEED` chooses the same clients as in an earlier run, but their timing differs. The
//! tests need permission to create a cgroup, and are skipped otherwise.

use std::net::Ipv4Addr;

use cored_proto::etcdserverpb as pb;
use cored_random::Random;
use pb::request_op::Request as Op;
use pb::watch_request::RequestUnion;
use prost::Message;
use tokio::task::JoinSet;

use crate::common::cgroup::Cgroup;
use crate::common::grpc::{self, Connection, Stream, frame};
use crate::common::{self, Server};
use crate::memory_soak::BACKSTOP;

const ADDRESSES: u8 = 4;

/// The connections of each address that have only stalled streams.
const FROZEN_CONNECTIONS: usize = 8;

/// What each address has on the connection that its honest clients use.
const STALLED_STREAMS: usize = 30;
const WORKERS: usize = 8;

/// The keys under `rows/`, which never change.
const ROWS: usize = 300;
const ROW_BYTES: usize = 10_000;

/// The keys under `big/`, which are deleted in one revision.
const BIG_KEYS: usize = 600;
const BIG_BYTES: usize = 100_000;

/// The writes under `feed/`.
const FEED: usize = 60;

fn prefix(name: &str) -> pb::RangeRequest {
    let key = format!("{name}/").into();
    pb::RangeRequest { key, range_end: format!("{name}0").into(), ..Default::default() }
}

async fn start(connection: &Connection, path: &str, request: &impl Message) -> Stream {
    let mut stream = Stream::open(connection, path).await;
    stream.send(request);
    stream
}

async fn call<A: Message + Default>(
    connection: &Connection,
    path: &str,
    request: &impl Message,
) -> A {
    start(connection, path, request).await.next().await
}

/// Returns the revision.
async fn put(connection: &Connection, key: String, bytes: usize) -> i64 {
    let put =
        pb::PutRequest { key: key.into(), value: vec![7; bytes].into(), ..Default::default() };
    call::<pb::PutResponse>(connection, "KV/Put", &put).await.header.unwrap().revision
}

/// Returns once the watcher exists.
async fn watch(connection: &Connection, name: &str, start_revision: i64) -> Stream {
    let pb::RangeRequest { key, range_end, .. } = prefix(name);
    let create =
        pb::WatchCreateRequest { key, range_end, start_revision, prev_kv: true, ..<_>::default() };
    let request = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let mut stream = start(connection, "Watch/Watch", &request).await;
    let created: pb::WatchResponse = stream.next().await;
    assert!(created.created && !created.canceled, "{created:?}");
    stream
}

/// Starts a call of any kind, which is never continued.
async fn stall(connection: &Connection, random: &mut Random) -> Stream {
    let mut stream = match random.below(15) {
        0..3 => start(connection, "KV/RangeStream", &prefix("rows")).await,
        3 => start(connection, "KV/Range", &prefix("rows")).await,
        4..8 => watch(connection, "rows", 1).await,
        8 | 9 => return watch(connection, "feed", 0).await,
        10 => return watch(connection, "big", 0).await,
        11 => {
            let first = pb::RangeRequest { limit: 100, ..prefix("rows") };
            start(connection, "KV/Range", &first).await
        }
        12 => start(connection, "KV/Range", &prefix("big")).await,
        13 => {
            let one = pb::RangeRequest { key: "rows/000".into(), ..Default::default() };
            let read = |range| pb::RequestOp { request: Some(Op::RequestRange(range)) };
            let success = vec![read(one), read(prefix("rows")), read(prefix("rows"))];
            start(connection, "KV/Txn", &pb::TxnRequest { success, ..Default::default() }).await
        }
        _ => {
            let mut stream = Stream::open(connection, "KV/Put").await;
            let mut request = frame(0, &vec![0; 1 + random.index(300_000)]);
            request.truncate(random.index(request.len()));
            stream.requests.send_data(request, false).unwrap();
            return stream;
        }
    };
    stream.receive(random.index(200_000)).await.unwrap();
    stream
}

/// Reads the rows as a stream, and looks up a key of each chunk before it reads the next.
async fn look_up_rows(connection: Connection) {
    let mut stream = start(&connection, "KV/RangeStream", &prefix("rows")).await;
    let mut rows = 0;
    while rows < ROWS {
        let kvs = stream.next::<pb::RangeStreamResponse>().await.range_response.unwrap().kvs;
        let get = pb::RangeRequest { key: kvs[0].key.clone(), ..Default::default() };
        assert!(call::<pb::RangeResponse>(&connection, "KV/Range", &get).await.kvs == kvs[..1]);
        rows += kvs.len();
    }
}

/// Expects one event for each of `count` keys, whose names ascend.
async fn expect_events(mut stream: Stream, name: &str, count: usize, previous_bytes: usize) {
    let mut seen = 0;
    while seen < count {
        let response: pb::WatchResponse = stream.next().await;
        assert!(!response.canceled, "{name}: {response:?}");
        for event in response.events {
            assert_eq!(event.kv.unwrap().key, format!("{name}/{seen:03}"));
            assert_eq!(event.prev_kv.map_or(0, |kv| kv.value.len()), previous_bytes);
            seen += 1;
        }
    }
}

async fn run(port: u16, random: &mut Random) {
    let connect = async |address: u8, random: &mut Random| {
        let window_bytes = [16_000, 65_535, 65_535, 1 << 20][random.index(4)];
        grpc::connect_from(Ipv4Addr::new(127, 0, 1, address), port, window_bytes).await.unwrap()
    };
    let writer = connect(ADDRESSES, random).await;
    for (name, count, bytes) in [("rows", ROWS, ROW_BYTES), ("big", BIG_KEYS, BIG_BYTES)] {
        let mut puts = JoinSet::new();
        for n in 0..count {
            let writer = writer.clone();
            let put = async move { put(&writer, format!("{name}/{n:03}"), bytes).await };
            // The history of the rows is in the order of their keys.
            if name == "rows" { _ = put.await } else { _ = puts.spawn(put) }
        }
        puts.join_all().await;
    }
    let mut shared = Vec::new();
    let mut stalled = Vec::new();
    for address in 1..=ADDRESSES {
        shared.push(connect(address, random).await);
        for _ in 0..STALLED_STREAMS {
            stalled.push(stall(shared.last().unwrap(), random).await);
        }
        for _ in 0..FROZEN_CONNECTIONS {
            let frozen = connect(address, random).await;
            stalled.push(watch(&frozen, "rows", 1).await);
            stalled.push(stall(&frozen, random).await);
        }
    }

    let mut honest = JoinSet::new();
    let mut live = JoinSet::new();
    for connection in &shared {
        for _ in 0..WORKERS {
            honest.spawn(look_up_rows(connection.clone()));
        }
        honest.spawn(expect_events(watch(connection, "rows", 1).await, "rows", ROWS, 0));
        live.spawn(expect_events(watch(connection, "feed", 0).await, "feed", FEED, 0));
    }
    live.spawn(expect_events(watch(&shared[0], "big", 0).await, "big", BIG_KEYS, BIG_BYTES));
    for n in 0..FEED {
        let bytes_max = [100, 10_000, 1 << 20][random.index(3)];
        let connection = &shared[random.index(shared.len())];
        put(connection, format!("feed/{n:03}"), random.index(bytes_max)).await;
    }
    honest.join_all().await;

    let pb::RangeRequest { key, range_end, .. } = prefix("big");
    let delete = pb::DeleteRangeRequest { key, range_end, prev_kv: false };
    call::<pb::DeleteRangeResponse>(&writer, "KV/DeleteRange", &delete).await;
    let revision = put(&writer, "last".to_owned(), 0).await;
    let compaction = pb::CompactionRequest { revision, physical: true };
    call::<pb::CompactionResponse>(&writer, "KV/Compact", &compaction).await;
    live.join_all().await;
}

/// Leaves more responses unread than the pool holds, and then looks up a row on the same connection.
async fn look_up_behind(port: u16, unread: &pb::RangeRequest) {
    let connection = grpc::connect_from(Ipv4Addr::LOCALHOST, port, 16_000).await.unwrap();
    let mut streams = Vec::new();
    for _ in 0..40 {
        streams.push(start(&connection, "KV/Range", unread).await);
    }
    // The others cannot all begin if they are sorted, because sorted rows stay in the pool.
    let count = if unread.sort_order == 0 { streams.len() } else { 3 };
    for stream in &mut streams[..count] {
        stream.receive(1).await.unwrap();
    }
    let get = pb::RangeRequest { key: "rows/000".into(), ..Default::default() };
    assert_eq!(call::<pb::RangeResponse>(&connection, "KV/Range", &get).await.count, 1);
}

#[test]
fn unread_lists_do_not_block_the_reads_of_their_connection() {
    let Some(cgroup) = Cgroup::with_memory("unread-lists", 256 << 20) else {
        return common::skip("permission to create a cgroup with a memory limit");
    };
    let server = Server::start_with(|command| cgroup.add(command.arg("--cores=1")));
    let port = server.port();
    grpc::runtime().block_on(async {
        let writer = grpc::connect_from(Ipv4Addr::LOCALHOST, port, 65_535).await.unwrap();
        for n in 0..100 {
            put(&writer, format!("rows/{n:03}"), ROW_BYTES).await;
        }
        look_up_behind(port, &prefix("rows")).await;
        let sort_order = pb::range_request::SortOrder::Descend.into();
        look_up_behind(port, &pb::RangeRequest { sort_order, ..prefix("rows") }).await;
    });
}

fn check_with_memory(mib: u64) {
    let Some(cgroup) = Cgroup::with_memory(&format!("waiting-{mib}"), mib << 20) else {
        return common::skip("permission to create a cgroup with a memory limit");
    };
    let seed = common::count("CORED_WAITING_SEED", 1);
    println!("CORED_WAITING_SEED={seed}");
    let mut server = Server::start_with(|command| cgroup.add(command.arg("--cores=2")));
    grpc::runtime().block_on(run(server.port(), &mut Random::stream(seed as u64, mib)));
    server.assert_serves();
    let log = server.process.output.text();
    assert!(!log.contains(BACKSTOP) && !log.contains("closing a connection"), "{log}");
}

#[test]
fn honest_clients_are_served_beside_stalled_ones_in_256_mib() {
    check_with_memory(256);
}

#[test]
fn honest_clients_are_served_beside_stalled_ones_in_1_gib() {
    check_with_memory(1024);
}
