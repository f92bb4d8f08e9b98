//! Divides a core's CPU time between the owners of its connections.
//!
//! The executor polls whichever task is ready. A client that always has another request to parse,
//! decompress or encode would thus keep the core busy, while the requests of other clients stayed
//! unread in their sockets.
//!
//! All such work outside the engine therefore runs in [paced](Share::paced) tasks, which are
//! scheduled as in deficit round robin. Each owner has *credit*: CPU time that its tasks may use.
//! Every poll of a task is deducted from it. Once the credit is used up, the owner's tasks wait for
//! the next *scheduling round*, which adds one *quantum* of credit. A poll cannot be interrupted,
//! so the credit can become negative, and the owner then sits out several rounds. For example, with
//! a quantum of 300 µs:
//!
//! ```text
//! round   owner A, with a large request      owner B, with small requests
//! 1       credit  300, runs for 1,000 µs     credit 300, runs
//! 2       credit -400, waits                 credit 300, runs
//! 3       credit -100, waits                 credit 300, runs
//! 4       credit  200, runs                  credit 300, runs
//! ```
//!
//! A round ends once the executor has polled for I/O, so every other owner and the engine get to
//! run in it. If they have nothing to do, a round takes almost no time, so waiting costs no
//! throughput.
//!
//! A short quantum does cost throughput, because it makes the batches small. An owner therefore
//! gets the short quantum only if it is *throttled* (it has recently exceeded a rate limit), or if
//! another owner that is not throttled has just run. The price is that a client's first request
//! after a pause can wait for one long quantum.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::atomic::{AtomicU8, Ordering::Relaxed};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use cored_net::fair_queue::FairQueue;
use cored_os::monotonic_ns;
use parking_lot::Mutex;

use super::{Owner, Share, Shares};

/// The quantum while other owners are active.
const QUANTUM_NS: i64 = 300_000;
/// The quantum otherwise. It lets requests form large batches, and is still far below the election
/// timeout.
const LONE_QUANTUM_NS: i64 = 10_000_000;

/// An owner that has not run for this long gets new credit without waiting for a round, because the
/// other owners have had time to run.
const PAUSE_NS_MIN: i64 = 100_000;

/// The most tasks of one owner that a round wakes.
const WOKEN_MAX: usize = 64;

/// How often a running owner reports to [`Contention`].
const REPORT_INTERVAL_NS: i64 = 10_000_000;

/// An owner counts as active for this long after its last report. This covers a request's wait for
/// the disk, and a client's pause between two requests.
const ACTIVE_NS: i64 = 30_000_000;

/// An owner that is no longer active counts as idle until its last report is this old. After that,
/// the owner is ignored.
const IDLE_NS: i64 = 2_000_000_000;

/// How long an owner counts as throttled after it has exceeded a rate limit.
const THROTTLED_NS: i64 = 1_000_000_000;

/// How recently another owner has run on any core of the member. Throttled owners do not count.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Others {
    None,
    Idle,
    Active,
}

/// Detects whether several owners compete for this member.
///
/// Each running owner reports regularly, and the latest reports of two different owners are kept.
/// If even the older of these two is recent, then two owners are running. A throttled owner's
/// report removes that owner.
#[derive(Debug, Default)]
pub(super) struct Contention {
    /// The owner IDs and times of the last reports of two owners, the latest first.
    latest: Mutex<[Option<(u64, i64)>; 2]>,
    /// [`Others`], as of the last report.
    others: AtomicU8,
}

impl Contention {
    pub(super) fn report(&self, owner: u64, is_throttled: bool, now_ns: i64) {
        let mut latest = self.latest.lock();
        let mut earlier = latest.iter().flatten().filter(|(id, _)| *id != owner).copied();
        let first = if is_throttled { earlier.next() } else { Some((owner, now_ns)) };
        *latest = [first, earlier.next()];
        let others = match latest[1].map(|(_, at_ns)| now_ns - at_ns) {
            Some(..ACTIVE_NS) => Others::Active,
            Some(ACTIVE_NS..IDLE_NS) => Others::Idle,
            _ => Others::None,
        };
        self.others.store(others as u8, Relaxed);
    }
}

/// An owner's CPU time on one core, and its tasks that wait for more.
#[derive(Default)]
pub(super) struct Credit {
    /// Negative after a poll that took longer than the credit that was left.
    left_ns: Cell<i64>,
    /// When one of the owner's tasks last ran, on the monotonic clock.
    ran_ns: Cell<i64>,
    report_due_ns: Cell<i64>,
    throttled_until_ns: Cell<i64>,
    /// The waiting tasks, by connection.
    waiting: RefCell<FairQueue<u64, u64, Waker>>,
    /// The connection of the last task that ran after waiting. The next round starts after it.
    served: Cell<u64>,
    /// Whether the owner is in [`Rounds::owners`].
    is_in_rounds: Cell<bool>,
}

impl Credit {
    pub(super) fn new() -> Credit {
        Credit { left_ns: QUANTUM_NS.into(), ..Credit::default() }
    }

    pub(super) fn throttle_until(&self, until_ns: i64) {
        if !self.is_throttled() {
            self.report_due_ns.set(0);
        }
        self.throttled_until_ns.set(until_ns);
    }

    /// Whether the owner was throttled when it last ran. This avoids reading the clock.
    fn is_throttled(&self) -> bool {
        self.ran_ns.get() < self.throttled_until_ns.get()
    }

    fn add(&self, more_ns: i64, quantum_ns: i64) {
        self.left_ns.update(|left_ns| left_ns.saturating_add(more_ns).min(quantum_ns));
    }
}

