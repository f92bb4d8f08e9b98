//! Messages between members. They can be lost, delayed or duplicated. Only requests and their answers
//! are never duplicated.

mod impossible;

use std::sync::Arc;

pub use impossible::Impossible;

use super::lanes::state::LaneState;
use super::message::Message;
use super::turn::Effects;
use super::{Engine, checkpoint, epoch, members};
use crate::auth::Login;
use crate::keys::{CoreId, LaneId, Revision};
use crate::lane::{Committed, Cut, RaftMessage};
use crate::mvcc::VERSION_BYTES;
use crate::redo::{Configuration, Reader, Seen};
use crate::request::{Answer, Error, Request, RequestId};

/// A message from one member to another.
#[derive(Clone, Debug)]
pub enum PeerMessage {
    /// A Raft message of one lane.
    Raft(LaneId, RaftMessage),
    /// The sender has won lane 0 in `term`. It asks for the entries that it lacks in another lane
    /// (R4).
    AskEntries {
        /// The lane.
        lane: LaneId,
        /// The term.
        term: u64,
        /// The sender's commit index.
        commit: u64,
        /// The sender's newest entry.
        last: Cut,
    },
    /// The answer to [`PeerMessage::AskEntries`].
    SendEntries {
        /// The lane.
        lane: LaneId,
        /// The term of the question.
        term: u64,
        /// The entry at the receiver's commit index, which comes before `entries`.
        previous: Cut,
        /// All entries of the sender after it; empty if the receiver lacks none.
        entries: Vec<Committed>,
        /// The sender's newest entry.
        last: Cut,
    },
    /// The members of the cluster. If the receiver is not one of them, it was removed.
    Members(Arc<Configuration>),
    /// The receiver needs entries that the sender has only in its newest checkpoint (R14).
    NeedsCheckpoint {
        /// The lane.
        lane: LaneId,
        /// The sender has the entries above this one in memory.
        kept: u64,
    },
    /// The sender leads. Followers may install everything up to this frontier (R8).
    Frontier(Frontier),
    /// A request of one of the sender's clients that only the leader can answer.
    Forward {
        /// Identifies the request at the sender.
        asker: Asker,
        /// The request.
        request: Request,
    },
    /// The answer to [`PeerMessage::Forward`].
    Answered {
        /// Identifies the request at the receiver.
        asker: Asker,
        /// The answer.
        answer: Result<Answer, Error>,
    },
    /// The sender's disk is full, or has space. Members tell the leader again and again.
    Disk {
        /// Whether it is full.
        is_full: bool,
    },
    /// A simple token that the sender has issued. The engine does not get this message.
    Login(Login),
    /// Asks for a [`PeerMessage::Pong`] with the same number, to measure the round trip time. The
    /// engine gets neither of them.
    Ping(u64),
    /// The answer to [`PeerMessage::Ping`].
    Pong(u64),
}

impl PeerMessage {
    /// The size of all log entries in the message.
    pub(super) fn entry_bytes(&self) -> usize {
        self.sum_of_entries(<[u8]>::len)
    }

    /// About how much memory the versions in these entries need when they are installed. O(size of the entries).
    pub(super) fn version_bytes(&self) -> usize {
        self.sum_of_entries(|data| {
            let (mut reader, mut versions) = (Reader::new(data), 0);
            while let Ok(Some(seen)) = reader.record() {
                if let Seen::Write { writes, .. } | Seen::Revoke { writes, .. } = seen {
                    versions += writes.count();
                }
            }
            data.len() + versions * VERSION_BYTES
        })
    }

    fn sum_of_entries(&self, of: impl Fn(&[u8]) -> usize) -> usize {
        match self {
            PeerMessage::Raft(_, message) => message.entries.iter().map(|it| of(&it.data)).sum(),
            PeerMessage::SendEntries { entries, .. } => entries.iter().map(|it| of(&it.data)).sum(),
            _ => 0,
        }
    }
}

/// This member must copy the newest checkpoint of another one, because it needs entries that the
/// other one has only there (R14).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct NeedsCheckpoint {
    /// The other member.
    pub member: u64,
    /// The lane.
    pub lane: LaneId,
    /// The newest entry that the other member has only in its checkpoint.
    pub kept: u64,
}

