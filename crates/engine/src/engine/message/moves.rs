//! Messages between cores for moving a key range to another shard (R10; see `engine::moves`). They
//! are delivered even if the role changes, because keys that have left their shard must reach the
//! new one.

use cored_store::types::{KeyRange, LaneId};

use crate::route::balance::demand::CoreTime;
use crate::route::load::Load;
use crate::shard::MovedKeys;

#[derive(Debug)]
pub enum Message {
    /// To the old owner: give up the range.
    HandOver(RangeMove),
    /// The range that is moving to lane `to`.
    Keys { to: LaneId, keys: MovedKeys },
    /// The new owner has the range.
    Arrived,
    /// To the coordinator, for the balancer: the sender's CPU time and the load of each of its
    /// shards, both since its last report.
    Load { time: CoreTime, loads: Vec<Load> },
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RangeMove {
    pub range: KeyRange,
    pub from: LaneId,
    pub to: LaneId,
}
