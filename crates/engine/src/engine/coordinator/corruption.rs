//! The coordinator's reaction to reading a corrupt checkpoint block.
//!
//! ```text
//! on the leader          raise the `CORRUPT` alarm for this member
//! on a follower          the drive loop asks the leader to raise it
//! if there are peers     the drive loop copies a peer's checkpoint and restarts this member
//! ```
//!
//! Until that restart, requests that need the block are rejected. The logs are left untouched, so
//! the member loses neither acknowledged entries nor its votes (R16).

use cored_proto::etcdserverpb as pb;
use cored_store::mvcc::base::CorruptBlock;
use pb::AlarmType;

use super::{Coordinator, Leadership};
use crate::engine::core::Core;
use crate::engine::turn::{Effects, LogEvent};

/// Retry interval for asking the leader to raise the alarm. The request itself waits a few seconds
/// for a leader.
const ALARM_RETRY_MS: u64 = 10_000;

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
    /// The latest fault for which no alarm has been raised yet.
    unreported: Option<CorruptBlock>,
    /// When the leader may be asked again to raise the alarm.
    alarm_due_ms: u64,
    /// Whether the checkpoint is corrupt. Stays set until a restart, because the next checkpoint
    /// may reuse the same block.
    is_corrupt: bool,
    /// The number of checkpoint requests sent to peers, and when the next one is due.
    repair_requests: usize,
    request_due_ms: u64,
}

impl Coordinator {
    /// Raises the `CORRUPT` alarm and requests a repair if a corrupt checkpoint block was read
    /// since the last call. Clients cannot write until the alarm is cleared, and another corrupt
    /// read raises it again.
    pub fn check_corruption(&mut self, core: &mut Core, fx: &mut Effects) {
        let fault = self.checkpoint.new_fault(core);
        self.corruption.is_corrupt |= fault.is_some();
        self.corruption.unreported = fault.or(self.corruption.unreported.take());
        if !self.corruption.is_corrupt {
            return;
        }
        self.report_corruption(core, fx);
        self.corruption.request_repair(core, fx);
    }

    fn report_corruption(&mut self, core: &mut Core, fx: &mut Effects) {
        let is_own = |alarm: pb::AlarmMember| alarm.member_id == self.member_id;
        if core.control.alarms.of(AlarmType::Corrupt as i32).any(is_own) {
            self.corruption.unreported = None;
        }
        let Some(fault) = self.corruption.unreported.clone() else { return };
        let is_new = if core.is_leading() {
            self.corruption.unreported = None;
            let Leadership { proposed, records, .. } = &mut self.leading;
            proposed.raise(core, records, self.member_id, AlarmType::Corrupt as i32)
        } else {
            // The request can fail, so the fault is kept until the alarm is in effect.
            let is_due = !core.members.is_alone && self.corruption.alarm_due_ms <= core.now_ms();
            if is_due {
                self.corruption.alarm_due_ms = core.now_ms() + ALARM_RETRY_MS;
                fx.raise_corrupt = true;
            }
            is_due
        };
        if is_new {
            fx.log_events.push(LogEvent::Corrupt { fault });
        }
    }
}

impl CorruptionHandler {
    fn request_repair(&mut self, core: &Core, fx: &mut Effects) {
        let others: Vec<u64> = core.members.others().collect();
        if others.is_empty() || core.now_ms() < self.request_due_ms {
            return;
        }
        fx.repair_from =
            Some(others[self.repair_requests / REPAIR_ATTEMPTS_PER_MEMBER % others.len()]);
        self.repair_requests += 1;
        let wait_ms = if self.repair_requests < FAST_RETRIES_MAX {
            REPAIR_RETRY_MS
        } else {
            REPAIR_BACKOFF_MS
        };
        self.request_due_ms = core.now_ms() + wait_ms;
    }
}
