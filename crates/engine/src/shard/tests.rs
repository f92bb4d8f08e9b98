use std::sync::Arc;

use bytes::Bytes;
use cored_proto::etcdserverpb as pb;
use cored_random::Random;
use cored_store::lease::Table;
use cored_store::limits::Limits;
use cored_store::mvcc::build::{Build, MemorySink};
use cored_store::mvcc::checkpoint::{Checkpoint, CheckpointFile, CheckpointLoader, ValueSettings};
use cored_store::redo::{ChangeRef, Reader, RecordRef};
use cored_store::txn::reads::TxnReads;
use cored_store::txn::{self, Footprint, TxnError};
use cored_store::types::{KeyRange, LeaseId, Revision};
use cored_store::work::Meter;
use pb::request_op::Request as Op;

use super::{Context, Coverage, OutgoingEvents, Shard};
use crate::request::{ReadLimits, ReplyBody};

/// Runs a transaction at revision 2.
fn txn(shard: &mut Shard, ops: [Op; 2]) {
    let mut leases = Table::default();
    leases.grant(LeaseId(1), 60);
    let success = ops.map(|op| pb::RequestOp { request: Some(op) }).to_vec();
    let txn = pb::TxnRequest { success, ..Default::default() };
    let context = Context {
        allowance: cored_store::txn::Allowance::NONE,
        leases: &leases,
        usage: &Default::default(),
        compacted: Revision::ZERO,
        current: Revision::FIRST,
    };
    let (mut batch, mut outgoing) = (Vec::new(), OutgoingEvents::default());
    let outcome = shard.txn(&txn, context, &mut || Revision(2).into(), &mut batch, &mut outgoing);
    assert_eq!(
        outcome.expect("etcd accepts this too").expect("no value is missing").at,
        Some(Revision(2).into())
    );
}

fn put_leased() -> Op {
    Op::RequestPut(pb::PutRequest { key: "x".into(), lease: 1, ..Default::default() })
}

/// A range_end of `\0` means "all keys from here". The check for duplicate writes ignores it, as in
/// etcd.
fn delete_from_x() -> Op {
    let (key, range_end) = ("x".into(), Bytes::from_static(b"\0"));
    Op::RequestDeleteRange(pb::DeleteRangeRequest { key, range_end, ..Default::default() })
}

#[test]
fn a_key_put_then_deleted_in_one_transaction_has_no_lease() {
    let mut shard = Shard::new(Limits::SMALL);
    txn(&mut shard, [put_leased(), delete_from_x()]);
    assert_eq!(shard.store().latest(b"x").map(|version| version.modified), None);
    assert!(shard.keys_of(LeaseId(1)).is_empty(), "a revocation would delete the next x");
}

#[test]
fn a_key_deleted_then_put_in_one_transaction_keeps_its_lease() {
    let mut shard = Shard::new(Limits::SMALL);
    put(&mut shard, 1, "x", 1, 1);
    txn(&mut shard, [delete_from_x(), put_leased()]);
    assert_eq!(shard.store().latest(b"x").map(|version| version.lease), Some(LeaseId(1)));
    assert_eq!(shard.keys_of(LeaseId(1)), ["x"]);
}

/// 3,000 ranges over 100,000 keys would stall a core for minutes, and nesting allows that many in
/// one request.
#[test]
fn repeated_reads_in_a_transaction_are_limited() {
    let mut shard = Shard::new(Limits::SMALL);
    for at in 2..1002 {
        put(&mut shard, at, &format!("key {at}"), 1, 0);
    }
    let (key, range_end) = (Bytes::from_static(b"\0"), Bytes::from_static(b"\0"));
    let compare = pb::Compare {
        key: key.clone(),
        range_end: range_end.clone(),
        result: pb::compare::CompareResult::Greater as i32,
        ..Default::default()
    };
    let range = pb::RangeRequest { key, range_end, min_mod_revision: 9999, ..Default::default() };
    let read = |revision| {
        let range = pb::RangeRequest { revision, ..range.clone() };
        pb::RequestOp { request: Some(Op::RequestRange(range)) }
    };
    let txn = |success| pb::TxnRequest { success, ..Default::default() };
    let nested = |txn| pb::RequestOp { request: Some(Op::RequestTxn(txn)) };
    let made: [&dyn Fn(usize) -> pb::TxnRequest; 3] = [
        &|count| txn(vec![nested(txn(vec![read(0); count]))]),
        // No key existed at this revision, but the scan takes just as long.
        &|count| txn(vec![read(1); count]),
        &|count| pb::TxnRequest { compare: vec![compare.clone(); count], ..txn(Vec::new()) },
    ];
    let leases = Table::default();
    let context = Context {
        allowance: cored_store::txn::Allowance::NONE,
        leases: &leases,
        usage: &Default::default(),
        compacted: Revision::ZERO,
        current: Revision(1001),
    };
    let most = Limits::SMALL.txn_work_keys / 1000;
    for of in made {
        for (count, expected) in [(most / 2, Ok(None)), (most, Err(TxnError::TooMuchWork))] {
            let (mut batch, mut outgoing) = (Vec::new(), OutgoingEvents::default());
            let take = &mut || Revision(1002).into();
            let outcome = shard.txn(&of(count), context, take, &mut batch, &mut outgoing);
            assert_eq!(
                outcome
                    .map(|outcome| outcome.expect("no value is missing").at.map(|at| at.revision)),
                expected.map_err(Into::into)
            );
        }
    }
}

