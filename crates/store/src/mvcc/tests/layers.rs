//! Transcripts for multi-layer stores. Layering must be invisible to clients.

use std::sync::Arc;

use super::super::{HashWalk, Store};
use super::Checkpoints;
use super::transcripts::{NONE, collect_all, delete, history, put, range, scan};
use crate::tenants::{Kind, Limit, MeterTable, Table, Tenants};
use crate::types::LeaseId;
use crate::types::{KeyRange, Revision};

/// A store frozen at revision 5. `a` is written on both sides of the freeze, `b` is deleted after
/// it and `c` before it.
fn frozen_at_5() -> Store {
    let mut store = Store::default();
    put(&mut store, 2, "a", "1");
    put(&mut store, 3, "b", "1");
    put(&mut store, 4, "c", "1");
    delete(&mut store, 5, "c");
    put(&mut store, 6, "a", "2");
    put(&mut store, 7, "a", "3");
    store.freeze(Revision(5));
    delete(&mut store, 8, "b");
    store
}

#[test]
fn layers_are_invisible_to_readers() {
    let mut store = frozen_at_5();
    let all = KeyRange::all();
    assert_eq!(store.frozen()[0].versions(), 4);
    assert_eq!(store.versions(), 7);
    assert_eq!(scan(&store, &all, None), "a=3 2/7/3");
    assert_eq!(scan(&store, &all, Some(7)), "a=3 2/7/3, b=1 3/3/1");
    assert_eq!(scan(&store, &all, Some(6)), "a=2 2/6/2, b=1 3/3/1");
    assert_eq!(scan(&store, &all, Some(5)), "a=1 2/2/1, b=1 3/3/1");
    assert_eq!(scan(&store, &all, Some(4)), "a=1 2/2/1, b=1 3/3/1, c=1 4/4/1");
    assert_eq!(scan(&store, &range("b", "z"), Some(3)), "b=1 3/3/1");
    assert_eq!(
        history(&store, &all, 1, 9),
        "a=1 2/2/1, b=1 3/3/1, c=1 4/4/1, -c 5, a=2 2/6/2, a=3 2/7/3, -b 8"
    );
    assert_eq!(history(&store, &range("a", ""), 2, 6), "a=1 2/2/1, a=2 2/6/2");
    assert_eq!(put(&mut store, 9, "a", "4"), (2, 4));
    assert_eq!(put(&mut store, 10, "b", "2"), (10, 1), "recreated");
    assert_eq!(put(&mut store, 11, "c", "2"), (11, 1), "recreated after a frozen tombstone");
    assert_eq!(scan(&store, &all, None), "a=4 2/9/4, b=2 10/10/1, c=2 11/11/1");
}

#[test]
fn a_rollback_exposes_the_frozen_versions() {
    let mut store = frozen_at_5();
    store.drop_above(Revision(5));
    assert_eq!(scan(&store, &KeyRange::all(), None), "a=1 2/2/1, b=1 3/3/1");
    assert_eq!(put(&mut store, 6, "a", "5"), (2, 2));
}

#[test]
fn a_tombstone_is_kept_while_it_shadows_a_value() {
    let mut store = frozen_at_5();
    put(&mut store, 9, "d", "1");
    delete(&mut store, 10, "d");
    collect_all(&mut store, 11);
    assert_eq!(scan(&store, &KeyRange::all(), None), "a=3 2/7/3");
    // Besides the 4 frozen versions, the latest `a` and the tombstone of `b` remain. The tombstone
    // of `d` was collected, since no lower layer has `d`.
    assert_eq!(store.versions() - 4, 2);
    assert_eq!(put(&mut store, 12, "b", "2"), (12, 1));
    collect_all(&mut store, 12);
    assert_eq!(scan(&store, &KeyRange::all(), None), "a=3 2/7/3, b=2 12/12/1");
}

