use std::pin::{Pin, pin};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::Bytes;
use cored_net::testing::wait::hold_fault;
use cored_proto::etcdserverpb as pb;
use pb::request_op::Request as Op;
use prost::Message;

use super::*;
use crate::Caller;
use crate::tests::double::World;

fn shares() -> Rc<Shares> {
    Shares::new(MemberShares::new(
        Pools { responses: 1000, requests: 1000, local: 0, connections: 1000 },
        1,
    ))
}

fn from(shares: &Rc<Shares>, host: u8) -> Rc<Share> {
    shares.connect(Some(([10, 0, 0, host], 1).into()))
}

/// Charges as much as the connection may hold.
fn fill(share: &Rc<Share>) -> Charge {
    let mut charge = share.accounts.requests.charge();
    while charge.account().has_room(1) {
        charge.set(charge.amount() + 1);
    }
    charge
}

fn is_ready(future: Pin<&mut impl Future>) -> bool {
    future.poll(&mut Context::from_waker(Waker::noop())).is_ready()
}

#[test]
fn a_user_leaves_a_quarter_however_many_connections_and_addresses_it_has() {
    let shares = shares();
    let of_user = |host| {
        let share = from(&shares, host);
        share.identify(&"ann".into());
        fill(&share)
    };
    let charges: Vec<_> = (1..50).map(of_user).collect();
    assert_eq!((charges[0].amount(), shares.pools.requests.held()), (667, 751));
    assert_eq!(fill(&from(&shares, 1)).amount(), 167, "the address holds nothing");
}

#[test]
fn strangers_share_one_small_allowance_however_many_addresses_they_have() {
    let shares = shares();
    let strangers: Vec<_> = (1..50).map(|host| from(&shares, host)).collect();
    assert!(strangers.iter().all(|it| it.admit_stranger(true)));
    let _charges: Vec<_> = strangers.iter().map(fill).collect();
    assert_eq!(shares.pools.requests.held(), 1000_usize.div_ceil(9));

    strangers[0].set_streams(STRANGERS_STREAMS_MAX);
    strangers[1].set_streams(1);
    assert!(!strangers[0].admit_stranger(false) && !strangers[1].admit_stranger(true));
    assert!(strangers[1].admit_stranger(false), "a health check");
    strangers[1].identify(&"ann".into());
    assert!(strangers[1].admit_stranger(true) && fill(&strangers[1]).amount() > 400);
}

#[test]
fn a_connection_takes_what_it_holds_to_its_first_user_only() {
    let shares = shares();
    let share = from(&shares, 1);
    let charge = fill(&share);
    share.set_streams(7);
    ["ann", "bob"].into_iter().for_each(|user| share.identify(&user.into()));
    let others = ["ann", "bob"].map(|user| {
        let other = from(&shares, 1);
        assert_eq!((other.accounts.requests.held_by_owner(), other.set_streams(0)), (0, 0));
        other.identify(&user.into());
        (other.accounts.requests.held_by_owner(), other.set_streams(0))
    });
    assert_eq!(others, [(667, 7), (0, 0)]);
    drop(charge);
    assert_eq!(shares.pools.requests.held(), 0);
}

#[test]
fn after_a_long_step_only_its_owner_waits_for_rounds() {
    let shares = shares();
    let (hog, same, other) = (from(&shares, 1), from(&shares, 1), from(&shares, 2));
    let long_step = std::future::poll_fn(|_| {
        hold_fault(Duration::from_millis(300));
        Poll::Ready(())
    });
    assert!(is_ready(pin!(hog.paced(long_step))));
    let mut next = pin!(same.paced(std::future::ready(())));
    assert!(!is_ready(next.as_mut()) && is_ready(pin!(other.paced(std::future::ready(())))));
    let rounds = (1..).find(|_| {
        shares.begin_round();
        is_ready(next.as_mut())
    });
    assert!(rounds > Some(10), "{rounds:?}");
}

#[test]
fn a_connection_that_uses_up_every_round_does_not_starve_another_of_its_owner() {
    /// The connections whose tasks have been woken, in order.
    static WOKEN: Mutex<Vec<usize>> = Mutex::new(Vec::new());
    struct Wakes(usize);
    impl std::task::Wake for Wakes {
        fn wake(self: Arc<Self>) {
            WOKEN.lock().push(self.0);
        }
    }
    let (shares, runs) = (shares(), &[Cell::new(0), Cell::new(0)]);
    let mut tasks = [0, 1].map(|number| {
        from(&shares, 1).paced(std::future::poll_fn(move |cx| {
            runs[number].update(|runs| runs + 1);
            hold_fault(Duration::from_millis(30));
            cx.waker().wake_by_ref();
            Poll::<()>::Pending
        }))
    });
    WOKEN.lock().extend([0, 1]);
    while runs[0].get() + runs[1].get() < 8 {
        let woken = std::mem::take(&mut *WOKEN.lock());
        for &number in &woken {
            let waker = Arc::new(Wakes(number)).into();
            assert!(
                Pin::new(&mut tasks[number]).poll(&mut Context::from_waker(&waker)).is_pending()
            );
        }
        if woken.is_empty() {
            shares.begin_round();
        }
    }
    assert!(runs.iter().all(|runs| runs.get() >= 2), "{runs:?}");
}

