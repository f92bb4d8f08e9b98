use std::pin::Pin;
use std::task::{Context, Poll, Waker};

use super::*;
use crate::tests::memory::TestMemory;

const LONG: Duration = Duration::from_secs(3600);

type PendingReservation = Pin<Box<dyn Future<Output = Reservation>>>;

fn hold(account: &Account, bytes: usize) -> PendingReservation {
    let account = account.clone();
    Box::pin(async move { account.reserve(bytes).await })
}

fn must_wait(account: &Account, bytes: usize) -> PendingReservation {
    let mut pending = hold(account, bytes);
    assert!(poll(&mut pending).is_none(), "it waits");
    pending
}

fn must_reserve(account: &Account, bytes: usize) -> Reservation {
    poll(&mut hold(account, bytes)).expect("memory is available")
}

/// A response can be larger than any reservation.
fn must_send(account: &Account, bytes: usize) -> Reservation {
    must_reserve(account, bytes).start_sending(bytes)
}

fn poll(pending: &mut PendingReservation) -> Option<Reservation> {
    match pending.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(held) => Some(held),
        Poll::Pending => None,
    }
}

#[test]
fn nobody_holds_more_than_twice_what_is_left_for_others() {
    let memory = TestMemory::new(100, LONG);
    let (one, other) = (memory.account(), memory.account());
    let mut first: Vec<Reservation> = (0..6).map(|_| must_reserve(&one, 10)).collect();
    let mut more = must_wait(&one, 10);
    let _theirs = must_reserve(&other, 25);
    // One of the six is released, but another connection now holds memory too.
    drop(first.pop());
    assert!(poll(&mut more).is_none());
    first.truncate(3);
    let more = poll(&mut more).expect("granted");
    assert_eq!(memory.0.0.shares.pools.responses.held(), 65);
    // The response is larger than expected.
    let more = more.start_sending(60);
    assert_eq!(memory.0.0.shares.pools.responses.held(), 115);
    let mut third = must_wait(&memory.account(), 1);
    drop(more);
    assert!(poll(&mut third).is_some());
}

#[test]
fn many_saturated_connections_leave_room_for_a_new_one() {
    let memory = TestMemory::new(1000, LONG);
    let abusive: Vec<Account> = (0..50).map(|_| memory.account()).collect();
    let mut held = Vec::new();
    for account in &abusive {
        while let Some(more) = poll(&mut hold(account, 1)) {
            held.push(more);
        }
    }
    drop(must_reserve(&memory.account(), 50));
}

#[test]
fn requests_are_served_in_order_and_leave_nothing_behind() {
    let memory = TestMemory::new(100, LONG);
    let (one, other) = (memory.account(), memory.account());
    let all = must_send(&one, 100);
    let (mut first, gone, mut third) =
        (must_wait(&other, 50), must_wait(&other, 30), must_wait(&other, 10));
    let all = all.start_sending(60);
    assert!(poll(&mut third).is_none(), "it came last");
    drop(gone);
    let all = all.start_sending(50);
    let held = poll(&mut first).expect("50 are left");
    assert!(poll(&mut third).is_none());
    drop((held, all, first));
    drop(third);
    assert_eq!(memory.0.0.shares.pools.responses.held(), 0);
    assert!(memory.0.0.queue.borrow().is_empty());
    drop(must_reserve(&one, 100));
}

#[test]
fn small_requests_overtake_a_large_one_but_do_not_starve_it() {
    for (timeout, overtakes) in [(LONG, true), (Duration::ZERO, false)] {
        let memory = TestMemory::new(100, timeout);
        let all = must_send(&memory.account(), 100);
        let mut large = must_wait(&memory.account(), 50);
        let mut small = must_wait(&memory.account(), 10);
        let rest = all.start_sending(80);
        assert_eq!(poll(&mut small).is_some(), overtakes);
        drop(rest);
        assert!(poll(&mut large).is_some());
    }
}

#[test]
fn local_reads_have_bounded_extra_memory() {
    let memory = TestMemory::new(1600, LONG);
    let accounts = [memory.account(), memory.account(), memory.account()];
    let blocked = must_send(&accounts[0], 1600);
    let _waits = must_wait(&accounts[0], 1);
    let read = |at: usize, bytes| -> PendingReservation {
        let account = accounts[at].clone();
        Box::pin(async move { account.reserve_for(true, bytes).await })
    };
    let mut too_large = read(0, 101);
    assert!(poll(&mut too_large).is_none());
    let first = poll(&mut read(0, 100)).expect("extra memory");
    let mut second = read(0, 100);
    assert!(poll(&mut second).is_none(), "the owner has had its part");
    drop(first);
    let _second = poll(&mut second).expect("extra memory");
    let _other = poll(&mut read(1, 100)).expect("extra memory");
    let mut third = read(2, 100);
    assert!(poll(&mut third).is_none(), "the core has no more");
    drop(blocked);
    let _third = poll(&mut third).expect("memory of the pool");
    assert_eq!(memory.0.0.shares.pools.responses.held(), 1 + 101 + 100);
}

#[test]
fn one_connection_cannot_fill_the_memory_for_requests() {
    const BYTES: usize = 256 << 20;
    let memory = TestMemory::new(100, LONG);
    let (one, other) = (memory.account(), memory.account());
    let most = one.hold_request(BYTES / 3 * 2).expect("free");
    assert!(one.hold_request(UNCHARGED_BYTES + 1).is_err() && one.hold_request(1).is_ok());
    assert!(other.hold_request(BYTES / 5).is_ok());
    drop(most);
    assert!(one.hold_request(UNCHARGED_BYTES + 1).is_ok());
}

