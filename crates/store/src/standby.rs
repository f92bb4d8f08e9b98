//! The replicated state of a standby: whether the cluster is currently a standby, and what it knows
//! about its source. The reported [`State`] is derived from these two. The crate `cored_follow`
//! keeps the replicated state up to date.

use std::sync::Arc;

use cored_proto::call::ClusterIdentity;
use cored_proto::coredpb::standby_report;
use cored_proto::etcdserverpb as pb;

/// A standby is reported as stalled once `SourceRecord::caught_up_ms` is this far in the past.
const STALLED_MS: u64 = 10_000;

/// The reason in [`Progress::Failing`] when the source has compacted revisions that the standby
/// still needs, and has proven to be the same incarnation. Members recognize this exact text, and then automatically replace their data with a
/// new copy of the source.
pub const OUTRUN: &str = "the source has compacted revisions that this standby lacks, so the member \
    whose name sorts first copies it again";

/// The lower 16 bits of the member ID in every fence alarm; see [`fence_id`].
const FENCE_MARK: u64 = 0xfe2c;

/// The standby's part of the control state. The default value describes a cluster that has never
/// been a standby.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Standby {
    /// Whether the cluster is currently a standby. If so, its keys change only by replication from
    /// the source.
    pub is_active: bool,
    /// Kept after the takeover.
    pub source: Arc<SourceRecord>,
}

/// The control record that changes a [`Standby`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StandbyChange {
    /// Makes the cluster a standby. This record occurs only in checkpoints and never in the log,
    /// because a standby starts from a checkpoint with a copy of its source.
    Start,
    /// Replaces the source record.
    Source(Arc<SourceRecord>),
    /// Completes the takeover.
    Promote,
}

impl Standby {
    pub fn apply(&mut self, change: &StandbyChange) {
        match change {
            StandbyChange::Start => self.is_active = true,
            StandbyChange::Source(source) => self.source = Arc::clone(source),
            StandbyChange::Promote => self.is_active = false,
        }
    }

    /// The changes that rebuild this state from the default.
    pub fn changes(&self) -> Vec<StandbyChange> {
        let mut changes = Vec::new();
        if self.is_active {
            changes.push(StandbyChange::Start);
        }
        if *self.source != SourceRecord::default() {
            changes.push(StandbyChange::Source(Arc::clone(&self.source)));
        }
        changes
    }
}

/// What a standby knows about its source. The cluster ID, together with the standby's own revision
/// and `HashKV`, identifies the standby's position in the source's history.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SourceRecord {
    /// The source's cluster ID, or 0 until its data has been verified once.
    pub cluster_id: u64,
    /// The standby has everything that the source had at this Unix time. 0 until it first
    /// catches up.
    pub caught_up_ms: u64,
    pub progress: Progress,
    /// The source's members as last seen, with only their IDs and URLs.
    pub members: Vec<pb::Member>,
}

/// What the standby's leader last reported.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Progress {
    #[default]
    Replicating,
    TakingOver,
    /// Replication keeps failing for this reason.
    Failing(String),
    /// The source's history is not a continuation of the standby's. The string says why. This state
    /// is permanent.
    Diverged(String),
}

/// The state of a cluster that was started with `--follow`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum State {
    /// It has not caught up with the source yet.
    Seeding,
    Replicating,
    Stalled,
    Diverged,
    TakingOver,
    /// It has taken over from its source, and is no longer a standby.
    Serving,
}

impl State {
    pub const ALL: [State; 6] = [
        State::Seeding,
        State::Replicating,
        State::Stalled,
        State::Diverged,
        State::TakingOver,
        State::Serving,
    ];

    /// Its name in reports and metrics.
    pub fn name(self) -> &'static str {
        match self {
            State::Seeding => "seeding",
            State::Replicating => "replicating",
            State::Stalled => "stalled",
            State::Diverged => "diverged",
            State::TakingOver => "taking over",
            State::Serving => "serving",
        }
    }

    pub fn to_proto(self) -> standby_report::State {
        match self {
            State::Seeding => standby_report::State::Seeding,
            State::Replicating => standby_report::State::Replicating,
            State::Stalled => standby_report::State::Stalled,
            State::Diverged => standby_report::State::Diverged,
            State::TakingOver => standby_report::State::TakingOver,
            State::Serving => standby_report::State::Serving,
        }
    }

    /// Whether the cluster has taken over, or is a standby that keeps up with its source.
    pub fn is_healthy(self) -> bool {
        matches!(self, State::Replicating | State::TakingOver | State::Serving)
    }
}

