//! Control records that restrict writes: alarms, users, limits, compactions and the cluster version
//! (R13). A standby's promotion is tracked here too.
//!
//! A core checks a write against the control state, and takes the write's position a moment later.
//! A control record that forbids the write can be logged in between, and the write then follows the
//! record. The response to such a record therefore waits until every core has applied the record,
//! and then until all writes logged so far are in effect. After the response, no forbidden write
//! can appear.

use std::collections::BTreeMap;

use cored_store::redo::Control;
use cored_store::types::{Position, Revision};

use crate::engine::message::control::Message;
use crate::engine::{core::Core, message::Origin, turn::Effects};
use crate::request::{Error, ReplyBody};

/// What to do once all cores have applied a control record.
pub enum OnEffect {
    Reply(Origin, Result<ReplyBody, Error>),
    /// Respond to a physical compaction, after garbage collection.
    Collect(Revision, Origin),
    /// Report the completion of an automatic compaction that started at `began_ms`.
    AutoCompacted {
        at: Revision,
        began_ms: u64,
    },
    Nothing,
}

/// The records logged through [`ControlRecords::log`] that some core has not applied yet.
#[derive(Default)]
pub struct ControlRecords {
    pending: BTreeMap<Position, PendingRecord>,
    /// The position of the last record for which `request_reports` has asked the cores to report.
    requested: Position,
}

struct PendingRecord {
    /// The number of cores that have not applied the record. Never 0.
    missing: u16,
    then: OnEffect,
}

impl ControlRecords {
    pub fn is_empty(&self) -> bool {
        self.pending.is_empty()
    }

    /// Logs `control`. Once all cores have applied it, `applied` returns `then`.
    pub fn log(&mut self, core: &mut Core, control: Control, then: OnEffect) {
        let at = core.log_control(control);
        self.pending.insert(at, PendingRecord { missing: core.core_count, then });
    }

    /// Asks all cores to report when they have applied this turn's records.
    pub fn request_reports(&mut self, core: &mut Core, fx: &mut Effects) {
        for (&at, _) in self.pending.range(self.requested.next_control()..) {
            core.send_to_all(|| Message::Report { at }, fx);
            self.requested = at;
        }
    }

    /// Records that one more core has applied the record at `at`. Once all cores have, returns the
    /// record's follow-up action.
    pub fn applied(&mut self, at: Position) -> Option<OnEffect> {
        let record = self.pending.get_mut(&at).expect("cores report only pending records");
        record.missing -= 1;
        if record.missing > 0 {
            return None;
        }
        self.pending.remove(&at).map(|record| record.then)
    }
}
