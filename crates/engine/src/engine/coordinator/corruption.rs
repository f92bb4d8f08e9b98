//! The coordinator's reaction to lost values: those that are corrupt in this member's checkpoint.
//!
//! ```text
//! condition              action
//! the member has peers   fetch the lost values from a peer; the next checkpoint stores them
//! it is the leader       transfer the leadership, so that an intact member serves the data
//! ```
//!
//! Meanwhile the engine rejects the requests that need a lost value, and the API retries them at
//! the leader (`crates/api/src/admission/repair.rs`). No other request is affected, so no alarm is
//! raised.

use cored_store::mvcc::checkpoint::FileId;

use super::Coordinator;
use crate::engine::core::Core;
use crate::engine::turn::{BackgroundWork, Effects, LogEvent};

/// How many times this member tries to transfer its leadership. If a majority is intact, one of the
/// attempts reaches an intact member, which stays the leader.
const TRANSFERS_MAX: usize = 5;

/// How many times a peer is asked for the values before moving on to the next peer. The peer may
/// have to create a newer checkpoint first.
const REPAIR_ATTEMPTS_PER_MEMBER: usize = 5;

/// The interval between requests to peers for the lost values.
const REPAIR_RETRY_MS: u64 = 1000;

/// The interval once [`FAST_RETRIES_MAX`] requests in a row have failed to repair the same file.
const REPAIR_BACKOFF_MS: u64 = 30_000;

const FAST_RETRIES_MAX: usize = 30;

#[derive(Default)]
pub struct CorruptionHandler {
    /// The number of attempts to transfer the leadership.
    transfers: usize,
    /// When the next attempt is due.
    transfer_due_ms: u64,
    /// Whether the checkpoint is corrupt.
    pub is_corrupt: bool,
    repairs: RepairSchedule,
}

/// When to ask which peer for the lost values.
#[derive(Default)]
struct RepairSchedule {
    /// The number of requests so far, which selects the peer.
    requests: usize,
    due_ms: u64,
    /// The first file with lost values, which is the one being repaired.
    file: Option<FileId>,
    /// The number of requests since `file` last changed.
    requests_for_file: usize,
}

impl Coordinator {
    /// Applies the policy in the module documentation. Called on every tick.
    pub fn check_corruption(&mut self, core: &mut Core, fx: &mut Effects) {
        let Some(fault) = self.checkpoint.fault() else {
            if self.corruption.is_corrupt {
                fx.log_events.push(LogEvent::Repaired);
            }
            self.corruption = CorruptionHandler::default();
            return;
        };
        if !self.corruption.is_corrupt {
            self.corruption.is_corrupt = true;
            fx.log_events.push(LogEvent::Corrupt { fault });
        }
        if core.is_leading() {
            self.transfer_to_intact_member(core);
        }
        let peers: Vec<u64> = core.members.others().collect();
        if let Some(peer) = self.corruption.repairs.next(fault.file, &peers, core.now_ms()) {
            fx.start(BackgroundWork::Repair(peer));
        }
    }

    fn transfer_to_intact_member(&mut self, core: &mut Core) {
        let CorruptionHandler { transfers, transfer_due_ms, .. } = &mut self.corruption;
        if core.now_ms() < *transfer_due_ms {
            return;
        }
        let others: Vec<u64> =
            core.members.others().filter(|member| core.members.is_voter(*member)).collect();
        if !others.is_empty() && *transfers < TRANSFERS_MAX {
            // The first attempt goes to the best successor (`None`). That member may be corrupt too
            // and transfer the leadership back, so later attempts rotate through the voters. If the
            // chosen voter is unresponsive, the attempt goes to the best successor again.
            let next = others[*transfers % others.len()];
            let to =
                if *transfers > 0 && core.lanes[0].has_responded(next) { Some(next) } else { None };
            core.order.leader().hand_to(to);
            *transfers += 1;
            *transfer_due_ms = core.now_ms() + core.timeouts.transfer_retry_ms;
        }
    }
}

impl RepairSchedule {
    /// Returns the peer that should be asked now, if any. `file` is the first file with lost
    /// values.
    fn next(&mut self, file: FileId, peers: &[u64], now_ms: u64) -> Option<u64> {
        if self.file != Some(file) {
            self.file = Some(file);
            self.requests_for_file = 0;
        }
        if peers.is_empty() || now_ms < self.due_ms {
            return None;
        }
        let peer = peers[self.requests / REPAIR_ATTEMPTS_PER_MEMBER % peers.len()];
        self.requests += 1;
        self.requests_for_file += 1;
        let is_stuck = self.requests_for_file >= FAST_RETRIES_MAX;
        self.due_ms = now_ms + if is_stuck { REPAIR_BACKOFF_MS } else { REPAIR_RETRY_MS };
        Some(peer)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_repair_slows_down_only_while_no_file_gets_repaired() {
        let requests_in_100_s = |file_at: fn(u64) -> u64| {
            let mut schedule = RepairSchedule::default();
            let file = |second| FileId { checkpoint: file_at(second), segment: Some(1) };
            (0..100)
                .filter_map(|second| schedule.next(file(second), &[1, 2], second * 1000))
                .count()
        };
        assert_eq!(requests_in_100_s(|second| second / 10), 100);
        assert_eq!(requests_in_100_s(|_| 0), FAST_RETRIES_MAX + 2);
    }
}
