//! Responses of any size use bounded memory and delay no other client, even if they are never read.

use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::time::Duration;

use bytes::Bytes;
use cored_proto::etcdserverpb as pb;
use pb::request_op::Request as Op;
use pb::response_op::Response as OpResponse;
use prost::Message;
use serde_json::json;

use crate::common::SetOnDrop;
use crate::common::attack::{Attack, MIB};
use crate::common::cluster::Cluster;
use crate::common::grpc::{self, Request};
use crate::common::http::{b64, number, text};

const RANGE: &str = "/etcdserverpb.KV/Range";
const TXN: &str = "/etcdserverpb.KV/Txn";

/// Writes `count` keys with this prefix, each with a value of `value_bytes`.
fn fill(port: u16, prefix: &str, count: usize, value_bytes: usize) {
    let value = Bytes::from(vec![b'v'; value_bytes]);
    let keys_per_txn = (1_000_000 / (value_bytes + 100)).clamp(1, 100);
    let keys: Vec<String> = (0..count).map(|n| format!("{prefix}{n:07}")).collect();
    for keys in keys.chunks(keys_per_txn) {
        let put = |key: &String| {
            let put =
                pb::PutRequest { key: key.clone().into(), value: value.clone(), ..<_>::default() };
            pb::RequestOp { request: Some(Op::RequestPut(put)) }
        };
        let txn = pb::TxnRequest { success: keys.iter().map(put).collect(), ..<_>::default() };
        grpc::unary::<pb::TxnResponse>(port, TXN, &txn).expect("written");
    }
}

/// The range of all keys with this prefix, which ends with a slash.
fn prefix_range(prefix: &str) -> pb::RangeRequest {
    let end = prefix.strip_suffix('/').expect("a slash").to_owned() + "0";
    pb::RangeRequest { key: prefix.to_owned().into(), range_end: end.into(), ..<_>::default() }
}

/// Sends range requests and resets each one immediately.
async fn reset_ranges(port: u16, body: &Bytes, is_over: &AtomicBool) -> usize {
    let mut resets = 0;
    while !is_over.load(SeqCst) {
        let Ok(mut send) = grpc::connect(port).await else { continue };
        while !is_over.load(SeqCst) {
            let Ok(ready) = send.clone().ready().await else { break };
            send = ready;
            let head = http::Request::post(format!("http://localhost{RANGE}"))
                .header("content-type", "application/grpc")
                .body(())
                .expect("a request");
            let Ok((response, mut stream)) = send.send_request(head, false) else { break };
            let _ = stream.send_data(body.clone(), true);
            tokio::task::yield_now().await;
            stream.send_reset(h2::Reason::CANCEL);
            drop(response);
            resets += 1;
        }
    }
    resets
}

/// Clients request ranges of 1,000 keys and reset each stream immediately. Each such request costs
/// the server a third of a millisecond, and the client almost nothing.
#[test]
fn reset_ranges_do_not_starve_other_clients() {
    let mut attack = Attack::new();
    let port = attack.port();
    fill(port, "some/", 1000, 256);
    let body = Request::new(RANGE, &prefix_range("some/").encode_to_vec()).body;
    let is_over = AtomicBool::new(false);
    let reset = || grpc::runtime().block_on(reset_ranges(port, &body, &is_over));
    std::thread::scope(|scope| {
        let _over = SetOnDrop(&is_over);
        (0..4).for_each(|_| _ = scope.spawn(|| println!("{} ranges were reset", reset())));
        attack.assert_other_client_completes("ranges that are reset", 20, Duration::from_secs(3));
    });
    attack.assert_others_served("ranges that are reset");
    attack.assert_never_grew_by(300 * MIB, "ranges that are reset");
}

