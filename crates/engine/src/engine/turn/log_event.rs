//! Events that the engine reports to operators. The drive loop writes them to the server log, or
//! uses them to update the member's conditions (the list of what is wrong with it).

use cored_proto::compaction::Retention;
use cored_proto::etcdserverpb as pb;
use cored_store::cluster::MemberLabel;
use cored_store::format_version::ClusterVersion;
use cored_store::mvcc::checkpoint::Corruption;
use cored_store::types::{KeyRange, LaneId, Revision};

use crate::request::Error;

#[derive(Clone, Debug, PartialEq)]
pub enum LogEvent {
    /// An alarm was raised or cleared.
    Alarm { alarm: pb::AlarmMember, on: bool },
    /// Another member's disk is full or has space again. Logged only on the leader.
    Disk { member: MemberLabel, is_full: bool },
    /// A block or a value of the checkpoint is corrupt.
    Corrupt { fault: Corruption },
    /// The latest checkpoint is intact again.
    Repaired,
    /// This member's memory is full, for the given reason, or has room again.
    OwnMemory { full: Option<&'static str> },
    /// Another member's memory is full, or has room again.
    Memory { member: MemberLabel, is_full: bool },
    /// The stored data does not fit in another member's memory, so that member gets no entries.
    LeftBehind { member: MemberLabel },
    /// This member is transferring leadership because its disk has stalled, or is much slower than
    /// its peers' disks.
    SlowDisk { to: MemberLabel, is_stalled: bool },
    /// This member is transferring leadership to a voter with a higher priority.
    Preferred { to: MemberLabel, priority: u64 },
    /// This member is campaigning because there is no leader.
    Election {
        term: u64,
        /// The reason from the last [`LogEvent::LeaderLost`], or `None` if there has been no leader
        /// since startup.
        why_lost: Option<&'static str>,
    },
    /// The cluster has a new leader, possibly this member.
    Leads { leader: MemberLabel, term: u64 },
    /// A member, possibly this one, is no longer the leader as far as this member knows.
    LeaderLost { leader: MemberLabel, reason: &'static str },
    /// The membership has changed.
    Member { member: MemberLabel, change: MembershipChange },
    /// The cluster version has changed.
    Version(ClusterVersion),
    /// Progress of an automatic compaction.
    AutoCompaction {
        /// The oldest revision that stays readable.
        at: Revision,
        retention: Retention,
        step: Step,
    },
    /// A decision by the coordinator. Logged at `debug` level.
    Decision(Decision),
}

/// How a membership change affected one member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MembershipChange {
    Added {
        /// Its peer URLs.
        urls: Vec<String>,
        is_learner: bool,
    },
    /// The member was promoted from learner.
    Promoted,
    /// A new member has caught up, and now counts as a voter (R14).
    Votes,
    Updated {
        urls: Vec<String>,
    },
    Removed,
}

/// A coordinator decision that operators may want explained.
#[derive(Clone, Debug, PartialEq)]
pub enum Decision {
    /// Create a checkpoint.
    Checkpoint {
        reason: &'static str,
        /// Log growth since the last checkpoint.
        log_bytes: u64,
        /// Memory used by the versions written since then.
        memory_bytes: u64,
    },
    /// Move keys from one lane to another.
    Move { range: KeyRange, from: LaneId, to: LaneId },
    /// Start or stop throttling writes.
    Backpressure { on: bool },
}

/// The progress of an automatic compaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    Starting,
    /// The compaction is in effect, or a client had already compacted up to this revision or a
    /// later one.
    Completed {
        took_ms: u64,
    },
    Failed {
        error: Error,
        retry_ms: u64,
    },
}
