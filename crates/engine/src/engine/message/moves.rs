//! Messages between cores for moving a key range to another shard (R10; see `engine::moves`).

use cored_store::types::{KeyRange, LaneId};

use crate::route::ClaimId;
use crate::route::balance::LaneLoad;
use crate::shard::MoveChunk;

#[derive(Debug)]
pub enum Message {
    /// Requests [`Message::Settled`] for a latched range.
    Settle { range_move: RangeMove },
    /// All writes in the range to be moved are committed.
    Settled,
    /// The next chunk of a moving range.
    Chunk { range_move: RangeMove, moving: MoveChunk, last: bool },
    /// The new owner has received the whole range.
    Arrived { op: ClaimId },
    /// The sender's load since its last report.
    Load { requested: u64, loads: Vec<LaneLoad> },
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RangeMove {
    pub op: ClaimId,
    pub range: KeyRange,
    pub from: LaneId,
    pub to: LaneId,
}

impl Message {
    /// Only the steps before any keys move are tied to an epoch. Keys that have left their shard
    /// must arrive even after the epoch ends.
    pub fn is_epoch_scoped(&self) -> bool {
        matches!(self, Message::Settle { .. } | Message::Settled)
    }
}
