//! Messages between cores for cross-shard operations (see `engine::operations`). A claim asks one
//! shard to latch keys for an operation. All these messages are discarded when the role changes.

use std::sync::Arc;

use bytes::Bytes;
use cored_store::redo::{Part, Write};
use cored_store::txn::reads::TxnReads;
use cored_store::types::{LaneId, LeaseId, Position};

use super::Origin;
use crate::request::Request;
use crate::route::latch::ClaimKind;
use crate::route::{Claim, ClaimId};

#[derive(Debug)]
pub enum Message {
    /// A transaction or range deletion that needs latches, sent to the core whose lane logs it. It
    /// spans several shards, or cannot run in one turn (see `Core::evaluate`).
    CrossShard { origin: Origin, request: Request },
    /// Claims latches on the shard of `lane`.
    Claim { op: ClaimId, lane: LaneId, claim: Claim, kind: ClaimKind, want: Want },
    /// Gives up the only claim of `op` if it is still waiting. The claim's reply is then
    /// [`ClaimResult::Withdrawn`]. A claim that is already granted stays granted.
    Withdraw { op: ClaimId, lane: LaneId },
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
    /// A transaction's reads. `reads` holds what it has read so far. The shard adds the reads of
    /// its own keys, and returns the result.
    Reads { client: Origin, reads: Arc<TxnReads> },
    /// The keys attached to each of these leases, in the order of the leases.
    KeysOf(Arc<[LeaseId]>, KeyLimit),
}

impl Want {
    /// The client's request that the claim is for, if there is a single one.
    pub fn client(&self) -> Option<Origin> {
        match self {
            Want::Reads { client, .. } => Some(*client),
            Want::Latches | Want::KeysOf(..) => None,
        }
    }
}

/// Soft limits on the number and the total size of one lease's keys that one operation deletes.
#[derive(Clone, Copy, Debug)]
pub struct KeyLimit {
    pub keys: usize,
    pub bytes: usize,
}

/// The reply to a claim.
#[derive(Debug)]
pub enum ClaimResult {
    Latches,
    Reads(Arc<TxnReads>),
    /// For [`Want::KeysOf`]: the keys of each lease. If there are many keys, the list ends early,
    /// and omits the last leases.
    Keys(Vec<Vec<Bytes>>),
    /// The read needs a value that is corrupt.
    Corrupt,
    /// Another shard owns some of the keys. The operation must release its latches and restart.
    WrongOwner,
    /// A claim that must not wait was rejected, because other operations hold this part of it.
    Blocked(Claim),
    /// The claim was still waiting when [`Message::Withdraw`] arrived.
    Withdrawn,
}

/// A logged record, or one shard's share of it.
#[derive(Debug)]
pub struct RecordToApply {
    pub at: Position,
    /// The changes with their sub-revisions.
    pub writes: Vec<(u32, Write)>,
    /// Which part of a large revision (R12) this record is, or `None` for an ordinary revision.
    pub part: Option<Part>,
}
