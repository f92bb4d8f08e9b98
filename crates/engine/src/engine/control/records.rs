//! Control records that restrict writes: alarms, users, compactions and the cluster version (R13).
//!
//! A core checks a write against the control state, and takes its position a moment later. A
//! control record can take effect in between. The response to such a record therefore waits until
//! every core has applied it, and then for all writes so far: no write that it forbids can appear
//! after the response.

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
    /// Report the completion of an automatic compaction that started at this time in milliseconds.
    AutoCompacted(Revision, u64),
    Nothing,
}

/// The records that some core has not applied yet, each with the number of such cores.
#[derive(Default)]
pub struct ControlRecords {
    pending: BTreeMap<Position, (u16, OnEffect)>,
    /// The cores were asked to report the records up to this position.
    requested: Position,
}

impl ControlRecords {
    pub fn is_empty(&self) -> bool {
        self.pending.is_empty()
    }

    pub fn log(&mut self, core: &mut Core, control: Control, then: OnEffect) {
        self.pending.insert(core.log_control(control), (core.core_count, then));
    }

    /// Asks all cores to report when they have applied this turn's records.
    pub fn request_reports(&mut self, core: &mut Core, fx: &mut Effects) {
        for (&at, _) in self.pending.range(self.requested.next_control()..) {
            core.send_to_all(|| Message::Report { at }, fx);
            self.requested = at;
        }
    }

    /// Counts one core's report. After the last one, returns the record's follow-up action.
    pub fn applied(&mut self, at: Position) -> Option<OnEffect> {
        let (missing, _) = self.pending.get_mut(&at).expect("a pending record");
        *missing -= 1;
        (*missing == 0).then(|| self.pending.remove(&at).expect("just seen").1)
    }
}
