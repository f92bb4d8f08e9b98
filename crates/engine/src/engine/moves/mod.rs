//! Moves key ranges between this member's shards to balance the load across cores (R10).
//!
//! ```text
//! core 0      Claim ─▶ old owner      latches the range; new requests for it wait
//! core 0      Settle ─▶ old owner     replies when everything in the range is committed
//! core 0      logs the new range map  it takes effect on all cores like any control record
//! old owner   Chunk … ─▶ new owner    keys, history and watchers, in bounded chunks
//! new owner   Arrived ─▶ core 0       has all of them, and the range map
//! core 0      Release ─▶ old owner    the waiting requests go to the new owner
//! ```
//!
//! A move is mutually exclusive with operations over all shards and with checkpoints that have
//! frozen the shards; see [`Coordinator`](crate::engine::coordinator::Coordinator). A move is
//! cancelled if its epoch ends before the new range map takes effect.

pub mod director;
pub mod steps;

use cored_store::types::{CoreId, KeyRange, LaneId};

use crate::engine::{Effects, Engine};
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

/// A range move from one lane to another.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RangeMove {
    pub op: ClaimId,
    pub range: KeyRange,
    pub from: LaneId,
    pub to: LaneId,
}

impl Message {
    /// Keys that have left their shard must arrive even after the epoch ends.
    pub fn is_epoch_scoped(&self) -> bool {
        matches!(self, Message::Settle { .. } | Message::Settled)
    }
}

pub fn receive(engine: &mut Engine, from: CoreId, message: Message, fx: &mut Effects) {
    match message {
        Message::Settle { range_move } => engine.core.settle(&range_move),
        Message::Settled => {
            engine.coordinate(|it, core| it.moves.settled(core, &mut it.leading.records));
        }
        Message::Chunk { range_move, moving, last } => {
            for (from, message) in engine.core.receive_chunk(range_move, moving, last, fx) {
                engine.message(from, message, fx);
            }
        }
        Message::Arrived { op } => engine.coordinate(|it, core| it.move_ended(core, op, fx)),
        Message::Load { requested, loads } => {
            engine.coordinate(|it, _| {
                it.silent_cores.heard(from);
                it.moves.load(from, requested, loads);
            });
        }
    }
}
