//! Ranges that are too large for one turn.

use super::*;
use crate::request::LongRange;

/// Reads a whole range, slice by slice.
fn read(node: &mut Node, long: &LongRange) -> Vec<(Bytes, Bytes)> {
    let mut rows = Vec::new();
    let mut keys = KeyRange::all();
    loop {
        let slice = long.slice(keys);
        let answer = node.ask(rows.len() % 2, Request::Slice(Box::new(slice)));
        let Reply::Slice(sliced) = answer.expect("a slice").reply else { panic!("a slice") };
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
    let answer = node.ask(1, Request::Range(everything())).expect("a range");
    let Reply::LongRange(long) = answer.reply else { panic!("it has {KEYS} keys") };
    assert_eq!((long.count, *long.pin), (Some(KEYS as i64), answer.revision));
    let before = read(&mut node, &long);
    assert_eq!(before.len(), KEYS);
    assert!(before.is_sorted() && before.iter().all(|(_, found)| *found == value));

    // Half of the keys are deleted, the history is compacted, and a range moves to the other shard.
    let delete = pb::DeleteRangeRequest { key: "a".into(), range_end: "b".into(), prev_kv: false };
    node.ask(0, Request::DeleteRange(delete)).expect("a deletion");
    let newest = node.put(0, "x0001", "new");
    let compact = Request::Compact { revision: newest, physical: true };
    node.ask(0, compact).expect("a compaction that waits for no reader");
    node.move_range("a", Some("b"), 1);
    node.settle();
    assert!(read(&mut node, &long) == before);

    let versions = |node: &Node| -> usize {
        node.engines
            .iter()
            .flat_map(|it| &it.core.lanes)
            .map(|it| it.shard.store().versions())
            .sum()
    };
    assert!(versions(&node) > KEYS);
    drop(long);
    node.tick(1000);
    assert_eq!(versions(&node), KEYS / 2);
}
