//! The conditions that follow from the engine's state. They depend on no clock, so the simulation
//! checks the same code.

use std::collections::BTreeSet;

use cored_engine::Health;
use cored_proto::coredpb::roster_entry::State;
use cored_proto::etcdserverpb::{AlarmMember, AlarmType};
use cored_store::redo::FULL_MEMBER;
use cored_store::standby::is_fence;
use cored_store::types::Position;

use crate::kind::Kind;
use crate::list::Finding;

/// Commits have stalled after this many election timeouts. Any single fault is repaired earlier.
const STALLED_ELECTIONS: u64 = 3;

/// Derives conditions from the [`Health`] of lane 0's core.
#[derive(Debug, Default)]
pub struct EngineConditions {
    looked_ms: u64,
    /// The watermark at the last look, if writes were waiting for it, and for how long they have.
    stalled: Option<(Position, u64)>,
    /// [`Health::paced_ms`] at the last look.
    paced_ms: u64,
    /// An earlier watermark of the leader that this follower has not reached, and for how long.
    unreached: Option<(Position, u64)>,
    /// Whether it has not reached the last such watermark in time.
    is_behind: bool,
}

impl EngineConditions {
    /// `unreachable` are the members that this one does not hear, and `now_ms` is monotonic.
    pub fn find(
        &mut self,
        health: &Health,
        unreachable: &BTreeSet<u64>,
        now_ms: u64,
    ) -> Vec<Finding> {
        let own = health.name(health.id);
        // Clients see one alarm for a member that is full and has also reached its quota.
        let is_hidden = |it: &&AlarmMember| {
            let of_quota = AlarmMember { alarm: AlarmType::Nospace.into(), ..**it };
            it.alarm == FULL_MEMBER && health.alarms.contains(&of_quota)
        };
        let alarms = health.alarms.iter().filter(|it| !is_hidden(it));
        let mut found: Vec<Finding> = alarms.map(|it| of_alarm(health, *it)).collect();
        found.extend(of_voters(health, unreachable));
        found.extend(of_roster(health));
        if health.leader.is_some() && !health.is_open {
            found.push(Finding::new(
                Kind::CatchingUp,
                format!("{own} has not caught up with the leader yet"),
            ));
        }
        let passed_ms = now_ms.saturating_sub(self.looked_ms);
        if self.is_behind(health, passed_ms) {
            let cause =
                format!("{own} hears the leader, but does not get or apply its writes in time");
            found.push(Finding::new(Kind::NotFollowing, cause));
        }
        self.looked_ms = now_ms;
        let stalled_ms = self.stalled_ms(health, passed_ms);
        if let Some(leader) = health.leader
            && stalled_ms >= STALLED_ELECTIONS * health.election_ms
        {
            let leader = health.name(leader);
            let seconds = stalled_ms / 1000;
            let cause = if health.is_epoch_pending {
                format!("{own} has waited for {seconds} s for {leader} to lead all lanes")
            } else {
                format!("the leader {leader} has committed no write for {seconds} s")
            };
            found.push(Finding::new(Kind::CommitsStalled, cause));
        }
        if let Some(corruption) = health.corruption {
            found.push(Finding::new(
                Kind::CorruptData,
                format!("{own} has corrupt data {corruption}"),
            ));
        }
        if health.is_disk_full {
            found.push(Finding::new(Kind::DiskFull, format!("{own}'s disk is full")));
        }
        if let Some(reason) = health.full_memory {
            found.push(Finding::new(Kind::MemoryFull, format!("{own}'s memory is full: {reason}")));
        }
        found
    }

    /// Called when the process has not run for `pause_ms` since the last look. That is no stall.
    pub fn skip_pause(&mut self, pause_ms: u64) {
        self.looked_ms += pause_ms;
    }

    /// Whether this follower takes so long to reach the leader's watermark that requests time out.
    fn is_behind(&mut self, health: &Health, passed_ms: u64) -> bool {
        let is_following = health.is_open && health.leader.is_some();
        let ahead = health.leader_watermark.filter(|it| is_following && *it > health.watermark);
        // Requests wait for a large revision as long as it makes progress.
        let has_new_part = health.last_part_ms > self.looked_ms;
        match (&mut self.unreached, ahead) {
            (_, None) => {
                self.unreached = None;
                self.is_behind = false;
            }
            (Some((target, waited_ms)), _) if *target > health.watermark => {
                *waited_ms = if has_new_part { 0 } else { *waited_ms + passed_ms };
                self.is_behind |= *waited_ms >= health.request_ms;
            }
            (unreached, Some(ahead)) => {
                self.is_behind = unreached.is_some_and(|(_, ms)| ms >= health.request_ms);
                *unreached = Some((ahead, 0));
            }
        }
        self.is_behind
    }