#[test]
fn permanently_shadowed_values_do_not_count_as_in_use() {
    let mut store = Store::default();
    store.put((Revision(2), 0), b"a", &[0; 999], NONE);
    store.put((Revision(3), 0), b"b", &[0; 99], NONE);
    store.freeze(Revision(3));
    delete(&mut store, 4, "a");
    put(&mut store, 5, "b", "123");
    assert_eq!(store.bytes_in_use(), 1_000 + 100 + 1 + 4, "revision 3 is still readable");
    collect_all(&mut store, 4);
    assert_eq!(store.bytes_in_use(), 1 + 100 + 4);
    collect_all(&mut store, 5);
    assert_eq!(store.bytes_in_use(), 1 + 4, "a tombstone that hides a value, and a value");
    assert_eq!(store.versions(), 4, "all are still there");
}

#[test]
#[should_panic(expected = "is already garbage collected")]
fn freezing_below_the_collection_bound_panics() {
    let mut store = Store::default();
    put(&mut store, 2, "a", "1");
    put(&mut store, 3, "a", "2");
    collect_all(&mut store, 3);
    store.freeze(Revision(2));
}

/// `frozen_at_5` after its checkpoint.
fn checkpointed_at_5() -> Store {
    let mut store = frozen_at_5();
    let frozen = store.frozen().remove(0);
    let checkpoint = Checkpoints::default().build(Revision(5), &[&*frozen], Revision::ZERO);
    assert!(Arc::ptr_eq(&store.swap(checkpoint).layers[0], &frozen));
    assert!(store.frozen().is_empty());
    store
}

#[test]
fn a_checkpoint_does_not_change_read_results() {
    let (before, mut after) = (frozen_at_5(), checkpointed_at_5());
    assert_eq!(after.versions(), 3, "the others moved to the checkpoint");
    let all = KeyRange::all();
    for at in 2..9 {
        assert_eq!(scan(&after, &all, Some(at)), scan(&before, &all, Some(at)));
        assert_eq!(history(&after, &all, at, 9), history(&before, &all, at, 9));
    }
    assert_eq!(put(&mut after, 9, "b", "2"), (9, 1));
    assert_eq!(put(&mut after, 10, "c", "2"), (10, 1));
    collect_all(&mut after, 8);
    assert_eq!(scan(&after, &all, None), "a=3 2/7/3, b=2 9/9/1, c=2 10/10/1");
    assert_eq!(scan(&after, &all, Some(8)), "a=3 2/7/3");
}

#[test]
fn a_store_reads_only_owned_keys_from_the_checkpoint() {
    let mut store = checkpointed_at_5();
    store.own(vec![range("b", "c"), range("c", "d")]);
    store.drop_above(Revision(5));
    assert_eq!(scan(&store, &KeyRange::all(), Some(4)), "b=1 3/3/1, c=1 4/4/1");
    assert_eq!(scan(&store, &KeyRange::all(), None), "b=1 3/3/1");
    assert_eq!(store.latest(b"a"), None);
    assert_eq!(history(&store, &KeyRange::all(), 1, 5), "b=1 3/3/1, c=1 4/4/1, -c 5");
    store.own(Vec::new());
    assert_eq!(scan(&store, &KeyRange::all(), None), "");
    assert_eq!(store.bytes_in_use(), 0);
}

#[test]
fn a_prefix_is_recounted_after_a_range_move() {
    let (mut from, mut to) = (frozen_at_5(), empty_frozen_at(5));
    let mut table = Table::default();
    table.apply(&[Limit { kind: Kind::Keys.into(), max: 10, ..Limit::default() }]);
    let tenants = Tenants::new(&table, &MeterTable::default(), []);
    to.set_tenants(&tenants);
    assert!(!to.count_prefixes(usize::MAX));
    hand_over(&mut from, &mut to, &range("a", "b"));
    assert!(!to.count_prefixes(usize::MAX));
    assert_eq!(tenants.report()[0].used, 1);
}

