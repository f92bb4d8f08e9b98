//! Checkpoint triggers, and write throttling during a build.

use super::*;

/// A node that checkpoints once new versions use 2,000 bytes of memory, regardless of log size.
/// Each put in `fill` uses 215 bytes.
fn small() -> Node {
    let mut node = two();
    measure(&mut node, Memory::ample(2000));
    node
}

fn measure(node: &mut Node, memory: Memory) {
    node.turn(0, vec![Input::Memory(memory)]);
    node.settle();
}

fn put(node: &mut Node) -> Result<(), Error> {
    let put = pb::PutRequest { key: "key".into(), ..Default::default() };
    node.call(1, Request::Put(put)).map(drop)
}

fn fill(node: &mut Node, puts: usize) {
    for n in 0..puts {
        node.put(n % 2, &format!("key{n}"), &"v".repeat(100));
    }
    // The cores report their usage once a second, and the coordinator checks it on the next tick.
    node.tick(1000);
    node.tick(1000);
}

/// A node with a build in progress, whose clients are throttled for the next second.
fn limited() -> Node {
    let mut node = small();
    fill(&mut node, 15);
    fill(&mut node, 20);
    node.put(0, "large", &"v".repeat(300_000));
    node
}

#[test]
fn small_values_are_charged_by_the_memory_of_their_versions() {
    let mut node = small();
    fill(&mut node, 5);
    assert!(node.build.is_none());
    fill(&mut node, 10);
    assert_eq!(node.build.map(|build| build.at.revision), Some(Revision(16)));
}

#[test]
fn checkpoints_come_earlier_when_memory_is_short() {
    let mut node = two();
    measure(&mut node, Memory::ample(8000));
    fill(&mut node, 10);
    assert!(node.build.is_none());
    measure(&mut node, Memory { is_short: true, ..Memory::ample(8000) });
    node.tick(100);
    assert!(node.build.is_some());
}

#[test]
fn writes_are_throttled_while_memory_is_short_even_without_a_build() {
    let mut node = two();
    let ample = Memory::ample(u64::MAX);
    measure(&mut node, Memory { is_short: true, ..ample });
    measure(&mut node, ample);
    let changes = node.log_events.iter().filter_map(|event| match event {
        LogEvent::Decision(Decision::Backpressure { on }) => Some(*on),
        _ => None,
    });
    assert_eq!(changes.collect::<Vec<_>>(), [true, false]);
}

#[test]
fn a_shortage_of_memory_raises_no_alarm() {
    let mut node = two();
    measure(&mut node, Memory { is_short: true, ..Memory::ample(u64::MAX) });
    (0..50).for_each(|_| node.tick(100));
    assert_eq!(put(&mut node), Ok(()));
}

#[test]
fn leases_and_their_keys_are_stored_data() {
    let mut node = two();
    measure(&mut node, Memory { stored_bytes_max: 1000, ..Memory::ample(u64::MAX) });
    let lease = 7;
    node.call(0, Request::LeaseGrant { id: LeaseId(lease), ttl_s: 100, user: None })
        .expect("a lease");
    for n in 0..8 {
        let put = pb::PutRequest { key: format!("key{n}").into(), lease, ..Default::default() };
        node.call(0, Request::Put(put)).expect("there is room");
    }
    fill(&mut node, 0);
    assert_eq!(put(&mut node), Err(Error::NoSpace));
    node.call(0, Request::LeaseRevoke { id: LeaseId(lease), forbidden: Arc::default() })
        .expect("allowed");
    fill(&mut node, 0);
    assert_eq!(put(&mut node), Ok(()));
}

/// A node whose new versions have overflowed their budget during a build.
fn overflowing() -> Node {
    let mut node = two();
    measure(&mut node, Memory { stored_bytes_max: 100_000, ..Memory::ample(2000) });
    node.put(0, "large", &"v".repeat(70_000));
    fill(&mut node, 0);
    assert!(node.build.is_some());
    node
}

#[test]
fn writes_wait_while_the_new_versions_overflow() {
    let mut node = overflowing();
    let waits = node.send(0, large_put("a"));
    (0..40).for_each(|_| node.tick(100));
    assert!(!node.replies.contains_key(&waits));
    node.finish_build();
    assert!(node.replies.remove(&waits).expect("a reply").is_ok());
}

#[test]
fn a_member_whose_checkpoints_fail_is_full_before_it_could_not_start() {
    let mut node = overflowing();
    let build = node.build.take().expect("a build");
    node.turn(0, vec![Input::Built(None)]);
    node.tick(100);
    assert_eq!(put(&mut node), Err(Error::NoSpace));
    node.call(0, delete_all()).expect("deletions are allowed");
    node.turn(0, vec![Input::Built(Some(build_checkpoint(&build)))]);
    node.settle();
    node.tick(100);
    assert_eq!(put(&mut node), Ok(()));
}

