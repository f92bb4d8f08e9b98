//! Divides a member's memory limit between its consumers. Every budget comes from here.

use super::{Memory, PROCESS_BYTES, VERSIONS_PER_THRESHOLD, loan_bytes};

/// A member with less is planned as if it had this much. Only 256 MiB or more are supported.
const LIMIT_BYTES_MIN: u64 = 64 << 20;

/// The stored data gets half of what the limit has beyond this.
const WORKING_BYTES: u64 = 48 << 20;

/// The budget for stored data of a member that has not reported its own: that of the smallest
/// supported limit.
pub(crate) const ASSUMED_STORED_BYTES: u64 = ((256 << 20) - WORKING_BYTES) / 2;

/// A busy core's executor, buffers and allocator pages, as measured.
const CORE_BYTES: u64 = 4 << 20;

/// By default, the cores take at most this fraction (1/n) of the limit. The stored data pays half of
/// any more.
const CORES_SHARE: u64 = 16;

/// The margin is this fraction (1/n) of the limit.
const MARGIN_SHARE: u64 = 10;

/// The most that requests get, and responses or events. More in flight would only make the queues for
/// the disk and the peers longer. The bounds of those queues follow from these.
pub const REQUESTS_BYTES_MAX: u64 = 64 << 20;
pub const RESPONSES_BYTES_MAX: u64 = 256 << 20;

/// The log entries in memory take up to this many times the threshold for a checkpoint.
const ENTRIES_PER_THRESHOLD: u64 = 2;

/// The budgets of one member, in bytes. Whatever they leave unused caches values.
///
/// Invariant: the [lines](MemoryPlan::lines) add up to at most `limit`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemoryPlan {
    pub limit: u64,
    /// The replicated data: the index, leases and their keys, users and limits.
    pub stored: u64,
    /// Is lent, together with what the stored data leaves unused: to large revisions, lists of a
    /// lease's keys, new versions, repairs, forwarded requests and connections.
    pub loans: u64,
    /// Nothing uses it. A member that reaches it is short of memory.
    pub margin: u64,
    pub process: u64,
    pub cores: u64,
    /// The free blocks in the allocator's pages, and what it rounds up.
    pub fragmentation: u64,
    /// The versions that no checkpoint has yet, and log entries.
    pub writes: u64,
    /// On a leader, the entries that wait for a slow member, half of them in the kernel. On a follower,
    /// those that wait for another core.
    pub peers: u64,
    /// Client connections with their streams, watchers and buffers, also those in the kernel.
    pub connections: u64,
    pub requests: u64,
    pub responses: u64,
    /// Requests that other members have forwarded, with their replies.
    pub forwarded: u64,
    /// The history that watchers are reading.
    pub events: u64,
    pub tokens: u64,
    /// The threads and buffers of backups.
    pub backups: u64,
    /// The least that the cache of values keeps, because watchers and updates read the values that
    /// were just written.
    pub cache: u64,
}

impl MemoryPlan {
    pub fn new(limit_bytes: u64, cores: u16) -> MemoryPlan {
        let limit = limit_bytes.max(LIMIT_BYTES_MIN);
        // No plan has room for more cores than this. The member warns of them.
        let cores_bytes = (u64::from(cores) * CORE_BYTES).min(limit / 4);
        let extra_cores_bytes = cores_bytes.saturating_sub(limit / CORES_SHARE);
        let stored = (limit - WORKING_BYTES - extra_cores_bytes) / 2;
        let loans = loan_bytes(stored);
        let margin = limit / MARGIN_SHARE;
        let left = limit - stored - loans - margin - PROCESS_BYTES - cores_bytes;
        let percent = |percent: u64| left / 100 * percent;
        let plan = MemoryPlan {
            limit,
            stored,
            loans,
            margin,
            process: PROCESS_BYTES,
            cores: cores_bytes,
            fragmentation: percent(10),
            writes: percent(32),
            peers: percent(5),
            connections: percent(20),
            requests: percent(7).min(REQUESTS_BYTES_MAX),
            responses: percent(13).min(RESPONSES_BYTES_MAX),
            forwarded: percent(4).min(RESPONSES_BYTES_MAX),
            events: percent(3).min(RESPONSES_BYTES_MAX),
            tokens: percent(2),
            backups: percent(3),
            cache: percent(1),
        };
        let sum: u64 = plan.lines().iter().map(|(_, bytes)| bytes).sum();
        assert!(sum <= limit, "the budgets add up to {sum}: {plan:?}");
        plan
    }

