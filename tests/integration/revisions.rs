//! Tests the client that streams every revision of a source for archives, mirrors and standbys.
//! `CORED_TEST_BINARY=/path/to/etcd` runs the same tests with etcd as the source.

use std::rc::Rc;

use cored_client::revisions::{
    Changes, Error, KnownRevision, Revisions, Step, compacted, latest_revision,
};
use cored_client::{Client, Settings};
use cored_proto::etcdserverpb as pb;
use pb::request_op::Request;

use crate::common;
use crate::common::{Server, grpc};

const PREFIX_END: &[u8] = b"l";

fn client_of(server: &Server) -> Rc<Client> {
    let settings = Settings {
        endpoints: vec![format!("127.0.0.1:{}", server.place.client)],
        tls: None,
        server_name: None,
        tls_by_default: false,
        credentials: None,
        token: None,
        dial_timeout: common::TIMEOUT,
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

async fn changes(revisions: &mut Revisions) -> Changes {
    loop {
        if let Step::Changes(changes) = revisions.next().await.expect("a revision") {
            return changes;
        }
    }
}

async fn failure(revisions: &mut Revisions) -> Error {
    loop {
        if let Err(error) = revisions.next().await {
            return error;
        }
    }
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
        let mut revisions = Revisions::after(Rc::clone(&client), KnownRevision::number(1));
        assert_eq!(revisions.next().await.expect("an open watch"), Step::Opened { latest: 1 });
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
        assert_eq!(changes(&mut revisions).await.revision, 14, "the watch resumes");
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
        let mut revisions = Revisions::after(Rc::clone(&client), KnownRevision::number(1));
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
        let after = |known: KnownRevision| Revisions::after(Rc::clone(&client), known);
        let changed = changes(&mut after(KnownRevision::number(2))).await;
        let same = KnownRevision::new(&changed);
        assert_eq!(changes(&mut after(same.clone())).await.revision, 4);

        assert_eq!(compacted(&client).await.expect("a response"), 0);
        let physical = true;
        client.call(&pb::CompactionRequest { revision: 4, physical }).await.expect("a compaction");
        assert_eq!(compacted(&client).await.expect("a response"), 4);
        assert_eq!(changes(&mut after(KnownRevision::number(4))).await.revision, 5);
        let error = failure(&mut after(same)).await;
        assert!(matches!(error, Error::Compacted { next: 4, compacted: 4 }), "{error}");

        let error = failure(&mut after(KnownRevision::number(9))).await;
        assert!(matches!(error, Error::WentBack { last: 9, latest: 5 }), "{error}");
        let error = failure(&mut after(KnownRevision::number(4)).of_cluster(7)).await;
        assert!(matches!(error, Error::OtherCluster { expected: 7, .. }), "{error}");

        let other = KnownRevision::new(&Changes { revision: 5, ..changed });
        let error = failure(&mut after(other)).await;
        assert!(matches!(error, Error::Differs { revision: 5 }), "{error}");
    });
}
