//! Messages between members. They can be lost, delayed, reordered or duplicated, except that
//! forwarded requests and their responses are never duplicated.

mod validate;

use std::sync::Arc;

use cored_store::auth::IssuedToken;
use cored_store::mvcc;
use cored_store::redo::Configuration;
use cored_store::types::{CoreId, LaneId, Position};
use raft::eraftpb::{Entry, MessageType};

use crate::lane::{CommittedEntry, Cut, RaftMessage};
use crate::request::{Error, Reply, ReplyBody, Request, RequestId};
use crate::route::load::Load;

pub use validate::InvalidMessage;

/// The bit in a request ID that marks a read index: a request in which a follower's core asks the
/// leader for a confirmed position (R4).
pub(super) const READ_INDEX: u64 = 1 << 62;

/// The bit in a request ID that marks a queue notice: a response which only says that the leader is
/// still working on the request. See `forwarding::timeouts`. The codec uses bits 55 to 60.
pub(super) const QUEUE_NOTICE: u64 = 1 << 54;

#[derive(Clone, Debug)]
pub enum PeerMessage {
    Raft(LaneId, RaftMessage),
    /// The sender has won lane 0 in `term`, and requests the entries that it is missing in another
    /// lane (R5). `commit` and `last` are its commit index and its last entry there.
    FetchEntries {
        lane: LaneId,
        term: u64,
        commit: u64,
        last: Cut,
    },
    /// The response to `FetchEntries`. `last` is the sender's last entry in the lane.
    SendEntries {
        lane: LaneId,
        term: u64,
        /// The entry that precedes `entries`.
        previous: Cut,
        /// The sender's entries after `previous`, which may be uncommitted despite their type.
        /// Empty if the receiver is missing none.
        entries: Vec<CommittedEntry>,
        last: Cut,
    },
    /// The sender's membership. If it is up to date and does not include the receiver, the receiver
    /// has been removed.
    Members(Arc<Configuration>),
    /// The receiver needs entries that the sender has only in its latest checkpoint (R16).
    NeedsCheckpoint {
        lane: LaneId,
        /// The sender has the entries after this index in memory.
        kept: u64,
    },
    /// From the leader: followers may apply everything up to this frontier (R8).
    Frontier(Frontier),
    /// A request that the receiver serves for the sender. Usually it is a client request or a read
    /// index, sent to the leader. Requests for a digest (`HashKV`) and notices that the sender is
    /// stopping (see `forwarding::stop_notices`) also go to followers.
    Forward {
        requester: RemoteOrigin,
        request: Request,
    },
    /// The response to `Forward`.
    Reply {
        requester: RemoteOrigin,
        reply: Result<Reply, Error>,
        /// The number of control records that the sender had applied. With the reply's revision, it
        /// gives the position that the receiver must reach before it uses the reply (R4).
        others: u64,
    },
    /// Whether the sender has run out of disk space or memory. Sent to the leader periodically. The
    /// leader responds with its own if it has less memory than the sender.
    Space {
        is_disk_full: bool,
        is_memory_full: bool,
        /// The size of a checkpoint's index above which the sender's memory counts as full.
        index_bytes_max: u64,
    },
    /// The sender's own quota in bytes, or a negative number for none. Voters send it to the leader
    /// periodically.
    Quota(i64),
    /// The reads that a follower has served in the last second, if any, for the leader's balancer.
    Load {
        load: Load,
        /// The follower's [demand](crate::route::balance::demand) for lanes.
        busy_us: u64,
    },
    /// The sender's leader priority. Sent to all members periodically, as long as any member's
    /// priority differs from the default.
    Priority {
        /// The sender's `--leader-priority`, or 0 while it is unfit to lead.
        priority: u64,
        /// If an operator has transferred leadership to the receiver: for how much longer that
        /// choice overrides the priorities. Otherwise 0.
        chosen_ms: u64,
    },
    /// An auth token of etcd's `simple` kind, issued by the sender. Handled outside the engine.
    Token(IssuedToken),
    /// Requests a [`PeerMessage::Pong`] with the same number, to measure the round-trip time. The
    /// number is the sender's time. Both messages are handled outside the engine.
    Ping(u64),
    Pong(u64),
}

impl PeerMessage {
    /// Whether this is a small message that must not wait behind entries or large requests:
    /// heartbeats, votes, acknowledgements, frontiers, read indexes, queue notices, lease renewals,
    /// priorities and auth tokens.
    pub fn is_urgent(&self) -> bool {
        use MessageType::{MsgAppend, MsgTimeoutNow};
        match self {
            // All Raft messages are urgent, except appends and the order to campaign
            // (`MsgTimeoutNow`). These two must not overtake the entries sent before them.
            PeerMessage::Raft(_, message) => !matches!(message.msg_type, MsgAppend | MsgTimeoutNow),
            PeerMessage::Forward { request, .. } if request.is_renewal() => true,
            PeerMessage::Reply { reply: Ok(Reply { body: ReplyBody::Ttls(_), .. }), .. }
            | PeerMessage::Frontier(_)
            | PeerMessage::Priority { .. }
            | PeerMessage::Token(_) => true,
            PeerMessage::Forward { requester, .. } | PeerMessage::Reply { requester, .. } => {
                requester.id.number & (READ_INDEX | QUEUE_NOTICE) != 0
            }
            _ => false,
        }
    }

    pub(super) fn entry_bytes(&self) -> usize {
        self.sum_of_entries(<[u8]>::len)
    }

    /// The approximate memory that the entries' versions need once applied. O(size of the entries).
    pub(super) fn version_bytes(&self) -> usize {
        self.sum_of_entries(mvcc::version_bytes)
    }

    fn sum_of_entries(&self, size: impl Fn(&[u8]) -> usize) -> usize {
        self.entries().map(|(_, data)| size(data)).sum()
    }

    /// The index and term of each entry in this message, with its data.
    pub(super) fn entries(&self) -> impl DoubleEndedIterator<Item = (Cut, &[u8])> {
        let (appended, fetched): (&[Entry], &[CommittedEntry]) = match self {
            PeerMessage::Raft(_, message) => (&message.entries, &[]),
            PeerMessage::SendEntries { entries, .. } => (&[], entries),
            _ => (&[], &[]),
        };
        let appended =
            appended.iter().map(|it| (Cut { index: it.index, term: it.term }, &*it.data));
        let fetched = fetched.iter().map(|it| (Cut { index: it.index, term: it.term }, &*it.data));
        appended.chain(fetched)
    }
}

/// Says that this member must copy the latest checkpoint of `member`. This member is missing
/// entries of `lane` that `member` has only in that checkpoint (R16).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct NeedsCheckpoint {
    pub member: u64,
    pub lane: LaneId,
    /// The latest entry that the other member has only in its checkpoint.
    pub kept: u64,
}

/// Identifies a request sent to another member.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RemoteOrigin {
    /// Changes on every restart, so that responses to requests from before the restart are ignored.
    pub session: u64,
    pub core: CoreId,
    pub id: RequestId,
}

/// How far followers may apply entries (R8). All records up to position `at`, the leader's
/// watermark, are committed, and are in the lanes' entries up to the indexes in `commits`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Frontier {
    pub epoch: u64,
    pub at: Position,
    /// A committed index for each lane.
    pub commits: Arc<[u64]>,
    /// For each lane, the index up to which all followers have the entries. Unresponsive followers
    /// are not counted while the entries take too much memory. `u64::MAX` if no follower is
    /// counted.
    pub replicated: Arc<[u64]>,
}