#[test]
fn a_small_client_is_not_rejected_because_others_fill_the_budget_for_connections() {
    let memory = TestMemory::new(100, LONG);
    let mut others = memory.0.0.shares.connect(None).accounts.connections.charge();
    others.set(256 << 20);
    let account = memory.account();
    let _held = account.hold_request(3 << 20).expect("below a 64th");
    assert!(account.hold_request(2 << 20).is_err());
}

#[test]
fn the_waiting_connections_of_one_owner_delay_no_other_owner() {
    let memory = TestMemory::new(1000, Duration::ZERO);
    let (mut held, mut waiting) = (Vec::new(), Vec::new());
    for _ in 0..3 * OVERTAKEN_MAX {
        let mut pending = hold(&memory.0.account(None), 50);
        match poll(&mut pending) {
            Some(reserved) => held.push(reserved),
            None => waiting.push(pending),
        }
    }
    assert_eq!(held.len(), 15);
    drop(held.pop());
    let other = memory.account();
    let first = must_reserve(&other, 200);
    let mut second = must_wait(&other, 200);
    drop(first);
    assert!(poll(&mut second).is_some());
}

#[test]
fn a_client_must_receive_each_quarter_of_a_response_in_time() {
    let account = TestMemory::new(100, LONG).account();
    let times_out = |rounds| (0..rounds).any(|_| account.begin_round());
    let waits = must_reserve(&account, 1);
    assert!(!account.is_sending() && !times_out(2 * STALL_ROUNDS_MAX), "not being sent yet");
    let (one, other) = (waits.start_sending(8), must_reserve(&account, 1).start_sending(1));
    assert!(account.is_sending() && !times_out(STALL_ROUNDS_MAX));
    one.received(1);
    other.received(1);
    assert!(account.begin_round(), "only an eighth of the first response");
    one.received(1);
    other.received(1);
    assert!(!times_out(STALL_ROUNDS_MAX));
    drop(other);
    assert!(account.begin_round());
    drop(one);
    assert!(!account.is_sending() && !account.begin_round());
}

#[test]
fn a_backup_client_may_stall_for_longer() {
    // With a zero timeout, every waiter has waited for a full round.
    let memory = TestMemory::new(100, Duration::ZERO);
    let account = memory.account();
    let backup = must_reserve(&account, 1).start_sending_backup();
    assert!(account.is_sending());
    assert_eq!(memory.0.0.shares.pools.responses.held(), 0);
    let _made = must_reserve(&account, 50);
    let _other = must_reserve(&memory.account(), 40);
    let _waits = must_wait(&memory.account(), 20);
    for _ in 0..3 {
        assert!((0..STALL_ROUNDS_MAX).all(|_| !account.begin_round()));
        backup.record_progress();
    }
    assert!((0..STALL_ROUNDS_MAX).all(|_| !account.begin_round()));
    assert!(account.begin_round());
}

#[test]
fn a_slow_client_times_out_sooner_while_it_blocks_others() {
    // With a zero timeout, every waiter has waited for a full round.
    let memory = TestMemory::new(100, Duration::ZERO);
    let (slow, other) = (memory.account(), memory.account());
    let held = must_send(&slow, 55);
    let more = must_wait(&slow, 20);
    assert!(!slow.begin_round() && !slow.begin_round(), "it only blocks itself");
    let waits = must_wait(&other, 50);
    assert!(slow.begin_round());
    held.received(20);
    assert!(!slow.begin_round(), "it made progress in the last round");
    assert!(slow.begin_round());
    drop(waits);
    assert!(!slow.begin_round());
    drop((held, more));
}

#[test]
fn a_waiter_with_a_large_reservation_does_not_evict_a_slow_client() {
    // With a zero timeout, every waiter has waited for a full round.
    let memory = TestMemory::new(1000, Duration::ZERO);
    let (slow, large, small) = (memory.account(), memory.account(), memory.account());
    let _held = [must_send(&slow, 400), must_send(&large, 200)];
    let _waits = must_wait(&large, 300);
    assert!((0..=ROUNDS_MAX).all(|_| !slow.begin_round()), "it waits for its own client");
    let _waits = must_wait(&small, 401);
    assert!(slow.begin_round());
}

#[test]
fn a_slow_client_gets_more_time_if_waiters_hold_as_much_memory() {
    let memory = TestMemory::new(1000, Duration::ZERO);
    let accounts: Vec<Account> = (0..18).map(|_| memory.account()).collect();
    let _held: Vec<Reservation> = accounts.iter().map(|account| must_send(account, 50)).collect();
    let _waits = must_wait(&accounts[0], 50);
    assert!((0..ROUNDS_MAX).all(|_| !accounts[1].begin_round()));
    assert!(accounts[1].begin_round());
}

#[test]
fn small_responses_never_wait_on_an_idle_connection() {
    let memory = TestMemory::new(SMALL_DIVISOR, LONG);
    let _all = must_send(&memory.account(), SMALL_DIVISOR);
    let _waits = must_wait(&memory.account(), 2);
    let account = memory.account();
    let _short = must_reserve(&account, 1);
    let _waits = must_wait(&account, 1);
}

#[test]
fn a_request_that_needs_less_is_found_behind_many_that_need_more() {
    let memory = TestMemory::new(1000, LONG);
    let held = must_send(&memory.account(), 1000);
    let enqueue = |bytes| must_wait(&memory.account(), bytes);
    let _large: Vec<PendingReservation> = (0..OVERTAKEN_MAX / 2).map(|_| enqueue(500)).collect();
    let held = held.start_sending(600);
    let mut small = enqueue(401);
    let _held = held.start_sending(599);
    assert!(poll(&mut small).is_some());
}
