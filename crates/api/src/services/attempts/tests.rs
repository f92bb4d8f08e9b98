use bytes::Bytes;
use cored_proto::{Method, etcdserverpb as pb};
use futures_lite::future::{block_on, poll_once};
use pb::request_op::Request as Op;
use prost::Message;

use super::*;
use crate::tests::double::World;
use crate::{Call, Response};

const POOL_BYTES: usize = 64 << 20;
const TXN: &str = "etcdserverpb.KV/Txn";

fn connect() -> (World, Caller) {
    let mut world = World::new();
    let memory = world.memory(POOL_BYTES).account();
    (world, Caller { memory, ..Caller::default() })
}

fn put(key: &str, value_bytes: usize) -> pb::PutRequest {
    let value = vec![b'v'; value_bytes].into();
    pb::PutRequest { key: key.to_owned().into(), value, ..Default::default() }
}

fn get(key: &'static str, range_end: &'static str) -> Op {
    let range_end = range_end.into();
    Op::RequestRange(pb::RangeRequest { key: key.into(), range_end, ..Default::default() })
}

fn txn(success: Vec<Op>, failure: Vec<Op>) -> Bytes {
    let branch = |ops: Vec<Op>| ops.into_iter().map(|op| pb::RequestOp { request: Some(op) });
    let success = branch(success).collect();
    let failure = branch(failure).collect();
    pb::TxnRequest { compare: Vec::new(), success, failure }.encode_to_vec().into()
}

#[test]
fn a_connection_has_a_thousand_updates_or_locks_in_flight() {
    let update = txn(vec![Op::RequestPut(put("a", 2000))], vec![get("a", "")]);
    let lock = txn(vec![Op::RequestPut(put("m/1", 0)), get("m/", "m0")], Vec::new());
    for request in [update, lock] {
        let (mut world, caller) = connect();
        world.model.is_paused = true;
        let start = |_| world.start_as(caller.clone(), TXN, request.clone());
        let calls: Vec<_> = (0..1000).map(start).collect();
        assert_eq!(world.queue.in_flight(), 1000);
        world.model.is_paused = false;
        world.run();
        assert!(calls.iter().all(|call| matches!(world.outcome(call), Some(Ok(_)))));
        assert_eq!(world.model.requests.len(), 1000, "none was retried");
    }
}

#[test]
fn large_responses_that_nobody_reads_stay_within_the_share() {
    const CALLS: usize = 100;
    const VALUE_BYTES: usize = 1 << 20;
    let (mut world, caller) = connect();
    let _: pb::PutResponse =
        world.call("etcdserverpb.KV/Put", &put("large", VALUE_BYTES)).expect("puts");
    let request = txn(vec![Op::RequestPut(put("a", 1)), get("large", "")], Vec::new());
    let start = |_| {
        let request = request.clone();
        let call = Call::new(Method::Txn, caller.clone());
        let progress = world.api.clone().unary(call, async move |_| Ok(request));
        Box::pin(async { progress.await?.response().await })
    };
    let mut calls: Vec<_> = (0..CALLS).map(start).collect();
    let mut received = 0;
    while received < CALLS {
        let mut unread = Vec::new();
        for _ in 0..CALLS {
            calls.retain_mut(|call| {
                let Some(response) = block_on(poll_once(call)) else { return true };
                unread.push(response.expect("a response"));
                false
            });
            world.run();
        }
        assert!((1..=POOL_BYTES * 2 / 3 / VALUE_BYTES).contains(&unread.len()), "{}", unread.len());
        received += unread.len();
        assert_eq!(world.model.revision(), 2 + received as i64, "each has written once");
        for response in unread {
            assert!(matches!(response, Response::Whole(it, _) if it.len() > VALUE_BYTES));
        }
    }
}
