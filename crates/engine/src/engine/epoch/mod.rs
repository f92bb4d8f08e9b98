//! Elections and epoch changes (R5 to R8).
//!
//! An epoch is the period in which one member leads all lanes. Its number is lane 0's term. A
//! member's cores exchange these messages when an epoch starts and ends (R6, R7):
//!
//! ```text
//! message    sender     when
//! Take       core 0     it leads lane 0 in term T, and an entry of T is committed there
//! Opened     each core  a lane that it has taken in T has committed an entry of T, the barrier
//!                       (when all lanes have, core 0 computes P and logs the epoch record)
//! Frontier   core 0     the epoch record is committed: all cores apply everything up to P
//! Serve      core 0     all cores have done so: the epoch starts
//!
//! Ended      any core   it has lost a lane
//! Left       each core  it has failed its pending requests
//! DropAbove  core 0     all cores have left the epoch, so W no longer moves
//! Dropped    each core  it has removed everything above W
//! Follow     core 0     all cores have done so: they start following at W
//! ```
//!
//! W does not move between the last `Left` and the first entry that the member applies as a
//! follower, so all cores remove the same revisions.
//!
//! ```text
//! change          on core 0: drives these steps      steps         on every core: executes them
//! lane_election   takes a lane (R5)                  replacement   campaigns early if there is no leader
//! follower        applies what the leader has        frontier      tells followers how far they may apply (R8)
//!                 committed (R8)
//! ```
//!
//! See also [`confirmation`](super::confirmation), which checks leadership before a reply, and
//! [`transfer`](super::transfer), which hands it to another member.

pub mod change;
pub mod follower;
pub mod frontier;
pub mod lane_election;
pub mod replacement;
pub mod steps;

use std::sync::Arc;

use cored_store::types::{LaneId, Revision};

use crate::engine::{Effects, Engine, Frontier};
use crate::lane::Cut;
use crate::order::Epochs;
use crate::replay::CommittedEntries;

/// Messages for epoch changes and for applying entries as a follower.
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
        /// W.
        at: Revision,
    },
    Dropped {
        /// For each lane, the latest entry up to which W covers everything.
        cuts: Vec<(LaneId, Cut)>,
    },
    /// All cores have removed what was above W. The receiver starts following from this state.
    Follow {
        /// W.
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

pub fn receive(engine: &mut Engine, message: Message, fx: &mut Effects) {
    let core = &mut engine.core;
    match message {
        Message::Take { term } => engine.begin_to_take(term),
        Message::Opened { lane, term, index } => {
            engine.coordinate(|it, _| it.epoch_start.opened(lane, term, index));
        }
        Message::Serve { epochs } => engine.serve(&epochs, fx),
        Message::Ended { epoch } => engine.epoch_ended(epoch, fx),
        Message::Left { epoch } => {
            engine.coordinate(|it, core| it.epoch_end.core_left(core, epoch, fx));
        }
        Message::DropAbove { at } => engine.drop_above(at, fx),
        Message::Dropped { cuts } => {
            engine.coordinate(|it, core| it.epoch_end.core_dropped(core, cuts, fx));
        }
        Message::Follow { at, cuts } => engine.follow(at, &cuts, fx),
        Message::Committed { lane, chunk } => engine.follower.receive(core, lane, chunk, fx),
        Message::Frontier { by, frontier } => {
            let epoch = frontier.epoch;
            engine.follower.receive_frontier(core, frontier);
            if by.is_some_and(|leader| engine.forwarding.follow(core, leader, epoch)) {
                engine.start_waiting(fx);
            }
        }
    }
}