/// Requests a range on a new connection and reads only the first chunk of the response.
async fn request_without_reading(
    port: u16,
    body: Bytes,
) -> (h2::client::SendRequest<Bytes>, h2::RecvStream) {
    let mut send = grpc::connect_with_window(port, 64 << 10).await.expect("a connection");
    let head = http::Request::post(format!("http://localhost{RANGE}"))
        .header("content-type", "application/grpc")
        .body(())
        .expect("a request");
    let (response, mut stream) = send.send_request(head, false).expect("a stream");
    stream.send_data(body, true).expect("sent");
    let mut response = response.await.expect("a response").into_body();
    response.data().await.expect("a beginning").expect("a beginning");
    (send, response)
}

#[test]
fn unread_large_ranges_use_bounded_memory() {
    let mut attack = Attack::new();
    let port = attack.port();
    fill(port, "long/", 100_000, 1000);
    attack.memory_bytes = attack.server.peak_memory_bytes();
    let body = Request::new(RANGE, &prefix_range("long/").encode_to_vec()).body;
    let runtime = grpc::runtime();
    let unread = attack.with_other_client("ranges that nobody reads", || {
        let request = async {
            let mut unread = Vec::new();
            for _ in 0..20 {
                unread.push(request_without_reading(port, body.clone()).await);
            }
            unread
        };
        runtime.block_on(request)
    });
    attack.assert_others_served("ranges that nobody reads");
    attack.assert_never_grew_by(100 * MIB, "20 ranges of 100 MB that nobody reads");
    drop(unread);

    // A client that reads gets the complete range, as it was at the time of the request.
    let response = attack.with_other_client("a long range", || {
        let response: Result<pb::RangeResponse, _> =
            grpc::unary(port, RANGE, &prefix_range("long/"));
        response.expect("a range")
    });
    assert_eq!((response.kvs.len(), response.count, response.more), (100_000, 100_000, false));
    for (n, kv) in response.kvs.iter().enumerate() {
        assert_eq!(kv.key, format!("long/{n:07}"));
        assert_eq!(kv.value.len(), 1000);
    }
    attack.assert_never_grew_by(100 * MIB, "a range of 100 MB");
}

/// A read-only transaction is streamed, like a large range. With 128 ranges, it exceeds the maximum
/// response size and is rejected.
#[test]
fn a_transaction_of_large_ranges_uses_bounded_memory() {
    let mut attack = Attack::new();
    let port = attack.port();
    fill(port, "txn/", 33_000, 1000);
    attack.memory_bytes = attack.server.peak_memory_bytes();
    let range = pb::RequestOp { request: Some(Op::RequestRange(prefix_range("txn/"))) };
    let txn = |ranges| pb::TxnRequest { success: vec![range.clone(); ranges], ..<_>::default() };
    let request = |ranges| grpc::unary::<pb::TxnResponse>(port, TXN, &txn(ranges));
    let reply = attack.with_other_client("a transaction of many long ranges", || request(128));
    assert_eq!(reply, Err((8, "etcdserver: response is too large".to_owned())));
    let reply = attack.with_other_client("a transaction of 3 long ranges", || request(3));
    let reply = reply.expect("a response");
    assert_eq!(reply.responses.len(), 3);
    for response in reply.responses {
        let Some(OpResponse::ResponseRange(range)) = response.response else { panic!("a range") };
        assert_eq!((range.kvs.len(), range.count), (33_000, 33_000));
        assert_eq!(range.kvs[32_999].key, "txn/0032999");
    }
    attack.assert_others_served("a transaction of many long ranges");
    attack.assert_never_grew_by(100 * MIB, "a transaction of many long ranges");
}

/// The gateway streams JSON while the rows are being read.
#[test]
fn a_large_range_is_complete_in_json() {
    let attack = Attack::new();
    fill(attack.port(), "json/", 6000, 500);
    let (key, range_end) = (b64("json/"), b64("json0"));
    let request = |limit| {
        let body = json!({ "key": key, "range_end": range_end, "limit": limit });
        let (status, response) = attack.server.call("/v3/kv/range", &body);
        assert_eq!(status, 200);
        response
    };
    let whole = request(0);
    assert_eq!(number(&whole["count"]), 6000);
    let kvs = whole["kvs"].as_array().expect("rows");
    assert_eq!(kvs.len(), 6000);
    assert_eq!(whole["header"], request(1)["header"]);
    assert_eq!(kvs[..900], request(900)["kvs"].as_array().expect("rows")[..]);
    assert_eq!(text(&kvs[5999]["key"]), "json/0005999");
}

