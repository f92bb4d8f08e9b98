//! Messages between cores for starting an epoch and for applying entries as a follower (see
//! `engine::epoch`). They are delivered even if the role changes. W is the watermark.

use std::fmt;
use std::ops::Range;

use bytes::Bytes;
use cored_store::redo;
use cored_store::types::{LaneId, Position};

use crate::lane::{CommittedEntry, Cut};

#[derive(Debug)]
pub enum Message {
    /// This member has won lane 0 in `term`. The receiver campaigns for its lanes in the same term
    /// (R5).
    Take { term: u64 },
    /// A lane led by this member has committed its barrier, the first entry of `term`, at `index`.
    Opened { lane: LaneId, term: u64, index: u64 },
    /// To a follower's coordinator: one of the sender's lanes has committed these entries.
    Committed { lane: LaneId, chunk: Vec<CommittedEntry> },
    /// Passes on what a frontier says about one of the receiver's lanes. `commit` has the lane's
    /// commit index and the term of the leader that reported it. `replicated` is the index up to
    /// which the followers have the lane's entries; see `Frontier::replicated`.
    Commit { lane: LaneId, commit: Cut, replicated: u64 },
    /// The receiver applies these records (R8). This and the earlier messages together contain all
    /// records for its shards up to position `upto`.
    Apply { records: Vec<Records>, upto: Position },
    /// The receiver runs a turn when W reaches the control record at `at`, to apply it promptly.
    Wake { at: Position },
    /// The receiver serves clients once W has reached `at` (R15).
    Open { at: Position },
    /// A frontier has arrived from `member`, which leads `epoch`.
    Leader { member: u64, epoch: u64 },
    /// To the coordinator: the sender has forgotten the leader, whose process seems to have exited.
    /// It needs another [`Message::Leader`] when the next frontier arrives.
    LeaderGone,
}

/// Consecutive records of one entry: `entry[bytes]`.
pub struct Records {
    pub entry: Bytes,
    pub bytes: Range<usize>,
}

/// Shows the records' positions.
impl fmt::Debug for Records {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let records = redo::records_in(&self.entry[self.bytes.clone()]);
        f.debug_list().entries(records.filter_map(|record| record.at())).finish()
    }
}
