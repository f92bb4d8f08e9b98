//! The replicated state of a standby: whether the cluster is one, what it knows about its source, and
//! the one [`State`] that follows from both. `cored_follow` keeps it up to date.

use std::sync::Arc;

use cored_proto::etcdserverpb as pb;

/// A standby that has not been caught up for this long is stalled.
const STALLED_MS: u64 = 10_000;

/// The reason in [`Progress::Failing`] that makes the members copy the source again automatically.
pub const OUTRUN: &str = "the source has compacted revisions that this standby lacks, so the member \
    whose name sorts first copies it again";

/// The lower 16 bits of every fence's member ID.
const FENCE_MARK: u64 = 0xfe2c;

/// The standby's part of the control state. The default is that of a cluster that never was one.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Standby {
    /// Whether the cluster is a standby now, so that only its source changes its keys.
    pub is_active: bool,
    /// Kept after the takeover.
    pub source: Arc<SourceRecord>,
}

/// The control record that changes a [`Standby`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StandbyChange {
    /// Makes the cluster a standby. Only checkpoints contain it, since a standby starts from one.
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
    /// The source's members as last seen, with their IDs and URLs only. 0.4 records no IDs.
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
    /// The source no longer continues the standby's history, for this reason. This is permanent.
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

    /// Whether the cluster has the latest data.
    pub fn is_healthy(self) -> bool {
        matches!(self, State::Replicating | State::TakingOver | State::Serving)
    }
}

impl SourceRecord {
    /// The state at the Unix time `now_ms`. Time alone makes it [`State::Stalled`], so a standby
    /// without a leader reports that too.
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

    /// Whether the source continues the standby's history, but no longer has its next revision.
    pub fn is_outrun(&self) -> bool {
        matches!(&self.progress, Progress::Failing(reason) if reason == OUTRUN)
    }

    pub fn has_diverged(&self) -> bool {
        matches!(self.progress, Progress::Diverged(_))
    }
}

/// The member ID of a *fence*: a `CORRUPT` alarm with which the cluster `successor` stops this one's
/// writes, in order to take over. `CORRUPT` is the only alarm with that effect that etcd and 0.4
/// have, so that is what is raised and logged. Clients of a cored see it as `FENCED`.
///
/// From the highest bit down: the upper 32 bits of `successor`, 16 bits of `attempt`, and 16 bits
/// of `FENCE_MARK`.
pub fn fence_id(successor: u64, attempt: u16) -> u64 {
    successor >> 32 << 32 | u64::from(attempt) << 16 | FENCE_MARK
}

/// Whether this alarm is a fence. One real member in 65,536 has such an ID too.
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
