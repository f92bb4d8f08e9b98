//! Tracks lease deadlines, and decides when a lease's remaining TTL must be logged so that it
//! survives a restart.
//!
//! A leader logs that only for the leases that it has *inherited* and not renewed, at intervals that
//! double. Renewals thus need no disk, except for the first after an election. A lease that nobody
//! renews gets its full TTL once more, and every later leader takes off at least a third of its own
//! time, if it leads for a second.
//!
//! That first renewal waits for the log, and so for other clients' writes. Its client cannot renew
//! again meanwhile, and neither can it renew the other leases on the same stream. Such a wait
//! therefore holds the expiry of all leases back, and for as long again after it has ended:
//!
//! ```text
//!  0 s   a renewal of a lease with a TTL of 3 s is logged, behind 5 s of other writes
//!  3 s   the lease's deadline passes, but only the deadlines before 0 s count
//!  5 s   the renewal is durable, and the client gets its response
//!  6 s   the next renewal succeeds
//! 10 s   all deadlines count again
//! ```
//!
//! The caller supplies monotonic time in milliseconds, does the logging and revokes expired leases.
//! Every operation on a single lease is O(log leases).
//!
//! A lease has expired once its deadline has passed. It is *expiring* from the time that
//! [`Clock::expired`] returns it until the caller has revoked it or calls [`Clock::retry`].

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::Table;
use crate::types::LeaseId;

/// How many leases one call of [`Clock::inherit_some`] handles, in about half a millisecond.
const INHERITED_PER_STEP: usize = 512;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Renewal {
    pub ttl_s: i64,
    /// Whether the log holds a remaining TTL shorter than the full TTL. If so, the caller must log
    /// a remaining TTL of 0, meaning the full TTL, before it acknowledges the renewal.
    pub must_log: bool,
}

#[derive(Clone, Copy, Debug)]
struct Lease {
    ttl_s: i64,
    deadline_ms: u64,
    /// The last durably logged remaining TTL, which the lease would get after a restart.
    logged_s: i64,
    /// The latest result of `start_logging`, until its record is durable. A renewal's record does
    /// not set this.
    logging_s: Option<i64>,
    /// The remaining TTL is logged again once it is this far below the last logged value. 0 unless the
    /// lease is inherited and has not been renewed.
    log_interval_s: u32,
    /// Set once [`Clock::expired`] has returned the lease.
    is_expiring: bool,
}

impl Lease {
    /// A lease with `left_s` seconds left; 0 means the full TTL.
    fn new(ttl_s: i64, left_s: i64, now_ms: u64) -> Lease {
        let logged_s = if left_s > 0 { left_s.min(ttl_s) } else { ttl_s };
        let deadline_ms = now_ms.saturating_add(millis(logged_s));
        Lease {
            ttl_s,
            deadline_ms,
            logged_s,
            logging_s: None,
            log_interval_s: 0,
            is_expiring: false,
        }
    }

    fn inherited(ttl_s: i64, left_s: i64, now_ms: u64) -> Lease {
        Lease { log_interval_s: 1, ..Lease::new(ttl_s, left_s, now_ms) }
    }

    /// Seconds left, rounded up: a lease may outlive its TTL but must never expire early.
    fn left_s(&self, now_ms: u64) -> i64 {
        self.deadline_ms.saturating_sub(now_ms).div_ceil(1000) as i64
    }

    /// The remaining TTL that is being logged, or else the durable one.
    fn last_logged_s(&self) -> i64 {
        self.logging_s.unwrap_or(self.logged_s)
    }

    /// When the remaining TTL must next be logged, if it must before the lease expires.
    fn log_due_ms(&self) -> Option<u64> {
        let left_s = self.last_logged_s() - i64::from(self.log_interval_s);
        if self.log_interval_s == 0 || left_s <= 0 || self.is_expiring {
            return None;
        }
        Some(self.deadline_ms.saturating_sub(millis(left_s)))
    }
}

/// The deadlines of all leases.
///
/// Invariants:
/// - No lease is both in `leases` and in `pending`.
/// - `deadlines` has exactly one entry for each lease that is not expiring.
/// - `log_due` has exactly one entry for each lease whose remaining TTL must be logged again.
///
/// The times in both sets are computed from a lease's fields, so every change to a lease must
/// replace its entries there.
#[derive(Debug, Default)]
pub struct Clock {
    leases: BTreeMap<LeaseId, Lease>,
    /// Deadlines of the leases that [`Clock::expired`] has not returned yet.
    deadlines: BTreeSet<(u64, LeaseId)>,
    /// When each lease's remaining TTL must next be logged.
    log_due: BTreeSet<(u64, LeaseId)>,
    /// The inherited leases that have no entry in `leases` yet. Their TTLs run from `started_ms`.
    pending: Table,
    started_ms: u64,
    /// When each renewal that waits for the log has arrived, oldest first.
    waiting_since_ms: VecDeque<u64>,
    /// The waits that have ended but still hold expiry back, oldest first.
    holds: VecDeque<Hold>,
}