/// The owners that have waiting tasks.
#[derive(Default)]
pub(super) struct Rounds {
    owners: RefCell<Vec<Rc<Owner>>>,
    waker: Cell<Option<Waker>>,
}

impl Shares {
    /// Runs the scheduling rounds, and never returns. `pause` must yield until the executor has
    /// polled for I/O.
    pub async fn run(&self, pause: impl AsyncFn()) {
        loop {
            poll_fn(|cx| {
                self.rounds.waker.set(Some(cx.waker().clone()));
                if self.rounds.owners.borrow().is_empty() { Poll::Pending } else { Poll::Ready(()) }
            })
            .await;
            pause().await;
            self.begin_round();
        }
    }

    pub(super) fn begin_round(&self) {
        self.rounds.owners.borrow_mut().retain(|owner| {
            let quantum_ns = self.quantum_ns(owner);
            let Credit { left_ns, waiting, is_in_rounds, .. } = &owner.credit;
            owner.credit.add(quantum_ns, quantum_ns);
            let mut waiting = waiting.borrow_mut();
            // The previous round may have woken more tasks than the credit allowed to run. Their
            // connections come first, or the same connections would lose in every round.
            waiting.continue_after(owner.credit.served.get());
            let woken = if left_ns.get() > 0 { WOKEN_MAX } else { 0 };
            std::iter::from_fn(|| waiting.take_next())
                .take(woken)
                .for_each(|(_, task)| task.wake());
            is_in_rounds.set(!waiting.is_empty());
            is_in_rounds.get()
        });
    }

    /// How active the other owners are. Always [`Others::Active`] if `owner` is throttled.
    #[inline]
    pub(super) fn others(&self, owner: &Owner) -> Others {
        if owner.credit.is_throttled() {
            return Others::Active;
        }
        let others = self.member.contention.others.load(Relaxed);
        [Others::None, Others::Idle, Others::Active][usize::from(others)]
    }

    fn quantum_ns(&self, owner: &Owner) -> i64 {
        if self.others(owner) == Others::Active { QUANTUM_NS } else { LONE_QUANTUM_NS }
    }
}

impl Share {
    /// Records that the owner has exceeded a rate limit. The owner's requests are delayed anyway,
    /// so the other owners need not give up their long quantum for it. The throttled owner itself
    /// always gets the short quantum.
    pub(crate) fn throttle(&self) {
        let credit = &self.owner.borrow().credit;
        credit.throttle_until(credit.ran_ns.get() + THROTTLED_NS);
    }

    /// Returns the time that this connection's tasks have run since the previous call. The time is
    /// mostly measured with the coarse clock, so it is exact only on average.
    pub fn take_spent(&self) -> Duration {
        Duration::from_nanos(self.spent_ns.take() as u64)
    }

    /// Wraps a task of this connection, so that it is polled only while the owner has credit.
    pub fn paced<F: Future + Unpin>(
        self: &Rc<Share>,
        task: F,
    ) -> impl Future<Output = F::Output> + use<F> {
        PacedTask { share: Rc::clone(self), task, place: None }
    }
}

struct PacedTask<F> {
    share: Rc<Share>,
    task: F,
    /// The owner in whose queue the task may be waiting, and the task's key in that queue. The
    /// connection can have changed its owner since.
    place: Option<(Rc<Owner>, u64)>,
}

impl<F> PacedTask<F> {
    /// Returns the task's key, if it was waiting.
    fn leave_queue(&mut self) -> Option<u64> {
        let (owner, key) = self.place.take()?;
        owner.credit.waiting.borrow_mut().remove(&[self.share.number], key);
        Some(key)
    }
}

impl<F: Future + Unpin> Future for PacedTask<F> {
    type Output = F::Output;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<F::Output> {
        let key = self.leave_queue();
        let PacedTask { share, task, place } = &mut *self;
        let owner = share.owner();
        let shares = &share.shares;
        // The coarse clock suffices for the long quantum.
        let is_precise = shares.others(&owner) == Others::Active;
        let credit = &owner.credit;
        let now_ns = monotonic_ns(is_precise);
        let paused_ns = now_ns - credit.ran_ns.replace(now_ns);
        if now_ns >= credit.report_due_ns.get() {
            credit.report_due_ns.set(now_ns + REPORT_INTERVAL_NS);
            shares.member.contention.report(owner.id, credit.is_throttled(), now_ns);
        }
        if paused_ns >= PAUSE_NS_MIN && !credit.is_in_rounds.get() {
            credit.add(paused_ns + shares.quantum_ns(&owner), shares.quantum_ns(&owner));
        }
        if credit.left_ns.get() <= 0 {
            let key = key.unwrap_or_else(|| shares.number());
            credit.waiting.borrow_mut().add(&[share.number], key, cx.waker().clone());
            if !credit.is_in_rounds.replace(true) {
                shares.rounds.owners.borrow_mut().push(Rc::clone(&owner));
                if let Some(waker) = shares.rounds.waker.take() {
                    waker.wake();
                }
            }
            *place = Some((owner, key));
            return Poll::Pending;
        }
        if key.is_some() {
            credit.served.set(share.number);
        }
        let polled = Pin::new(task).poll(cx);
        credit.ran_ns.set(monotonic_ns(is_precise));
        let took_ns = credit.ran_ns.get() - now_ns;
        credit.left_ns.update(|left_ns| left_ns - took_ns);
        share.spent_ns.update(|spent_ns| spent_ns + took_ns);
        polled
    }
}

impl<F> Drop for PacedTask<F> {
    fn drop(&mut self) {
        self.leave_queue();
    }
}