/// The server sorts a range in passes of at most 16 MiB, so these 40 MB need several. Each `fill`
/// transaction writes 100 keys, which therefore tie on revision.
#[test]
fn large_ranges_are_sorted() {
    use pb::range_request::{SortOrder, SortTarget};
    let attack = Attack::new();
    let port = attack.port();
    fill(port, "sort/b", 20_000, 1000);
    fill(port, "sort/a", 20_000, 1001);
    let request = |range: &pb::RangeRequest| {
        grpc::unary::<pb::RangeResponse>(port, RANGE, range).expect("a range")
    };
    let by_key = request(&prefix_range("sort/")).kvs;
    for (target, limit) in [(SortTarget::Key, 0), (SortTarget::Mod, 30_000), (SortTarget::Value, 0)]
    {
        let mut expected = by_key.clone();
        expected.sort_by(|a, b| match target {
            SortTarget::Key => b.key.cmp(&a.key),
            SortTarget::Mod => b.mod_revision.cmp(&a.mod_revision),
            _ => b.value.cmp(&a.value),
        });
        expected.truncate(if limit > 0 { limit as usize } else { usize::MAX });
        let (sort_target, sort_order) = (target as i32, SortOrder::Descend as i32);
        let sorted =
            request(&pb::RangeRequest { sort_target, sort_order, limit, ..prefix_range("sort/") });
        assert_eq!((sorted.count, sorted.more), (40_000, limit > 0));
        assert!(sorted.kvs == expected, "by {target:?}");
    }

    let range =
        json!({ "key": b64("sort/a"), "range_end": b64("sort/b"), "sort_order": "DESCEND" });
    let count = json!({ "key": b64("sort/"), "range_end": b64("sort0"), "count_only": true });
    let txn = json!({ "success": [{ "request_range": range }, { "request_range": count }] });
    let (status, txn) = attack.server.call("/v3/kv/txn", &txn);
    assert_eq!((status, &txn["succeeded"]), (200, &json!(true)));
    let kvs = txn["responses"][0]["response_range"]["kvs"].as_array().expect("rows");
    let keys = (0..20_000).rev().map(|n| format!("sort/a{n:07}"));
    assert!(kvs.iter().map(|kv| text(&kv["key"])).eq(keys));
    assert_eq!(number(&txn["responses"][1]["response_range"]["count"]), 40_000);
}

/// Deleting a large prefix is the usual remedy for a full store. Here it goes through a follower,
/// and the response with the previous values is too large for the engine to build in one turn.
#[test]
fn a_cluster_deletes_a_large_prefix_in_one_revision() {
    const KEYS: usize = 20_000;
    let mut cluster = Cluster::start();
    let leader = cluster.leader(&[0, 1, 2]);
    let (follower, ports) = ((leader + 1) % 3, cluster.ports());
    fill(ports[leader], "events/", KEYS, 1000);
    let before = grpc::unary::<pb::RangeResponse>(ports[leader], RANGE, &prefix_range("events/"));
    let before = before.expect("a range");
    let pb::RangeRequest { key, range_end, .. } = prefix_range("events/");
    let delete = pb::DeleteRangeRequest { key, range_end, prev_kv: true };
    let path = "/etcdserverpb.KV/DeleteRange";
    let deleted = grpc::unary::<pb::DeleteRangeResponse>(ports[follower], path, &delete);
    let deleted = deleted.expect("deleted");
    let revision = |header: Option<pb::ResponseHeader>| header.expect("a header").revision;
    assert_eq!(revision(deleted.header), revision(before.header) + 1);
    assert!(deleted.deleted == KEYS as i64 && deleted.prev_kvs == before.kvs);
    cluster.wait_equal();
    cluster.members[follower].process.kill();
    cluster.restart(follower);
    cluster.wait_ready(follower);
    cluster.wait_equal();
}