impl SourceRecord {
    /// The source, as far as it is known. `origin` is that of this cluster, which has the source's
    /// incarnation ID unless this cluster was recovered after a takeover.
    pub fn identity(&self, origin: ClusterIdentity) -> ClusterIdentity {
        if origin.cluster_id == self.cluster_id {
            origin
        } else {
            ClusterIdentity { cluster_id: self.cluster_id, incarnation: 0 }
        }
    }

    /// The state at the Unix time `now_ms`. It is [`State::Stalled`] if replication is failing, or
    /// if `caught_up_ms` is `STALLED_MS` old. The second case needs no new record, so even a
    /// standby without a leader reports the stall.
    pub fn state(&self, is_standby: bool, now_ms: u64) -> State {
        if !is_standby {
            return State::Serving;
        }
        match self.progress {
            Progress::Diverged(_) => State::Diverged,
            Progress::Failing(_) => State::Stalled,
            _ if self.caught_up_ms == 0 => State::Seeding,
            _ if now_ms >= self.caught_up_ms.saturating_add(STALLED_MS) => State::Stalled,
            Progress::TakingOver => State::TakingOver,
            Progress::Replicating => State::Replicating,
        }
    }

    /// Why the standby is stalled or has diverged, if its leader has said so.
    pub fn reason(&self) -> Option<&str> {
        match &self.progress {
            Progress::Failing(reason) | Progress::Diverged(reason) => Some(reason),
            Progress::Replicating | Progress::TakingOver => None,
        }
    }

    /// Whether the source has compacted the next revision that the standby needs, although their
    /// histories have not diverged.
    pub fn is_outrun(&self) -> bool {
        matches!(&self.progress, Progress::Failing(reason) if reason == OUTRUN)
    }

    pub fn has_diverged(&self) -> bool {
        matches!(self.progress, Progress::Diverged(_))
    }
}

/// Returns the member ID to put in a *fence*. A fence is an alarm that a standby raises in its
/// source, to stop all writes there before it takes over. `successor` is the standby's cluster ID.
/// `attempt` is a random number that distinguishes its attempts to take over.
///
/// A fence is raised and logged as a `CORRUPT` alarm, because no other alarm stops all writes in
/// etcd. cored shows it to clients as `FENCED`.
///
/// The member ID holds, from the highest bit down, the upper 32 bits of `successor`, 16 bits of
/// `attempt`, and 16 bits of `FENCE_MARK`.
pub fn fence_id(successor: u64, attempt: u16) -> u64 {
    successor >> 32 << 32 | u64::from(attempt) << 16 | FENCE_MARK
}

/// Whether this alarm is a fence. One in 65,536 real member IDs also ends in `FENCE_MARK`, so a
/// real `CORRUPT` alarm of such a member is mistaken for a fence.
pub fn is_fence(alarm: &pb::AlarmMember) -> bool {
    let has_type = matches!(alarm.alarm(), pb::AlarmType::Corrupt | pb::AlarmType::Fenced);
    has_type && alarm.member_id & 0xffff == FENCE_MARK
}

/// Whether this alarm is a fence that the cluster `successor` has raised.
pub fn is_fence_of(alarm: &pb::AlarmMember, successor: u64) -> bool {
    is_fence(alarm) && alarm.member_id >> 32 == successor >> 32
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn silence_of_the_leader_stalls_a_standby() {
        let record = SourceRecord { caught_up_ms: 1000, ..SourceRecord::default() };
        assert_eq!(record.state(true, 2000), State::Replicating);
        assert_eq!(record.state(true, 1000 + STALLED_MS), State::Stalled);
        assert_eq!(record.state(false, 1000 + STALLED_MS), State::Serving);
    }
}
