//! Transcript tests of a single-layer store.

use bytes::Bytes;

use super::super::{Digest, HashWalk, Store, VersionRef};
use crate::redo::Change;
use crate::types::{KeyRange, LeaseId, Revision};

pub(super) const NONE: LeaseId = LeaseId::NONE;

pub(super) fn range(start: &str, end: &str) -> KeyRange {
    KeyRange::from_request(start.as_bytes(), end.as_bytes())
}

/// `key=value create/modified/version`, or `-key modified` for a tombstone.
pub(super) fn show(v: VersionRef<'_>) -> String {
    let (key, value) = (String::from_utf8_lossy(v.key), String::from_utf8_lossy(v.value.bytes()));
    if v.is_tombstone() {
        assert!(v.value.is_empty() && v.create == Revision::ZERO && v.lease == NONE);
        return format!("-{key} {}", v.modified);
    }
    format!("{key}={value} {}/{}/{}", v.create, v.modified, v.version)
}

pub(super) fn scan(store: &Store, keys: &KeyRange, at: Option<i64>) -> String {
    let mut rows = Vec::new();
    store.scan(keys, at.map(Revision), &mut |v| {
        rows.push(show(v));
        true
    });
    let count = store.count(keys, at.map(Revision));
    assert_eq!(count, rows.len(), "the count of {keys:?} at {at:?}");
    rows.join(", ")
}

pub(super) fn history(store: &Store, keys: &KeyRange, from: i64, through: i64) -> String {
    let mut rows = Vec::new();
    store.history(keys, Revision(from), Revision(through), &mut |v| {
        rows.push(show(v));
        true
    });
    rows.join(", ")
}

pub(super) fn put(store: &mut Store, at: i64, key: &str, value: &str) -> (i64, i64) {
    let (create, version) = store.put((Revision(at), 0), key.as_bytes(), value.as_bytes(), NONE);
    (create.0, version)
}

pub(super) fn delete(store: &mut Store, at: i64, key: &str) {
    store.delete((Revision(at), 0), key.as_bytes());
}

pub(super) fn collect_all(store: &mut Store, upto: i64) {
    store.compact(Revision(upto));
    while store.collect(Revision(upto), 1) {}
}

#[test]
fn versions_restart_when_a_key_is_recreated() {
    let mut store = Store::default();
    assert_eq!(put(&mut store, 2, "a", "1"), (2, 1));
    assert_eq!(put(&mut store, 3, "a", "1"), (2, 2));
    delete(&mut store, 4, "a");
    assert_eq!(store.latest(b"a"), None);
    assert_eq!(put(&mut store, 5, "a", ""), (5, 1));
    assert_eq!(scan(&store, &range("a", ""), None), "a= 5/5/1");
    assert_eq!(scan(&store, &range("a", ""), Some(4)), "");
    assert_eq!(scan(&store, &range("a", ""), Some(3)), "a=1 2/3/2");
    assert_eq!(store.get_at(b"a", Revision(2)).map(show).unwrap(), "a=1 2/2/1");
    assert_eq!(store.get_at(b"a", Revision(1)), None);
    assert_eq!((store.keys(), store.versions(), store.highest()), (1, 4, Revision(5)));
}

#[test]
fn a_redo_record_is_applied_verbatim() {
    let mut store = Store::default();
    let change = Change::Put {
        value: Bytes::from_static(b"x"),
        create: Revision(3),
        version: 7,
        lease: LeaseId(-9),
    };
    store.apply((Revision(9), 4), b"k", change.borrowed());
    let version = store.latest(b"k").unwrap();
    assert_eq!((version.create, version.version), (Revision(3), 7));
    assert_eq!((version.id(), version.lease), ((Revision(9), 4), LeaseId(-9)));
    assert_eq!(put(&mut store, 10, "k", "y"), (3, 8));
    assert_eq!(store.latest(b"k").unwrap().lease, NONE);
    store.apply((Revision(11), 0), b"k", Change::Delete.borrowed());
    assert_eq!(store.latest(b"k"), None);
}

