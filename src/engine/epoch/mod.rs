//! Who leads, and what follows from that on this member (R4 to R8).
//!
//! An epoch is the time in which one member leads all lanes. Its number is the term of lane 0. The messages between the
//! cores of a member when an epoch begins and ends (R5, R6):
//!
//! ```text
//! message    sender     when
//! Take       core 0     it leads lane 0 in term T, and an entry of T is committed there
//! Opened     each core  a lane that it has taken in T has committed an entry of T, the barrier
//!                       (when all lanes have, core 0 computes P and logs the epoch record)
//! Frontier   core 0     the epoch record is committed: all cores install everything up to P
//! Serve      core 0     all cores have done so: the epoch begins
//!
//! Ended      any core   it has lost a lane
//! Left       each core  it has answered its waiting requests with an error
//! DropAbove  core 0     all cores have left the epoch, so W does not move any more
//! Dropped    each core  it has removed everything above W
//! Follow     core 0     all cores have done so: they begin to follow at W
//! ```
//!
//! W does not move between the last `Left` and the first entry that the member installs as a follower. So all cores
//! remove the same revisions.
//!
//! ```text
//! change          on core 0: directs these steps     steps         on every core: carries them out
//! lane_election   takes a lane (R4)                  replacement   stands for election early, if there is no leader
//! follower        installs what the leader has       frontier      tells the followers how far they may (R8)
//!                 committed (R8)
//! ```
//!
//! Whether this member still leads when it answers is in [`confirmation`](super::confirmation), and how it gives the
//! leadership to another member in [`transfer`](super::transfer).

pub mod change;
pub mod follower;
pub mod frontier;
pub mod lane_election;
pub mod replacement;
pub mod steps;

use std::sync::Arc;

use crate::engine::{Effects, Engine, Frontier};
use crate::keys::{LaneId, Revision};
use crate::lane::Cut;
use crate::order::Epochs;
use crate::replay::CommittedEntries;

/// How epochs begin and end, and what the member installs between them.
#[derive(Debug)]
pub enum Message {
    /// This member has won lane 0 in this term. The receiving core takes its lanes in the same term
    /// (R4).
    Take { term: u64 },
    /// A lane that this member leads has committed the first entry of its term.
    Opened {
        lane: LaneId,
        term: u64,
        /// The index of that entry.
        index: u64,
    },
    /// The newest of these epochs begins, and the receiving core serves clients.
    Serve {
        /// All recorded epochs.
        epochs: Arc<Epochs>,
    },
    /// This member has lost a lane, which ends the epoch (R6).
    Ended { epoch: u64 },
    /// The sending core has left the epoch: none of its work is in progress there.
    Left { epoch: u64 },
    /// All cores have left the epoch. The receiving core removes everything above W.
    DropAbove {
        /// W.
        at: Revision,
    },
    /// The answer to [`Message::DropAbove`].
    Dropped {
        /// Per lane the newest entry such that W covers everything up to it.
        cuts: Vec<(LaneId, Cut)>,
    },
    /// All cores have removed what was above W. The receiving core becomes a follower and continues
    /// from this state.
    Follow {
        /// W.
        at: Revision,
        /// Per lane the newest entry such that everything up to it is installed.
        cuts: Arc<[Cut]>,
    },
    /// A lane of the sending core has committed these entries. Only sent while the member follows.
    Committed { lane: LaneId, piece: CommittedEntries },
    /// How far the receiving core may install committed records (R8).
    Frontier {
        /// The leader; `None` if this member itself is about to lead.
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
        Message::Committed { lane, piece } => engine.follower.receive(core, lane, piece, fx),
        Message::Frontier { by, frontier } => {
            let epoch = frontier.epoch;
            engine.follower.receive_frontier(core, frontier);
            if by.is_some_and(|leader| engine.forwarding.follow(core, leader, epoch)) {
                engine.start_waiting(fx);
            }
        }
    }
}
