//! Ranges that are too large for one turn.

use super::*;
use crate::request::{LargeRange, ReadLimits};

/// Reads a whole range, slice by slice.
fn read(node: &mut Node, large: &LargeRange) -> Vec<(Bytes, Bytes)> {
    let mut rows = Vec::new();
    let mut keys = KeyRange::all();
    loop {
        let slice = large.slice(keys);
        let reply = node.call(rows.len() % 2, Request::Slice(Box::new(slice)));
        let ReplyBody::Slice(sliced) = reply.expect("a slice").body else { panic!("a slice") };
        let kvs = pb::RangeResponse::decode(sliced.kvs.freeze()).expect("well encoded").kvs;
        rows.extend(kvs.into_iter().map(|kv| (kv.key, kv.value)));
        let Some(start) = sliced.next else { return rows };
        keys = KeyRange { start, end: None };
    }
}

#[test]
fn a_large_range_is_read_at_one_revision_despite_concurrent_changes() {
    const KEYS: usize = 3000;
    let mut node = two();
    let value = "v".repeat(300);
    for n in 0..KEYS {
        node.put(0, &format!("{}{n:04}", if n % 2 == 0 { "a" } else { "x" }), &value);
    }
    let reply = node.call(1, Request::Range(everything())).expect("a range");
    let ReplyBody::LargeRange(large) = reply.body else { panic!("it has {KEYS} keys") };
    assert_eq!((large.count, *large.pin), (Some(KEYS as i64), reply.revision));
    let before = read(&mut node, &large);
    assert_eq!(before.len(), KEYS);
    assert!(before.is_sorted() && before.iter().all(|(_, found)| *found == value));

    // Half of the keys are deleted, the history is compacted, and a range moves to the other shard.
    let delete = pb::DeleteRangeRequest { key: "a".into(), range_end: "b".into(), prev_kv: false };
    node.call(0, Request::DeleteRange(delete)).expect("a deletion");
    let latest = node.put(0, "x0001", "new");
    let compact = Request::Compact { revision: latest, physical: true };
    node.call(0, compact).expect("a compaction that waits for no reader");
    node.move_range("a", Some("b"), 1);
    node.settle();
    assert!(read(&mut node, &large) == before);

    let versions = |node: &Node| -> usize {
        node.engines
            .iter()
            .flat_map(|it| it.core.lanes.iter())
            .map(|it| it.shard.store().versions())
            .sum()
    };
    assert!(versions(&node) > KEYS);
    drop(large);
    node.tick(1000);
    // The move has sealed the garbage, so only a checkpoint frees it.
    assert!(node.build.is_none(), "the move has started a checkpoint");
    node.send(0, Request::Checkpoint);
    node.settle();
    node.finish_build();
    assert_eq!(versions(&node), 0);
    let checkpoint = node.engines[0].core.lanes[0].shard.store().checkpoint().expect("swapped in");
    let blocks = &checkpoint.contents().blocks;
    assert_eq!(blocks.iter().map(|block| block.versions as usize).sum::<usize>(), KEYS / 2);
}

#[test]
fn a_pinned_read_fails_instead_of_keeping_the_store_above_its_quota() {
    let mut node = two();
    let large = "v".repeat(ReadLimits::RANGE.bytes);
    node.put(0, "a", &large);
    let reply = node.call(0, Request::Range(everything())).expect("a reply");
    let ReplyBody::LargeRange(range) = reply.body else { panic!("it is read in slices") };
    let read = || Request::Slice(Box::new(range.slice(KeyRange::all())));
    let revision = node.put(0, "a", "small");
    let usage = Arc::clone(node.order.usage());
    usage.set_own_quota(Quota::Stated(large.len() as i64));
    assert!(!usage.make_space(1), "nothing is compacted");
    node.call(0, Request::Compact { revision, physical: true }).expect("compacted");
    assert!(node.call(0, read()).is_ok());

    assert!(usage.make_space(1));
    assert_eq!(node.call(0, read()).err(), Some(cored_store::txn::TxnError::Compacted.into()));
    (0..2).for_each(|_| node.tick(100));
    assert!(usage.bytes_in_use() < 1000 && !usage.make_space(large.len() as i64));
}

#[test]
fn a_checkpoint_that_has_kept_versions_for_a_read_is_replaced_when_writes_near_the_quota() {
    let mut node = two();
    let large = "v".repeat(ReadLimits::RANGE.bytes);
    (0..10).for_each(|n| _ = node.put(0, &n.to_string(), ""));
    node.put(0, "a", &large);
    let pinned = node.call(0, Request::Range(everything())).expect("a reply");
    let revision = node.put(0, "a", "small");
    node.call(0, Request::Compact { revision, physical: true }).expect("compacted");
    node.order.usage().set_own_quota(Quota::Stated(large.len() as i64 * 3 / 2));
    let complete_build = |node: &mut Node| {
        let checkpoint = build_checkpoint(&node.build.take().expect("a requested build"));
        node.turn(0, vec![Input::Built(Some(checkpoint))]);
        (0..3).for_each(|_| node.tick(100));
    };
    node.send(0, Request::Checkpoint);
    node.settle();
    complete_build(&mut node);
    assert!(node.build.is_none());
    drop(pinned);
    // Checkpoints that only free space are two seconds apart.
    (0..30).for_each(|_| node.tick(100));
    assert!(node.build.is_none(), "a read has started a checkpoint");
    assert!(node.order.usage().bytes_in_use() < 1000, "its garbage does not count");
    let written = &large[..large.len() / 5 * 4];
    node.put(0, "b", written);
    (0..11).for_each(|_| node.tick(100));
    complete_build(&mut node);
    assert!(node.order.usage().bytes_in_use() < written.len() as i64 + 1000);
    assert!(!node.order.usage().make_space(large.len() as i64), "the quota applies again");
    assert!(node.build.is_none());
}
