//! What a standby knows about its source, as replicated state, and the one [`State`] that follows
//! from it. `cored_follow` keeps it up to date.

use cored_proto::etcdserverpb as pb;

/// A standby that has not been caught up for this long is stalled.
const STALLED_MS: u64 = 10_000;

/// The lower 16 bits of every fence's member ID.
const FENCE_MARK: u64 = 0xfe2c;

/// The source record. With the standby's own revision and `HashKV`, it is its position in the source.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SourceRecord {
    /// The source's cluster ID, or 0 until its data has been verified once.
    pub cluster_id: u64,
    /// The standby has everything that the source had at this Unix time. 0 if it never had.
    pub caught_up_ms: u64,
    pub progress: Progress,
    /// The source's members as last seen, with their URLs only.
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
        ["seeding", "replicating", "stalled", "diverged", "taking over", "serving"][self as usize]
    }

    /// Whether the cluster has the latest data.
    pub fn is_healthy(self) -> bool {
        matches!(self, State::Replicating | State::TakingOver | State::Serving)
    }
}

impl SourceRecord {
    /// The state at the Unix time `now_ms`. It needs no leader to become [`State::Stalled`].
    pub fn state(&self, is_standby: bool, now_ms: u64) -> State {
        match self.progress {
            _ if !is_standby => State::Serving,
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

    /// Its form in the log: the record of member 0, which never exists. Release 0.3 keeps that in its
    /// checkpoints without reading it, so it needs no new cluster version, and survives a downgrade.
    pub(crate) fn to_member(&self) -> pb::Member {
        let SourceRecord { cluster_id, caught_up_ms, progress, members } = self;
        let progress = match progress {
            Progress::Replicating => "replicating",
            Progress::TakingOver => "taking-over",
            Progress::Failing(_) => "failing",
            Progress::Diverged(_) => "diverged",
        };
        let reason = self.reason().unwrap_or_default();
        pb::Member {
            name: format!("{cluster_id:x} {caught_up_ms} {progress} {reason}"),
            peer_ur_ls: members.iter().map(|it| it.peer_ur_ls.join(" ")).collect(),
            client_ur_ls: members.iter().map(|it| it.client_ur_ls.join(" ")).collect(),
            ..pb::Member::default()
        }
    }

    /// The inverse of [`SourceRecord::to_member`]. `None` for the record of a real member.
    pub(crate) fn from_member(member: &pb::Member) -> Option<SourceRecord> {
        let words: Vec<&str> = member.name.splitn(4, ' ').collect();
        let (0, &[cluster_id, caught_up_ms, progress, reason]) = (member.id, &words[..]) else {
            return None;
        };
        let progress = match progress {
            "replicating" => Progress::Replicating,
            "taking-over" => Progress::TakingOver,
            "failing" => Progress::Failing(reason.to_owned()),
            "diverged" => Progress::Diverged(reason.to_owned()),
            _ => return None,
        };
        let urls = |urls: &str| urls.split_whitespace().map(str::to_owned).collect();
        let of_source = |(peer, client): (&String, &String)| pb::Member {
            peer_ur_ls: urls(peer),
            client_ur_ls: urls(client),
            ..pb::Member::default()
        };
        Some(SourceRecord {
            cluster_id: u64::from_str_radix(cluster_id, 16).ok()?,
            caught_up_ms: caught_up_ms.parse().ok()?,
            progress,
            members: member.peer_ur_ls.iter().zip(&member.client_ur_ls).map(of_source).collect(),
        })
    }
}

/// The member ID of a *fence*: a `CORRUPT` alarm with which the cluster `successor` stops this one's
/// writes, in order to take over. `CORRUPT` is the only alarm with that effect that etcd has.
pub fn fence_id(successor: u64, attempt: u16) -> u64 {
    successor >> 32 << 32 | u64::from(attempt) << 16 | FENCE_MARK
}

/// Whether this alarm is a fence. One real member in 65,536 has such an ID too.
pub fn is_fence(alarm: &pb::AlarmMember) -> bool {
    alarm.alarm == pb::AlarmType::Corrupt as i32 && alarm.member_id & 0xffff == FENCE_MARK
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_survives_as_that_of_member_0() {
        let urls = vec!["http://a:1".to_owned(), "http://b:1".to_owned()];
        let members = vec![pb::Member { peer_ur_ls: urls, ..<_>::default() }, <_>::default()];
        let progress = Progress::Diverged("it was restored".to_owned());
        let record = SourceRecord { cluster_id: u64::MAX, caught_up_ms: 7, progress, members };
        for record in [record, SourceRecord::default()] {
            assert_eq!(SourceRecord::from_member(&record.to_member()).as_ref(), Some(&record));
            assert_eq!(
                SourceRecord::from_member(&pb::Member { id: 1, ..record.to_member() }),
                None
            );
        }
    }

    #[test]
    fn silence_of_the_leader_stalls_a_standby() {
        let record = SourceRecord { caught_up_ms: 1000, ..SourceRecord::default() };
        assert_eq!(record.state(true, 2000), State::Replicating);
        assert_eq!(record.state(true, 1000 + STALLED_MS), State::Stalled);
        assert_eq!(record.state(false, 1000 + STALLED_MS), State::Serving);
    }
}
