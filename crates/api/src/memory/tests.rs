use std::pin::Pin;
use std::task::{Context, Poll, Waker};

use super::*;

const WAITING_BYTES_MAX: usize = 256 << 20;
const LONG: Duration = Duration::from_secs(3600);

type PendingReservation = Pin<Box<dyn Future<Output = Result<Held, Status>>>>;

fn hold(account: &Account, bytes: usize, request_bytes: usize) -> PendingReservation {
    let account = account.clone();
    Box::pin(async move { account.hold(bytes, request_bytes).await })
}

fn wish(account: &Account, bytes: usize) -> PendingReservation {
    let mut pending = hold(account, bytes, 0);
    assert!(poll(&mut pending).is_none(), "it waits");
    pending
}

fn now(account: &Account, bytes: usize) -> Held {
    poll(&mut hold(account, bytes, 0)).expect("memory is available")
}

fn poll(pending: &mut PendingReservation) -> Option<Held> {
    match pending.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(held) => Some(held.expect("the queue has room")),
        Poll::Pending => None,
    }
}

#[test]
fn nobody_holds_more_than_is_left_for_others() {
    let memory = Memory::new(100, WAITING_BYTES_MAX, LONG);
    let (one, other) = (memory.account(), memory.account());
    let mut first: Vec<Held> = (0..4).map(|_| now(&one, 10)).collect();
    let mut more = wish(&one, 10);
    let _theirs = now(&other, 25);
    // One of the four is released, but another connection now holds memory too.
    drop(first.pop());
    assert!(poll(&mut more).is_none());
    first.truncate(2);
    let more = poll(&mut more).expect("granted");
    assert_eq!(memory.0.used.get(), 55);
    // The response is larger than expected.
    let more = more.sends(60);
    assert_eq!(memory.0.used.get(), 105);
    let mut third = wish(&memory.account(), 1);
    drop(more);
    assert!(poll(&mut third).is_some());
}

#[test]
fn many_saturated_connections_leave_room_for_a_new_one() {
    let memory = Memory::new(1000, WAITING_BYTES_MAX, LONG);
    let abusive: Vec<Account> = (0..50).map(|_| memory.account()).collect();
    let mut held = Vec::new();
    for account in &abusive {
        while let Some(more) = poll(&mut hold(account, 1, 0)) {
            held.push(more);
        }
    }
    drop(now(&memory.account(), 50));
}

#[test]
fn requests_are_served_in_order_and_leave_nothing_behind() {
    let memory = Memory::new(100, WAITING_BYTES_MAX, LONG);
    let (one, other) = (memory.account(), memory.account());
    let all = now(&one, 100);
    let (mut first, gone, mut third) = (wish(&other, 60), wish(&other, 30), wish(&other, 10));
    let all = all.sends(50);
    assert!(poll(&mut third).is_none(), "it came last");
    drop(gone);
    let all = all.sends(40);
    let held = poll(&mut first).expect("60 are left");
    assert!(poll(&mut third).is_none());
    drop((held, all, first));
    drop(third);
    assert_eq!(memory.0.used.get(), 0);
    assert!(memory.0.queue.borrow().is_empty());
    drop(now(&one, 100));
}

#[test]
fn small_requests_overtake_a_large_one_but_do_not_starve_it() {
    for (timeout, overtakes) in [(LONG, true), (Duration::ZERO, false)] {
        let memory = Memory::new(100, WAITING_BYTES_MAX, timeout);
        let all = now(&memory.account(), 100);
        let mut large = wish(&memory.account(), 60);
        let mut small = wish(&memory.account(), 10);
        let rest = all.sends(80);
        assert_eq!(poll(&mut small).is_some(), overtakes);
        drop(rest);
        assert!(poll(&mut large).is_some());
    }
}

#[test]
fn one_connection_cannot_fill_the_wait_queue() {
    let memory = Memory::new(100, WAITING_BYTES_MAX, LONG);
    let (one, other) = (memory.account(), memory.account());
    let _all = now(&one, 100);
    let waits = |pending: &mut PendingReservation| match pending
        .as_mut()
        .poll(&mut Context::from_waker(Waker::noop()))
    {
        Poll::Ready(held) => held.expect_err("no memory") != Status::TOO_MANY_REQUESTS,
        Poll::Pending => true,
    };
    let mut half = hold(&one, 1, WAITING_BYTES_MAX / 2);
    assert!(waits(&mut half));
    assert!(!waits(&mut hold(&one, 1, 1)));
    assert!(waits(&mut hold(&other, 1, WAITING_BYTES_MAX / 4)));
    drop(half);
    assert!(waits(&mut hold(&one, 1, 1)));
}

