//! Events of the engine that the drive loop writes to the server's log, for operators.

use cored_proto::etcdserverpb as pb;

use crate::cluster::Named;
use crate::config::Retention;
use crate::keys::{KeyRange, LaneId, Revision};
use crate::mvcc::base::Corrupt;
use crate::release::ClusterVersion;
use crate::request::Error;

/// An event for the server's log.
#[derive(Clone, Debug, PartialEq)]
pub enum Note {
    /// An alarm was raised, or ended.
    Alarm {
        /// The kind of alarm, and its member.
        alarm: pb::AlarmMember,
        /// Whether the alarm was raised; otherwise it was ended.
        on: bool,
    },
    /// The disk of another member is full, or has space again. Only on the leader.
    Disk {
        /// The member.
        member: Named,
        /// Whether it is full.
        is_full: bool,
    },
    /// A block of the checkpoint is damaged.
    Corrupt {
        /// The block, and what is wrong with it.
        fault: Corrupt,
    },
    /// This member transfers its leadership, because its disk is much slower than others.
    DiskBehind {
        /// The new leader.
        to: Named,
        /// Whether a write to the disk hangs.
        hangs: bool,
    },
    /// This member stands for election, because no member leads.
    Election {
        /// The term that it wants to lead.
        term: u64,
        /// The reason of the last [`Note::LeaderLost`]; `None` if this member has known no leader since its start.
        why_lost: Option<&'static str>,
    },
    /// The cluster has a new leader.
    Leads {
        /// The leader, perhaps this member.
        leader: Named,
        /// Its term.
        term: u64,
    },
    /// A member does not lead any more, as far as this one knows.
    LeaderLost {
        /// The member, perhaps this one.
        leader: Named,
        /// Why.
        reason: &'static str,
    },
    /// The list of members has changed.
    Member {
        /// The member that was changed.
        member: Named,
        /// How.
        change: ListChange,
    },
    /// The cluster has another version.
    Version(ClusterVersion),
    /// An automatic compaction.
    AutoCompaction {
        /// The oldest revision that stays readable.
        at: Revision,
        /// How much history is kept.
        retention: Retention,
        /// Its progress.
        step: Step,
    },
    /// What the coordinator has decided. Only for the log level `debug`.
    Decision(Decision),
}

/// What has happened to a member in the list of members.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ListChange {
    /// It was added, with these URLs.
    Added {
        /// Its URLs for other members.
        urls: Vec<String>,
        /// Whether it has no vote until it is promoted.
        is_learner: bool,
    },
    /// It was a learner, and was promoted.
    Promoted,
    /// It has the data of the others, and votes from now on.
    Votes,
    /// It has new URLs for other members.
    Updated {
        /// These URLs.
        urls: Vec<String>,
    },
    /// It was removed.
    Removed,
}

/// A decision that operators may ask about.
#[derive(Clone, Debug, PartialEq)]
pub enum Decision {
    /// To make a checkpoint.
    Checkpoint {
        /// Why.
        reason: &'static str,
        /// How much the logs have grown since the last one.
        log_bytes: u64,
        /// The memory of the versions that were written since.
        memory_bytes: u64,
    },
    /// To move keys from one lane to another.
    Move {
        /// The keys.
        range: KeyRange,
        /// Their lane.
        from: LaneId,
        /// Their new lane.
        to: LaneId,
    },
    /// To hold back writes, or to continue with them.
    Backpressure {
        /// Whether it begins.
        on: bool,
    },
}

/// The progress of a compaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// The compaction begins.
    Starting,
    /// The compaction is in effect, or a client had already compacted up to this revision or a
    /// later one.
    Completed {
        /// Milliseconds since the compaction began.
        took_ms: u64,
    },
    /// The compaction was refused.
    Failed {
        /// Why.
        error: Error,
        /// Milliseconds until the next attempt.
        retry_ms: u64,
    },
}