/// Until `until_ms`, only the deadlines up to `since_ms` count.
#[derive(Clone, Copy, Debug)]
struct Hold {
    since_ms: u64,
    until_ms: u64,
}

/// A lease's TTL, in seconds.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct TimeToLive {
    pub granted_s: i64,
    /// Rounded down.
    pub remaining_s: i64,
}

impl Clock {
    /// Starts all leases with their logged remaining TTLs. The caller must then call
    /// [`Clock::inherit_some`] until it returns false. Until then, leases may expire late.
    pub fn of(table: &Table, now_ms: u64) -> Clock {
        let mut clock = Clock { pending: table.clone(), started_ms: now_ms, ..Clock::default() };
        clock.inherit_some();
        clock
    }

    /// Indexes some of the inherited leases. Returns whether any are left.
    pub fn inherit_some(&mut self) -> bool {
        if self.pending.is_empty() {
            return false;
        }
        let ids: Vec<_> = self.pending.iter().take(INHERITED_PER_STEP).map(|(id, _)| id).collect();
        for id in ids {
            self.inherit(id);
        }
        !self.pending.is_empty()
    }

    /// Indexes a lease if it is pending.
    fn inherit(&mut self, id: LeaseId) {
        if let Some(lease) = self.pending_lease(id) {
            self.pending.revoke(id);
            self.insert(id, lease);
        }
    }

    fn pending_lease(&self, id: LeaseId) -> Option<Lease> {
        let logged = self.pending.get(id)?;
        Some(Lease::inherited(logged.ttl_s, logged.left_s, self.started_ms))
    }

    pub fn grant(&mut self, id: LeaseId, ttl_s: i64, now_ms: u64) {
        self.inherit(id);
        self.insert(id, Lease::new(ttl_s, 0, now_ms));
    }

    /// Resets a lease to its full TTL. Returns `None` if the lease is unknown or has expired. The
    /// caller must not renew a lease that it is revoking.
    pub fn renew(&mut self, id: LeaseId, now_ms: u64) -> Option<Renewal> {
        self.inherit(id);
        let expired_ms = self.expired_through_ms(now_ms);
        let lease = self.leases.get_mut(&id)?;
        if lease.deadline_ms <= expired_ms {
            return None;
        }
        debug_assert!(!lease.is_expiring, "a lease is renewed while it is being revoked");
        let before = *lease;
        lease.log_interval_s = 0;
        lease.deadline_ms = now_ms.saturating_add(millis(lease.ttl_s));
        let lease = *lease;
        self.unindex(id, &before);
        self.index(id, &lease);
        // After a restart, the lease could get its remaining TTL from the durable record or from
        // the record in flight. Assume the shorter of the two.
        let known_s = lease.logging_s.map_or(lease.logged_s, |s| s.min(lease.logged_s));
        Some(Renewal { ttl_s: lease.ttl_s, must_log: known_s < lease.ttl_s })
    }

    /// Called when a record with renewals is logged. [`Clock::end_wait`] must follow once it is durable.
    pub fn begin_wait(&mut self, now_ms: u64) {
        self.waiting_since_ms.push_back(now_ms);
    }

    /// Ends the oldest wait, if there is one.
    pub fn end_wait(&mut self, now_ms: u64) {
        if let Some(since_ms) = self.waiting_since_ms.pop_front() {
            self.holds.push_back(Hold { since_ms, until_ms: now_ms + (now_ms - since_ms) });
        }
    }

    /// The time up to which deadlines count. It never decreases.
    fn expired_through_ms(&mut self, now_ms: u64) -> u64 {
        while self.holds.pop_front_if(|hold| hold.until_ms <= now_ms).is_some() {}
        if let Some(hold) = self.holds.front() {
            return hold.since_ms;
        }
        self.waiting_since_ms.front().copied().unwrap_or(now_ms)
    }

    /// Extends each lease to at least its logged remaining TTL, as a new leader would. Called when
    /// the fence, the alarm that a standby raises to take over, has been cleared. The fence
    /// blocked renewals, so clients need time to renew.
    pub fn restart(&mut self, now_ms: u64) {
        while self.inherit_some() {}
        self.deadlines.clear();
        self.log_due.clear();
        for (id, mut lease) in std::mem::take(&mut self.leases) {
            let left_ms = millis(lease.last_logged_s());
            lease.deadline_ms = lease.deadline_ms.max(now_ms.saturating_add(left_ms));
            self.insert(id, lease);
        }
    }

    /// Returns `None` if the lease does not exist.
    pub fn time_to_live(&self, id: LeaseId, now_ms: u64) -> Option<TimeToLive> {
        let lease = self.leases.get(&id).copied().or_else(|| self.pending_lease(id))?;
        let remaining_s = (lease.deadline_ms.saturating_sub(now_ms) / 1000) as i64;
        Some(TimeToLive { granted_s: lease.ttl_s, remaining_s })
    }

