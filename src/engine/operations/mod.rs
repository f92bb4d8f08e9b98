//! Operations that change several shards: transactions, and the end of leases (R9).
//!
//! ```text
//! client's core     CrossShard ─▶ core of the lowest lane whose shard has keys: it directs the operation
//! directing core    Claim ─▶ each shard, in ascending key order; it answers with what the operation reads there
//! directing core    evaluates the transaction, takes a revision, logs one record in one lane (R3)
//! directing core    Install ─▶ each shard that the record changes; it answers when it has queued the events
//! directing core    Release ─▶ each shard: what waits for the latches goes on
//! ```
//!
//! The order by key prevents deadlocks, also while ranges move.
//!
//! ```text
//! transactions   on the directing core: transactions over several shards, and large deletions
//! claims         on the directing core: the latches and records of an operation
//! latches        on the core of a shard
//! ```

pub mod claims;
pub mod latches;
pub mod transactions;

use std::sync::Arc;

use bytes::Bytes;

use crate::engine::{Effects, Engine, Origin};
use crate::keys::{LaneId, LeaseId, Revision};
use crate::redo::{Part, Write};
use crate::request::Request;
use crate::route::latch::ClaimKind;
use crate::route::{Claim, ClaimId};
use crate::txn::reads::TxnReads;

/// The steps of operations. All of them belong to an epoch.
#[derive(Debug)]
pub enum Message {
    /// A transaction over several shards, for the core of the lane that logs it.
    CrossShard { origin: Origin, request: Request },
    /// Claims latches on the shard of `lane`.
    Claim {
        op: ClaimId,
        lane: LaneId,
        claim: Claim,
        /// Whether this is the first claim of the operation.
        kind: ClaimKind,
        want: Want,
    },
    /// The answer to [`Message::Claim`].
    Claimed { op: ClaimId, result: ClaimResult },
    /// Installs logged records in the shard of `lane`.
    Install {
        /// The operation that logged the records.
        op: ClaimId,
        lane: LaneId,
        /// The part of each record that belongs to this shard.
        records: Vec<Installing>,
    },
    /// A shard has installed the records of an operation.
    Installed { op: ClaimId },
    /// Releases all latches of an operation on the shard of `lane`.
    Release { op: ClaimId, lane: LaneId },
}

/// What an operation needs when its claim is granted.
#[derive(Clone, Debug)]
pub enum Want {
    /// Only the latches.
    Latches,
    /// What a transaction reads. The shard adds its part.
    Reads(Arc<TxnReads>),
    /// The keys of these leases, in the same order.
    KeysOf(Arc<[LeaseId]>),
}

/// The answer to a claim.
#[derive(Debug)]
pub enum ClaimResult {
    /// For [`Want::Latches`].
    Latches,
    /// For [`Want::Reads`].
    Reads(Arc<TxnReads>),
    /// For [`Want::KeysOf`]: the keys of each lease. If there are many keys, only those of the
    /// first leases.
    Keys(Vec<Vec<Bytes>>),
    /// A damaged block of the checkpoint had to be read.
    Corrupt,
    /// Another shard owns some of the keys, by the range map of this version. The operation must
    /// release its latches and start again.
    WrongOwner(u64),
}

/// A logged record, or the part of it that one shard installs.
#[derive(Debug)]
pub struct Installing {
    /// Its revision.
    pub at: Revision,
    /// The changes with their sub-revisions.
    pub writes: Vec<(u32, Write)>,
    /// The lease that ends with the record.
    pub ends: Option<LeaseId>,
    /// The place of the record in a large revision.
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
            Some(it) if it.directs(op) => it.claimed(core, op, result, fx),
            _ => engine.transactions.claimed(core, op, result, fx),
        },
        Message::Install { op, lane, records } => {
            for record in &records {
                core.install(lane, record);
                if let (Some(lease), Some(it)) = (record.ends, &mut engine.coordinator) {
                    it.leases.ends.gone(core, lease);
                }
            }
            core.report_installed(op);
        }
        Message::Installed { op } => match &mut engine.coordinator {
            Some(it) if it.directs(op) => it.installed(core, op, fx),
            _ => engine.transactions.installed(core, op, fx),
        },
        Message::Release { op, lane } => core.release_latches(op, lane, fx),
    }
}
