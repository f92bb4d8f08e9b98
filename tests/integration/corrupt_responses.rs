//! A value turns out to be corrupt after the start of its response has been sent.

use cored_proto::etcdserverpb as pb;
use pb::range_request::{SortOrder, SortTarget};
use pb::request_op::Request as Op;
use pb::response_op::Response as OpResponse;
use prost::Message;
use serde_json::json;

use crate::common::Http;
use crate::common::cluster::Cluster;
use crate::common::grpc::{self, Request};
use crate::common::http::b64;
use crate::repair::{ACCOUNTS, NO_CACHE, REPAIRED, account, flip_balance, write_accounts};

const RANGE: &str = "/etcdserverpb.KV/Range";
const TXN: &str = "/etcdserverpb.KV/Txn";

const CORRUPT: &str = "etcdserver: corrupt cluster";
const DATA_LOSS: i32 = 15;

fn accounts() -> pb::RangeRequest {
    pb::RangeRequest { key: "account/".into(), range_end: "account0".into(), ..Default::default() }
}

fn accounts_json() -> serde_json::Value {
    json!({ "key": b64("account/"), "range_end": b64("account0") })
}

/// A transaction that reads all accounts this many times.
fn reads_of_accounts(count: usize) -> pb::TxnRequest {
    let success = vec![pb::RequestOp { request: Some(Op::RequestRange(accounts())) }; count];
    pb::TxnRequest { success, ..Default::default() }
}

/// Writes a key whose value is sent in several steps, and that `flip_balance` takes for an account.
fn put_large(cluster: &Cluster) -> String {
    let value = format!("balance-of-999=1000;{}", ".".repeat(200_000));
    Http::connect(cluster.ports()[0]).put("large", &value).expect("a response").expect("written");
    value
}

#[test]
fn the_leader_completes_a_response_that_has_begun() {
    let cluster = Cluster::start_with("http", |_| vec![NO_CACHE.into()]);
    let large = put_large(&cluster);
    write_accounts(&cluster, 0);
    // It is the leader only in the first round.
    let member = &cluster.members[cluster.leader(&[0, 1, 2])];
    let port = member.place.client;
    let range = |request: &pb::RangeRequest| {
        grpc::unary::<pb::RangeResponse>(port, RANGE, request).expect("served").kvs
    };
    let descending = pb::RangeRequest {
        sort_order: SortOrder::Descend as i32,
        sort_target: SortTarget::Key as i32,
        ..accounts()
    };
    let (expected, reversed) = (range(&accounts()), range(&descending));
    assert_eq!(expected.len(), ACCOUNTS);
    let with_corrupt = |number, read: &dyn Fn()| {
        let logged_bytes = member.process.output.text().len();
        flip_balance(&member.place, number);
        read();
        assert!(member.process.output.wait_for(REPAIRED, logged_bytes));
    };
    with_corrupt(90, &|| assert!(range(&accounts()) == expected));
    with_corrupt(5, &|| assert!(range(&descending) == reversed));
    with_corrupt(70, &|| {
        let response = grpc::unary::<pb::TxnResponse>(port, TXN, &reads_of_accounts(3));
        let responses = response.expect("served").responses;
        assert_eq!(responses.len(), 3);
        for op in responses {
            assert!(
                matches!(op.response, Some(OpResponse::ResponseRange(it)) if it.kvs == expected)
            );
        }
    });
    with_corrupt(60, &|| {
        let (_, response) =
            Http::connect(port).call("/v3/kv/range", &accounts_json()).expect("whole");
        assert_eq!(response["kvs"].as_array().map(Vec::len), Some(ACCOUNTS));
        assert!(response["kvs"][60]["value"] == b64(&expected[60].value));
    });
    with_corrupt(999, &|| {
        let response = Http::connect(port).request("GET", "/v3/kv/raw/large", b"").expect("whole");
        assert!(response.text() == large, "{}", response.status);
    });
}

#[test]
fn an_error_in_the_middle_of_a_response_keeps_its_status() {
    let cluster = Cluster::start_many(1, |_| vec![NO_CACHE.into()]);
    put_large(&cluster);
    write_accounts(&cluster, 0);
    let port = cluster.ports()[0];
    flip_balance(&cluster.members[0].place, 90);
    flip_balance(&cluster.members[0].place, 999);

    // grpc-go reports the status only after a message that it can decode.
    let reply = grpc::call(port, &Request::new(RANGE, &accounts().encode_to_vec()));
    assert_eq!((reply.code, &*reply.text), (DATA_LOSS, CORRUPT), "{:?}", reply.broken);
    pb::RangeResponse::decode(reply.messages[0].clone()).expect("a complete message");

    let (status, response) = cluster.call(0, "/v3/kv/range", &json!({ "key": b64("large") }));
    assert_eq!((status, &response["message"]), (500, &json!(CORRUPT)));

    let mut http = Http::connect(port);
    http.send("POST", "/v3/kv/range", accounts_json().to_string().as_bytes()).expect("sent");
    assert_eq!(http.head().expect("a response").0, 200);
    let mut body = Vec::new();
    while let Ok(chunk) = http.chunk() {
        body.extend(chunk.expect("the transfer is aborted"));
    }
    let error = json!({ "error": { "code": DATA_LOSS, "message": CORRUPT } });
    assert!(body.ends_with(format!("\n{error}\n").as_bytes()));

    // A client must not conclude that its write has failed.
    let put = Op::RequestPut(pb::PutRequest { key: "written".into(), ..Default::default() });
    // The engine gives up on the rows before it reaches the corrupt one, and defers them.
    let intact = Op::RequestRange(pb::RangeRequest { range_end: account(90).into(), ..accounts() });
    let mut txn = reads_of_accounts(1);
    txn.success.splice(..0, vec![pb::RequestOp { request: Some(intact) }; 8]);
    txn.success.push(pb::RequestOp { request: Some(put) });
    let reply = grpc::call(port, &Request::new(TXN, &txn.encode_to_vec()));
    assert!(reply.text.contains("the write was applied"), "{}", reply.text);
    pb::TxnResponse::decode(reply.messages[0].clone()).expect("a complete message");
    assert!(Http::connect(port).get("written").expect("a response").is_some());
}
