//! Measures how much of each limit is used on one member. A limit's subject is the user name or
//! key prefix to which it applies.
//!
//! All cores share the meters. Except for `Meter::is_unknown`, the atomics do not synchronize any
//! other memory, so their accesses are relaxed.

use std::collections::BTreeMap;
use std::ops::Index;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64};
use std::sync::{Arc, Weak};

use bytes::Bytes;
use parking_lot::Mutex;

use super::{KINDS, Kind, PREFIX_KINDS, rejection};

/// The burst that a rate limit allows. An idle user may immediately use as much as its rate permits
/// in this time.
const BURST_NS: u64 = 250_000_000;

/// The meters of each user and prefix. The table holds weak references, so a subject's meters exist
/// only while a limit or a watch stream refers to them.
#[derive(Debug, Default)]
pub struct MeterTable(Mutex<BTreeMap<Bytes, Weak<Meters>>>);

impl MeterTable {
    pub fn of(&self, subject: &[u8]) -> Arc<Meters> {
        let mut all = self.0.lock();
        if let Some(meters) = all.get(subject).and_then(Weak::upgrade) {
            return meters;
        }
        // Remove unused entries only occasionally, to amortize the cost.
        if all.len().is_power_of_two() {
            all.retain(|_, meters| meters.strong_count() > 0);
        }
        let meters = Arc::default();
        all.insert(Bytes::copy_from_slice(subject), Arc::downgrade(&meters));
        meters
    }
}

/// A subject's meters, one for each [`Kind`].
#[derive(Debug, Default)]
pub struct Meters([Meter; KINDS.len()]);

impl Index<Kind> for Meters {
    type Output = Meter;

    fn index(&self, kind: Kind) -> &Meter {
        &self.0[kind as usize]
    }
}

/// The usage of one limit.
#[derive(Debug, Default)]
pub struct Meter {
    used: AtomicI64,
    rejected: AtomicI64,
    /// For a rate limit: the time at which all usage so far would end if it were spread out at the
    /// permitted rate. A request waits until this time is at most `BURST_NS` in the future.
    due_ns: AtomicU64,
    /// The same for lease renewals alone; see [`Meter::pace_renewal`].
    renewals_due_ns: AtomicU64,
    /// For a prefix limit: set while `used` lacks keys that the shards are still counting.
    is_unknown: AtomicBool,
    recounts: Mutex<Recounts>,
}

/// The [`Recount`]s that are in progress for one meter.
#[derive(Debug, Default)]
struct Recounts {
    running: usize,
    /// What the finished ones have found to be missing from `Meter::used`.
    correction: i64,
}

impl Meter {
    /// The current usage. For a rate limit, it is the total amount charged so far.
    pub fn used(&self) -> i64 {
        self.used.load(Relaxed)
    }

    /// Whether [`Meter::used`] is complete. If not, it must neither admit nor reject a write.
    pub fn is_known(&self) -> bool {
        !self.is_unknown.load(Acquire)
    }

    pub fn add(&self, amount: i64) {
        self.used.fetch_add(amount, Relaxed);
    }

    pub fn set(&self, used: i64) {
        self.used.store(used, Relaxed);
    }

    pub fn rejected(&self) -> i64 {
        self.rejected.load(Relaxed)
    }

    pub fn count_rejection(&self) {
        self.rejected.fetch_add(1, Relaxed);
    }

    /// Charges `amount` to a rate of `per_second`, and returns how many nanoseconds the request
    /// must wait. If the wait would exceed `wait_ns_max`, or the rate is 0, charges nothing and
    /// returns `None`.
    ///
    /// The wait depends only on earlier requests, and not on `amount`. A single request may
    /// therefore be larger than `per_second`; it delays the requests that follow.
    pub fn pace(&self, amount: u64, per_second: i64, now_ns: u64, wait_ns_max: u64) -> Option<u64> {
        let wait_ns = advance(&self.due_ns, amount, per_second, now_ns, wait_ns_max)?;
        self.add(amount as i64);
        Some(wait_ns)
    }

