//! Messages between cores for moving a key range to another shard (R10; see `engine::moves`). They
//! are delivered even if the role changes, because keys that have left their shard must reach the
//! new one.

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
    /// To the coordinator, for the balancer: the sender's number of requests, its busy time and the
    /// load of each of its shards, all since its last report.
    Load { requests: u64, busy_us: u64, loads: Vec<Load> },
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RangeMove {
    pub range: KeyRange,
    pub from: LaneId,
    pub to: LaneId,
}
