//! Moves key ranges between the shards of this member, until the cores have equal work (R10).
//!
//! ```text
//! core 0      Claim ─▶ old owner      latches the range; new requests for it wait
//! core 0      Settle ─▶ old owner     answers when everything in the range is committed
//! core 0      logs the new range map  it takes effect on all cores like any control record
//! old owner   Piece … ─▶ new owner    keys, history and watchers, in bounded pieces
//! new owner   Arrived ─▶ core 0       has all of them, and the range map
//! core 0      Release ─▶ old owner    the requests that have waited go to the new owner
//! ```
//!
//! A move excludes operations over all shards, and checkpoints with frozen shards; see
//! [`Coordinator`](crate::engine::coordinator::Coordinator). A move is cancelled if its epoch ends before the new range
//! map is in effect.

pub mod director;
pub mod steps;

use crate::engine::{Effects, Engine};
use crate::keys::{CoreId, KeyRange, LaneId};
use crate::route::ClaimId;
use crate::route::balance::LaneLoad;
use crate::shard::Moving;

#[derive(Debug)]
pub enum Message {
    /// Asks for [`Message::Settled`]. The range is latched.
    Settle { range_move: RangeMove },
    /// All writes in a range that is to move are committed.
    Settled,
    /// The next keys of a range that moves.
    Piece {
        range_move: RangeMove,
        moving: Moving,
        /// Whether this is the last piece.
        last: bool,
    },
    /// The new owner has all keys of a range that has moved.
    Arrived { op: ClaimId },
    /// The load of the sending core since its last report.
    Load {
        /// Number of requests.
        asked: u64,
        /// The load of each lane.
        loads: Vec<LaneLoad>,
    },
}

/// The move of a range from one lane to another.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RangeMove {
    /// The operation.
    pub op: ClaimId,
    /// The keys.
    pub range: KeyRange,
    /// The old owner.
    pub from: LaneId,
    /// The new owner.
    pub to: LaneId,
}

impl Message {
    /// Keys that have left their shard must arrive, also after the end of the epoch.
    pub fn is_of_epoch(&self) -> bool {
        matches!(self, Message::Settle { .. } | Message::Settled)
    }
}

pub fn receive(engine: &mut Engine, from: CoreId, message: Message, fx: &mut Effects) {
    match message {
        Message::Settle { range_move } => engine.core.settle(&range_move),
        Message::Settled => {
            engine.coordinate(|it, core| it.moves.settled(core, &mut it.leading.records));
        }
        Message::Piece { range_move, moving, last } => {
            for (from, message) in engine.core.receive_piece(range_move, moving, last, fx) {
                engine.message(from, message, fx);
            }
        }
        Message::Arrived { op } => engine.coordinate(|it, core| it.move_ended(core, op, fx)),
        Message::Load { asked, loads } => {
            engine.coordinate(|it, _| {
                it.silent_cores.heard(from);
                it.moves.load(from, asked, loads);
            });
        }
    }
}