#[test]
fn a_count_at_an_old_revision_is_charged_for_undoing_earlier_deletions() {
    let mut shard = Shard::new(Limits::SMALL);
    put(&mut shard, 2, "a", 1, 0);
    let delete = |n: usize| {
        Op::RequestDeleteRange(pb::DeleteRangeRequest {
            key: n.to_string().into(),
            ..<_>::default()
        })
    };
    let (key, range_end) = ("0".into(), "b".into());
    let count =
        pb::RangeRequest { key, range_end, revision: 2, count_only: true, ..<_>::default() };
    let operations = (0..200).map(delete).chain(vec![Op::RequestRange(count); 200]);
    let success = operations.map(|op| pb::RequestOp { request: Some(op) }).collect();
    let (leases, usage, at) = (&Table::default(), &Default::default(), Revision(2));
    let context = Context {
        allowance: cored_store::txn::Allowance::NONE,
        leases,
        usage,
        compacted: Revision::ZERO,
        current: at,
    };
    let (request, take) =
        (pb::TxnRequest { success, ..Default::default() }, &mut || at.next().into());
    let outcome = shard.txn(&request, context, take, &mut Vec::new(), &mut Default::default());
    assert_eq!(outcome.err(), Some(TxnError::TooMuchWork.into()));
}

#[test]
fn a_scan_is_charged_for_the_length_of_keys_that_are_not_live() {
    let mut shard = Shard::new(Limits::SMALL);
    put(&mut shard, 3, &"k".repeat(100 << 10), 1, 0);
    let meter = Meter::unlimited();
    shard.store().scan_metered(&KeyRange::all(), Some(Revision(2)), &meter, &mut |_| true);
    assert!(meter.used() > 100);
}

/// Each count used to be cut at the long key, with two copies of it.
#[test]
fn the_deletion_of_an_absent_key_adds_no_work_to_later_reads() {
    let mut shard = Shard::new(Limits::SMALL);
    put(&mut shard, 2, "a/k", 1, 0);
    let key = format!("a/m{}", "x".repeat(200_000)).into();
    let delete = Op::RequestDeleteRange(pb::DeleteRangeRequest { key, ..Default::default() });
    let (key, range_end) = ("a/".into(), "a0".into());
    let count = pb::RangeRequest { key, range_end, count_only: true, ..Default::default() };
    let operations = [vec![delete], vec![Op::RequestRange(count); 500]].concat();
    let success = operations.into_iter().map(|op| pb::RequestOp { request: Some(op) }).collect();
    let request = pb::TxnRequest { success, ..Default::default() };
    let footprint = Footprint::of(&request);
    assert_eq!(footprint.ranges, [KeyRange::from_request(b"a/", b"a0")]);
    let mut reads = TxnReads::new(request, footprint.clone(), Limits::SMALL);
    reads.visit_shard(shard.store(), &footprint.ranges);
    assert_eq!(reads.rejection(), None);
}

