//! The replicated state of a standby: whether the cluster is currently a standby, and what it knows
//! about its source. The reported [`State`] is derived from these two. The crate `cored_follow`
//! keeps the replicated state up to date.

use std::sync::Arc;

use cored_proto::call::ClusterIdentity;
use cored_proto::coredpb::standby_report;
use cored_proto::etcdserverpb as pb;

/// A standby is reported as stalled once `SourceRecord::caught_up_ms` is this far in the past.
const STALLED_MS: u64 = 10_000;

/// How far back a standby looks for writes that have bypassed it. A kubelet and an API server write
/// every ten seconds.
pub const WRITES_WINDOW_MS: u64 = 15_000;

/// The lower 16 bits of the member ID in every fence alarm; see [`fence_id`].
const FENCE_MARK: u64 = 0xfe2c;

/// The standby's part of the control state. The default value describes any other cluster, including
/// one that has taken over.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Standby {
    /// Whether the cluster is currently a standby. If so, its keys change only by replication from
    /// the source.
    pub is_active: bool,
    pub source: Arc<SourceRecord>,
}

/// The control record that changes a [`Standby`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StandbyChange {
    /// Makes the cluster a standby. This record occurs only in checkpoints and never in the log,
    /// because a standby starts from a checkpoint with a copy of its source.
    Start,
    /// What a standby of 0.5 or 0.6 has logged about its source. Only the ID has an effect.
    Report { cluster_id: u64, caught_up_ms: u64, progress: Progress, members: Vec<pb::Member> },
    /// Completes the takeover, and forgets the source.
    Promote,
}

impl Standby {
    pub fn apply(&mut self, change: &StandbyChange) {
        match change {
            StandbyChange::Start => self.is_active = true,
            // Those releases kept the report after a takeover.
            StandbyChange::Report { .. } if !self.is_active => {}
            StandbyChange::Report { cluster_id, .. } => {
                Arc::make_mut(&mut self.source).identity.cluster_id = *cluster_id;
            }
            StandbyChange::Promote => *self = Standby::default(),
        }
    }
}

/// What a standby knows about its source.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SourceRecord {
    /// The cluster that was copied. It never changes.
    pub identity: ClusterIdentity,
    /// The standby has everything that the source had at this Unix time. 0 until it first
    /// catches up.
    pub caught_up_ms: u64,
    pub progress: Progress,
    /// The IDs of the fences that this cluster may have raised at the source, oldest first. It lifts
    /// no others. An ID stays after its fence was lifted, because the request to raise it may be late.
    pub fences: Vec<u64>,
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

    pub fn has_diverged(&self) -> bool {
        matches!(self.progress, Progress::Diverged(_))
    }
}

/// Returns the member ID to put in a fence: 48 bits of `random`, and 16 bits of `FENCE_MARK`. A fence
/// is an alarm that a standby raises in its source, to stop all writes there before it takes over.
///
/// A fence is raised and logged as a `CORRUPT` alarm, because no other alarm stops all writes in
/// etcd. cored shows it to clients as `FENCED`.
pub fn fence_id(random: u64) -> u64 {
    random << 16 | FENCE_MARK
}

/// Whether this alarm is a fence. One in 65,536 real member IDs also ends in `FENCE_MARK`, so a
/// real `CORRUPT` alarm of such a member is mistaken for a fence.
pub fn is_fence(alarm: &pb::AlarmMember) -> bool {
    let has_type = matches!(alarm.alarm(), pb::AlarmType::Corrupt | pb::AlarmType::Fenced);
    has_type && alarm.member_id & 0xffff == FENCE_MARK
}

/// Stands for the name of a lock or an election in `ProxiedWrites`. It has only 16 bits, so that no
/// client can make that list long.
pub fn lock_hash(name: &[u8]) -> u32 {
    crc32c::crc32c(name) & 0xffff
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_old_report_names_the_source_only_of_a_standby() {
        let progress = Progress::Replicating;
        let report =
            StandbyChange::Report { cluster_id: 7, caught_up_ms: 1, progress, members: vec![] };
        let mut standby = Standby::default();
        standby.apply(&report);
        assert_eq!(standby, Standby::default());
        standby.apply(&StandbyChange::Start);
        standby.apply(&report);
        assert_eq!(standby.source.identity.cluster_id, 7);
    }

    #[test]
    fn silence_of_the_leader_stalls_a_standby() {
        let record = SourceRecord { caught_up_ms: 1000, ..SourceRecord::default() };
        assert_eq!(record.state(true, 2000), State::Replicating);
        assert_eq!(record.state(true, 1000 + STALLED_MS), State::Stalled);
        assert_eq!(record.state(false, 1000 + STALLED_MS), State::Serving);
    }
}
