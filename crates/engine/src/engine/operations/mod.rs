//! Operations that write to several shards: transactions and lease revocations (R9).
//!
//! ```text
//! client's core     CrossShard ─▶ core of the lowest lane whose shard has keys: it directs the operation
//! directing core    Claim ─▶ each shard, in ascending key order; it replies with what the operation reads there
//! directing core    evaluates the transaction, takes a revision, logs one record in one lane (R3)
//! directing core    Apply ─▶ each shard that the record changes; it replies when it has queued the events
//! directing core    Release ─▶ each shard: requests waiting for the latches resume
//! ```
//!
//! Latching in key order prevents deadlocks, even while ranges move.
//!
//! ```text
//! transactions   on the directing core: cross-shard transactions and large deletions
//! claims         on the directing core: an operation's latches and records
//! latches        on each shard's core: grants claims and applies records
//! ```

pub mod claims;
pub mod latches;
pub mod transactions;

use std::sync::Arc;

use bytes::Bytes;
use cored_store::redo::{Part, Write};
use cored_store::txn::reads::TxnReads;
use cored_store::types::{LaneId, LeaseId, Revision};

use crate::engine::{Effects, Engine, Origin};
use crate::request::Request;
use crate::route::latch::ClaimKind;
use crate::route::{Claim, ClaimId};

/// Cross-shard operation messages. All are valid only within their epoch.
#[derive(Debug)]
pub enum Message {
    /// A cross-shard transaction, sent to the core whose lane logs it.
    CrossShard { origin: Origin, request: Request },
    /// Claims latches on the shard of `lane`.
    Claim {
        op: ClaimId,
        lane: LaneId,
        claim: Claim,
        /// Whether this is the operation's first claim.
        kind: ClaimKind,
        want: Want,
    },
    /// The reply to [`Message::Claim`].
    Claimed { op: ClaimId, result: ClaimResult },
    /// Applies logged records to the shard of `lane`.
    Apply {
        op: ClaimId,
        lane: LaneId,
        /// This shard's share of each record.
        records: Vec<RecordToApply>,
    },
    /// A shard has applied an operation's records.
    Applied { op: ClaimId },
    /// Releases all of an operation's latches on the shard of `lane`.
    Release { op: ClaimId, lane: LaneId },
}

/// What an operation wants returned when its claim is granted.
#[derive(Clone, Debug)]
pub enum Want {
    /// Only the latches.
    Latches,
    /// A transaction's reads, to which the shard adds its part.
    Reads(Arc<TxnReads>),
    /// The keys of these leases, in the same order.
    KeysOf(Arc<[LeaseId]>),
}

/// The reply to a claim.
#[derive(Debug)]
pub enum ClaimResult {
    Latches,
    Reads(Arc<TxnReads>),
    /// For [`Want::KeysOf`]: each lease's keys. Covers only the first leases if there are many
    /// keys.
    Keys(Vec<Vec<Bytes>>),
    /// The read hit a corrupt checkpoint block.
    Corrupt,
    /// Another shard owns some of the keys as of this range map version. The operation must release
    /// its latches and restart.
    WrongOwner(u64),
}

/// A logged record, or one shard's share of it.
#[derive(Debug)]
pub struct RecordToApply {
    pub at: Revision,
    /// The changes with their sub-revisions.
    pub writes: Vec<(u32, Write)>,
    pub ends: Option<LeaseId>,
    /// The record's position within a large revision.
    pub part: Option<Part>,
}

pub fn receive(engine: &mut Engine, message: Message, fx: &mut Effects) {
    let core = &mut engine.core;
    match message {
        Message::CrossShard { origin, request } => {
            engine.transactions.begin(core, origin, request, fx);
        }
        Message::Claim { op, lane, claim, kind, want } => {
            core.claim(op, lane, claim, kind, want, fx);
        }
        Message::Claimed { op, result } => match &mut engine.coordinator {
            Some(it) if it.owns_operation(op) => it.claimed(core, op, result, fx),
            _ => engine.transactions.claimed(core, op, result, fx),
        },
        Message::Apply { op, lane, records } => {
            for record in &records {
                core.apply(lane, record);
                if let (Some(lease), Some(it)) = (record.ends, &mut engine.coordinator) {
                    it.leases.ends.gone(core, lease);
                }
            }
            core.report_applied(op);
        }
        Message::Applied { op } => match &mut engine.coordinator {
            Some(it) if it.owns_operation(op) => it.on_applied(core, op, fx),
            _ => engine.transactions.on_applied(core, op, fx),
        },
        Message::Release { op, lane } => core.release_latches(op, lane, fx),
    }
}