#[test]
fn the_usage_of_a_prefix_is_unknown_after_a_start_and_after_a_rollback() {
    let mut table = Table::default();
    table.apply(&[Limit { kind: Kind::Keys.into(), max: 10, ..Limit::default() }]);
    let tenants = Tenants::new(&table, &MeterTable::default(), []);
    let meter = &tenants.get(b"").expect("it has a limit").meters[Kind::Keys];
    let mut store = Store::default();
    store.put((Revision(2), 0), b"a", b"", LeaseId::NONE);
    store.set_tenants(&tenants);
    assert!(!meter.is_known());
    store.put((Revision(3), 0), b"b", b"", LeaseId::NONE);
    assert!(!store.count_prefixes(usize::MAX));
    assert_eq!((meter.is_known(), meter.used()), (true, 2));
    store.drop_above(Revision(2));
    assert!(!meter.is_known());
    assert!(!store.count_prefixes(usize::MAX));
    assert_eq!((meter.is_known(), meter.used()), (true, 1));
}

#[test]
fn swap_returns_the_replaced_layers() {
    let mut store = checkpointed_at_5();
    let before = Arc::downgrade(store.checkpoint().expect("a checkpoint"));
    store.freeze(Revision(5));
    let frozen = store.frozen().remove(0);
    let checkpoint = Checkpoints::default().build(Revision(5), &[&*frozen], Revision::ZERO);
    let replaced = store.swap(checkpoint);
    assert!(Arc::ptr_eq(&replaced.layers[0], &frozen));
    assert_eq!(before.strong_count(), 1, "the caller holds the last reference");
    drop(replaced);
    assert_eq!(before.strong_count(), 0);
}

/// Moves `keys` from a store that has all keys to one that has none.
fn hand_over(from: &mut Store, to: &mut Store, keys: &KeyRange) {
    to.import(from.export(keys, from.highest()));
    from.own(KeyRange::all().without(keys).collect());
    to.own(vec![keys.clone()]);
}

fn empty_frozen_at(at: i64) -> Store {
    let mut store = Store::default();
    store.freeze(Revision(at));
    store
}

#[test]
fn versions_move_by_reference() {
    let (mut from, mut to, all) = (frozen_at_5(), empty_frozen_at(5), KeyRange::all());
    hand_over(&mut from, &mut to, &range("b", "c"));
    assert_eq!(history(&from, &all, 1, 9), "a=1 2/2/1, c=1 4/4/1, -c 5, a=2 2/6/2, a=3 2/7/3");
    assert_eq!(history(&to, &all, 1, 9), "b=1 3/3/1, -b 8");
    assert_eq!((from.versions(), to.versions()), (7, 0), "nothing was copied");
    put(&mut to, 9, "b", "2");
    put(&mut from, 10, "a", "4");
    from.import(to.export(&range("b", "c"), Revision(10)));
    from.own(vec![all.clone()]);
    assert_eq!(history(&from, &all, 7, 10), "a=3 2/7/3, -b 8, b=2 9/9/1, a=4 2/10/4");
    assert_eq!(from.sealed.len(), 3, "a layer that returns is read once");
}

#[test]
fn swap_returns_the_layers_of_other_stores() {
    let (mut from, mut to) = (frozen_at_5(), empty_frozen_at(5));
    hand_over(&mut from, &mut to, &range("b", "c"));
    let layer = Arc::downgrade(&from.frozen()[0]);
    let checkpoint =
        Checkpoints::default().build(Revision(5), &[&*from.frozen()[0]], Revision::ZERO);
    drop(from.swap(Arc::clone(&checkpoint)));
    let replaced = to.swap(checkpoint);
    assert_eq!(layer.strong_count(), 1, "the caller holds the last reference");
    drop(replaced);
    assert_eq!(layer.strong_count(), 0);
}

#[test]
fn garbage_in_the_frozen_layer_of_another_store_does_not_count_as_in_use() {
    let (mut from, mut to) = (Store::default(), empty_frozen_at(2));
    from.put((Revision(2), 0), b"a", &[0; 999], NONE);
    from.freeze(Revision(2));
    hand_over(&mut from, &mut to, &KeyRange::all());
    assert_eq!(from.bytes_in_use() + to.bytes_in_use(), 1_000);
    delete(&mut to, 3, "a");
    collect_all(&mut to, 3);
    assert_eq!(from.bytes_in_use() + to.bytes_in_use(), 1, "the tombstone");
}