    /// Each consumer's name and budget.
    pub fn lines(&self) -> [(&'static str, u64); 16] {
        [
            ("stored", self.stored),
            ("loans", self.loans),
            ("margin", self.margin),
            ("process", self.process),
            ("cores", self.cores),
            ("fragmentation", self.fragmentation),
            ("writes", self.writes),
            ("peers", self.peers),
            ("connections", self.connections),
            ("requests", self.requests),
            ("responses", self.responses),
            ("forwarded", self.forwarded),
            ("events", self.events),
            ("tokens", self.tokens),
            ("backups", self.backups),
            ("cache", self.cache),
        ]
    }

    /// The most cores that a member with this limit uses by default. At least 1.
    pub fn cores_max(limit_bytes: u64) -> u64 {
        (limit_bytes / CORES_SHARE / CORE_BYTES).max(1)
    }

    /// The least limit whose budget for stored data is `stored_bytes`, with the default cores.
    pub fn limit_for(stored_bytes: u64) -> u64 {
        WORKING_BYTES + 2 * stored_bytes
    }

    /// The use of `limit_bytes` at which only the margin is left.
    pub fn usable_bytes(limit_bytes: u64) -> u64 {
        limit_bytes - limit_bytes / MARGIN_SHARE
    }

    /// The engine's part of the plan.
    pub fn for_engine(&self, is_short: bool) -> Memory {
        Memory {
            stored_bytes_max: self.stored,
            versions_bytes_max: self.writes / (VERSIONS_PER_THRESHOLD + ENTRIES_PER_THRESHOLD),
            forwarded_bytes_max: self.forwarded / 2 / self.cores.div_ceil(CORE_BYTES),
            usable_bytes: MemoryPlan::usable_bytes(self.limit),
            is_short,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::memory::{memory_to_start, revision_bytes_max};

    fn plans() -> impl Iterator<Item = MemoryPlan> {
        let limits = (0..200).map(|step| (1.07_f64.powi(step) * 16e6) as u64);
        limits.flat_map(|limit| [1, 2, 16, 192, 1024].map(|cores| MemoryPlan::new(limit, cores)))
    }

    #[test]
    fn the_budgets_fit_in_every_limit_with_any_number_of_cores() {
        for plan in plans() {
            assert!(plan.lines().iter().all(|(_, bytes)| *bytes > 0), "{plan:?}");
            let default =
                MemoryPlan::new(plan.limit, MemoryPlan::cores_max(plan.limit).min(1024) as u16);
            assert_eq!(MemoryPlan::limit_for(default.stored), plan.limit / 2 * 2);
        }
    }

    /// The index is only known after a checkpoint, so it can exceed its budget by the new versions.
    #[test]
    fn a_full_member_can_start() {
        for plan in plans().filter(|plan| plan.limit >= 256 << 20) {
            let memory = plan.for_engine(false);
            let versions_bytes = VERSIONS_PER_THRESHOLD * memory.versions_bytes_max;
            let needed_bytes = memory_to_start(plan.stored + versions_bytes, versions_bytes);
            assert!(needed_bytes <= memory.usable_bytes, "{plan:?}");
        }
    }

    /// Otherwise a leader could log a revision that no quorum takes. A follower's stored data can
    /// exceed the leader's estimate by a quarter of the budget.
    #[test]
    fn a_voter_can_take_every_revision_that_its_leader_accepts() {
        for plan in plans().filter(|plan| plan.limit >= 256 << 20) {
            for stored_bytes in [0, plan.stored / 2, plan.stored] {
                let own_bytes = stored_bytes + plan.stored / 4;
                let headroom_bytes = plan.for_engine(false).headroom_bytes(own_bytes, 0);
                assert!(
                    revision_bytes_max(plan.stored, stored_bytes) <= headroom_bytes,
                    "{plan:?}"
                );
            }
        }
    }

    #[test]
    fn a_small_member_uses_few_cores() {
        assert_eq!([0, 256, 2048].map(|mib| MemoryPlan::cores_max(mib << 20)), [1, 4, 32]);
    }
}