#[test]
fn the_index_is_full_until_a_compaction_has_made_room() {
    let mut node = two();
    let index_of = |stored_bytes_max| Memory { stored_bytes_max, ..Memory::ample(2000) };
    measure(&mut node, index_of(2000));
    let is_full = |node: &Node| node.order.usage().memory.is_full();
    fill(&mut node, 5);
    assert!(!is_full(&node) && node.build.is_none());
    fill(&mut node, 30);
    node.finish_build();
    fill(&mut node, 0);
    assert_eq!(put(&mut node), Err(Error::NoSpace));
    assert!(is_full(&node) && node.build.is_none(), "another checkpoint would free nothing");

    // So many keys could otherwise be deleted only in steps.
    measure(&mut node, Memory::ample(2000));
    node.log_events.clear();
    node.call(0, delete_all()).expect("a delete");
    let revision = node.order.watermark().0;
    node.call(0, Request::Compact { revision, physical: false }).expect("compacted");
    // The tombstones remain, and no put could move the revision past them.
    measure(&mut node, index_of(100));
    fill(&mut node, 0);
    node.finish_build();
    node.tick(100);
    assert_eq!(put(&mut node), Ok(()));
    let changes = node.log_events.iter().filter_map(|event| match event {
        LogEvent::OwnMemory { full } => Some(full.is_some()),
        _ => None,
    });
    assert_eq!(changes.collect::<Vec<_>>(), [true, false]);
}

fn delete_all() -> Request {
    let (key, range_end) = ("\0".into(), "\0".into());
    Request::DeleteRange(pb::DeleteRangeRequest { key, range_end, prev_kv: false })
}

#[test]
fn a_range_deletion_waits_for_the_checkpoint_that_frees_memory() {
    let mut node = overflowing();
    let before = node.order.watermark();
    node.send(0, delete_all());
    node.tick(1000);
    assert_eq!(node.order.watermark(), before);
    let (key, range_end) = ("m".into(), "c".into());
    let nothing = Request::DeleteRange(pb::DeleteRangeRequest { key, range_end, prev_kv: false });
    assert_eq!(node.call(0, nothing).map(|reply| reply.revision), Ok(before));
    node.finish_build();
    node.tick(100);
    assert_eq!(node.all(0), "");
}

#[test]
fn a_deletion_is_rejected_only_if_it_could_never_fit() {
    let mut node = two();
    fill(&mut node, 30);
    let memory = |stored_bytes_max| Memory { stored_bytes_max, ..Memory::ample(u64::MAX) };
    measure(&mut node, memory(2000));
    let too_large = cored_store::txn::TxnError::RecordTooLarge;
    assert_eq!(node.call(0, delete_all()).err(), Some(too_large.into()));
    assert_eq!(node.order.usage().memory.deleting_bytes(), 0);

    measure(&mut node, memory(4000));
    // As if a deletion on another core had listed its keys.
    node.order.usage().memory.change_deleting_bytes(0, 2300);
    let waits = node.send(0, delete_all());
    node.turn(0, Vec::new());
    node.order.usage().memory.change_deleting_bytes(2300, 4000);
    node.tick(100);
    assert!(!node.replies.contains_key(&waits));
    node.order.usage().memory.change_deleting_bytes(4000, 0);
    node.tick(100);
    assert!(node.replies.remove(&waits).expect("a reply").is_ok());
    assert_eq!(node.order.usage().memory.deleting_bytes(), 0);
}

#[test]
fn void_records_stay_void_across_restarts() {
    let mut node = two();
    node.put(0, "a", "1");
    let torn = node.log[1].len();
    node.put(0, "x", "2");
    node.put(0, "a", "3");
    assert_eq!(Node::start(2, 2, node.log.clone(), None).all(0), "a=3@4 x=2@3");

    node.log[1].truncate(torn);
    for _ in 0..2 {
        node = node.restart();
        assert_eq!(node.all(0), "a=1@2");
    }
    node.put(0, "x", "4");
    assert_eq!(node.restart().all(0), "a=1@2 x=4@3");
}

#[test]
fn a_build_speeds_up_under_heavy_writes() {
    let mut node = small();
    fill(&mut node, 15);
    assert!(node.build.take().is_some());
    fill(&mut node, 2);
    assert_eq!(node.speedups, 0);
    fill(&mut node, 10);
    assert!(node.speedups > 0);
    // The first checkpoint is still in progress. The next starts when it finishes.
    assert!(node.build.is_none());
}

#[test]
fn a_build_runs_at_full_speed_when_a_client_waits_for_it() {
    let mut node = small();
    node.send(0, Request::Checkpoint);
    node.settle();
    assert!(node.build.take().is_some());
    assert_eq!(std::mem::take(&mut node.speedups), 1);
    // The next client needs another checkpoint, which cannot start until this one finishes.
    node.put(0, "a", "1");
    node.send(0, Request::Checkpoint);
    node.settle();
    assert_eq!(node.speedups, 1);
}

