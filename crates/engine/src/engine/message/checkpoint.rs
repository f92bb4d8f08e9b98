//! Messages between cores for creating a checkpoint, and for starting to copy a
//! peer's checkpoint (see `engine::checkpoint`). They are delivered even if the role changes.

use std::sync::Arc;

use cored_store::mvcc::checkpoint::Checkpoint;
use cored_store::mvcc::{Layer, ReplacedLayers};
use cored_store::redo::Epoch;
use cored_store::types::{LaneId, Position};

use crate::engine::peer_message::NeedsCheckpoint;
use crate::lane::Cut;

#[derive(Debug)]
pub enum Message {
    /// Freezes the state at position `at` of `epoch` in the receiver's shards.
    Freeze { at: Position, epoch: Arc<Epoch> },
    /// The reply to [`Message::Freeze`], with the cuts of the sender's lanes at that position.
    Frozen { layers: Vec<Arc<Layer>>, cuts: Vec<(LaneId, Cut)>, term: u64 },
    /// Switches the receiver's shards to a new checkpoint.
    Swap {
        checkpoint: Arc<Checkpoint>,
        /// For each lane, the latest entry that the logs no longer need.
        cuts: Arc<[Cut]>,
    },
    /// The reply to [`Message::Swap`], with the replaced layers, which are freed in the background.
    Swapped { dropped: Vec<ReplacedLayers> },
    /// To the coordinator: how much the sender's log and memory have grown since its last report.
    Grown {
        growth: Growth,
        /// Set on the sender's final report, at shutdown.
        last: bool,
    },
    /// To the coordinator: this member is missing entries that another member has only in its
    /// checkpoint (R16).
    NeedsCheckpoint(NeedsCheckpoint),
}

/// The growth of the log and of the memory over some interval.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Growth {
    /// Bytes written to the log, padding included.
    pub log_bytes: u64,
    /// The memory for the versions that were added. Those that have since been removed still count,
    /// because recovery would add them again.
    pub memory_bytes: u64,
}

impl Growth {
    pub fn add(&mut self, later: Growth) {
        self.log_bytes += later.log_bytes;
        self.memory_bytes += later.memory_bytes;
    }
}
