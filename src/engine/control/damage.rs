//! On the coordinator: what follows when a damaged block of the checkpoint was read.
//!
//! ```text
//! the member leads       it raises the alarm `CORRUPT` for itself
//! another member leads   the drive loop asks the leader for the same
//! there are others       the drive loop replaces the checkpoint by that of another member, and restarts this one
//! ```
//!
//! Until then the requests that need the block are refused. The logs stay as they are, so the member forgets
//! neither entries that it has acknowledged nor its votes (R14).

use cored_proto::etcdserverpb as pb;
use pb::AlarmType;

use crate::engine::coordinator::{Coordinator, Leadership};
use crate::engine::{Core, Effects, Note};
use crate::mvcc::base::Corrupt;

/// Milliseconds until the leader is asked again for the alarm. The request itself waits some seconds for a leader.
const ALARM_AGAIN_MS: u64 = 10_000;

/// Another member is asked this many times for its checkpoint, before the next one is asked. It may have to make a
/// newer one first.
const ASKS_OF_MEMBER: usize = 5;

/// Milliseconds between two of these requests, and between those after the first [`SOON_MAX`].
const ASK_MS: u64 = 1000;
const ASK_LATER_MS: u64 = 30_000;
const SOON_MAX: usize = 30;

/// See the module's documentation.
#[derive(Default)]
pub struct Damage {
    /// The newest fault for which the alarm is not raised yet.
    unreported: Option<Corrupt>,
    /// When the leader may be asked again to raise the alarm.
    alarm_due_ms: u64,
    /// Whether the checkpoint is damaged. This stays true until a restart, because the next checkpoint can contain
    /// the same block.
    is_damaged: bool,
    /// How often other members were asked for their checkpoint, and when the next one is asked.
    asks: usize,
    ask_due_ms: u64,
}

impl Coordinator {
    /// Raises the alarm `CORRUPT` if a damaged block of the checkpoint was read since the last call. From then on
    /// clients cannot change anything, until the alarm is ended. If such a block is read again, the alarm is raised
    /// again. Also requests the repair.
    pub fn check_damage(&mut self, core: &mut Core, fx: &mut Effects) {
        let fault = self.checkpoint.new_fault(core);
        self.damage.is_damaged |= fault.is_some();
        self.damage.unreported = fault.or(self.damage.unreported.take());
        if !self.damage.is_damaged {
            return;
        }
        self.report_damage(core, fx);
        self.damage.ask_for_repair(core, fx);
    }

    fn report_damage(&mut self, core: &mut Core, fx: &mut Effects) {
        let is_own = |alarm: pb::AlarmMember| alarm.member_id == self.member_id;
        if core.control.alarms.of(AlarmType::Corrupt as i32).any(is_own) {
            self.damage.unreported = None;
        }
        let Some(fault) = self.damage.unreported.clone() else { return };
        let is_new = if core.leads() {
            self.damage.unreported = None;
            let Leadership { proposed, records, .. } = &mut self.leading;
            proposed.raise(core, records, self.member_id, AlarmType::Corrupt as i32)
        } else {
            // The request can fail, so the fault is kept until the alarm is in effect.
            let is_due = !core.members.is_alone && self.damage.alarm_due_ms <= core.now_ms();
            if is_due {
                self.damage.alarm_due_ms = core.now_ms() + ALARM_AGAIN_MS;
                fx.raise_corrupt = true;
            }
            is_due
        };
        if is_new {
            fx.notes.push(Note::Corrupt { fault });
        }
    }
}

impl Damage {
    /// Asks for the checkpoint of another member, if there is one.
    fn ask_for_repair(&mut self, core: &Core, fx: &mut Effects) {
        let others: Vec<u64> = core.members.others().collect();
        if others.is_empty() || core.now_ms() < self.ask_due_ms {
            return;
        }
        fx.repair_from = Some(others[self.asks / ASKS_OF_MEMBER % others.len()]);
        self.asks += 1;
        let wait_ms = if self.asks < SOON_MAX { ASK_MS } else { ASK_LATER_MS };
        self.ask_due_ms = core.now_ms() + wait_ms;
    }
}