#[test]
fn a_visit_pauses_after_the_work_of_a_turn() {
    let mut shard = Shard::new(Limits::SMALL);
    (2..1002).for_each(|at| put(&mut shard, at, &format!("key {at}"), 1, 0));
    let (key, range_end) = (Bytes::from_static(b"\0"), Bytes::from_static(b"\0"));
    let result = pb::compare::CompareResult::Greater as i32;
    let compare = vec![pb::Compare { key, range_end, result, ..Default::default() }];
    let request = pb::TxnRequest { compare, ..Default::default() };
    let limits = Limits { turn_work_keys: 100, ..Limits::SMALL };
    let mut reads = TxnReads::new(request.clone(), Footprint::of(&request), limits);
    let is_last = |_: &usize| {
        reads.visit_shard(shard.store(), &[KeyRange::all()]);
        !reads.is_paused()
    };
    assert_eq!((1..100).find(is_last), Some(11));
    assert!(reads.choose_branches() && reads.finish(&Meter::unlimited()).1.succeeded());
}

/// Overlapping deletions, puts within them, and ranges before and after them.
fn random_operation(random: &mut Random) -> Op {
    let mut key = || Bytes::from(vec![b'a' + random.below(16) as u8]);
    let (key, end) = (key(), key());
    let range_end = [Bytes::new(), Bytes::from_static(b"\0"), end][random.index(3)].clone();
    match random.below(3) {
        0 => Op::RequestPut(pb::PutRequest { key, value: "new".into(), ..Default::default() }),
        1 => {
            let prev_kv = random.one_in(3);
            Op::RequestDeleteRange(pb::DeleteRangeRequest { key, range_end, prev_kv })
        }
        _ => {
            let (limit, count_only) = (random.below(3) as i64, random.one_in(3));
            let (sort_order, revision) = (random.below(3) as i32, 9 * random.below(2) as i64);
            let range = pb::RangeRequest { key, range_end, revision, ..Default::default() };
            Op::RequestRange(pb::RangeRequest { limit, count_only, sort_order, ..range })
        }
    }
}

#[test]
fn a_transaction_in_several_turns_has_the_same_writes_and_response_as_in_one() {
    let (leases, at) = (Table::default(), Revision(100));
    let context = Context {
        allowance: cored_store::txn::Allowance::NONE,
        leases: &leases,
        usage: &Default::default(),
        compacted: Revision::ZERO,
        current: at.prev(),
    };
    for seed in 0..3000 {
        let (random, mut shard) = (&mut Random::new(seed), Shard::new(Limits::SMALL));
        for (revision, key) in (2..).zip('a'..='p').filter(|_| !random.one_in(4)) {
            put(&mut shard, revision, &key.to_string(), 1, 0);
        }
        let success = (0..5).map(|_| pb::RequestOp { request: Some(random_operation(random)) });
        let request = pb::TxnRequest { success: success.collect(), ..Default::default() };

        let limits = Limits { turn_work_keys: 1 << random.below(8), ..Limits::SMALL };
        let mut reads = TxnReads::new(request.clone(), Footprint::of(&request), limits);
        for (start, end) in [(&b"\0"[..], &b"h"[..]), (b"h", b"\0")] {
            shard.read_for_txn(&mut reads, &[KeyRange::from_request(start, end)], context);
            while reads.is_paused() {
                shard.read_for_txn(&mut reads, &[], context);
            }
        }
        let (_, plan, mut gathered) = reads.finish(&Meter::unlimited());
        let mut chunked = txn::execute(&mut gathered, &request, &plan, &mut || at);
        txn::fill_headers(&mut chunked.response, at.prev());

        let (mut batch, mut outgoing) = (Vec::new(), OutgoingEvents::default());
        let outcome = shard.txn(&request, context, &mut || at.into(), &mut batch, &mut outgoing);
        let ReplyBody::Txn(response) = outcome.expect("valid").expect("no value is missing").body
        else {
            panic!("a transaction")
        };
        assert_eq!(chunked.response, response, "seed {seed}");
        let writes = match Reader::new(&batch).record().expect("valid") {
            Some(RecordRef::Write { writes, .. }) => writes.collect(),
            _ => Vec::new(),
        };
        assert_eq!(gathered.writes.writes().collect::<Vec<_>>(), writes, "seed {seed}");
    }
}

