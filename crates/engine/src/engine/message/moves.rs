//! Messages between cores for moving a key range to another shard (R10; see `engine::moves`). Valid
//! in every role: keys that have left their shard must arrive.

use cored_store::types::{KeyRange, LaneId};

use crate::route::load::Load;
use crate::shard::MoveChunk;

#[derive(Debug)]
pub enum Message {
    /// To the old owner: start sending the keys.
    HandOver(RangeMove),
    /// The next chunk of a range that is moving to lane `to`.
    Chunk { to: LaneId, chunk: MoveChunk, last: bool },
    /// The new owner has received the whole range.
    Arrived,
    /// The sender's client requests, busy time and shards' loads since its last report.
    Load { requests: u64, busy_us: u64, loads: Vec<Load> },
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RangeMove {
    pub range: KeyRange,
    pub from: LaneId,
    pub to: LaneId,
}