#[test]
fn all_etcd_range_forms_are_supported() {
    let mut store = Store::default();
    for (at, key) in [(2, "b"), (3, "a"), (4, "bb"), (5, "c")] {
        put(&mut store, at, key, "v");
    }
    delete(&mut store, 6, "c");
    assert_eq!(scan(&store, &range("b", ""), None), "b=v 2/2/1");
    assert_eq!(scan(&store, &range("b", "c"), None), "b=v 2/2/1, bb=v 4/4/1");
    assert_eq!(scan(&store, &range("c", "a"), None), "");
    assert_eq!(scan(&store, &range("bb", "\0"), Some(5)), "bb=v 4/4/1, c=v 5/5/1");
    assert_eq!(scan(&store, &range("\0", "\0"), Some(3)), "a=v 3/3/1, b=v 2/2/1");
    let mut seen = 0;
    store.scan(&KeyRange::all(), None, &mut |_| {
        seen += 1;
        seen < 2
    });
    assert_eq!(seen, 2, "the callback stops the scan");
}

#[test]
fn history_is_in_write_order() {
    let mut store = Store::default();
    for at in 2..600 {
        put(&mut store, at, if at % 100 == 0 { "rare" } else { "busy" }, "v");
    }
    delete(&mut store, 600, "rare");
    assert_eq!(
        history(&store, &range("rare", ""), 300, 600),
        "rare=v 100/300/3, rare=v 100/400/4, rare=v 100/500/5, -rare 600"
    );
    assert_eq!(
        history(&store, &range("a", "z"), 599, 600),
        "busy=v 2/599/593, -rare 600",
        "few revisions: by revision"
    );
    let rare = history(&store, &range("q", "z"), 100, 599);
    assert_eq!(rare.matches("rare").count(), 5, "few keys: by key");
    let all = history(&store, &range("a", "z"), 1, 1_000);
    assert_eq!(all.matches('=').count(), 598);
    let revisions: Vec<i64> =
        all.split(", ").filter_map(|row| row.split('/').nth(1)?.parse().ok()).collect();
    assert!(revisions.is_sorted());
    assert_eq!(history(&store, &range("z", "a"), 1, 600), "");
    assert_eq!(history(&store, &range("a", "z"), 601, 600), "");
}

#[test]
fn before_returns_the_replaced_version() {
    let mut store = Store::default();
    put(&mut store, 2, "a", "1");
    put(&mut store, 3, "a", "2");
    delete(&mut store, 4, "a");
    put(&mut store, 5, "a", "3");
    let before = |store: &Store, at| store.before(b"a", (Revision(at), 0)).map(show);
    assert_eq!(before(&store, 2), None);
    assert_eq!(before(&store, 3).unwrap(), "a=1 2/2/1");
    assert_eq!(before(&store, 4).unwrap(), "a=2 2/3/2");
    assert_eq!(before(&store, 5), None, "a tombstone was replaced");
    store.compact(Revision(3));
    assert_eq!(before(&store, 3), None, "compacted, though not collected yet");
    assert_eq!(before(&store, 4).unwrap(), "a=2 2/3/2");
    collect_all(&mut store, 3);
    assert_eq!(before(&store, 3), None);
    assert_eq!(before(&store, 4).unwrap(), "a=2 2/3/2");
}

#[test]
fn before_ignores_earlier_writes_in_the_same_revision() {
    // One transaction can delete a range and then put a key in it.
    let mut store = Store::default();
    put(&mut store, 2, "b", "old");
    store.delete((Revision(3), 0), b"b");
    assert_eq!(store.put((Revision(3), 1), b"b", b"new", NONE), (Revision(3), 1));
    for sub in [0, 1] {
        let before = store.before(b"b", (Revision(3), sub)).map(show);
        assert_eq!(before.unwrap(), "b=old 2/2/1");
    }
    assert_eq!(scan(&store, &range("a", "z"), Some(3)), "b=new 3/3/1");
    assert_eq!(scan(&store, &range("a", "z"), Some(2)), "b=old 2/2/1");
}