#[test]
fn the_window_applies_only_while_several_owners_are_active() {
    let shares = shares();
    let (ann, bob) = (from(&shares, 1), from(&shares, 2));
    let enter = |share: &Share| futures_lite::future::block_on(share.enter(false, || usize::MAX));
    shares.member.contention.report(ann.owner_id(), false, 0);
    assert!(enter(&ann).is_none());
    shares.member.contention.report(bob.owner_id(), false, 0);
    let all = enter(&ann);
    let mut waits = pin!(ann.enter(false, || 1));
    assert!(all.is_some() && !is_ready(waits.as_mut()) && enter(&bob).is_some());
    assert!(is_ready(pin!(ann.enter(true, || usize::MAX))), "local calls have their own window");
    drop(all);
    assert!(is_ready(waits));
}

/// A caller to whom the window applies.
fn caller_among_active_owners() -> Caller {
    let shares = Shares::new(MemberShares::new(
        Pools { responses: 64 << 20, requests: 0, local: 8 << 20, connections: 8 << 20 },
        1,
    ));
    for owner in [1, 2] {
        shares.member.contention.report(owner, false, 0);
    }
    let memory = memory::Memory::new(shares, Duration::MAX);
    Caller { memory: memory.account(None), ..Caller::default() }
}

#[test]
fn blocked_locks_count_as_small_requests_and_do_not_delay_status() {
    let caller = caller_among_active_owners();
    let mut world = World::new();
    world.model.is_paused = true;
    let put = pb::PutRequest { key: "m/1".into(), ..Default::default() };
    let get = pb::RangeRequest { key: "m/".into(), range_end: "m0".into(), ..Default::default() };
    let operations = [Op::RequestPut(put), Op::RequestRange(get)];
    let success = operations.map(|op| pb::RequestOp { request: Some(op) }).into();
    let lock = pb::TxnRequest { success, ..Default::default() }.encode_to_vec();
    for _ in 0..WINDOW {
        world.start_as(caller.clone(), "etcdserverpb.KV/Txn", lock.clone().into());
    }
    let blocked = world.queue.in_flight();
    assert!((200..WINDOW as usize).contains(&blocked), "{blocked}");
    for path in ["etcdserverpb.Maintenance/Status", "etcdserverpb.Cluster/MemberList"] {
        world.start_as(caller.clone(), path, Bytes::new());
    }
    assert_eq!(world.queue.in_flight(), blocked + 2);
}

#[test]
fn a_cancelled_slice_stays_in_the_window_until_the_engine_has_replied() {
    let caller = caller_among_active_owners();
    let share = Rc::clone(caller.memory.share().expect("it is limited"));
    let mut world = World::new();
    let put = pb::PutRequest { key: "a".into(), value: vec![7; 40_000].into(), ..<_>::default() };
    world.call::<pb::PutResponse>("etcdserverpb.KV/Put", &put).expect("written");
    let whole_window = futures_lite::future::block_on(share.enter(true, || usize::MAX));
    let get = pb::RangeRequest { key: "a".into(), ..Default::default() };
    let call = world.start_as(caller, "etcdserverpb.KV/Range", get.encode_to_vec().into());
    world.model.is_paused = true;
    drop(whole_window);
    world.run();
    world.cancel(&call);
    assert!(!is_ready(pin!(share.enter(true, || usize::MAX))));
    world.model.is_paused = false;
    world.run();
    assert!(is_ready(pin!(share.enter(true, || usize::MAX))));
}

#[test]
fn the_ranges_of_a_read_only_transaction_wait_for_the_window() {
    let caller = caller_among_active_owners();
    let share = Rc::clone(caller.memory.share().expect("it is limited"));
    let whole_window = futures_lite::future::block_on(share.enter(false, || usize::MAX));
    let get = pb::RangeRequest { key: "a".into(), range_end: "b".into(), ..Default::default() };
    let success = vec![pb::RequestOp { request: Some(Op::RequestRange(get)) }];
    let txn = pb::TxnRequest { success, ..Default::default() }.encode_to_vec();
    let mut world = World::new();
    let call = world.start_as(caller, "etcdserverpb.KV/Txn", txn.into());
    assert!(world.outcome(&call).is_none());
    drop(whole_window);
    world.run();
    assert!(matches!(world.outcome(&call), Some(Ok(_))));
}

#[test]
fn an_idle_owner_does_not_shorten_the_turns_of_another() {
    let shares = shares();
    let (ann, bob) = (from(&shares, 1), from(&shares, 2));
    shares.member.contention.report(bob.owner_id(), false, 0);
    for (at_ms, others) in [(1, Others::Active), (100, Others::Idle), (5000, Others::None)] {
        shares.member.contention.report(ann.owner_id(), false, at_ms * 1_000_000);
        assert_eq!(shares.others(&ann.owner()), others);
    }
}

#[test]
fn only_a_throttled_owner_keeps_within_its_window() {
    let shares = shares();
    let (ann, bob) = (from(&shares, 1), from(&shares, 2));
    let run = |share: &Rc<Share>| {
        let mut task = pin!(share.paced(std::future::ready(())));
        while !is_ready(task.as_mut()) {
            shares.begin_round();
        }
    };
    let has_window =
        |share: &Share| futures_lite::future::block_on(share.enter(false, || 1)).is_some();
    [&ann, &bob].into_iter().for_each(run);
    bob.owner().credit.throttle_until(i64::MAX);
    run(&bob);
    assert_eq!((has_window(&ann), has_window(&bob)), (false, true));
}