/// Identifies a request that was sent to another member.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Asker {
    /// The number of the core's start. Answers to requests from before the last start are ignored.
    pub session: u64,
    /// The core that sent the request.
    pub core: CoreId,
    /// The request on that core.
    pub id: RequestId,
}

/// How far followers may install entries (R8). Everything up to `at` is committed, and is in the
/// entries up to `commits`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Frontier {
    /// The epoch of the member that sends this.
    pub epoch: u64,
    /// The revision.
    pub at: Revision,
    /// Per lane the index of a committed entry.
    pub commits: Arc<[u64]>,
    /// Per lane the index up to which every member has the entries.
    pub replicated: Arc<[u64]>,
}

impl Engine {
    /// Processes a message of another member, or passes it on to the core that it is for.
    pub(super) fn peer_message(&mut self, from: u64, message: PeerMessage, fx: &mut Effects) {
        let core = &mut self.core;
        let to = match &message {
            PeerMessage::Raft(lane, _)
            | PeerMessage::AskEntries { lane, .. }
            | PeerMessage::SendEntries { lane, .. }
            | PeerMessage::NeedsCheckpoint { lane, .. } => core.core_of(*lane),
            PeerMessage::Answered { asker, .. } if asker.core.0 >= core.core_count => return,
            PeerMessage::Answered { asker, .. } => asker.core,
            PeerMessage::Members(_) | PeerMessage::Disk { .. } => CoreId(0),
            PeerMessage::Frontier(_) | PeerMessage::Forward { .. } => core.id,
            PeerMessage::Login(_) | PeerMessage::Ping(_) | PeerMessage::Pong(_) => return,
        };
        if to != core.id {
            return core.post(to, Message::Peer { from, message: Box::new(message) }, fx);
        }
        self.log.tell_if_removed(core, from, fx);
        match message {
            PeerMessage::Login(_) | PeerMessage::Ping(_) | PeerMessage::Pong(_) => {}
            PeerMessage::Members(theirs) => members::changes::receive_members(core, &theirs, fx),
            PeerMessage::Disk { is_full } => {
                self.coordinate(|it, core| it.disk_told(core, from, is_full, fx));
            }
            PeerMessage::Raft(..)
                if self.log.refuses(&message) || self.backpressure.refuses(core, &message) => {}
            PeerMessage::Raft(lane, message) => {
                if let (LaneId(0), Some(coordinator)) = (lane, &mut self.coordinator) {
                    coordinator.replacement.raft_message(core, &message);
                }
                if let Err(contradiction) = core.lane(lane).group.step(message) {
                    fx.contradiction = Some(contradiction);
                }
                core.want_turn();
            }
            PeerMessage::AskEntries { lane, term, commit, last } => {
                fx.peers.push((
                    from,
                    epoch::lane_election::entries_for(&core.lane(lane).group, term, commit, last),
                ));
            }
            PeerMessage::SendEntries { lane, term, previous, entries, last } => {
                let LaneState { election, group, .. } = core.lane(lane);
                election.receive_entries(group, (from, term), previous, entries, last);
                core.want_turn();
            }
            PeerMessage::NeedsCheckpoint { lane, kept } => {
                checkpoint::steps::check_need(core, from, lane, kept, fx);
            }
            PeerMessage::Frontier(frontier) => {
                let by = Some(from);
                core.send_to_all(
                    || epoch::Message::Frontier { by, frontier: frontier.clone() },
                    fx,
                );
            }
            PeerMessage::Forward { asker, request } => {
                let accepted = self.forwarding.receive_request(core, from, asker, &request, fx);
                if let Some(id) = accepted {
                    self.request(id, request, fx);
                }
            }
            PeerMessage::Answered { asker, answer } => {
                if let Some(id) = self.forwarding.receive_answer(core, asker, answer, fx) {
                    self.restart(id, fx);
                }
            }
        }
    }

    /// The process of a member has ended, or cannot be reached.
    pub(super) fn peer_gone(&mut self, member: u64, fx: &mut Effects) {
        self.forwarding.member_gone(&mut self.core, member, fx);
        if let Some(coordinator) = &mut self.coordinator {
            coordinator.replacement.member_gone(&mut self.core, member);
        }
    }
}