#[test]
fn compaction_keeps_the_latest_version_and_a_tombstone_at_its_revision() {
    let mut store = Store::default();
    put(&mut store, 2, "a", "1");
    put(&mut store, 3, "a", "2");
    put(&mut store, 4, "b", "1");
    delete(&mut store, 5, "b");
    put(&mut store, 6, "c", "1");
    delete(&mut store, 7, "c");
    put(&mut store, 8, "a", "3");
    assert_eq!(store.compacted, Revision::ZERO);
    assert!(!store.collect(Revision(7), 100), "nothing is garbage before a compaction");
    assert_eq!(store.versions(), 7);
    collect_all(&mut store, 7);
    assert_eq!(store.compacted, Revision(7));
    assert_eq!(history(&store, &KeyRange::all(), 1, 8), "a=2 2/3/2, -c 7, a=3 2/8/3");
    assert_eq!(scan(&store, &KeyRange::all(), Some(7)), "a=2 2/3/2");
    put(&mut store, 9, "d", "1");
    collect_all(&mut store, 8);
    assert_eq!(history(&store, &KeyRange::all(), 1, 9), "a=3 2/8/3, d=1 9/9/1");
    assert!(!store.active.has_key_in(&range("b", "d")));
    collect_all(&mut store, 3);
    assert_eq!(store.compacted, Revision(8), "the compaction revision never decreases");
}

#[test]
fn collection_is_incremental_and_stops_at_the_bound() {
    let mut store = Store::default();
    for at in 2..1_002 {
        put(&mut store, at, "busy", "v");
    }
    store.compact(Revision(1_001));
    assert!(store.collect(Revision(501), 100));
    assert!(store.versions() >= 900, "a step is bounded");
    while store.collect(Revision(501), 100) {}
    assert_eq!(store.versions(), 501, "a reader may be pinned at 501");
    assert_eq!(scan(&store, &range("busy", ""), Some(501)), "busy=v 2/501/500");
    while store.collect(Revision(1_001), 100) {}
    assert_eq!(store.versions(), 1);
}

#[test]
fn a_rollback_leaves_no_trace() {
    let mut store = Store::default();
    put(&mut store, 2, "a", "1");
    put(&mut store, 3, "b", "1");
    let (keys, bytes) = (store.keys(), store.bytes_in_use());
    put(&mut store, 4, "a", "2");
    put(&mut store, 5, "long key that has no place in its slot", "1");
    delete(&mut store, 6, "b");
    delete(&mut store, 7, "a");
    store.drop_above(Revision(3));
    assert_eq!(scan(&store, &KeyRange::all(), None), "a=1 2/2/1, b=1 3/3/1");
    assert_eq!((store.keys(), store.versions(), store.highest()), (keys, 2, Revision(3)));
    assert_eq!(store.bytes_in_use(), bytes);
    // The revisions are reused.
    assert_eq!(put(&mut store, 4, "a", "3"), (2, 2));
    store.drop_above(Revision(10));
    assert_eq!(store.highest(), Revision(4));
}

#[test]
fn a_move_leaves_the_uncommitted_versions_where_a_rollback_finds_them() {
    let (mut from, mut to) = (Store::default(), Store::default());
    put(&mut from, 2, "a", "1");
    put(&mut from, 3, "z", "1");
    put(&mut from, 4, "z", "2");
    let keys = range("a", "m");
    to.import(from.export(&keys, Revision(3)));
    from.own(KeyRange::all().without(&keys).collect());
    to.own(vec![keys]);
    assert_eq!(scan(&from, &KeyRange::all(), None), "z=2 3/4/2");
    from.drop_above(Revision(3));
    assert_eq!(scan(&from, &KeyRange::all(), None), "z=1 3/3/1");
    assert_eq!(scan(&to, &KeyRange::all(), None), "a=1 2/2/1");
}

