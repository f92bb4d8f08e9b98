//! A write that exceeds its allowance is rejected, and has no effect. A read returns no row.

use cored_store::txn::{Allowance, TxnError};
use pb::request_op::Request as Op;

use super::*;
use crate::engine::RemoteOrigin;
use crate::engine::core::replies::Replies;
use crate::order::{MemoryState, MemoryUse};

impl Node {
    fn call_within(&mut self, allowance: Allowance, request: Request) -> Result<Revision, Error> {
        self.reply_within(allowance, request).map(|reply| reply.revision)
    }

    fn reply_within(&mut self, allowance: Allowance, request: Request) -> Result<Reply, Error> {
        let number = self.next;
        self.next += 1;
        let id = RequestId { allowance, ..RequestId::of_member(number) };
        self.turn(0, vec![Input::Request(id, request)]);
        self.settle();
        self.replies.remove(&(0, number)).expect("a reply")
    }
}

/// Puts `key`, and reads the first key that was created from `x` on. With two shards, `a` and `x`
/// are in different ones.
fn lock(key: &str) -> Request {
    let first = pb::RangeRequest {
        key: "x".into(),
        range_end: "y".into(),
        limit: 1,
        sort_target: pb::range_request::SortTarget::Create as i32,
        ..Default::default()
    };
    let success = vec![put_op(key, 0), pb::RequestOp { request: Some(Op::RequestRange(first)) }];
    Request::Txn(pb::TxnRequest { success, ..Default::default() })
}

#[test]
fn the_values_that_a_write_keeps_count_toward_its_allowance() {
    let keep = pb::PutRequest { key: "x".into(), ignore_value: true, ..Default::default() };
    let keep_with = |other: &str| {
        let keep = pb::RequestOp { request: Some(Op::RequestPut(keep.clone())) };
        Request::Txn(pb::TxnRequest { success: vec![put_op(other, 0), keep], ..Default::default() })
    };
    for write in [keep_with("z"), keep_with("a"), Request::Put(keep.clone())] {
        let mut node = two();
        let before = node.put(0, "x", &"v".repeat(5000));
        let rejected = node.call_within(Allowance::of(4096), write.clone());
        assert_eq!(rejected, Err(TxnError::RecordTooLarge.into()), "{write:?}");
        assert_eq!(node.call_within(Allowance::small(8192), write), Ok(Revision(before + 1)));
    }
}

#[test]
fn a_response_never_exceeds_its_allowance() {
    let put = pb::PutRequest { key: "x".into(), prev_kv: true, ..Default::default() };
    let delete = pb::DeleteRangeRequest { key: "x".into(), prev_kv: true, ..Default::default() };
    for write in [Request::Put(put), Request::DeleteRange(delete), lock("z"), lock("a")] {
        let mut node = two();
        let before = node.put(0, "x", &"v".repeat(5000));
        for allowance in [Allowance::small(4096), Allowance::of(4096)] {
            let rejected = node.call_within(allowance, write.clone());
            assert_eq!(rejected, Err(TxnError::ResponseTooLarge.into()), "{write:?}");
        }
        assert_eq!(node.call_within(Allowance::small(8192), write), Ok(Revision(before + 1)));
    }
}

#[test]
fn a_small_transaction_scans_few_keys() {
    let small = Allowance::small(4096);
    for key in ["z", "a"] {
        let mut node = two();
        let mut latest = 0;
        for number in 0..1100 {
            latest = node.put(0, &format!("x{number}"), "");
            if number == 200 {
                assert_eq!(node.call_within(small, lock(key)), Ok(Revision(latest + 1)));
            }
        }
        assert_eq!(node.call_within(small, lock(key)), Err(TxnError::TooMuchWork.into()));
        assert_eq!(node.call_within(small.larger(), lock(key)), Ok(Revision(latest + 1)));
    }
}

fn memory(unused_bytes: u64, is_short: bool) -> MemoryUse {
    let memory = MemoryUse::default();
    memory.publish(MemoryState {
        stored_bytes: 0,
        unused_bytes,
        headroom_bytes: u64::MAX,
        forwarded_bytes_max: 4 << 20,
        is_full: false,
        is_short,
        holds_deletions: false,
    });
    memory
}

#[test]
fn forwarded_requests_borrow_only_what_nothing_else_has_borrowed() {
    let memory = memory(100 << 20, false);
    memory.change_deleting_bytes(0, 90 << 20);
    let mut replies = Replies::new();
    let mut accepts = |number, request: &Request| {
        let id = RequestId::of_member(number);
        let requester = RemoteOrigin { session: 1, core: CoreId(0), id };
        replies.expect_forwarded(2, requester, number, request, &memory).is_some()
    };
    let put = Request::Put(pb::PutRequest { value: vec![0; 1 << 20].into(), ..Default::default() });
    assert_eq!((1..100).filter(|number| accepts(*number, &put)).count(), 13);
    let small = Request::Put(pb::PutRequest::default());
    assert!((100..100_000).any(|number| !accepts(number, &small)));
    assert!(accepts(0, &Request::LeaseKeepAlive { ids: Vec::new() }));
    replies.fail(&mut Effects::default());
    replies.publish_loan(&memory);
    assert_eq!(memory.unused_bytes(), 10 << 20);
}

#[test]
fn a_leader_accepts_many_forwarded_writes_with_their_allowances() {
    let mut replies = Replies::new();
    let memory = memory(100 << 20, false);
    let allowance = Allowance::small(4096);
    for number in 1..=10_000 {
        let id = RequestId { allowance, ..RequestId::of_member(number) };
        let requester = RemoteOrigin { session: 1, core: CoreId(0), id };
        let accepted = replies.expect_forwarded(2, requester, number, &lock("a"), &memory);
        assert_eq!(accepted.map(|id| id.allowance), Some(allowance));
    }
}

#[test]
fn a_leader_that_is_short_of_memory_accepts_small_writes_beside_large_ones() {
    let mut replies = Replies::new();
    let memory = memory(100 << 20, true);
    let mut number = 0;
    let mut is_accepted = |value_bytes| {
        number += 1;
        let id = RequestId::of_member(number);
        let requester = RemoteOrigin { session: 1, core: CoreId(0), id };
        let value = vec![0; value_bytes].into();
        let put = Request::Put(pb::PutRequest { key: "a".into(), value, ..Default::default() });
        replies.expect_forwarded(2, requester, number, &put, &memory).is_some()
    };
    let accepted = [3 << 20, 3 << 20, 3 << 20, 8].map(&mut is_accepted);
    assert_eq!(accepted, [true, true, false, true]);
}

#[test]
fn a_read_with_a_small_allowance_returns_only_the_size_of_a_larger_row() {
    let mut node = two();
    node.put(0, "a", "small");
    node.put(0, "b", &"v".repeat(60_000));
    // A filter takes another path through the shard.
    for min_mod_revision in [0, 1] {
        let mut get = |key: &'static str| {
            let range =
                pb::RangeRequest { key: key.into(), min_mod_revision, ..Default::default() };
            node.reply_within(Allowance::SMALLEST, Request::Range(range)).expect("a reply")
        };
        assert!(matches!(get("a").body, ReplyBody::Range(rows) if rows.count == 1));
        let ReplyBody::LargeRange(large) = get("b").body else { panic!("the row was returned") };
        assert!(matches!(large.row_bytes, Some(60_000..60_100)), "{large:?}");
    }
}
