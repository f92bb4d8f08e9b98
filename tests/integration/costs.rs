//! Small requests with a large effect are charged for the effect.

use cored_proto::etcdserverpb as pb;
use pb::request_op::Request as Op;
use prost::Message;
use serde_json::json;

use crate::common::attack::{Attack, MIB};
use crate::common::auth::error_of;
use crate::common::cgroup::Cgroup;
use crate::common::http::{b64, number};
use crate::common::{self, Server, grpc};

const LARGE_BYTES: usize = 1_400_000;

fn attack() -> Attack {
    Attack::on(Server::start_with(|command| _ = command.arg("--cores=1")))
}

fn put(port: u16, key: String, value_bytes: usize, lease: i64) {
    let (key, value) = (key.into(), vec![1; value_bytes].into());
    let put = pb::PutRequest { key, value, lease, ..Default::default() };
    assert_eq!(error_of(port, "", "KV/Put", &put), None);
}

/// Starts `count` calls on one connection and never reads their responses. Returns once the
/// first has begun to respond.
fn unread_calls(port: u16, path: &str, request: &impl Message, count: usize) -> impl Sized {
    let runtime = grpc::runtime();
    let calls = runtime.block_on(async {
        let mut connection = grpc::connect_with_window(port, 0).await.expect("connected");
        let mut calls = tokio::task::JoinSet::new();
        for _ in 0..count {
            connection = connection.ready().await.expect("open");
            let head = http::Request::post(format!("http://localhost{path}"));
            let head = head.header("content-type", "application/grpc").body(()).expect("valid");
            let (response, mut body) = connection.send_request(head, false).expect("sent");
            body.send_data(grpc::frame(0, &request.encode_to_vec()), true).expect("sent");
            calls.spawn(response);
        }
        let first = tokio::time::timeout(common::TIMEOUT, calls.join_next()).await;
        (first.expect("a call begins to respond"), calls)
    });
    (calls, runtime)
}

#[test]
fn repeated_compares_over_large_values_are_rejected() {
    let attack = attack();
    let port = attack.port();
    (0..10).for_each(|n| put(port, format!("a/{n}"), LARGE_BYTES, 0));
    assert_eq!(error_of(port, "", "Maintenance/Defragment", &pb::DefragmentRequest {}), None);
    // Each must hold, because a failed compare ends the evaluation.
    let compare = pb::Compare {
        key: "a/".into(),
        range_end: "a0".into(),
        result: pb::compare::CompareResult::Greater as i32,
        ..Default::default()
    };
    let inner = pb::TxnRequest { compare: vec![compare; 60], ..Default::default() };
    let txn = |count| {
        let success = vec![pb::RequestOp { request: Some(Op::RequestTxn(inner.clone())) }; count];
        error_of(port, "", "KV/Txn", &pb::TxnRequest { success, ..Default::default() })
    };
    assert_eq!(txn(1), None);
    assert!(txn(60).is_some());
}

#[test]
fn long_keys_with_a_lease_are_in_memory_only_once() {
    let mut server = Server::start();
    let port = server.place.client;
    let grant = pb::LeaseGrantRequest { ttl: 600, id: 7 };
    assert_eq!(error_of(port, "", "Lease/LeaseGrant", &grant), None);
    (0..70).for_each(|n| put(port, format!("{n}") + &"k".repeat(LARGE_BYTES), 0, 7));
    assert_eq!(error_of(port, "", "Maintenance/Defragment", &pb::DefragmentRequest {}), None);
    server.process.kill();
    server.restart();
    let allocated_bytes = server.process.anonymous_bytes();
    assert!(allocated_bytes < 70 * LARGE_BYTES as u64 * 3 / 2, "{allocated_bytes}");
    assert_eq!(error_of(port, "", "Lease/LeaseRevoke", &pb::LeaseRevokeRequest { id: 7 }), None);
    let all = json!({ "key": b64("\0"), "range_end": b64("\0"), "count_only": true });
    assert_eq!(number(&server.call("/v3/kv/range", &all).1["count"]), 0);
}

#[test]
fn a_deletion_that_would_not_fit_in_memory_is_rejected() {
    let Some(cgroup) = Cgroup::with_memory("deletion", 256 << 20) else {
        return common::skip("permission to create a cgroup with a memory limit");
    };
    let server = Server::start_with(|command| cgroup.add(command));
    let port = server.place.client;
    (0..55).for_each(|n| put(port, format!("{}/{n}", n % 5) + &"k".repeat(LARGE_BYTES), 0, 0));
    let delete = |key: &'static str, end: &'static str| {
        let (key, range_end) = (key.into(), end.into());
        let request = pb::DeleteRangeRequest { key, range_end, ..Default::default() };
        error_of(port, "", "KV/DeleteRange", &request).map(|(_, message)| message)
    };
    assert_eq!(delete("0", "9").as_deref(), Some("etcdserver: request is too large"));
    assert_eq!(delete("0", "1"), None);
}

#[test]
fn the_keys_of_a_lease_are_not_copied_for_every_waiting_call() {
    let attack = attack();
    let port = attack.port();
    let grant = pb::LeaseGrantRequest { ttl: 600, id: 7 };
    assert_eq!(error_of(port, "", "Lease/LeaseGrant", &grant), None);
    (0..10).for_each(|n| put(port, format!("{n}") + &"k".repeat(LARGE_BYTES), 0, 7));
    let request = pb::LeaseTimeToLiveRequest { id: 7, keys: true };
    let _calls = unread_calls(port, "/etcdserverpb.Lease/LeaseTimeToLive", &request, 30);
    // Each put takes at least one turn, in which the server also runs the calls that do not wait.
    (0..100).for_each(|_| put(port, "other".to_owned(), 0, 0));
    attack.assert_never_grew_by(300 * MIB, "30 unread lists of 14 MB");
}