    /// All leases in expiry order. Those that are already expiring come first, by ID, and those
    /// that are not indexed yet come last.
    pub fn by_expiry(&self) -> impl Iterator<Item = LeaseId> + '_ {
        let expiring = self.leases.iter().filter(|(_, lease)| lease.is_expiring).map(|(id, _)| *id);
        let running = self.deadlines.iter().map(|(_, id)| *id);
        expiring.chain(running).chain(self.pending.iter().map(|(id, _)| id))
    }

    pub fn revoke(&mut self, id: LeaseId) {
        self.remove(id);
    }

    /// Returns up to `max` expired leases, earliest deadline first. Each lease is returned only
    /// once, unless it is passed to [`Clock::retry`].
    pub fn expired(&mut self, now_ms: u64, max: usize) -> Vec<LeaseId> {
        let expired_ms = self.expired_through_ms(now_ms);
        let due = self.deadlines.iter().take_while(|(deadline_ms, _)| *deadline_ms <= expired_ms);
        let due: Vec<LeaseId> = due.take(max).map(|(_, id)| *id).collect();
        for &id in &due {
            let mut lease = self.remove(id).expect("a lease with a deadline exists");
            lease.is_expiring = true;
            self.insert(id, lease);
        }
        due
    }

    /// Makes [`Clock::expired`] return a lease again. Must be called if revoking it failed.
    pub fn retry(&mut self, id: LeaseId) {
        if let Some(mut lease) = self.remove(id) {
            lease.is_expiring = false;
            self.insert(id, lease);
        }
    }

    /// Returns up to `max` leases whose remaining TTL is due to be logged, with that TTL in
    /// seconds. The caller must log them immediately and call [`Clock::logged`] once the record is
    /// durable.
    pub fn take_times_to_log(&mut self, now_ms: u64, max: usize) -> Vec<(LeaseId, i64)> {
        let due = self.log_due.iter().take_while(|(due_ms, _)| *due_ms <= now_ms);
        let due: Vec<LeaseId> = due.take(max).map(|(_, id)| *id).collect();
        self.start_logging(&due, now_ms)
    }

    /// Like [`Clock::take_times_to_log`], but for every lease whose remaining TTL has changed. Used
    /// for the last record before a clean shutdown.
    pub fn all_remaining(&mut self, now_ms: u64) -> Vec<(LeaseId, i64)> {
        while self.inherit_some() {}
        let mut changed = Vec::new();
        for (&id, lease) in &self.leases {
            if !lease.is_expiring && lease.left_s(now_ms) != lease.last_logged_s() {
                changed.push(id);
            }
        }
        self.start_logging(&changed, now_ms)
    }

    /// Marks the remaining TTLs of these leases as being logged, and returns them in seconds.
    fn start_logging(&mut self, ids: &[LeaseId], now_ms: u64) -> Vec<(LeaseId, i64)> {
        let mut remaining = Vec::with_capacity(ids.len());
        for &id in ids {
            let Some(mut lease) = self.remove(id) else { continue };
            // Log at least 1 s, because a logged 0 means the full TTL.
            let left_s = lease.left_s(now_ms).max(1);
            // From now on a renewal must be logged, even if this record is not durable yet.
            lease.logging_s = Some(left_s);
            lease.log_interval_s = lease.log_interval_s.saturating_mul(2);
            self.insert(id, lease);
            remaining.push((id, left_s));
        }
        remaining
    }

    /// Records that these remaining TTLs are durable; 0 means the full TTL. Must be called in log
    /// order.
    pub fn logged(&mut self, remaining: &[(LeaseId, i64)]) {
        for &(id, left_s) in remaining {
            let Some(mut lease) = self.remove(id) else { continue };
            // A different value belongs to a later record, which is still in flight.
            if lease.logging_s == Some(left_s) {
                lease.logging_s = None;
            }
            lease.logged_s = if left_s > 0 { left_s } else { lease.ttl_s };
            self.insert(id, lease);
        }
    }

    /// Adds or replaces a lease.
    fn insert(&mut self, id: LeaseId, lease: Lease) {
        if let Some(before) = self.leases.insert(id, lease) {
            self.unindex(id, &before);
        }
        self.index(id, &lease);
    }

    fn remove(&mut self, id: LeaseId) -> Option<Lease> {
        self.inherit(id);
        let lease = self.leases.remove(&id)?;
        self.unindex(id, &lease);
        Some(lease)
    }

    fn index(&mut self, id: LeaseId, lease: &Lease) {
        if !lease.is_expiring {
            self.deadlines.insert((lease.deadline_ms, id));
        }
        if let Some(due_ms) = lease.log_due_ms() {
            self.log_due.insert((due_ms, id));
        }
    }

    fn unindex(&mut self, id: LeaseId, lease: &Lease) {
        let had_deadline = self.deadlines.remove(&(lease.deadline_ms, id));
        debug_assert_eq!(had_deadline, !lease.is_expiring, "a lease's deadline is out of date");
        if let Some(due_ms) = lease.log_due_ms() {
            let was_due = self.log_due.remove(&(due_ms, id));
            debug_assert!(was_due, "a lease's time to be logged is out of date");
        }
    }
}

fn millis(seconds: i64) -> u64 {
    u64::try_from(seconds).unwrap_or(0).saturating_mul(1000)
}

#[cfg(test)]
mod tests;
