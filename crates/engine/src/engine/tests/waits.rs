//! What the engine reports to explain slow requests. Waits for values are tested in `value_reads`.

use super::follower::{LEADER, following};
use super::*;
use crate::order::MemoryState;

impl Node {
    /// The starts and ends of waits since the last call, each with its request.
    pub(super) fn take_waits(&mut self) -> Vec<((u16, u64), Option<WaitCause>)> {
        self.waits.drain(..).map(|wait| ((wait.core.0, wait.number), wait.cause)).collect()
    }

    pub(super) fn limit_writes(&self, bytes_per_s: Option<u64>) {
        self.order.write_budget().set_bytes_per_s(bytes_per_s, self.now_ms);
    }

    fn publish_memory(&self, is_short: bool, holds_deletions: bool) {
        self.order.usage().memory.publish(MemoryState {
            stored_bytes: 0,
            unused_bytes: 1 << 30,
            headroom_bytes: u64::MAX,
            forwarded_bytes_max: 4 << 20,
            is_full: false,
            is_short,
            holds_deletions,
        });
    }
}

fn put(key: &'static str) -> Request {
    Request::Put(pb::PutRequest { key: key.into(), ..Default::default() })
}

fn delete(key: &'static str, range_end: &'static str) -> Request {
    let (key, range_end) = (key.into(), range_end.into());
    Request::DeleteRange(pb::DeleteRangeRequest { key, range_end, prev_kv: false })
}

fn across_shards() -> Request {
    let success = vec![put_op("a", 0), put_op("x", 0)];
    Request::Txn(pb::TxnRequest { success, ..Default::default() })
}

#[test]
fn requests_that_are_not_set_aside_report_nothing() {
    let mut node = two();
    for request in [put("a"), put("x"), across_shards(), Request::Range(everything())] {
        node.call(1, request).expect("a success");
    }
    assert_eq!(node.take_waits(), []);
}

#[test]
fn only_the_writes_that_a_latch_blocks_report_it() {
    let mut node = two();
    // It holds its latch on "a" until core 1 has had a turn.
    node.send(0, across_shards());
    node.send(0, put("b"));
    node.send(0, Request::Range(pb::RangeRequest { key: "a".into(), ..Default::default() }));
    let blocked = [put("a"), across_shards()].map(|request| node.send(0, request));
    assert_eq!(node.take_waits(), blocked.map(|id| (id, Some(WaitCause::Latch))));
    node.settle();
    assert_eq!(node.take_waits(), blocked.map(|id| (id, None)));
}

#[test]
fn a_throttled_write_reports_why() {
    for (is_short, cause) in [(false, WaitCause::Backpressure), (true, WaitCause::Memory)] {
        let mut node = two();
        node.limit_writes(Some(0));
        node.publish_memory(is_short, false);
        let id = node.send(1, put("a"));
        node.call(1, Request::Range(everything())).expect("reads are not throttled");
        assert_eq!(node.take_waits(), [(id, Some(cause))]);
        node.limit_writes(None);
        node.settle();
        assert_eq!(node.take_waits(), [(id, None)]);
    }
}

#[test]
fn a_deletion_reports_its_wait_for_memory() {
    let mut node = two();
    node.publish_memory(false, true);
    let id = node.send(1, delete("n", "z"));
    assert_eq!(node.take_waits(), [(id, Some(WaitCause::Memory))]);
    node.publish_memory(false, false);
    node.settle();
    assert_eq!(node.take_waits(), [(id, None)]);
}

#[test]
fn the_progress_shows_a_committed_write_that_waits_for_another_lane() {
    let mut node = two();
    node.send(0, put("a"));
    node.send(1, put("x"));
    let written = node.engines[1].progress();
    assert!(written.leads && written.finished < written.latest);
    node.persist_and_turn(1);
    let committed = node.engines[1].progress();
    assert!(committed.finished == written.latest && committed.watermark < written.latest);
    node.settle();
    assert_eq!(node.engines[1].progress().watermark, written.latest);
}

#[test]
fn the_progress_names_the_latest_large_revision() {
    let mut node = two();
    (0..200).for_each(|n| _ = node.put(0, &format!("b{n}"), ""));
    assert_eq!(node.engines[1].progress().large_revision, Revision::ZERO);
    let deleted = node.call(0, delete("b", "c")).expect("deleted").revision;
    node.put(0, "a", "");
    assert_eq!(node.engines[1].progress().large_revision, deleted);
}

#[test]
fn a_followers_progress_shows_pending_reads_and_throttling() {
    let mut node = following(None);
    node.sent.clear();
    node.send(0, Request::Range(everything()));
    node.settle();
    let pending = node.engines[0].progress();
    assert!(!pending.leads && pending.confirmed < pending.requested);
    let (_, requester, _) = node.forwarded();
    let reply = Ok(Reply { revision: Revision::FIRST, body: ReplyBody::Done });
    node.hear(LEADER, PeerMessage::Reply { requester, reply, others: 0 });
    let confirmed = node.engines[0].progress();
    assert_eq!([confirmed.confirmed, confirmed.requested], [pending.requested; 2]);
    assert_eq!(confirmed.throttled, None);
    node.limit_writes(Some(0));
    assert_eq!(node.engines[0].progress().throttled, Some(WaitCause::Backpressure));
}
