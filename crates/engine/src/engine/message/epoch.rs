//! Messages between cores for starting an epoch and for applying entries as a follower (see
//! `engine::epoch`).

use std::sync::Arc;

use cored_store::types::LaneId;

use crate::engine::peer_message::Frontier;
use crate::lane::CommittedEntry;

#[derive(Debug)]
pub enum Message {
    /// This member has won lane 0 in `term`. The receiver campaigns for its lanes in the same term
    /// (R5).
    Take { term: u64 },
    /// A lane led by this member has committed the first entry of its term.
    Opened { lane: LaneId, term: u64, index: u64 },
    /// One of the sender's lanes has committed these entries. Sent only on followers.
    Committed { lane: LaneId, chunk: Arc<[CommittedEntry]> },
    /// How far the receiver may apply committed records (R8).
    Frontier { leader: u64, frontier: Frontier },
}
