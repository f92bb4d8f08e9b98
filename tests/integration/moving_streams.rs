//! Connections with open streams move to other cores under load, and their clients notice nothing.

use cored_proto::etcdserverpb as pb;
use pb::request_op::Request as Op;
use pb::watch_request::RequestUnion;
use prost::Message;

use crate::common::cluster::Cluster;
use crate::common::grpc::{self, Connection, Request, Stream};
use crate::common::wait::{Deadline, wait_until};

const MOVED: &str = "a connection moves to another core";

const CONNECTIONS: usize = 4;
const WATCHERS: i64 = 3;
const LEASE: i64 = 7;

/// Small, so that the server is in the middle of a response whenever a stream is not being read.
const WINDOW_BYTES: u32 = 10_000;

/// A stream whose watchers all watch the key that every revision writes.
struct Watch {
    stream: Stream,
    /// The last revision of each watcher, by its ID.
    seen: Vec<i64>,
}

impl Watch {
    async fn open(connection: &Connection) -> Watch {
        let mut watch =
            Watch { stream: Stream::open(connection, "Watch/Watch").await, seen: vec![] };
        for _ in 0..WATCHERS {
            watch.create().await;
        }
        watch
    }

    /// No event may be outstanding.
    async fn create(&mut self) {
        let create = pb::WatchCreateRequest { key: "k".into(), ..Default::default() };
        self.stream
            .send(&pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) });
        let created: pb::WatchResponse = self.stream.next().await;
        assert!(created.created && !created.canceled, "{created:?}");
        assert_eq!(created.watch_id, self.seen.len() as i64);
        self.seen.push(created.header.unwrap().revision);
    }

    async fn read_through(&mut self, revision: i64) {
        while self.seen.iter().any(|seen| *seen < revision) {
            let response: pb::WatchResponse = self.stream.next().await;
            assert!(!response.events.is_empty(), "{response:?}");
            let seen = &mut self.seen[response.watch_id as usize];
            for event in response.events {
                *seen += 1;
                assert_eq!(event.kv.unwrap().mod_revision, *seen);
            }
        }
    }
}

struct Client {
    connection: Connection,
    renewals: Stream,
    prompt: Watch,
    /// Not read until the end.
    late: Watch,
}

impl Client {
    /// Writes the watched key, and reads others, so that there are keys to spread. Returns the revision.
    async fn work(&mut self, port: u16) -> i64 {
        let read = |n| {
            Op::RequestRange(pb::RangeRequest { key: format!("r{n}").into(), ..Default::default() })
        };
        let put =
            pb::PutRequest { key: "k".into(), value: vec![7; 300].into(), ..Default::default() };
        let ops = (0..100).map(read).chain([Op::RequestPut(put)]);
        let success = ops.map(|op| pb::RequestOp { request: Some(op) }).collect();
        let txn = pb::TxnRequest { success, ..Default::default() }.encode_to_vec();
        self.renewals.send(&pb::LeaseKeepAliveRequest { id: LEASE });
        let request = Request::new("/etcdserverpb.KV/Txn", &txn);
        let reply = grpc::exchange_on(self.connection.clone(), port, &request).await.unwrap();
        assert_eq!(reply.code, 0, "{reply:?}");
        let revision =
            pb::TxnResponse::decode(reply.messages[0].clone()).unwrap().header.unwrap().revision;
        let renewed: pb::LeaseKeepAliveResponse = self.renewals.next().await;
        assert_eq!((renewed.id, renewed.ttl), (LEASE, 3600));
        self.prompt.read_through(revision).await;
        revision
    }
}

#[test]
fn watches_and_renewals_continue_on_another_core() {
    // Only the leader has `--min-shards`. So all connections of the follower begin on one core, and
    // move when the keys are divided.
    let cluster = Cluster::start_with("http", |at| {
        let own = if at == 0 { ["--leader-priority=2", "--min-shards=2"].as_slice() } else { &[] };
        ["--cores=2", "--log-level=debug"].iter().chain(own).map(ToString::to_string).collect()
    });
    wait_until("the first member leads", || cluster.leader(&[0, 1, 2]) == 0);
    let port = cluster.ports()[1];
    let output = &cluster.members[1].process.output;
    let grant = pb::LeaseGrantRequest { id: LEASE, ttl: 3600 };
    grpc::unary::<pb::LeaseGrantResponse>(port, "/etcdserverpb.Lease/LeaseGrant", &grant).unwrap();
    grpc::runtime().block_on(async {
        let mut clients = Vec::new();
        for _ in 0..CONNECTIONS {
            let connection = grpc::connect_with_window(port, WINDOW_BYTES).await.unwrap();
            let renewals = Stream::open(&connection, "Lease/LeaseKeepAlive").await;
            let prompt = Watch::open(&connection).await;
            let late = Watch::open(&connection).await;
            clients.push(Client { connection, renewals, prompt, late });
        }
        let deadline = Deadline::start();
        let mut revision = 0;
        let mut rounds_after_move = 0;
        while rounds_after_move < 10 {
            deadline.check("a connection moves");
            for client in &mut clients {
                revision = client.work(port).await;
            }
            rounds_after_move += usize::from(output.text().contains(MOVED));
        }
        for client in &mut clients {
            for watch in [&mut client.prompt, &mut client.late] {
                watch.read_through(revision).await;
                watch.create().await;
            }
        }
    });
}
