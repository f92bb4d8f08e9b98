//! The engine's interface: its parameters ([`Setup`]), a turn's inputs ([`Input`]), and a turn's
//! outputs ([`Effects`]).

mod build;
mod log_event;

use std::sync::Arc;

use cored_proto::compaction::Retention;
use cored_proto::etcdserverpb as pb;
use cored_store::format_version::Release;
use cored_store::limits::Limits;
use cored_store::mvcc::checkpoint::Checkpoint;
use cored_store::mvcc::{HeldValues, ReplacedLayers, ValueRead};
use cored_store::redo::Configuration;
use cored_store::types::{CoreId, KeyRange, LaneId};
use cored_store::watch::{
    HubConfig, MessageRun, StreamError, StreamId, SuspendedStream, WatchInput,
};

use crate::engine::message::CoreMessage;
use crate::engine::peer_message::{NeedsCheckpoint, PeerMessage};
use crate::lane::{Contradiction, Cut, LogRecord, RecoveredLane};
use crate::memory::Memory;
use crate::order::Order;
use crate::replay::InitialState;
use crate::request::{Error, Reply, Request, RequestId};

pub use build::CheckpointBuild;
pub use log_event::{Decision, LogEvent, MembershipChange, Step};

/// Everything needed to create one core's engine.
#[derive(Debug)]
pub struct Setup {
    pub core: CoreId,
    pub cores: u16,
    /// The number of lanes. Lane k belongs to core k mod `cores`.
    pub lanes: u16,
    /// The recovered state that all cores start from.
    pub start: InitialState,
    /// This core's recovered lanes, in ascending order.
    pub groups: Vec<(LaneId, RecoveredLane)>,
    /// The checkpoint from which `start` was recovered, if there is one.
    pub checkpoint: Option<Arc<Checkpoint>>,
    /// The total size of the member's logs including padding, or 0 if the checkpoint already
    /// contains all their records.
    pub log_bytes: u64,
    pub settings: EngineSettings,
}

/// The parameters that are not recovered, and are the same for all cores.
#[derive(Clone, Debug)]
pub struct EngineSettings {
    /// This member's Raft ID, never 0.
    pub member: u64,
    /// Must differ on every restart, so that responses to earlier requests are ignored.
    pub session: u64,
    /// The lowest term for the first election of a new or restored cluster. An earlier cluster may
    /// have had the same ID, and clients such as Patroni ignore a cluster whose term has fallen. The
    /// server passes the Unix time in milliseconds, which rises faster than any cluster's term.
    pub first_term: u64,
    /// The initial membership, used unless the log or checkpoint has a newer one.
    pub members: Configuration,
    /// The counter of positions, the watermark, and the other state that all cores share.
    pub order: Arc<Order>,
    /// The next checkpoint is due when the logs have grown by this many bytes.
    pub checkpoint_bytes: u64,
    /// Whether the threshold `checkpoint_bytes` adapts to the size of the store. If so, it is
    /// raised to the size of the last checkpoint's blocks, so that a large index is not rewritten
    /// for a small log.
    pub scales_wal_limit: bool,
    /// The memory at startup. [`Input::Memory`] updates it.
    pub memory: Memory,
    /// The Raft tick interval, a tenth of the election timeout. Must be at least the
    /// [`Input::Tick`] interval.
    pub raft_tick_ms: u64,
    /// This member's `--leader-priority`. The healthy voter with the highest priority leads.
    pub priority: u64,
    pub hub: HubConfig,
    /// How much history automatic compaction keeps; `None` disables it.
    pub auto_compaction: Option<Retention>,
    pub limits: Limits,
}

/// Identifies the operation that waits for a read of values from the disk (R17).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ValueReadId(pub(crate) u64);

/// An offer from the leader to the process that listens at `peer_urls`, if any, to join the cluster
/// (R18).
#[derive(Clone, Debug)]
pub struct Invitation {
    /// The name that the applicant must have. Empty if any name is accepted.
    pub name: String,
    pub peer_urls: Vec<String>,
    /// The version of the membership when the leader made the offer. A response is ignored if the
    /// membership has changed since.
    pub version: u64,
}

