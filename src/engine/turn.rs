//! The interface of the engine: its parameters ([`Setup`]), what it gets in a turn ([`Input`]), and
//! what it asks for at the end ([`Effects`]).

use std::sync::Arc;

use bytes::Bytes;

use crate::config::Retention;
use crate::engine::checkpoint::build::CheckpointBuild;
use crate::engine::message::CoreMessage;
use crate::engine::peer_message::{NeedsCheckpoint, PeerMessage};
use crate::engine::reports::note::Note;
use crate::keys::{CoreId, KeyRange, LaneId};
use crate::lane::{Contradiction, Cut, Stored};
use crate::mvcc::Replaced;
use crate::mvcc::base::Base;
use crate::order::Order;
use crate::redo::Configuration;
use crate::release::Release;
use crate::replay::{LanePast, Start};
use crate::request::{Answer, Error, Request, RequestId};
use crate::watch::{HubConfig, StreamId, WatchInput};

/// The parameters of an engine.
#[derive(Debug)]
pub struct Setup {
    /// The core.
    pub core: CoreId,
    /// Number of cores.
    pub cores: u16,
    /// Number of lanes. Lane k belongs to core k mod `cores`.
    pub lanes: u16,
    /// The Raft number of this member, not 0.
    pub member: u64,
    /// A number that differs at every start of this core. Answers to earlier requests are ignored.
    pub session: u64,
    /// The members of the cluster, unless the log or the checkpoint has a newer list.
    pub members: Configuration,
    /// The revision counter and the watermark, which all cores share.
    pub order: Arc<Order>,
    /// The recovered state with which all cores begin.
    pub start: Start,
    /// The recovered lanes of this core, in ascending order.
    pub groups: Vec<(LaneId, LanePast)>,
    /// The checkpoint that belongs to `start`.
    pub base: Option<Arc<Base>>,
    /// Size of the logs that have records above this checkpoint, padding included.
    pub log_bytes: u64,
    /// The next checkpoint is due when the logs have grown by this many bytes.
    pub checkpoint_bytes: u64,
    /// Whether that follows the size of the store. It is raised to half the size of the last checkpoint, so that a large
    /// one is not written again for every small log. A small store makes early checkpoints, so that it needs little disk.
    pub logs_scale: bool,
    /// It is also due when the versions that were written since the last one need this much memory.
    pub memory_bytes_max: u64,
    /// When a range moves, about this many bytes are sent at a time.
    pub piece_bytes: usize,
    /// Milliseconds between two ticks of the Raft clock, a tenth of the election timeout. Not
    /// shorter than the time between two [`Input::Tick`].
    pub raft_tick_ms: u64,
    /// The configuration of this core's watch streams.
    pub hub: HubConfig,
    /// How much history automatic compaction keeps; `None` turns it off.
    pub auto_compaction: Option<Retention>,
}

/// What can happen to a core.
#[derive(Debug)]
pub enum Input {
    /// A request of a client.
    Request(RequestId, Request),
    /// The client of this request no longer waits.
    Abandoned(RequestId),
    /// An event of a client's watch stream.
    Watch(StreamId, WatchInput),
    /// A message of another core.
    Mesh(CoreId, CoreMessage),
    /// A message of another member, with its Raft number. It has passed [`PeerMessage::check`].
    Peer(u64, PeerMessage),
    /// To the core of lane 0: the mark of a member's data directory. The first one is that of this member.
    Mark {
        /// The member.
        member: u64,
        /// Its mark.
        mark: u64,
    },
    /// To the core of lane 0: the release of a member that is connected, or of this one.
    Release {
        /// The member.
        member: u64,
        /// Its release.
        release: Release,
    },
    /// Another member's process has ended or cannot be reached. Messages to and from it may be
    /// lost.
    PeerGone(u64),
    /// The records of this turn, and of all turns before it, are durable.
    Persisted(u64),
    /// Time has passed. Comes about every 100 ms.
    Tick {
        /// How many bytes this core's log has written since the last tick, padding included.
        logged_bytes: u64,
    },
    /// To the core of lane 0: move a range to another lane. Ignored if several lanes own parts of
    /// the range, or while another range moves.
    Move {
        /// The range.
        range: KeyRange,
        /// Its new owner.
        to: LaneId,
    },
    /// To the core of lane 0: the checkpoint of [`Effects::build`] is durable; `None` if it could
    /// not be made.
    Built(Option<Arc<Base>>),
    /// To the core of lane 0: the disk is full, or has space again.
    Full(bool),
    /// Take no more requests, and finish the others.
    Stop,
}

/// What the drive loop must do after a turn. The order matters only where that is stated.
#[derive(Debug, Default)]
pub struct Effects {
    /// Records to append to the log, in this order. Each new segment of the log must repeat the newest hard state of each
    /// lane, so that no vote is lost when an old segment is recycled.
    pub records: Vec<(LaneId, Stored)>,
    /// When all of `records` are durable, the drive loop must send [`Input::Persisted`] with this
    /// number. `None` if there are no records.
    pub turn: Option<u64>,
    /// Messages to other cores. The drive loop must send them in this order, whatever their
    /// destinations: an event must be in its queue before the acknowledgement that follows it is in
    /// another one (R11).
    pub mesh: Vec<(CoreId, CoreMessage)>,
    /// Messages to other members, by their Raft numbers. They may be lost. Requests and answers
    /// must not be duplicated.
    pub peers: Vec<(u64, PeerMessage)>,
    /// This member lacks entries that another one has only in its checkpoint. The drive loop must copy
    /// that checkpoint and restart the member (R14). Set on the core of lane 0, again and again.
    pub needs_checkpoint: Option<NeedsCheckpoint>,
    /// A damaged block of the checkpoint was read. The drive loop must ask the leader to raise the alarm
    /// `CORRUPT` for this member. Set on the core of lane 0.
    pub raise_corrupt: bool,
    /// The checkpoint is damaged. The drive loop must replace it by the newest one of this other member,
    /// and restart this member. Set on the core of lane 0, again and again.
    pub repair_from: Option<u64>,
    /// The new list of members, perhaps without this one. Set on the core of lane 0.
    pub members: Option<Arc<Configuration>>,
    /// The cluster has removed this member, so the process must end. Set on the core of lane 0.
    pub removed: bool,
    /// This member has lost entries that it had acknowledged, or has other ones than the leader. The process must end at
    /// once, and never take part again with this data.
    pub contradiction: Option<Contradiction>,
    /// Cores that wait for a revision that the watermark has reached. They need a turn.
    pub wake: Vec<CoreId>,
    /// Answers to clients of this core.
    pub answers: Vec<(RequestId, Result<Answer, Error>)>,
    /// After `answers`, the drive loop must answer all requests up to this one that have no answer yet
    /// with this error.
    pub failed: Option<(RequestId, Error)>,
    /// Encoded `WatchResponse`s for streams of this core, in order.
    pub watch: Vec<(StreamId, Bytes)>,
    /// Set once, when this core can serve clients.
    pub serves: bool,
    /// Events for the server's log.
    pub notes: Vec<Note>,
    /// A checkpoint to build in the background. When it is finished, the drive loop must send
    /// [`Input::Built`].
    pub build: Option<Box<CheckpointBuild>>,
    /// So much of the checkpoint should be built by now. It is built without throttling until it is that far. 100 if
    /// clients wait for it.
    pub build_percent: u8,
    /// Per lane the newest entry that this core's log no longer needs.
    pub recycle: Option<Arc<[Cut]>>,
    /// Replaced data. To free it takes long, so the drive loop does that in another thread.
    pub dropped: Vec<Replaced>,
}