    fn stalled_ms(&mut self, health: &Health, mut passed_ms: u64) -> u64 {
        let was_paced = health.paced_ms > std::mem::replace(&mut self.paced_ms, health.paced_ms);
        // The time without a leader has its own condition, and waiting for `--disk-iops` is no fault.
        if health.leader.is_none() || was_paced {
            passed_ms = 0;
        }
        self.stalled = match (self.stalled, health.awaited_watermark) {
            (Some((before, ms)), Some(now)) if before == now => Some((now, ms + passed_ms)),
            (_, now) => now.map(|now| (now, 0)),
        };
        self.stalled.map_or(0, |(_, ms)| ms)
    }
}

/// Every member reports the same cause for an alarm.
fn of_alarm(health: &Health, mut alarm: AlarmMember) -> Finding {
    let member = health.name(alarm.member_id);
    let (kind, cause) = match AlarmType::try_from(alarm.alarm) {
        _ if is_fence(&alarm) => (
            Kind::Fenced,
            "this cluster is fenced, and rejects writes: another one is taking over from it, or has done so".to_owned(),
        ),
        Ok(AlarmType::Corrupt) => {
            (Kind::CorruptAlarm, format!("{member} has the CORRUPT alarm, so all writes are rejected"))
        }
        Ok(AlarmType::Nospace) => (
            Kind::NoSpace,
            format!("{member} has reached its quota, so the NOSPACE alarm rejects writes that need space"),
        ),
        _ if alarm.alarm == FULL_MEMBER => {
            alarm.alarm = AlarmType::Nospace.into();
            let cause = format!("{member}'s disk or memory is full, so the NOSPACE alarm rejects writes that need space");
            (Kind::NoSpace, cause)
        }
        _ => (Kind::UnknownAlarm, format!("{member} has an alarm of type {}", alarm.alarm)),
    };
    let subject = format!("{:016x}/{}", alarm.member_id, alarm.alarm);
    Finding { alarm: Some(alarm), ..Finding::about(kind, subject, cause) }
}

/// The lack of a leader, or else of a redundant voter.
fn of_voters(health: &Health, unreachable: &BTreeSet<u64>) -> Option<Finding> {
    let own = health.name(health.id);
    let missing: Vec<String> = health
        .voters
        .iter()
        .filter(|it| unreachable.contains(it))
        .map(|it| health.name(*it))
        .collect();
    let names = missing.join(", ");
    if health.leader.is_none() {
        let cause = match health.why_leader_lost {
            _ if !missing.is_empty() => format!("{own} has no leader, and does not hear {names}"),
            Some(why) => format!("{own} has no leader. The last one was lost because {why}"),
            None => format!("{own} has had no leader since its start"),
        };
        return Some(Finding::new(Kind::NoLeader, cause));
    }
    // Only the leader needs to reach a quorum.
    let quorum = health.voters.len() / 2 + 1;
    let is_at_minimum = !missing.is_empty() && health.voters.len() - missing.len() <= quorum;
    if is_at_minimum && health.leader == Some(health.id) {
        let cause = format!("without {names}, writes need all of the remaining voters");
        return Some(Finding::new(Kind::NoFaultTolerance, cause));
    }
    None
}

/// Every member reports the same cause.
fn of_roster(health: &Health) -> Option<Finding> {
    let mut causes = Vec::new();
    for entry in &health.roster {
        let what = match entry.state() {
            State::Absent => "has yet to start with --membership auto",
            State::Joining => "has yet to catch up",
            State::Leaving => "stays until all voters of the roster are up to date",
            State::Voter | State::Learner => continue,
        };
        let name = if entry.name.is_empty() { "the member" } else { &entry.name };
        causes.push(format!("{name} at {} {what}", entry.peer_urls.join(",")));
    }
    if causes.is_empty() {
        return None;
    }
    Some(Finding::new(Kind::RosterPending, causes.join("; ")))
}

#[cfg(test)]
mod tests {
    use cored_proto::etcdserverpb::Member;
    use cored_store::standby::fence_id;
    use cored_store::types::Revision;

    use super::*;

    fn leader_of(voters: u64) -> Health {
        let member = |id| Member { id, name: format!("m{id}"), ..Member::default() };
        Health {
            id: 1,
            members: (1..=voters).map(member).collect(),
            voters: (1..=voters).collect(),
            leader: Some(1),
            is_open: true,
            election_ms: 1000,
            ..Health::default()
        }
    }

    fn find(health: &Health, unreachable: &[u64]) -> Vec<Finding> {
        EngineConditions::default().find(health, &unreachable.iter().copied().collect(), 0)
    }

