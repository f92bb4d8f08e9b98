//! The memory of the reads of one key. A paused model stands for a leader that waits for its quorum.

use std::time::Duration;

use cored_engine::request::{Error, Request};
use cored_proto::etcdserverpb as pb;
use cored_store::txn::TxnError;
use futures_lite::future::{block_on, poll_once};
use prost::Message as _;

use super::double::{Call, World};
use super::memory::TestMemory;
use crate::Caller;
use crate::request_queue::IN_FLIGHT_MAX;
use crate::shares::memory::{Account, UNCHARGED_BYTES};

const POOL_BYTES: usize = 1 << 20;

fn world_with_value(bytes: usize) -> World {
    let mut world = World::new();
    let put = pb::PutRequest { key: "a".into(), value: vec![7; bytes].into(), ..<_>::default() };
    world.call::<pb::PutResponse>("etcdserverpb.KV/Put", &put).expect("written");
    world
}

fn get() -> pb::RangeRequest {
    pb::RangeRequest { key: "a".into(), ..Default::default() }
}

fn start(world: &mut World, account: &Account, range: &pb::RangeRequest) -> Call {
    let caller = Caller { memory: account.clone(), ..Caller::default() };
    world.start_as(caller, "etcdserverpb.KV/Range", range.encode_to_vec().into())
}

fn response(world: &World, call: &Call) -> pb::RangeResponse {
    let message = world.outcome(call).expect("it has ended").expect("it has succeeded");
    pb::RangeResponse::decode(message).expect("a valid response")
}

/// Takes all memory for responses, also that of local calls.
fn exhaust(memory: &TestMemory) -> impl Sized + use<> {
    let other = memory.account();
    let pools = &other.share().expect("it is limited").accounts;
    [&pools.responses, &pools.local].map(|account| {
        let mut charge = account.charge();
        charge.set(POOL_BYTES);
        charge
    })
}

fn count_slices(world: &World) -> usize {
    world.model.requests.iter().filter(|request| matches!(request, Request::Slice(_))).count()
}

#[test]
fn reads_of_a_small_key_need_no_memory() {
    let mut world = world_with_value(3000);
    let memory = world.memory(POOL_BYTES);
    let _taken = exhaust(&memory);
    let account = memory.account();
    world.model.is_paused = true;
    let calls: Vec<_> = (0..1000).map(|_| start(&mut world, &account, &get())).collect();
    assert_eq!(world.queue.in_flight(), 1000);
    world.model.is_paused = false;
    world.run();
    assert!(calls.iter().all(|call| response(&world, call).kvs[0].value.len() == 3000));
}

#[test]
fn a_larger_row_waits_for_memory_and_is_read_at_the_confirmed_revision() {
    let mut world = world_with_value(40_000);
    let expected: pb::RangeResponse = world.call("etcdserverpb.KV/Range", &get()).expect("a row");
    let memory = world.memory(POOL_BYTES);
    let taken = exhaust(&memory);
    let account = memory.account();
    let call = start(&mut world, &account, &get());
    assert_eq!((world.outcome(&call), count_slices(&world)), (None, 0));
    let put = pb::PutRequest { key: "a".into(), ..Default::default() };
    world.call::<pb::PutResponse>("etcdserverpb.KV/Put", &put).expect("written");
    drop(taken);
    world.run();
    assert_eq!((response(&world, &call), count_slices(&world)), (expected, 1));
}

#[test]
fn a_response_does_not_depend_on_what_was_reserved() {
    let requests = [
        get(),
        pb::RangeRequest { serializable: true, limit: 1, revision: 2, ..get() },
        pb::RangeRequest { min_mod_revision: 2, ..get() },
        pb::RangeRequest { min_mod_revision: 3, ..get() },
        pb::RangeRequest { count_only: true, ..get() },
        pb::RangeRequest { keys_only: true, min_mod_revision: 1, sort_target: 4, ..get() },
    ];
    for bytes in [0, 3950, 3970, 20_000, 60_000, 1_000_000] {
        let mut world = world_with_value(bytes);
        let memory = world.memory(64 << 20);
        for range in &requests {
            let expected = world.call("etcdserverpb.KV/Range", range).expect("a response");
            let call = start(&mut world, &memory.account(), range);
            assert!(response(&world, &call) == expected, "{bytes} bytes, {range:?}");
        }
    }
}

#[test]
fn a_connection_that_reads_larger_rows_takes_the_second_step_once() {
    let mut world = world_with_value(10_000);
    let account = world.memory(POOL_BYTES).account();
    for _ in 0..100 {
        let call = start(&mut world, &account, &get());
        assert_eq!(response(&world, &call).count, 1);
    }
    assert_eq!(count_slices(&world), 1);
}

#[test]
fn a_read_whose_pin_is_revoked_starts_again() {
    let mut world = world_with_value(10_000);
    let account = world.memory(POOL_BYTES).account();
    world.model.rejects_slices = Some(Error::Rejected(TxnError::Compacted));
    let call = start(&mut world, &account, &get());
    assert_eq!(response(&world, &call).kvs[0].value.len(), 10_000);
}

#[test]
fn cancelled_reads_count_until_the_engine_has_replied() {
    let mut world = world_with_value(3000);
    let memory = world.memory(POOL_BYTES);
    let _taken = exhaust(&memory);
    let account = memory.account();
    let connection = &account.share().expect("it is limited").accounts.connections;
    // Uses up the connection's share, but for about a hundred rows.
    while connection.may_hold(100 * UNCHARGED_BYTES) {
        connection.change(0, UNCHARGED_BYTES);
    }
    let before_bytes = connection.held();
    world.model.is_paused = true;
    for _ in 0..1000 {
        let call = start(&mut world, &account, &get());
        world.cancel(&call);
    }
    assert!((1..=100).contains(&world.queue.in_flight()), "{}", world.queue.in_flight());
    world.model.is_paused = false;
    world.run();
    assert_eq!((world.queue.in_flight(), connection.held()), (0, before_bytes));
}

#[test]
fn the_reads_of_one_client_leave_room_for_the_calls_of_others() {
    let mut world = world_with_value(1);
    let memory = world.memory(POOL_BYTES);
    world.model.is_paused = true;
    let permit = world.queue.auth().expect("known").permit();
    let submit = |_| world.queue.submit(permit, Request::Range(get()), <_>::default(), None);
    let _earlier: Vec<_> = (0..IN_FLIGHT_MAX / 2).map(submit).collect();
    let account = memory.account();
    let calls: Vec<_> = (0..100).map(|_| start(&mut world, &account, &get())).collect();
    assert!(world.queue.in_flight() < IN_FLIGHT_MAX / 2 + 100);
    assert!(calls.iter().all(|call| world.outcome(call).is_none()), "the rest wait");
}

#[test]
fn unread_rows_that_overtake_other_responses_stay_out_of_the_pool() {
    const LARGER_POOL_BYTES: usize = 4 * POOL_BYTES;
    let mut memory = TestMemory::new(LARGER_POOL_BYTES, Duration::MAX);
    memory.others = None;
    let account = memory.account();
    let mut unread = Vec::new();
    while let Some(held) = block_on(poll_once(account.reserve(40_000))) {
        unread.push(held.start_sending(40_000));
        assert!(account.held_bytes() < LARGER_POOL_BYTES, "after {} rows", unread.len());
    }
    assert!(unread.len() * 40_000 > 2 * LARGER_POOL_BYTES, "some have overtaken");
    assert!(block_on(poll_once(memory.account().reserve(40_000))).is_some());
}
