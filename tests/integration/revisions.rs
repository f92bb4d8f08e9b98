//! Tests the client of the tools, and how it streams every revision of a source for a feed.
//! `CORED_TEST_BINARY=/path/to/etcd` runs the tests of that stream with etcd as the source.

use std::rc::Rc;

use cored_client::revisions::{Changes, Error, MemoryLimit, Revisions, compacted, latest_revision};
use cored_client::{Client, Error as CallError, Settings};
use cored_proto::etcdserverpb as pb;
use pb::request_op::Request;

use crate::common;
use crate::common::{Server, grpc};

const PREFIX_END: &[u8] = b"l";

fn client_of(server: &Server) -> Rc<Client> {
    client_at(&[server.place.client])
}

fn client_at(ports: &[u16]) -> Rc<Client> {
    let settings = Settings {
        choose_proxy: None,
        endpoints: ports.iter().map(|port| format!("127.0.0.1:{port}")).collect(),
        tls: None,
        server_name: None,
        tls_by_default: false,
        credentials: None,
        token: None,
        logs_in_at_standby: false,
        dial_timeout: common::TIMEOUT,
        fails_if_closed: false,
        command_timeout: common::TIMEOUT,
        keepalive: (common::TIMEOUT, common::TIMEOUT),
        send_bytes_max: 2 << 20,
        receive_bytes_max: 64 << 20,
    };
    Rc::new(Client::new(settings))
}

/// Runs a test on an executor of its own, as `coredctl` does.
fn run(test: impl Future<Output = ()>) {
    let tasks = tokio::task::LocalSet::new();
    grpc::runtime().block_on(tasks.run_until(test));
}

async fn after(client: &Client, last: i64) -> Revisions {
    let session = client.session().await.expect("a connection");
    Revisions::after(session.into(), last).await.expect("a watch")
}

async fn changes(revisions: &mut Revisions) -> Changes {
    revisions.next().await.expect("a revision")
}

async fn put(client: &Client, key: &str, value: &str) -> i64 {
    let (key, value) = (key.to_owned().into(), value.to_owned().into());
    let response = client.call(&pb::PutRequest { key, value, ..<_>::default() }).await;
    response.expect("a put").header.expect("a header").revision
}

#[test]
fn revisions_arrive_complete_and_in_order() {
    // Force small watch fragments: in both etcd and cored they are limited to this plus 512 KiB.
    let mut server = Server::start_with(|command| {
        command.args(["--max-request-bytes", "200000"]);
    });
    run(async {
        let client = client_of(&server);
        assert_eq!(latest_revision(&client).await.expect("a response").revision, 1);
        let mut revisions = after(&client, 1).await;
        for batch in 0..10 {
            let put = |number: usize| {
                let key = format!("k{batch}{number:03}{}", "x".repeat(1000)).into();
                let put = Request::RequestPut(pb::PutRequest { key, ..<_>::default() });
                pb::RequestOp { request: Some(put) }
            };
            let success = (0..100).map(put).collect();
            client.call(&pb::TxnRequest { success, ..<_>::default() }).await.expect("a write");
        }
        for revision in 2..12 {
            let changes = changes(&mut revisions).await;
            assert_eq!((changes.revision, changes.events.len()), (revision, 100));
        }
        let (key, range_end) = (b"k".as_slice().into(), PREFIX_END.into());
        let delete = pb::DeleteRangeRequest { key, range_end, ..<_>::default() };
        client.call(&delete).await.expect("a delete");
        put(&client, "a", "1").await;
        let deleted = changes(&mut revisions).await;
        assert_eq!((deleted.revision, deleted.events.len()), (12, 1000), "several fragments");
        assert!(deleted.events.is_sorted_by_key(|event| event.kv.clone().unwrap_or_default().key));
        assert_eq!(changes(&mut revisions).await.revision, 13);

        server.crash();
        assert_eq!(put(&client_of(&server), "a", "2").await, 14);
        revisions.next().await.expect_err("the next server may have another history");
        assert_eq!(changes(&mut after(&client, 13).await).await.revision, 14);
    });
}

