use std::pin::Pin;
use std::task::{Context, Poll, Waker};

use super::*;
use crate::tests::memory::{CONNECTIONS_BYTES, TestMemory};

const LONG: Duration = Duration::from_secs(3600);

/// The tests count in these units, which are large enough to be charged.
const UNIT: usize = 100_000;

type PendingReservation = Pin<Box<dyn Future<Output = Reservation>>>;

fn memory(units: usize) -> TestMemory {
    TestMemory::new(units * UNIT, LONG)
}

fn reserve(account: &Account, is_local: bool, units: usize) -> PendingReservation {
    let account = account.clone();
    Box::pin(async move { account.reserve_for(is_local, units * UNIT).await })
}

fn poll(pending: &mut PendingReservation) -> Option<Reservation> {
    match pending.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(held) => Some(held),
        Poll::Pending => None,
    }
}

fn must_wait(account: &Account, units: usize) -> PendingReservation {
    let mut pending = reserve(account, false, units);
    assert!(poll(&mut pending).is_none(), "it waits");
    pending
}

fn must_reserve(account: &Account, units: usize) -> Reservation {
    poll(&mut reserve(account, false, units)).expect("memory is available")
}

/// A response can be larger than its reservation.
fn must_send(account: &Account, units: usize) -> Reservation {
    must_reserve(account, 1).start_sending(units * UNIT)
}

impl TestMemory {
    fn granted(&self, pending: &mut PendingReservation) -> Option<Reservation> {
        self.serve();
        poll(pending)
    }

    fn held_units(&self) -> usize {
        self.memory.0.shares.pools.responses.held() / UNIT
    }

    /// Checks for stalls as if this many timeouts had passed. Returns whether `account` is closed.
    fn closes_after(&self, timeouts: u32, account: &Account) -> bool {
        self.memory.0.check_stalls(Instant::now() + timeouts * LONG);
        account.poll_stalled(&Context::from_waker(Waker::noop())).is_ready()
    }
}

#[test]
fn a_renewal_does_not_wait_for_the_memory_that_others_hold() {
    let mut memory = memory(800);
    memory.others = None;
    let hog = memory.account();
    let holder = hog.0.as_ref().expect("it is limited");
    let _unread = [Class::Response, Class::Local].map(|class| holder.charge(class, 800 * UNIT));
    let account = memory.account();
    assert!(poll(&mut reserve(&account, true, 10)).is_none(), "the pool is exhausted");
    let mut renewal: PendingReservation =
        Box::pin(async move { account.reserve_for_renewal(10 * UNIT).await });
    assert!(poll(&mut renewal).is_some());
}

#[test]
fn nobody_holds_more_than_twice_what_is_left_for_others() {
    let memory = memory(100);
    let (one, other) = (memory.account(), memory.account());
    let mut first: Vec<Reservation> = (0..7).map(|_| must_reserve(&one, 9)).collect();
    first.push(must_reserve(&one, 9));
    let mut more = must_wait(&one, 9);
    let _theirs = must_reserve(&other, 20);
    drop(first.pop());
    assert!(memory.granted(&mut more).is_none(), "another connection now holds memory too");
    first.truncate(3);
    let _more = memory.granted(&mut more).expect("granted");
    assert_eq!(memory.held_units(), 56);
}

#[test]
fn many_saturated_connections_leave_room_for_a_new_one() {
    let memory = memory(1000);
    let mut held = Vec::new();
    for _ in 0..5 {
        let account = memory.account();
        while let Some(more) = poll(&mut reserve(&account, false, 1)) {
            held.push(more);
        }
    }
    drop(must_reserve(&memory.account(), 50));
}

