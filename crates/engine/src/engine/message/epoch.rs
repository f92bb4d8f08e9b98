//! Messages between cores for epoch changes and for applying entries as a follower (see
//! `engine::epoch`). W is the watermark.

use std::sync::Arc;

use cored_store::types::{LaneId, Revision};

use crate::engine::peer_message::Frontier;
use crate::lane::Cut;
use crate::order::Epochs;
use crate::replay::CommittedEntries;

#[derive(Debug)]
pub enum Message {
    /// This member has won lane 0 in `term`. The receiver campaigns for its lanes in the same term
    /// (R5).
    Take { term: u64 },
    /// A lane led by this member has committed the first entry of its term.
    Opened { lane: LaneId, term: u64, index: u64 },
    /// The latest of these epochs starts, and the receiver starts serving clients.
    Serve {
        /// All recorded epochs.
        epochs: Arc<Epochs>,
    },
    /// This member has lost a lane, which ends the epoch (R7).
    Ended { epoch: u64 },
    /// The sender has left the epoch and has none of its work in progress.
    Left { epoch: u64 },
    /// All cores have left the epoch. The receiver removes everything above W.
    DropAbove {
        /// The final watermark of the epoch.
        at: Revision,
    },
    Dropped {
        /// For each lane, the last entry up to which all records are committed and at or below W.
        cuts: Vec<(LaneId, Cut)>,
    },
    /// All cores have removed what was above W. The receiver starts following from this state.
    Follow {
        /// The final watermark of the epoch.
        at: Revision,
        /// For each lane, the latest entry up to which everything is applied.
        cuts: Arc<[Cut]>,
    },
    /// One of the sender's lanes has committed these entries. Sent only on followers.
    Committed { lane: LaneId, chunk: CommittedEntries },
    /// How far the receiver may apply committed records (R8).
    Frontier {
        /// The leader, or `None` if this member is about to lead.
        by: Option<u64>,
        frontier: Frontier,
    },
}
