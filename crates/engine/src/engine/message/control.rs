//! Messages between cores that put control records into effect (R13; see `engine::control`).

use std::sync::Arc;

use cored_store::redo::Control;
use cored_store::types::{LeaseId, Revision};

use super::moves::RangeMove;

#[derive(Debug)]
pub enum Message {
    TakeEffect {
        /// The record's sequence number on the coordinator.
        number: u64,
        change: ControlChange,
    },
    /// The control record has taken effect on the sender.
    Done { number: u64 },
    /// The sender has collected garbage up to this revision, except what pinned reads still need.
    Collected { upto: Revision },
}

#[derive(Clone, Debug)]
pub enum ControlChange {
    /// A logged control record. A new range map comes with the move that produced it.
    Logged(Control, Option<RangeMove>),
    /// These leases, which had no keys, were revoked.
    Ended(Arc<[LeaseId]>),
}

impl Message {
    pub fn is_epoch_scoped(&self) -> bool {
        matches!(self, Message::Done { .. })
    }
}