/// The response to an [`Invitation`] from a process that has no usable data.
#[derive(Debug)]
pub struct Application {
    /// The applicant's name, the invitation's URLs, and an ID that no member has ever had.
    pub member: pb::Member,
    /// The ID that its data directory will have.
    pub directory_id: u64,
    /// The membership version from the invitation.
    pub version: u64,
}

/// Whether a member's disk has room for further writes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DiskSpace {
    Free,
    /// By an estimate, the keys that no checkpoint has yet leave no room. A checkpoint will tell.
    MayBeFull,
    Full,
}

#[derive(Debug)]
pub enum Input {
    Request(RequestId, Request),
    /// The request's client is no longer waiting.
    Abandoned(RequestId),
    Watch(StreamId, WatchInput),
    /// A message from another core of this member.
    Mesh(CoreId, CoreMessage),
    /// A message from the member with this Raft ID. It has passed [`PeerMessage::check`].
    Peer(u64, PeerMessage),
    /// To the coordinator: a member's directory ID. This member's own ID is sent before any peer's.
    DirectoryId {
        member: u64,
        directory_id: u64,
    },
    /// To the coordinator: an applicant has responded to an invitation.
    Application(Box<Application>),
    /// To the coordinator: the software release that this member or a connected peer runs.
    Release {
        member: u64,
        release: Release,
    },
    /// A connection with a peer has closed, or could not be opened, so messages may be lost. The
    /// peer may still be running.
    Disconnected(u64),
    /// Like [`Input::Disconnected`], but the peer's process has exited: its address rejects
    /// connections, or it has restarted.
    PeerGone(u64),
    /// All records up to and including those of the turn with this number (`Effects::turn`) are
    /// durable.
    Persisted(u64),
    /// No further turn is durable, but the disk has not stalled: one of the several writes of a large
    /// turn has completed, or the log is paced.
    LogProgress {
        /// Whether the records have waited for this member's own `--disk-iops` until now.
        is_paced: bool,
    },
    /// This core has not run for a while, for example because the process was stopped.
    Paused {
        /// For how long. That time does not count toward a stall of the disk.
        pause_ms: u64,
    },
    /// The result of one of [`Effects::reads`], or `None` if it has failed.
    Read(ValueReadId, Option<HeldValues>),
    /// Sent about every 100 ms, or once a second to an idle core.
    Tick {
        /// Bytes written to this core's log since the last tick, including padding.
        logged_bytes: u64,
        /// The CPU time of this core's thread since the last tick.
        busy_us: u64,
        /// The duration of this core's turns since the last tick.
        turns_us: u64,
    },
    /// To the coordinator: move a range to another lane. Ignored if the range spans several lanes
    /// or another move is in progress.
    Move {
        range: KeyRange,
        to: LaneId,
    },
    /// To the coordinator: the result of [`BackgroundWork::Build`]. Contains the checkpoint that
    /// was built, or `None` if the build failed. A checkpoint is loaded in steps, and all but the
    /// last yield a partial one. The coordinator then requests the next step as another build.
    Built(Option<Arc<Checkpoint>>),
    /// To the coordinator: the state of the disk has changed.
    Disk(DiskSpace),
    /// To the coordinator: the member's memory use or its memory limit has changed.
    Memory(Memory),
    /// Stop accepting requests, and finish the pending ones.
    Stop,
}