#[test]
fn the_calls_of_a_connection_are_served_in_order_and_leave_nothing_behind() {
    let memory = memory(100);
    let (one, other) = (memory.account(), memory.account());
    let all = must_send(&one, 100);
    let (mut first, gone, mut third) =
        (must_wait(&other, 50), must_wait(&other, 30), must_wait(&other, 10));
    let all = all.start_sending(60 * UNIT);
    drop(gone);
    assert!(memory.granted(&mut third).is_none(), "it came last");
    let held = poll(&mut first).expect("an owner that holds nothing may exceed the pool");
    drop(held);
    let last = memory.granted(&mut third).expect("granted");
    drop((last, all));
    memory.serve();
    assert_eq!(memory.held_units(), 0);
    assert!(memory.memory.0.queue.is_empty());
}

#[test]
fn small_calls_do_not_starve_a_large_one_of_their_owner() {
    let memory = memory(100);
    let _theirs = must_send(&memory.account(), 50);
    let [small, large] = [(); 2].map(|()| memory.memory.account(None));
    let running = must_reserve(&small, 10);
    let mut waits = must_wait(&large, 50);
    let mut next = must_wait(&small, 1);
    assert!(memory.granted(&mut next).is_none());
    drop(running);
    assert!(memory.granted(&mut waits).is_some());
}

#[test]
fn the_waiting_connections_of_one_owner_delay_no_other_owner() {
    let memory = memory(1000);
    let (mut held, mut waiting) = (Vec::new(), Vec::new());
    for _ in 0..300 {
        let mut pending = reserve(&memory.memory.account(None), false, 50);
        match poll(&mut pending) {
            Some(reserved) => held.push(reserved),
            None => waiting.push(pending),
        }
    }
    assert_eq!(held.len(), 15);
    let other = memory.account();
    let first = must_reserve(&other, 200);
    let mut second = must_wait(&other, 200);
    drop(first);
    assert!(memory.granted(&mut second).is_some());
}

#[test]
fn a_connection_that_has_its_share_delays_no_other_of_its_owner() {
    let memory = memory(100);
    let [full, other] = [(); 2].map(|()| memory.memory.account(None));
    let _held = must_send(&full, 68);
    let _waits = must_wait(&full, 1);
    assert!(memory.granted(&mut must_wait(&other, 1)).is_some());
}

#[test]
fn local_calls_have_memory_of_their_own() {
    let memory = memory(1600);
    let account = memory.account();
    let blocked = must_send(&account, 1600);
    let _waits = must_wait(&account, 1);
    let first = poll(&mut reserve(&account, true, 100)).expect("its own memory");
    let _second = poll(&mut reserve(&account, true, 100)).expect("its own memory");
    let mut third = reserve(&account, true, 100);
    assert!(poll(&mut third).is_none(), "that is bounded");
    drop(first);
    let _third = memory.granted(&mut third).expect("its own memory");
    let mut fourth = reserve(&account, true, 100);
    assert!(poll(&mut fourth).is_none());
    drop(blocked);
    assert!(memory.granted(&mut fourth).is_some(), "memory for responses");
}

#[test]
fn small_responses_never_wait() {
    let memory = memory(100);
    let account = memory.account();
    let _all = must_send(&account, 100);
    let _waits = must_wait(&account, 1);
    let small = std::pin::pin!(account.reserve(UNCHARGED_BYTES));
    assert!(small.poll(&mut Context::from_waker(Waker::noop())).is_ready());
}

#[test]
fn a_response_leaves_the_pool_if_its_connection_can_spare_the_memory() {
    let mut memory = memory(100);
    let account = memory.account();
    let mut chunk = must_reserve(&account, 10);
    chunk.start_sending_chunk(CHUNK_BYTES_MIN);
    let _kept = must_send(&account, 10);
    assert_eq!(memory.memory.0.shares.pools.responses.held(), 10 * UNIT);
    memory.others = None;
    let account = memory.account();
    let _unread: Vec<Reservation> = (0..10).map(|_| must_send(&account, 10)).collect();
    assert_eq!(memory.held_units(), 10);
    let connection = &account.share().expect("limited").accounts.connections;
    assert_eq!(connection.held(), 100 * UNIT);
    let _more = must_send(&account, 10);
    assert_eq!(memory.held_units(), 20, "a connection keeps no more than the pool could");
}

