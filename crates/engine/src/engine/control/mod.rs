//! Control state: leases, alarms, users, compactions, the range map, and published member
//! attributes (R13).
//!
//! ```text
//! core 0       logs a control record in lane 0, with a stamp: the revision counter
//! core 0       TakeEffect ─▶ all cores    when the record is committed, and W has reached the stamp
//! each core    updates its copy and any dependent state, then acknowledges
//! core 0       responds to the client     when all cores have
//! ```
//!
//! ```text
//! records         on core 0: the records that are not in effect yet
//! apply           on every core: applies them
//! proposed_state  alarms, users and published members
//! leases          grants and renews leases         revocation       revokes them and deletes their keys (R9)
//! compaction      client compactions               auto_compact     the automatic compaction schedule
//! gc              on every core: removes old versions
//! import          revisions of the source cluster  cluster_version  which formats may be written
//! corruption      corrupt checkpoint blocks        full_disks       members whose disk is full
//! ```

pub mod apply;
pub mod auto_compact;
pub mod cluster_version;
pub mod compaction;
pub mod corruption;
pub mod full_disks;
pub mod gc;
pub mod import;
pub mod leases;
pub mod proposed_state;
pub mod records;
pub mod revocation;

use std::sync::Arc;

use cored_store::redo::Control;
use cored_store::types::{CoreId, LeaseId, Revision};

use crate::engine::moves::RangeMove;
use crate::engine::{Effects, Engine};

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

pub fn receive(engine: &mut Engine, from: CoreId, message: Message, fx: &mut Effects) {
    match message {
        Message::TakeEffect { number, change } => engine.control_record(from, number, change, fx),
        Message::Done { number } => {
            engine.coordinate(|it, core| it.control_done(core, number, fx));
        }
        Message::Collected { upto } => {
            engine.coordinate(|it, core| it.compaction.collected(core, from, upto, fx));
        }
    }
}
