use std::pin::Pin;
use std::task::{Context, Poll, Waker};

use super::*;

/// With this timeout, no request waits for a whole round.
const WAITING_BYTES_MAX: usize = 256 << 20;
const LONG: Duration = Duration::from_secs(3600);

type Wished = Pin<Box<dyn Future<Output = Result<Held, Status>>>>;

fn hold(account: &Account, bytes: usize, request_bytes: usize) -> Wished {
    let account = account.clone();
    Box::pin(async move { account.hold(bytes, request_bytes).await })
}

fn wish(account: &Account, bytes: usize) -> Wished {
    let mut wished = hold(account, bytes, 0);
    assert!(poll(&mut wished).is_none(), "it waits");
    wished
}

fn now(account: &Account, bytes: usize) -> Held {
    poll(&mut hold(account, bytes, 0)).expect("there is room")
}

fn poll(wished: &mut Wished) -> Option<Held> {
    match wished.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(held) => Some(held.expect("few bytes wait")),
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
    // One of four is released, but now another connection has memory, too.
    drop(first.pop());
    assert!(poll(&mut more).is_none());
    first.truncate(2);
    let more = poll(&mut more).expect("its turn");
    assert_eq!(memory.0.used.get(), 55);
    // The answer is longer than expected.
    let more = more.sends(60);
    assert_eq!(memory.0.used.get(), 105);
    let mut third = wish(&memory.account(), 1);
    drop(more);
    assert!(poll(&mut third).is_some());
}

#[test]
fn many_connections_that_take_all_they_may_leave_some_for_a_new_one() {
    let memory = Memory::new(1000, WAITING_BYTES_MAX, LONG);
    let greedy: Vec<Account> = (0..50).map(|_| memory.account()).collect();
    let mut held = Vec::new();
    for account in &greedy {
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
fn a_small_request_overtakes_a_large_one_but_not_for_ever() {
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
fn waiting_requests_have_a_limit_that_leaves_some_for_others() {
    let memory = Memory::new(100, WAITING_BYTES_MAX, LONG);
    let (one, other) = (memory.account(), memory.account());
    let _all = now(&one, 100);
    let waits =
        |wished: &mut Wished| match wished.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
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
fn a_client_that_needs_too_long_for_a_quarter_of_an_answer_is_noticed() {
    let account = Memory::new(100, WAITING_BYTES_MAX, LONG).account();
    let is_noticed = |rounds| (0..rounds).any(|_| account.begin_round());
    let waits = now(&account, 1);
    assert!(!account.is_sending() && !is_noticed(2 * PATIENT_ROUNDS_MAX), "it is still being made");
    let (one, other) = (waits.sends(8), now(&account, 1).sends(1));
    assert!(account.is_sending() && !is_noticed(PATIENT_ROUNDS_MAX));
    one.received(1);
    other.received(1);
    assert!(account.begin_round(), "an eighth of the first answer");
    one.received(1);
    other.received(1);
    assert!(!is_noticed(PATIENT_ROUNDS_MAX));
    drop(other);
    assert!(account.begin_round());
    drop(one);
    assert!(!account.is_sending() && !account.begin_round());
}

#[test]
fn the_client_of_a_backup_may_pause_for_longer() {
    // Each waiting request has waited for a round of this length.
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
fn a_slow_client_is_noticed_earlier_while_others_get_nothing() {
    // Each waiting request has waited for a round of this length.
    let memory = Memory::new(100, WAITING_BYTES_MAX, Duration::ZERO);
    let (slow, other) = (memory.account(), memory.account());
    let held = now(&slow, 50).sends(50);
    let more = wish(&slow, 10);
    assert!(!slow.begin_round() && !slow.begin_round(), "it waits for itself");
    let waits = wish(&other, 60);
    assert!(slow.begin_round());
    held.received(20);
    assert!(!slow.begin_round(), "it has received more in the last round");
    assert!(slow.begin_round());
    drop(waits);
    assert!(!slow.begin_round());
    drop((held, more));
}

#[test]
fn a_slow_client_is_not_closed_for_one_that_has_much_memory_itself() {
    // Each waiting request has waited for a round of this length.
    let memory = Memory::new(1000, WAITING_BYTES_MAX, Duration::ZERO);
    let (slow, large, small) = (memory.account(), memory.account(), memory.account());
    let _held = [now(&slow, 400).sends(400), now(&large, 200).sends(200)];
    let _waits = wish(&large, 100);
    assert!((0..=ROUNDS_MAX).all(|_| !slow.begin_round()), "it waits for its own client");
    let _waits = wish(&small, 401);
    assert!(slow.begin_round());
}

#[test]
fn a_slow_client_has_more_time_if_those_that_wait_have_as_much_as_it() {
    let memory = Memory::new(1000, WAITING_BYTES_MAX, Duration::ZERO);
    let accounts: Vec<Account> = (0..18).map(|_| memory.account()).collect();
    let _held: Vec<Held> = accounts.iter().map(|account| now(account, 50).sends(50)).collect();
    let _waits = wish(&accounts[0], 50);
    assert!((0..ROUNDS_MAX).all(|_| !accounts[1].begin_round()));
    assert!(accounts[1].begin_round());
}

#[test]
fn short_answers_never_wait_unless_the_connection_has_others() {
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
    let _large: Vec<Wished> = (0..OVERTAKEN_MAX / 2).map(|_| wishes(500)).collect();
    let held = held.sends(600);
    let mut small = wishes(401);
    let _held = held.sends(599);
    assert!(poll(&mut small).is_some());
}