/// Nested transactions whose compares overlap, repeat, and cross the boundaries of shards.
fn random_conditions(random: &mut Random, depth: usize) -> pb::TxnRequest {
    let mut txn = pb::TxnRequest::default();
    for _ in 0..random.below(3) {
        let mut key = || Bytes::from(vec![b'a' + 2 * random.below(8) as u8]);
        let (key, end) = (key(), key());
        let range_end = [Bytes::new(), Bytes::from_static(b"\0"), end][random.index(3)].clone();
        txn.compare.push(pb::Compare {
            key,
            range_end,
            result: random.below(4) as i32,
            target: pb::compare::CompareTarget::Mod as i32,
            target_union: Some(pb::compare::TargetUnion::ModRevision(6 * random.below(4) as i64)),
        });
    }
    for branch in [&mut txn.success, &mut txn.failure] {
        for _ in 0..random.index(3).min(depth) {
            let request = Some(Op::RequestTxn(random_conditions(random, depth - 1)));
            branch.push(pb::RequestOp { request });
        }
    }
    txn
}

#[test]
fn skipping_compares_does_not_change_the_branches() {
    for seed in 0..3000 {
        let random = &mut Random::new(seed);
        let mut shard = Shard::new(Limits::SMALL);
        for (revision, key) in (2..).zip('a'..='p').filter(|_| !random.one_in(4)) {
            put(&mut shard, revision, &key.to_string(), 1, 0);
        }
        let request = random_conditions(random, 3);
        let limits = Limits { turn_work_keys: 1 << random.below(8), ..Limits::SMALL };
        let mut reads = TxnReads::new(request.clone(), Footprint::of(&request), limits);
        for (start, end) in [(b"\0", b"e"), (b"e", b"j"), (b"j", b"\0")] {
            reads.visit_shard(shard.store(), &[KeyRange::from_request(start, end)]);
            while reads.is_paused() {
                reads.visit_shard(shard.store(), &[]);
            }
        }
        reads.choose_branches();
        let (_, plan, _) = reads.finish(&Meter::unlimited());

        let mut verdicts = txn::Verdicts::default();
        let mut unvisited = vec![&request];
        while let Some(txn) = unvisited.pop() {
            for compare in &txn.compare {
                let keys = KeyRange::from_request(&compare.key, &compare.range_end);
                let verdict = verdicts.of(compare);
                shard.store().scan(&keys, None, &mut |row| verdict.add(compare, &row));
            }
            for op in txn.success.iter().chain(&txn.failure) {
                let Some(Op::RequestTxn(nested)) = &op.request else { unreachable!() };
                unvisited.push(nested);
            }
        }
        assert_eq!(plan, verdicts.choose(&request), "seed {seed}");
    }
}

fn put(shard: &mut Shard, at: i64, key: &str, version: i64, lease: i64) {
    let (create, lease) = (Revision(at + 1 - version), LeaseId(lease));
    let change = ChangeRef::Put { value: b"v", create, version, lease };
    shard.apply_ref((Revision(at), 0), key.as_bytes(), change, &mut OutgoingEvents::default());
}

#[test]
fn the_size_limit_of_a_read_applies_to_all_its_rows_together() {
    let mut shard = Shard::new(Limits::SMALL);
    for at in 2..12 {
        put(&mut shard, at, &format!("key{at}"), 1, 0);
    }
    let mut fits = |bytes| {
        let request = pb::RangeRequest::default();
        let limits = ReadLimits { keys: 100, bytes };
        shard.range(&request, &KeyRange::all(), Revision(11), Coverage::Whole, limits).is_ok()
    };
    assert!(fits(1000));
    assert!(!fits(100));
}

fn to_letter(end: &str) -> KeyRange {
    KeyRange { start: Vec::new(), end: Some(end.as_bytes().to_vec()) }
}

fn from_letter(start: &str) -> KeyRange {
    KeyRange { start: start.as_bytes().to_vec(), end: None }
}

/// A checkpoint at revision 7 with the keys `a` to `f`, every second one with a lease.
fn new_checkpoint() -> Arc<Checkpoint> {
    let mut shard = Shard::new(Limits::SMALL);
    for (at, key) in (2..).zip(["a", "b", "c", "d", "e", "f"]) {
        put(&mut shard, at, key, 1, at % 2 * 9);
    }
    let checkpoint = take_checkpoint(&mut shard, 7);
    assert_eq!(shard.keys_of(LeaseId(9)), ["b", "d", "f"], "a checkpoint keeps leases attached");
    checkpoint
}