#[test]
fn hashkv_matches_known_etcd_hashes() {
    let hash = |store: &Store, at: i64, compacted: i64| {
        let (at, compacted) = (Revision(at), Revision(compacted));
        let mut digest = Digest::hash_kv();
        let mut walk = HashWalk::new(at, at, compacted);
        store.digest_inputs(&mut walk, usize::MAX, &mut |_, record| digest.add(record));
        assert_eq!(walk.next(), (at.next(), 0));
        digest.value()
    };
    let mut store = Store::default();
    assert_eq!(hash(&store, 1, 0), 1_084_519_789);
    put(&mut store, 2, "a", "1");
    assert_eq!(hash(&store, 2, 0), 2_587_454_935);
    delete(&mut store, 3, "a");
    assert_eq!(hash(&store, 3, 0), 3_520_211_144);
    assert_eq!(hash(&store, 2, 0), 2_587_454_935, "also at an old revision");

    let mut store = Store::default();
    put(&mut store, 2, "a", "0");
    store.put((Revision(3), 0), b"a", b"1", NONE);
    store.put((Revision(3), 1), b"b", b"2", NONE);
    put(&mut store, 4, "c", "1");
    put(&mut store, 5, "c", "2");
    put(&mut store, 6, "c", "3");
    store.put((Revision(7), 0), b"c", b"4", LeaseId(11));
    delete(&mut store, 8, "c");
    delete(&mut store, 9, "a");
    put(&mut store, 10, "a", "9");
    assert_eq!(hash(&store, 10, 5), 3_369_015_073, "before collection");
    store.compact(Revision(5));
    while store.collect(Revision(5), 1) {
        assert_eq!(hash(&store, 10, 5), 3_369_015_073, "while it runs");
    }
    assert_eq!(hash(&store, 10, 5), 3_369_015_073, "and after");
}

#[test]
fn hashkv_includes_retained_versions_when_no_key_is_live() {
    let mut store = Store::default();
    put(&mut store, 2, "a", "1");
    collect_all(&mut store, 2);
    delete(&mut store, 3, "a");
    let mut digest = Digest::hash_kv();
    let compacted = store.compacted;
    let mut walk = HashWalk::new(Revision(3), compacted, compacted);
    store.digest_inputs(&mut walk, usize::MAX, &mut |_, record| digest.add(record));
    assert_eq!(digest.value(), 3_520_211_144, "both records, as without a compaction");
}

#[test]
fn a_single_version_key_has_little_overhead() {
    let mut store = Store::default();
    for n in 0..100_000_u64 {
        let key = n.wrapping_mul(0x9e37_79b9_7f4a_7c15).to_be_bytes();
        store.put((Revision(n as i64 + 2), 0), &key, &[7; 256], NONE);
    }
    let per_key = store.bytes() / 100_000;
    assert!(per_key < 395, "{per_key} bytes for an 8-byte key and a 256-byte value");
    assert!(store.bytes_in_use() <= store.bytes() as i64);
}

#[test]
#[should_panic(expected = "a key's version IDs must be ascending")]
fn a_version_id_below_the_keys_latest_panics() {
    let mut store = Store::default();
    put(&mut store, 5, "a", "1");
    put(&mut store, 4, "a", "2");
}

#[test]
fn a_pin_keeps_previous_values_readable_below_a_compaction() {
    let mut store = Store::default();
    (2..6).for_each(|revision| _ = put(&mut store, revision, "a", "v"));
    store.compact(Revision(5));
    let before = |at| store.before_pinned(b"a", (Revision(at), 0), Revision(3));
    assert_eq!([3, 4, 5].map(|at| before(at).map(|it| it.modified.0)), [None, Some(3), Some(4)]);
}