#[test]
fn a_client_must_receive_each_quarter_of_a_response_in_time() {
    let account = Memory::new(100, WAITING_BYTES_MAX, LONG).account();
    let is_noticed = |rounds| (0..rounds).any(|_| account.begin_round());
    let waits = now(&account, 1);
    assert!(!account.is_sending() && !is_noticed(2 * PATIENT_ROUNDS_MAX), "not being sent yet");
    let (one, other) = (waits.sends(8), now(&account, 1).sends(1));
    assert!(account.is_sending() && !is_noticed(PATIENT_ROUNDS_MAX));
    one.received(1);
    other.received(1);
    assert!(account.begin_round(), "only an eighth of the first response");
    one.received(1);
    other.received(1);
    assert!(!is_noticed(PATIENT_ROUNDS_MAX));
    drop(other);
    assert!(account.begin_round());
    drop(one);
    assert!(!account.is_sending() && !account.begin_round());
}

#[test]
fn a_backup_client_may_stall_for_longer() {
    // With a zero timeout, every waiter has waited for a full round.
    let memory = Memory::new(100, WAITING_BYTES_MAX, Duration::ZERO);
    let account = memory.account();
    let backup = now(&account, 1).sends_backup();
    assert!(account.is_sending());
    assert_eq!(memory.0.used.get(), 0);
    let _made = now(&account, 90);
    let _waits = wish(&memory.account(), 20);
    for _ in 0..3 {
        assert!((0..PATIENT_ROUNDS_MAX).all(|_| !account.begin_round()));
        backup.taken();
    }
    assert!((0..PATIENT_ROUNDS_MAX).all(|_| !account.begin_round()));
    assert!(account.begin_round());
}

#[test]
fn a_slow_client_times_out_sooner_while_it_blocks_others() {
    // With a zero timeout, every waiter has waited for a full round.
    let memory = Memory::new(100, WAITING_BYTES_MAX, Duration::ZERO);
    let (slow, other) = (memory.account(), memory.account());
    let held = now(&slow, 50).sends(50);
    let more = wish(&slow, 10);
    assert!(!slow.begin_round() && !slow.begin_round(), "it only blocks itself");
    let waits = wish(&other, 60);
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
    let memory = Memory::new(1000, WAITING_BYTES_MAX, Duration::ZERO);
    let (slow, large, small) = (memory.account(), memory.account(), memory.account());
    let _held = [now(&slow, 400).sends(400), now(&large, 200).sends(200)];
    let _waits = wish(&large, 100);
    assert!((0..=ROUNDS_MAX).all(|_| !slow.begin_round()), "it waits for its own client");
    let _waits = wish(&small, 401);
    assert!(slow.begin_round());
}

#[test]
fn a_slow_client_gets_more_time_if_waiters_hold_as_much_memory() {
    let memory = Memory::new(1000, WAITING_BYTES_MAX, Duration::ZERO);
    let accounts: Vec<Account> = (0..18).map(|_| memory.account()).collect();
    let _held: Vec<Held> = accounts.iter().map(|account| now(account, 50).sends(50)).collect();
    let _waits = wish(&accounts[0], 50);
    assert!((0..ROUNDS_MAX).all(|_| !accounts[1].begin_round()));
    assert!(accounts[1].begin_round());
}

#[test]
fn small_responses_never_wait_on_an_idle_connection() {
    let memory = Memory::new(SMALL_PARTS, WAITING_BYTES_MAX, LONG);
    let _all = now(&memory.account(), SMALL_PARTS);
    let _waits = wish(&memory.account(), 2);
    let account = memory.account();
    let _short = now(&account, 1);
    let _waits = wish(&account, 1);
}

#[test]
fn a_request_that_needs_less_is_found_behind_many_that_need_more() {
    let memory = Memory::new(1000, WAITING_BYTES_MAX, LONG);
    let held = now(&memory.account(), 1000);
    let wishes = |bytes| wish(&memory.account(), bytes);
    let _large: Vec<PendingReservation> = (0..OVERTAKEN_MAX / 2).map(|_| wishes(500)).collect();
    let held = held.sends(600);
    let mut small = wishes(401);
    let _held = held.sends(599);
    assert!(poll(&mut small).is_some());
}