#[test]
fn garbage_that_a_move_has_sealed_stops_counting_as_in_use_without_a_checkpoint() {
    let mut from = Store::default();
    from.put((Revision(2), 0), b"a", &[0; 9_999], NONE);
    from.freeze(Revision(2));
    from.swap(Checkpoints::default().build(Revision(2), &[&*from.frozen()[0]], Revision::ZERO));
    from.put((Revision(3), 0), b"a", &[0; 999], NONE);
    from.put((Revision(4), 0), b"a", &[0; 99], NONE);
    from.put((Revision(5), 0), b"b", &[0; 9], NONE);
    delete(&mut from, 6, "b");
    let elsewhere = KeyRange { start: b"x".to_vec(), end: None };
    put(&mut from, 7, "x", "");
    assert!(!from.export(&elsewhere, Revision(7)).is_empty());
    for (revision, bytes) in [(2, 11_112), (3, 1_112), (4, 112), (5, 112), (7, 101), (7, 101)] {
        collect_all(&mut from, revision);
        assert_eq!(from.bytes_in_use(), bytes, "compacted at {revision}");
    }
    delete(&mut from, 8, "a");
    collect_all(&mut from, 8);
    assert_eq!(from.bytes_in_use(), 2, "x, and the tombstone of a");
}

#[test]
fn a_store_stops_consulting_a_layer_whose_keys_have_moved_on() {
    let (mut first, mut second) = (Store::default(), Store::default());
    put(&mut first, 2, "a", "1");
    second.import(first.export(&KeyRange::all(), Revision(2)));
    first.own(Vec::new());
    assert_eq!([first.sealed_count(), second.sealed_count()], [1, 1]);
    first.import(second.export(&KeyRange::all(), Revision(2)));
    first.own(vec![KeyRange::all()]);
    second.own(Vec::new());
    assert_eq!([first.sealed_count(), second.sealed_count()], [1, 0]);
    assert!(first.latest(b"a").is_some());
}

#[test]
fn a_hash_step_skips_a_bounded_number_of_moved_versions() {
    let (mut from, mut to) = (Store::default(), empty_frozen_at(100));
    for at in 2..=100 {
        put(&mut from, at, if at < 99 { "b" } else { ["c", "a"][at as usize % 2] }, "1");
    }
    from.freeze(Revision(100));
    hand_over(&mut from, &mut to, &range("b", "c"));
    let mut walk = HashWalk::new(Revision(100), Revision(100), Revision::ZERO);
    from.digest_inputs(&mut walk, 10, &mut |id, _| panic!("{id:?} has moved"));
    assert_eq!(walk.next(), (Revision(12), 0));
}

#[test]
#[should_panic(expected = "must be frozen at the same revision")]
fn a_move_from_a_frozen_to_an_unfrozen_store_panics() {
    hand_over(&mut frozen_at_5(), &mut Store::default(), &range("b", "c"));
}

#[test]
fn garbage_in_the_checkpoint_is_measured_whatever_the_sizes_of_its_versions() {
    for seed in 0..40 {
        let mut random = cored_random::Random::new(seed);
        let mut store = Store::default();
        // Each has the key, the revision, and the value's size unless it is a tombstone.
        let mut versions: Vec<(u8, i64, Option<usize>)> = Vec::new();
        for at in 2..100 {
            for sub in 0..1 + random.below(3) as u32 {
                // The first key has large values, and enough of them for overflow blocks.
                let key = if random.percent(40) { 0 } else { random.below(30) as u8 };
                let is_live =
                    versions.iter().rfind(|it| it.0 == key).is_some_and(|it| it.2.is_some());
                if is_live && random.percent(20) {
                    store.delete((Revision(at), sub), &[key]);
                    versions.push((key, at, None));
                } else {
                    let len = random.index(if key == 0 { 5000 } else { 20 });
                    store.put((Revision(at), sub), &[key], &vec![0; len], NONE);
                    versions.push((key, at, Some(len)));
                }
            }
        }
        store.freeze(Revision(99));
        let frozen = store.frozen().remove(0);
        let mut checkpoints = Checkpoints::of([300, 1 << 20][seed as usize % 2]);
        store.swap(checkpoints.build(Revision(99), &[&*frozen], Revision::ZERO));
        let mut bound = 0;
        while bound < 100 {
            // A compaction can overtake the measurement for the one before it.
            bound += 1 + random.below(5) as i64;
            store.compact(Revision(bound));
            store.collect(Revision(bound), 1 + random.index(20));
            bound += random.below(3) as i64;
            collect_all(&mut store, bound);
            let kept = versions.iter().enumerate().filter(|(index, (key, at, len))| {
                let next = versions[index + 1..].iter().find(|it| it.0 == *key);
                *at >= bound || len.is_some() && next.is_none_or(|next| next.1 > bound)
            });
            let bytes: usize = kept.map(|(_, (.., len))| 1 + len.unwrap_or(0)).sum();
            assert_eq!(store.bytes_in_use(), bytes as i64, "seed {seed}, compacted at {bound}");
        }
    }
}