fn take_checkpoint(shard: &mut Shard, at: i64) -> Arc<Checkpoint> {
    shard.freeze(Revision(at));
    let frozen = shard.store().frozen().remove(0);
    let mut file = MemorySink::new(1);
    let checkpoint = shard.store().checkpoint().map(|checkpoint| &**checkpoint);
    let settings = ValueSettings::default();
    let contents = Build::new(checkpoint, &[&*frozen], Revision::ZERO, &settings).run(&mut file);
    let file: Arc<dyn CheckpointFile> = Arc::new(file.bytes);
    let loader = CheckpointLoader::new(
        Revision(at),
        contents.expect("one block"),
        (&settings, None),
        &|_| Ok(file.clone()),
    );
    let checkpoint =
        Arc::new(loader.and_then(CheckpointLoader::finish).expect("what was just built"));
    shard.swap(checkpoint.clone());
    checkpoint
}

#[test]
fn a_lease_includes_keys_that_are_only_in_the_checkpoint() {
    let checkpoint = new_checkpoint();
    let mut low = Shard::new(Limits::SMALL);
    let mut high = Shard::new(Limits::SMALL);
    low.begin(vec![to_letter("c")], Some(&checkpoint));
    low.load_leases();
    high.begin(vec![from_letter("c")], Some(&checkpoint));
    high.load_leases();
    assert_eq!(low.keys_of(LeaseId(9)), ["b"], "each shard has its own");
    assert_eq!(high.keys_of(LeaseId(9)), ["d", "f"]);

    // A key gets another lease, one loses its lease, and one gets its first lease.
    put(&mut high, 8, "d", 2, 5);
    put(&mut high, 9, "f", 2, 0);
    put(&mut high, 10, "e", 2, 9);
    assert_eq!(high.keys_of(LeaseId(9)), ["e"]);
    assert_eq!(high.keys_of(LeaseId(5)), ["d"]);
    assert_eq!(high.keys_of_at(LeaseId(9), Revision(10)), ["e"]);
    assert_eq!(high.keys_of_at(LeaseId(9), Revision(8)), ["f"]);
    assert_eq!(high.keys_of_at(LeaseId(9), Revision(7)), ["d", "f"]);

    let outgoing = &mut OutgoingEvents::default();
    high.apply_ref((Revision(11), 0), b"e", ChangeRef::Delete, outgoing);
    assert!(high.keys_of(LeaseId(9)).is_empty());
}

#[test]
fn long_leased_keys_use_the_bytes_of_the_latest_checkpoint() {
    let old = new_checkpoint();
    let mut shard = Shard::new(Limits::SMALL);
    shard.begin(vec![KeyRange::all()], Some(&old));
    shard.load_leases();
    let shared = |shard: &Shard, checkpoint: &Checkpoint| {
        let is_held =
            |key: &&Bytes| checkpoint.held_key(key).is_some_and(|it| it.as_ptr() == key.as_ptr());
        shard.keys_of(LeaseId(9)).iter().filter(is_held).count()
    };
    (8..58).for_each(|at| put(&mut shard, at, &format!("k{at}"), 1, 9));
    assert_eq!(shared(&shard, &old), 3);
    let new = take_checkpoint(&mut shard, 57);
    put(&mut shard, 58, "later", 1, 9);
    while shard.has_index_updates() {
        shard.update_indexes();
    }
    assert_eq!((shared(&shard, &new), shard.keys_of(LeaseId(9)).len()), (53, 54));
    assert_eq!(Arc::strong_count(&old), 1, "its disk space can be freed");
}

#[test]
fn a_range_move_transfers_the_leases_of_checkpointed_keys() {
    let checkpoint = new_checkpoint();
    let (mut from, mut to) = (Shard::new(Limits::SMALL), Shard::new(Limits::SMALL));
    from.begin(vec![KeyRange::all()], Some(&checkpoint));
    from.load_leases();
    to.begin(Vec::new(), Some(&checkpoint));
    to.load_leases();
    put(&mut from, 8, "e", 2, 9);
    let moved = from.export(&from_letter("d"), Revision(8), vec![to_letter("d")]);
    to.import(moved, vec![from_letter("d")]);
    loop {
        assert_eq!(from.keys_of(LeaseId(9)), ["b"]);
        assert_eq!(to.keys_of(LeaseId(9)), ["d", "e", "f"]);
        if !from.has_index_updates() && !to.has_index_updates() {
            break;
        }
        from.update_indexes();
        to.update_indexes();
    }
    let keys = |shard: &Shard| shard.store().count(&KeyRange::all(), None);
    assert_eq!((keys(&from), keys(&to)), (3, 3));
    assert_eq!(to.store().latest(b"e").map(|v| v.version), Some(2));
    assert_eq!(from.store().latest(b"e"), None);
}