    /// Like [`Meter::pace`] for one lease renewal. It counts toward the rate, but waits only for
    /// earlier renewals. Otherwise a busy client would cost its user's other clients their locks.
    pub fn pace_renewal(&self, per_second: i64, now_ns: u64, wait_ns_max: u64) -> Option<u64> {
        let wait_ns = advance(&self.renewals_due_ns, 1, per_second, now_ns, wait_ns_max)?;
        self.pace(1, per_second, now_ns, u64::MAX);
        Some(wait_ns)
    }

    /// How many nanoseconds a request would have to wait for this rate.
    pub fn wait_ns(&self, now_ns: u64) -> u64 {
        self.due_ns.load(Relaxed).saturating_sub(now_ns + BURST_NS)
    }

    /// Clears the backlog of a rate, so that usage under the old limit delays no later request.
    pub fn reset_rate(&self) {
        self.due_ns.store(0, Relaxed);
        self.renewals_due_ns.store(0, Relaxed);
    }
}

/// One shard's count of its keys under a prefix, until this is dropped. The corrections of
/// overlapping recounts take effect together, once the last of them has finished. After a range move,
/// the old owner finds fewer keys and the new owner as many more, so the meters never change.
#[derive(Debug)]
pub struct Recount(Arc<Meters>);

impl Recount {
    pub(crate) fn begin(meters: &Arc<Meters>) -> Recount {
        for kind in PREFIX_KINDS {
            meters[kind].recounts.lock().running += 1;
        }
        Recount(Arc::clone(meters))
    }

    /// Declares the meters to be wrong until all recounts have finished.
    pub(crate) fn invalidate(&self) {
        for kind in PREFIX_KINDS {
            self.0[kind].is_unknown.store(true, Release);
        }
    }

    pub(crate) fn correct(&self, kind: Kind, amount: i64) {
        self.0[kind].recounts.lock().correction += amount;
    }
}

impl Drop for Recount {
    fn drop(&mut self) {
        for kind in PREFIX_KINDS {
            let meter = &self.0[kind];
            let mut recounts = meter.recounts.lock();
            recounts.running -= 1;
            if recounts.running == 0 {
                meter.add(std::mem::take(&mut recounts.correction));
                meter.is_unknown.store(false, Release);
            }
        }
    }
}

/// Advances `due_ns` by the time that `amount` takes at this rate; see [`Meter::pace`].
fn advance(
    due_ns: &AtomicU64,
    amount: u64,
    per_second: i64,
    now_ns: u64,
    wait_ns_max: u64,
) -> Option<u64> {
    let cost_ns = amount.saturating_mul(1_000_000_000).checked_div(per_second as u64)?;
    let wait_ns = |due_ns: u64| due_ns.saturating_sub(now_ns + BURST_NS);
    let charge = |due_ns| {
        if wait_ns(due_ns) > wait_ns_max {
            return None;
        }
        Some(due_ns.max(now_ns).saturating_add(cost_ns))
    };
    due_ns.try_update(Relaxed, Relaxed, charge).ok().map(wait_ns)
}

/// A user's limit on watchers, and the meters that count them. Watchers are counted even if `max`
/// is `None`, so that the count is correct when a limit is set later.
#[derive(Clone, Debug)]
pub struct WatcherQuota {
    pub user: Arc<str>,
    pub max: Option<i64>,
    pub meters: Arc<Meters>,
}

/// Counts as one of a user's watchers until it is dropped.
#[derive(Debug)]
pub struct WatcherSlot(Arc<Meters>);

impl WatcherQuota {
    /// Counts a new watcher. If the user is at the limit, returns the error message for the client
    /// instead.
    pub fn take(&self) -> Result<WatcherSlot, String> {
        let meter = &self.meters[Kind::Watchers];
        let others = meter.used.fetch_add(1, Relaxed);
        // On rejection, dropping the slot undoes the increment.
        let slot = WatcherSlot(self.meters.clone());
        if let Some(max) = self.max
            && others >= max
        {
            meter.count_rejection();
            return Err(rejection(Kind::Watchers, self.user.as_bytes(), max));
        }
        Ok(slot)
    }
}

impl PartialEq for WatcherSlot {
    fn eq(&self, other: &WatcherSlot) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl Drop for WatcherSlot {
    fn drop(&mut self) {
        self.0[Kind::Watchers].add(-1);
    }
}