#[test]
fn garbage_in_the_checkpoint_does_not_count_as_in_use() {
    let mut store = Store::default();
    for at in 2..12 {
        store.put((Revision(at), 0), b"a", &[0; 99], NONE);
        store.put((Revision(at), 1), b"b", &[0; 99], NONE);
    }
    store.freeze(Revision(11));
    let frozen = store.frozen().remove(0);
    store.swap(Checkpoints::default().build(Revision(11), &[&*frozen], Revision::ZERO));
    assert_eq!(store.bytes_in_use(), 2_000);
    collect_all(&mut store, 11);
    assert_eq!(store.bytes_in_use(), 200);
    delete(&mut store, 12, "a");
    assert_eq!(store.bytes_in_use(), 201);
    collect_all(&mut store, 12);
    assert_eq!(store.bytes_in_use(), 101);
}

#[test]
fn highest_covers_keys_acquired_through_the_checkpoint() {
    let mut other = Store::default();
    for at in 2..12 {
        other.put((Revision(at), 0), b"a", b"", NONE);
    }
    other.freeze(Revision(11));
    let frozen = other.frozen().remove(0);
    let mut store = Store::default();
    store.own(Vec::new());
    store.freeze(Revision(11));
    store.swap(Checkpoints::default().build(Revision(11), &[&*frozen], Revision::ZERO));
    store.own(vec![KeyRange::all()]);
    assert_eq!(store.highest(), Revision(11), "a watcher gets all events up to here");
}

/// Each letter is a layer: the checkpoint, the frozen one or the active one.
#[test]
fn the_first_item_of_a_queue_is_found_without_visiting_the_deleted_ones() {
    const ITEMS: i64 = 20_000;
    let item = |n: i64| format!("q/{n:06}");
    for (put_in, deleted_in) in ["cc", "cf", "ca", "ff", "fa", "aa"].map(|it| it.split_at(1)) {
        let mut store = Store::default();
        let mut checkpoints = Checkpoints::of(4096);
        let mut revision = 1;
        let mut next = || {
            revision += 1;
            revision
        };
        for layer in ["c", "f", "a"] {
            for n in (0..ITEMS).filter(|_| layer == put_in) {
                put(&mut store, next(), &item(n), "v");
            }
            for n in (0..ITEMS - 10).filter(|_| layer == deleted_in) {
                delete(&mut store, next(), &item(n));
            }
            let highest = next();
            put(&mut store, highest, "z", layer);
            match layer {
                "c" => {
                    store.freeze(Revision(highest));
                    let frozen = store.frozen().remove(0);
                    store.swap(checkpoints.build(Revision(highest), &[&*frozen], Revision::ZERO));
                }
                "f" => store.freeze(Revision(highest)),
                _ => {}
            }
        }
        // A write in flight is above the revision that clients read.
        let at = store.highest();
        delete(&mut store, next(), &item(ITEMS - 10));
        for (at, expected) in [(at, ITEMS - 10), (Revision::MAX, ITEMS - 9)] {
            let mut first = None;
            store.scan_some(&range("q/", "q0"), at, 2000, &mut |version| {
                first = Some(version.key.to_vec());
                false
            });
            assert_eq!(
                first,
                Some(item(expected).into()),
                "put in {put_in}, deleted in {deleted_in}"
            );
        }
    }
}