/// What the drive loop must do after a turn. Order matters only where stated.
#[derive(Debug, Default)]
pub struct Effects {
    /// Records to append to the log, in order. Each new log segment must repeat every lane's latest
    /// hard state, so that recycling an old segment loses no vote.
    pub records: Vec<(LaneId, LogRecord)>,
    /// Once all `records` are durable, the drive loop must send [`Input::Persisted`] with this
    /// number. `None` if there are no records.
    pub turn: Option<u64>,
    /// Values to read from the disk on other threads (R17). The drive loop must send one
    /// [`Input::Read`] for each, in any order.
    pub reads: Vec<(ValueReadId, ValueRead)>,
    /// Messages to other cores. They must be sent in this order, even across destinations, so that
    /// a write's watch events are queued before any core learns that the write was applied (R11).
    pub mesh: Vec<(CoreId, CoreMessage)>,
    /// Messages to other members, by Raft ID. They may be lost, but requests and responses must not
    /// be duplicated.
    pub peers: Vec<(u64, PeerMessage)>,
    /// Cores to wake, because the watermark has reached the position that they wait for, because
    /// their watchers may now have memory, or because the role must change.
    pub wake: Vec<CoreId>,
    pub replies: Vec<(RequestId, Result<Reply, Error>)>,
    /// Infrequent effects. The drive loop must carry them out in order, after `replies` and before
    /// `watch`.
    pub rare: Vec<Effect>,
    /// Encoded `WatchResponse`s for this core's streams, in order.
    pub watch: Vec<(StreamId, MessageRun)>,
    pub log_events: Vec<LogEvent>,
    /// The requests that this turn has set aside or continued, in order. Only for diagnosis.
    pub waits: Vec<RequestWait>,
}

/// The start or the end of a wait. The core that reports the start also reports the end, unless the
/// role changes first. The subranges of a range can wait concurrently.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RequestWait {
    /// The core of the request's client.
    pub core: CoreId,
    /// The request's [`RequestId::number`].
    pub number: u64,
    /// `None` at the end of a wait.
    pub cause: Option<WaitCause>,
}

/// Why a request cannot run yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WaitCause {
    /// Another operation has latched its keys or its lease (R9).
    Latch,
    /// It needs a value from the disk (R17).
    Value,
    /// Writes are throttled until a checkpoint is ready.
    Backpressure,
    /// Memory is short, or a deletion has no room for its keys.
    Memory,
}

impl Effects {
    pub(super) fn start(&mut self, work: BackgroundWork) {
        self.rare.push(Effect::Background(work));
    }
}

/// An effect that few turns have.
#[derive(Debug)]
pub enum Effect {
    /// This core can serve clients from now on.
    Serve,
    /// Fail all of this core's pending client requests with an ID up to and including this one.
    Fail(RequestId, Error),
    /// This stream is closed. [`Effects::watch`] has its last responses.
    FailedWatch(StreamId, StreamError),
    /// This stream is suspended here, and can be resumed on another core from the given state.
    /// [`Effects::watch`] has its last responses from this core.
    SuspendedWatch(StreamId, Box<SuspendedStream>),
    /// For each lane, the entry up to which this core's log is no longer needed. Segments with only
    /// such entries can be recycled.
    Recycle(Arc<[Cut]>),
    /// This member has lost entries that it acknowledged, or its log conflicts with the leader's.
    /// The process must exit immediately and never rejoin with this data.
    Contradiction(Contradiction),
    /// From the coordinator: the new membership, which may not include this member.
    Members(Arc<Configuration>),
    /// From the coordinator: send this invitation together with the current membership, and pass
    /// any response to [`Input::Application`]. A failed delivery needs no retry, because the
    /// coordinator repeats the invitation.
    Invite(Box<Invitation>),
    /// From the coordinator: the cluster has removed this member, so the process must exit.
    Removed,
    /// From the coordinator: start this work in the background.
    Background(BackgroundWork),
}

/// Work that is too slow for a core.
#[derive(Debug)]
pub enum BackgroundWork {
    /// Build a checkpoint, and then send [`Input::Built`].
    Build(Box<CheckpointBuild>),
    /// Do not throttle the current build until it is this many percent complete. The value is 100
    /// if clients are waiting for the build.
    Hurry(u8),
    /// This member is missing entries that a peer has only in its checkpoint. Copy that checkpoint
    /// and restart the member (R16). The engine repeats this request until the restart.
    CatchUp(NeedsCheckpoint),
    /// The checkpoint is corrupt. Get the lost values from the peer with this ID, or else replace
    /// the checkpoint with that peer's latest one and restart the member. The engine repeats this
    /// request while the checkpoint is corrupt.
    Repair(u64),
    /// Free the data that a checkpoint has replaced.
    Drop(Vec<ReplacedLayers>),
}