#[test]
fn clients_do_not_wait_for_a_checkpoint_that_fails() {
    let mut node = small();
    let first = node.send(0, Request::Checkpoint);
    node.settle();
    assert!(node.build.take().is_some());
    let second = node.send(0, Request::Checkpoint);
    node.settle();
    node.turn(0, vec![Input::Built(None)]);
    node.settle();
    for id in [first, second] {
        assert!(matches!(node.replies[&id], Ok(Reply { body: ReplyBody::CheckpointFailed, .. })));
    }
}

#[test]
fn writes_are_throttled_when_they_outrun_a_build() {
    let mut node = limited();
    let waits = node.send(0, large_put("a"));
    node.tick(100);
    assert!(!node.replies.contains_key(&waits));
    let delete = pb::DeleteRangeRequest { key: "key0".into(), ..Default::default() };
    node.call(1, Request::DeleteRange(delete)).expect("deletes do not wait");
    assert_eq!(node.range(0, everything()).expect("reads do not wait").count, 20);
    (0..40).for_each(|_| node.tick(100));
    assert!(node.replies.remove(&waits).expect("writes do not stop").is_ok());
}

#[test]
fn throttling_stops_when_no_further_checkpoint_is_due() {
    let mut node = limited();
    let waits = node.send(0, large_put("a"));
    node.settle();
    node.finish_build();
    assert!(!node.replies.contains_key(&waits));
    node.finish_build();
    assert!(node.replies.remove(&waits).expect("a reply").is_ok());
}

#[test]
fn throttling_stops_when_the_build_fails() {
    let mut node = limited();
    let waits = [0, 1].map(|core| node.send(core, large_put("a")));
    node.settle();
    assert!(waits.iter().all(|id| !node.replies.contains_key(id)));
    node.turn(0, vec![Input::Built(None)]);
    node.settle();
    assert!(waits.iter().all(|id| node.replies[id].is_ok()));
}

#[test]
fn shutdown_fails_throttled_requests() {
    let mut node = limited();
    let waits = node.send(1, large_put("a"));
    node.settle();
    (0..2).for_each(|core| node.turn(core, vec![Input::Stop]));
    node.settle();
    assert_eq!(node.replies.remove(&waits).expect("a reply").err(), Some(Error::Stopped));
}

/// More requests are queued than one turn processes, and the coordinator, which is not stopping
/// yet, still limits the writes.
#[test]
fn a_stopping_core_ignores_backpressure() {
    let mut node = limited();
    let waits: Vec<_> = (0..100).map(|_| node.send(1, large_put("a"))).collect();
    node.turn(1, vec![Input::Stop]);
    assert!(waits.iter().any(|id| !node.replies.contains_key(id)));
    node.settle();
    for id in waits {
        assert_eq!(node.replies.remove(&id).expect("a reply").err(), Some(Error::Stopped));
    }
}

fn large_put(key: &str) -> Request {
    let (key, value) = (key.to_owned().into(), vec![7; 5000].into());
    Request::Put(pb::PutRequest { key, value, ..Default::default() })
}

#[test]
fn small_writes_do_not_wait_for_large_ones() {
    let mut node = two();
    measure(&mut node, Memory { is_short: true, ..Memory::ample(u64::MAX) });
    let large: Vec<_> = (0..200).map(|_| node.send(0, large_put("a"))).collect();
    for _ in 0..50 {
        node.tick(10);
        put(&mut node).expect("it does not wait");
    }
    let written = large.iter().filter(|id| node.replies.contains_key(id)).count();
    assert!((20..=26).contains(&written), "{written} large writes have got the rest of the rate");
}

#[test]
fn a_single_member_with_a_long_log_ends_with_a_checkpoint_once_all_cores_stop() {
    let mut node = two();
    node.put(0, "a", "1");
    node.turn(1, vec![Input::Tick { logged_bytes: 1 << 20, busy_us: 0, turns_us: 0 }]);
    node.turn(1, vec![Input::Stop]);
    node.settle();
    assert_eq!(node.builds, 0);
    node.turn(0, vec![Input::Stop]);
    node.settle();
    assert!(node.builds == 1 && !node.engines[0].is_drained());
    node.finish_build();
    assert!(node.engines.iter().all(Engine::is_drained));
}

/// The server reserves this much disk space, so that a full member can still delete its keys.
#[test]
fn new_keys_need_space_for_their_deletion_until_a_checkpoint_has_them() {
    let mut node = two();
    let needed_bytes = |node: &Node| node.engines[0].stats().recovery_bytes;
    node.put(0, "key", "1");
    let first_bytes = needed_bytes(&node);
    node.put(0, "key", "2");
    assert!(first_bytes > 0 && needed_bytes(&node) == first_bytes);
    assert_eq!(node.engines[0].stats().put_bytes, 8);
    node.send(0, Request::Checkpoint);
    node.settle();
    node.finish_build();
    assert_eq!(needed_bytes(&node), 0);
}
