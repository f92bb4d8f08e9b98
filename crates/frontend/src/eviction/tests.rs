//! Which connections are picked.

use std::time::Duration;

use cored_api::shares::memory::{Account, Memory};
use cored_api::shares::{MemberShares, Shares};
use futures_lite::future::block_on;

use self::Verdict::{Close, Read};
use super::*;
use crate::FrontLimits;

const MIB: usize = 1 << 20;

#[derive(Debug, PartialEq)]
enum Verdict {
    Read,
    Close,
}

struct Core {
    registry: Registry,
    memory: Memory,
}

fn cores<const N: usize>() -> [Core; N] {
    let member = MemberShares::new(FrontLimits::default().pools, N);
    let mut handles = ClientMemory::for_cores(N).into_iter();
    std::array::from_fn(|_| {
        let shares = Shares::new(Arc::clone(&member));
        let registry = Registry::new(handles.next().expect("one per core"));
        Core { registry, memory: Memory::new(shares, Duration::MAX) }
    })
}

impl Core {
    fn account(&self, host: u8) -> Account {
        self.memory.account(Some(([10, 0, 0, host], 1).into()))
    }

    fn connect(&self, host: u8, buffer_bytes: usize) -> Registration<'_> {
        let footprint = Rc::new(Footprint::new(&self.account(host)));
        footprint.report(1, buffer_bytes);
        self.registry.register(&footprint)
    }
}

fn verdict(connection: &Registration<'_>) -> Verdict {
    if connection.verdict(&Context::from_waker(Waker::noop())).is_some() { Close } else { Read }
}

fn close(bytes: usize) -> Relief {
    Relief { bytes, cause: Cause::Shortage }
}

#[test]
fn the_largest_holders_are_picked_until_the_amount_is_reached() {
    let [core] = cores();
    let all = [(1, 9), (2, 4), (2, 4), (2, 3), (3, 5)];
    let all = all.map(|(host, mib)| core.connect(host, mib * MIB));
    let verdicts = || all.each_ref().map(verdict);
    core.registry.apply(close(1));
    assert_eq!(verdicts(), [Read, Read, Close, Read, Read]);
    core.registry.apply(close(15 * MIB));
    assert_eq!(verdicts(), [Close, Close, Close, Read, Read]);
}

#[test]
fn a_connection_learns_its_verdict_before_the_task_of_the_registry_runs() {
    let [core] = cores();
    let connection = core.connect(1, 9 * MIB);
    core.registry.memory.relieve(close(1));
    assert_eq!(verdict(&connection), Close);
}

#[test]
fn the_others_wait_until_the_picked_connections_are_closed() {
    struct Flag(AtomicBool);
    impl std::task::Wake for Flag {
        fn wake(self: Arc<Flag>) {
            self.0.store(true, Relaxed);
        }
    }
    let [core] = cores();
    let [first, second] = [1, 2].map(|host| core.connect(host, 9 * MIB));
    core.registry.apply(close(10 * MIB));
    let newcomer = core.connect(3, 0);
    let is_woken = Arc::new(Flag(AtomicBool::new(false)));
    let waker = Waker::from(Arc::clone(&is_woken));
    assert_eq!(newcomer.verdict(&Context::from_waker(&waker)), None);
    assert!(newcomer.defers());
    drop(first);
    assert!(!is_woken.0.load(Relaxed));
    drop(second);
    assert!(is_woken.0.load(Relaxed) && !newcomer.defers());
}

#[test]
fn only_the_connections_themselves_count_toward_their_budget() {
    let [core] = cores();
    let account = core.account(1);
    let _response = block_on(account.reserve(9 * MIB));
    let all = [core.registry.register(&Rc::new(Footprint::new(&account))), core.connect(2, 100)];
    core.registry.apply(Relief { bytes: 1, cause: Cause::Budget });
    assert_eq!(all.each_ref().map(verdict), [Read, Close]);
}

#[test]
fn many_small_connections_of_one_address_count_together() {
    let [core] = cores();
    let honest = core.connect(1, MIB);
    let many: Vec<_> = (0..2000).map(|_| core.connect(2, 0)).collect();
    core.registry.apply(close(21 * MIB));
    assert_eq!(verdict(&honest), Read);
    assert_eq!(many.iter().filter(|it| verdict(it) == Close).count(), 1024);
    assert_eq!(verdict(&many[0]), Read, "the latest ones are closed first");
}

#[test]
fn a_small_client_is_never_picked_even_at_the_address_of_a_large_one() {
    let [core] = cores();
    let all = [core.connect(1, MIB), core.connect(1, 0), core.connect(2, 0)];
    core.registry.apply(close(usize::MAX));
    assert_eq!(all.each_ref().map(verdict), [Close, Read, Read]);
}

#[test]
fn a_core_keeps_its_connections_if_another_has_larger_holders() {
    let [first, second] = cores();
    let all = [first.connect(1, 3 * MIB), first.connect(2, MIB), second.connect(2, 2500 << 10)];
    for _ in 0..2 {
        first.registry.apply(close(MIB));
        second.registry.apply(close(MIB));
    }
    assert_eq!(all.each_ref().map(verdict), [Read, Read, Close]);
}

#[test]
fn a_stalled_core_delays_the_others_only_once() {
    let [first, _stalled] = cores();
    let connection = first.connect(1, MIB);
    first.registry.apply(close(MIB));
    assert_eq!(verdict(&connection), Read);
    first.registry.apply(close(MIB));
    assert_eq!(verdict(&connection), Close);
}

#[test]
fn a_connection_holds_its_requests_and_responses() {
    let [core] = cores();
    let account = core.account(1);
    let footprint = Footprint::new(&account);
    let idle = footprint.bytes();
    let request = account.hold_request(100_000).expect("it fits");
    let response = block_on(account.reserve(20_000)).start_sending(20_000);
    assert_eq!(footprint.bytes() - idle, 120_000);
    drop((request, response));
    assert_eq!(footprint.bytes(), idle);
}

#[test]
fn a_client_is_not_picked_for_what_the_read_of_one_key_reserves() {
    let [core] = cores();
    let account = core.account(1);
    let connection = core.registry.register(&Rc::new(Footprint::new(&account)));
    let reserved = block_on(account.reserve(64 << 10));
    core.registry.apply(close(usize::MAX));
    assert_eq!(verdict(&connection), Read);
    let _unread = reserved.start_sending(64 << 10);
    core.registry.apply(close(usize::MAX));
    assert_eq!(verdict(&connection), Close);
}