    #[test]
    fn fault_tolerance_is_lost_only_with_the_last_redundant_voter() {
        assert_eq!(find(&leader_of(1), &[]), []);
        assert_eq!(find(&leader_of(5), &[2]), []);
        assert_eq!(find(&leader_of(3), &[4]), [], "a learner does not count");
        let cause = "without m2, m4, writes need all of the remaining voters".to_owned();
        assert_eq!(find(&leader_of(5), &[2, 4]), [Finding::new(Kind::NoFaultTolerance, cause)]);
    }

    #[test]
    fn a_member_without_a_leader_names_the_missing_voters() {
        let found = find(&Health { leader: None, ..leader_of(3) }, &[2, 3]);
        let cause = "m1 has no leader, and does not hear m2, m3".to_owned();
        assert_eq!(found, [Finding::new(Kind::NoLeader, cause)]);
    }

    #[test]
    fn a_follower_is_behind_until_it_reaches_the_leaders_watermark_in_time_again() {
        let mut conditions = EngineConditions::default();
        let mut now_ms = 0;
        let mut is_behind = |(own, leaders): (i64, i64)| {
            now_ms += 1000;
            let health = Health {
                leader: Some(2),
                watermark: Revision(own).into(),
                leader_watermark: Some(Revision(leaders).into()),
                request_ms: 3000,
                ..leader_of(3)
            };
            let found = conditions.find(&health, &BTreeSet::new(), now_ms);
            found.iter().any(|it| it.kind == Kind::NotFollowing)
        };
        assert_eq!([(1, 2), (2, 3), (3, 4), (4, 5), (5, 9)].map(&mut is_behind), [false; 5]);
        assert_eq!([(6, 20), (7, 30), (8, 40)].map(&mut is_behind), [false, false, true]);
        assert_eq!([(9, 50), (20, 50), (50, 51)].map(&mut is_behind), [true, true, false]);
    }

    #[test]
    fn alarms_are_told_apart() {
        let alarms = [(2, fence_id(7)), (2, 2), (1, 2), (FULL_MEMBER, 3), (9, 2)];
        let alarms = alarms.map(|(alarm, member_id)| AlarmMember { member_id, alarm }).into();
        let found = find(&Health { alarms, ..leader_of(3) }, &[]);
        let kinds: Vec<&str> = found.iter().map(|it| it.kind.name()).collect();
        assert_eq!(kinds, ["fenced", "corrupt_alarm", "no_space", "no_space", "unknown_alarm"]);
        assert_eq!(found[3].alarm, Some(AlarmMember { member_id: 3, alarm: 1 }));
    }

    #[test]
    fn commits_do_not_stall_while_the_log_waits_for_its_limit() {
        let mut conditions = EngineConditions::default();
        let mut first_stall = None;
        for second in 0..20 {
            let awaited_watermark = Some(Position::default());
            let health =
                Health { awaited_watermark, paced_ms: 1000 * second.min(10), ..leader_of(3) };
            if !conditions.find(&health, &BTreeSet::new(), 1000 * second).is_empty() {
                first_stall.get_or_insert(second);
            }
        }
        assert_eq!(first_stall, Some(10 + STALLED_ELECTIONS));
    }

    #[test]
    fn commits_stall_while_one_leader_after_another_cannot_begin_its_epoch() {
        let awaited_watermark = Some(Position::default());
        let mut conditions = EngineConditions::default();
        let mut found = Vec::new();
        for (second, leader) in (0..).zip([Some(2), Some(2), None, Some(3), Some(3)]) {
            let health =
                Health { leader, awaited_watermark, is_epoch_pending: true, ..leader_of(3) };
            found = conditions.find(&health, &BTreeSet::new(), 1000 * second);
        }
        let cause = "m1 has waited for 3 s for m3 to lead all lanes".to_owned();
        assert_eq!(found, [Finding::new(Kind::CommitsStalled, cause)]);
    }

    #[test]
    fn commits_stall_while_the_watermark_does_not_move_but_not_by_a_pause() {
        let waiting = Health { awaited_watermark: Some(Position::default()), ..leader_of(3) };
        let mut conditions = EngineConditions::default();
        assert_eq!(conditions.find(&waiting, &BTreeSet::new(), 0), []);
        conditions.skip_pause(59_000);
        let mut count = |health, now_ms| conditions.find(health, &BTreeSet::new(), now_ms).len();
        let counts = [60_000, 61_000, 62_000].map(|now_ms| count(&waiting, now_ms));
        assert_eq!(counts, [0, 0, 1]);
        let idle = leader_of(3);
        assert_eq!(count(&idle, 62_100), 0);
    }
}