#[test]
fn a_reader_holds_no_revision_above_its_limit() {
    let server = Server::start();
    run(async {
        let client = client_of(&server);
        let limited = async |last| {
            let mut revisions = after(&client, last).await;
            revisions.set_limit(MemoryLimit { revision_bytes: 10_000, event_bytes: 2_000 });
            revisions
        };
        for number in 0..20 {
            let key = format!("k{number:01000}").into();
            client.call(&pb::PutRequest { key, ..<_>::default() }).await.expect("a put");
        }
        let (key, range_end) = (b"k".as_slice().into(), PREFIX_END.into());
        let delete = pb::DeleteRangeRequest { key, range_end, ..<_>::default() };
        client.call(&delete).await.expect("a delete");
        put(&client, "a", "1").await;

        let mut revisions = limited(1).await;
        for revision in 2..22 {
            assert_eq!(changes(&mut revisions).await.revision, revision);
        }
        assert!(matches!(revisions.next().await, Err(Error::TooLarge { next: 22 })));
        // A watch begins with the last known revision, which may be too large by now.
        let mut revisions = limited(22).await;
        assert_eq!(changes(&mut revisions).await.revision, 23);
        let (key, value) = (b"a".as_slice().into(), vec![0; 3_000].into());
        client.call(&pb::PutRequest { key, value, ..<_>::default() }).await.expect("a put");
        assert!(matches!(revisions.next().await, Err(Error::TooLarge { next: 24 })));
    });
}

/// Concurrent large writes make the watcher fall behind. When it catches up, the writes still
/// uncommitted can be larger than what a shard returns in one batch, and that must not stall it.
#[test]
fn large_writes_do_not_stop_a_reader() {
    const WRITERS: i64 = 32;
    const WRITES: i64 = 20;
    let server = Server::start();
    run(async {
        let client = client_of(&server);
        let mut revisions = after(&client, 1).await;
        let write = |writer: i64| {
            let client = client_of(&server);
            tokio::task::spawn_local(async move {
                let value = "x".repeat(100_000);
                for _ in 0..WRITES {
                    put(&client, &format!("k{writer}"), &value).await;
                }
            })
        };
        let writers: Vec<_> = (0..WRITERS).map(write).collect();
        for revision in 2..2 + WRITERS * WRITES {
            assert_eq!(changes(&mut revisions).await.revision, revision);
        }
        for writer in writers {
            writer.await.expect("it writes");
        }
    });
}

#[test]
fn a_source_without_the_next_revision_is_rejected() {
    let server = Server::start();
    run(async {
        let client = client_of(&server);
        for value in ["1", "2", "3", "4"] {
            put(&client, "a", value).await;
        }
        assert_eq!(changes(&mut after(&client, 3).await).await.revision, 4);

        assert_eq!(compacted(&client).await.expect("a response"), 0);
        let physical = true;
        client.call(&pb::CompactionRequest { revision: 4, physical }).await.expect("a compaction");
        assert_eq!(compacted(&client).await.expect("a response"), 4);
        assert_eq!(changes(&mut after(&client, 4).await).await.revision, 5);
        let error = after(&client, 3).await.next().await.expect_err("it is compacted");
        assert!(matches!(error, Error::Compacted { next: 4, compacted: 4 }), "{error}");
    });
}

#[test]
fn a_client_passes_over_a_silent_endpoint_and_stays_with_the_cluster_that_it_has_met() {
    let silent = std::net::TcpListener::bind("127.0.0.1:0").expect("a free port");
    let mut server = Server::start();
    run(async {
        let client = client_of(&server);
        put(&client, "a", "1").await;
        let ports = [silent.local_addr().expect("bound").port(), server.port()];
        let dial_timeout = std::time::Duration::from_secs(1);
        let settings = Settings { dial_timeout, ..client_at(&ports).settings().clone() };
        put(&Client::new(settings), "a", "2").await;

        server.crash();
        assert_eq!(latest_revision(&client).await.expect("it is the same cluster").revision, 3);

        // The same flags give the same cluster ID.
        server.stop();
        std::fs::remove_dir_all(server.place.data()).expect("removed");
        server.restart();
        let error = latest_revision(&client).await.expect_err("it is another incarnation");
        assert!(matches!(error, CallError::OtherCluster { .. }), "{error}");
        let write = pb::PutRequest { key: "a".into(), ..<_>::default() };
        client.call(&write).await.expect_err("it is another incarnation");
        assert_eq!(latest_revision(&client_of(&server)).await.expect("a new client").revision, 1);
    });
}
