//! The coordinator's reaction to a corrupt checkpoint.
//!
//! ```text
//! if there are peers     the drive loop gets the lost values from one, for the next checkpoint to store.
//!                        If a block is lost, it copies the peer's checkpoint and restarts this member
//! on the leader          transfer the leadership, so that an intact member serves the data
//! if nobody takes it     for a lost block, raise the `CORRUPT` alarm for this member. Its keys are unknown,
//!                        whereas a lost value concerns only the requests that read it
//! ```
//!
//! Meanwhile the engine rejects the requests that need the data, and the API retries them at the
//! leader. The logs are left untouched, so the member loses neither acknowledged entries nor its
//! votes (R16).

use cored_proto::etcdserverpb as pb;
use pb::AlarmType;

use super::{Coordinator, Leadership};
use crate::engine::core::Core;
use crate::engine::turn::{BackgroundWork, Effects, LogEvent};

/// How often this member tries to transfer its leadership before it raises
/// the alarm. If a majority is intact, one of the attempts reaches an intact member, which keeps it.
const TRANSFERS_MAX: usize = 5;

/// How often a peer is asked for its checkpoint before moving on to the next peer. It may have to
/// create a newer one first.
const REPAIR_ATTEMPTS_PER_MEMBER: usize = 5;

/// The interval between those requests: `REPAIR_RETRY_MS` for the first [`FAST_RETRIES_MAX`], then
/// `REPAIR_BACKOFF_MS`.
const REPAIR_RETRY_MS: u64 = 1000;

const REPAIR_BACKOFF_MS: u64 = 30_000;

const FAST_RETRIES_MAX: usize = 30;

#[derive(Default)]
pub struct CorruptionHandler {
    /// Whether a corrupt block was read since the alarm was last raised.
    needs_alarm: bool,
    /// The number of attempts to transfer the leadership, and when the next one is due.
    transfers: usize,
    transfer_due_ms: u64,
    /// Whether the checkpoint is corrupt.
    pub is_corrupt: bool,
    /// The number of checkpoint requests sent to peers, and when the next one is due.
    repair_requests: usize,
    request_due_ms: u64,
}

impl Coordinator {
    /// Applies the policy in the module documentation. Called on every tick. If the alarm is
    /// cleared, another corrupt read raises it again.
    pub fn check_corruption(&mut self, core: &mut Core, fx: &mut Effects) {
        let Some(fault) = self.checkpoint.fault() else {
            let before = std::mem::take(&mut self.corruption);
            return fx.log_events.extend(before.is_corrupt.then_some(LogEvent::Repaired));
        };
        self.corruption.needs_alarm |= self.checkpoint.take_bad_reads();
        if !std::mem::replace(&mut self.corruption.is_corrupt, true) {
            self.corruption.needs_alarm |= self.checkpoint.has_bad_block();
            fx.log_events.push(LogEvent::Corrupt { fault });
        }
        if core.is_leading() {
            self.give_way(core);
        }
        self.corruption.request_repair(core, fx);
    }

    fn give_way(&mut self, core: &mut Core) {
        let CorruptionHandler { needs_alarm, transfers, transfer_due_ms, .. } =
            &mut self.corruption;
        if core.now_ms() < *transfer_due_ms {
            return;
        }
        let others: Vec<u64> =
            core.members.others().filter(|it| core.members.is_voter(*it)).collect();
        if !others.is_empty() && *transfers < TRANSFERS_MAX {
            // The best successor may be corrupt too, and pass the leadership back.
            let to = Some(others[*transfers % others.len()]).filter(|_| *transfers > 0);
            core.order.leader().hand_to(to.filter(|to| core.lanes[0].has_responded(*to)));
            (*transfers, *transfer_due_ms) =
                (*transfers + 1, core.now_ms() + core.timeouts.transfer_retry_ms);
        } else if std::mem::take(needs_alarm) {
            let Leadership { proposed, records, .. } = &mut self.leading;
            proposed.raise(core, records, self.member_id, AlarmType::Corrupt as i32);
        }
    }
}

impl CorruptionHandler {
    fn request_repair(&mut self, core: &Core, fx: &mut Effects) {
        let others: Vec<u64> = core.members.others().collect();
        if others.is_empty() || core.now_ms() < self.request_due_ms {
            return;
        }
        let peer = others[self.repair_requests / REPAIR_ATTEMPTS_PER_MEMBER % others.len()];
        fx.start(BackgroundWork::Repair(peer));
        self.repair_requests += 1;
        let wait_ms = if self.repair_requests < FAST_RETRIES_MAX {
            REPAIR_RETRY_MS
        } else {
            REPAIR_BACKOFF_MS
        };
        self.request_due_ms = core.now_ms() + wait_ms;
    }
}