#[test]
fn a_connection_cannot_hold_more_than_its_share_while_its_calls_wait() {
    let mut memory = memory(100);
    memory.others = None;
    let (one, other) = (memory.account(), memory.account());
    let most = one.hold_request(CONNECTIONS_BYTES / 3 * 2).expect("free");
    assert!(one.hold_request(UNCHARGED_BYTES + 1).is_err() && one.hold_request(1).is_ok());
    assert!(other.hold_request(CONNECTIONS_BYTES / 5).is_ok());
    drop(most);
    assert!(one.hold_request(UNCHARGED_BYTES + 1).is_ok());
}

#[test]
fn a_small_client_is_not_rejected_because_others_fill_the_budget_for_connections() {
    let mut memory = memory(100);
    memory.others.as_mut().expect("it is new").set(CONNECTIONS_BYTES);
    let account = memory.memory.account(Some(([10, 0, 0, 1], 1).into()));
    let _held = account.hold_request(3 << 20).expect("below a 64th");
    assert!(account.hold_request(2 << 20).is_err());
}

#[test]
fn a_stalled_connection_is_closed_once_another_starves() {
    let memory = memory(100);
    let (stalled, reading, building) = (memory.account(), memory.account(), memory.account());
    let _reserved = must_reserve(&building, 10);
    let read = must_send(&reading, 20);
    let _unread = must_send(&stalled, 70);
    let _own = must_wait(&stalled, 20);
    assert!(!memory.closes_after(2, &stalled), "it only waits for itself");
    let _starves = must_wait(&memory.account(), 1);
    read.received(6 * UNIT);
    assert!(memory.closes_after(4, &stalled));
    assert!(!memory.closes_after(4, &reading) && !memory.closes_after(4, &building));
    read.received(4 * UNIT);
    assert!(memory.closes_after(6, &reading), "that is less than a quarter");
}

#[test]
fn a_backup_may_stall_for_longer_even_if_others_starve() {
    let memory = memory(100);
    let account = memory.account();
    let backup = must_reserve(&account, 0).start_sending_backup();
    let _all = must_send(&memory.account(), 100);
    let _starves = must_wait(&memory.account(), 1);
    assert!(!memory.closes_after(59, &account));
    backup.received(1);
    assert!(!memory.closes_after(100, &account) && !memory.closes_after(159, &account));
    assert!(memory.closes_after(161, &account));
}

#[test]
fn a_pause_of_the_process_is_no_stall_of_a_client() {
    let memory = memory(100);
    let account = memory.account();
    let _unread = must_send(&account, 100);
    let _starves = must_wait(&memory.account(), 1);
    let due = Instant::now() + LONG / 8;
    memory.memory.0.skip_pause(due, due + 10 * LONG);
    assert!(!memory.closes_after(10, &account));
    assert!(memory.closes_after(12, &account));
}

#[test]
fn a_call_that_waits_for_memory_has_reached_a_limit() {
    let memory = memory(100);
    let _all = must_send(&memory.account(), 100);
    let before = cored_metrics::ClientLimit::Memory.reached_count();
    let _waits = must_wait(&memory.account(), 1);
    assert!(cored_metrics::ClientLimit::Memory.reached_count() > before);
}

#[test]
fn the_input_of_streams_exceeds_the_share_only_by_a_fixed_amount() {
    let memory = memory(100);
    let account = memory.memory.account(None);
    let mut watchers = Vec::new();
    while let Ok(held) = account.hold_request(UNIT) {
        watchers.push(held);
    }
    let input = account.hold_stream_input(10 * UNIT).expect("it exceeds the share");
    let more: Vec<_> = std::iter::from_fn(|| account.hold_stream_input(UNIT).ok()).collect();
    assert_eq!(more.len(), 10);
    drop((input, more));
    assert!(account.hold_stream_input(20 * UNIT).is_ok());
}
