use cored_store::limits::Limits;
use cored_store::types::LaneId;

use super::*;
use crate::lane::{Output, RecoveredLane, Voters};

/// Groups with the IDs 1, 2, …, on instant disks and an instant network.
struct Cluster {
    groups: Vec<Group>,
    /// Members whose messages are lost, and members that receive none.
    mute: Vec<u64>,
    deaf: Vec<u64>,
}

impl Cluster {
    /// Member 1 leads, in `term`.
    fn new(members: u64, term: u64) -> Cluster {
        let voters = Voters { voters: (1..=members).collect(), learners: Vec::new() };
        let group =
            |id| Group::new(LaneId(0), id, &voters, RecoveredLane::default(), &Limits::SERVER);
        let groups = (1..=members).map(group).collect();
        let mut cluster = Cluster { groups, mute: Vec::new(), deaf: Vec::new() };
        assert!(cluster.groups[0].campaign_in(term));
        cluster.settle();
        cluster.tick();
        assert!(cluster.groups[0].is_leader());
        cluster
    }

    fn isolate(&mut self, member: u64) {
        self.mute.push(member);
        self.deaf.push(member);
    }

    /// Delivers messages in rounds, so that simultaneous campaigns split the vote.
    fn settle(&mut self) {
        loop {
            let mut messages = Vec::new();
            for group in &mut self.groups {
                let mut out = Output::default();
                group.drain(&mut out);
                out.ready.into_iter().for_each(|ready| group.persisted(ready));
                messages.extend(out.messages.into_iter().chain(out.after_persist));
            }
            if messages.is_empty() && self.groups.iter().all(|group| !group.node.has_ready()) {
                return;
            }
            messages.retain(|it| !self.mute.contains(&it.from) && !self.deaf.contains(&it.to));
            for message in messages {
                self.groups[message.to as usize - 1].step(message).expect("valid");
            }
        }
    }

    fn tick(&mut self) {
        self.groups.iter_mut().for_each(Group::tick);
        self.settle();
    }

    fn ticks_until(&mut self, is_done: impl Fn(&[Group]) -> bool) -> usize {
        let done = (1..100).find(|_| {
            self.tick();
            is_done(&self.groups)
        });
        done.expect("within ten election timeouts")
    }
}

fn has_successor(groups: &[Group]) -> bool {
    groups[1..].iter().any(Group::is_leader)
}

#[test]
fn only_the_first_election_skips_terms_and_a_late_member_deposes_nobody() {
    let voters = Voters { voters: vec![1, 2, 3], learners: Vec::new() };
    let group = |id| {
        let recovered = RecoveredLane::default();
        let mut group = Group::new(LaneId(0), id, &voters, recovered, &Limits::SERVER);
        group.set_first_term(id * 1000);
        group
    };
    let groups = (1..=3).map(group).collect();
    let mut cluster = Cluster { groups, mute: vec![3], deaf: vec![3] };
    cluster.ticks_until(|groups| groups[0].is_leader());
    assert_eq!(cluster.groups[0].term(), 1000);

    cluster.mute.clear();
    cluster.deaf.clear();
    cluster.groups[2].campaign();
    cluster.ticks_until(|groups| groups[2].last_index() > 0);
    assert!(cluster.groups[0].is_leader());

    cluster.isolate(1);
    cluster.ticks_until(has_successor);
    assert_eq!(cluster.groups[1].term(), 1001);
}

#[test]
fn a_silent_leader_is_replaced_within_a_bounded_time() {
    for term in 1..=12 {
        for (members, isolated, ticks) in [(3, &[1][..], 12..=12), (5, &[1, 2], 12..=13)] {
            let mut cluster = Cluster::new(members, term);
            isolated.iter().for_each(|member| cluster.isolate(*member));
            assert!(ticks.contains(&cluster.ticks_until(has_successor)), "term {term}");
        }
    }
}

#[test]
fn a_member_that_campaigns_late_is_elected_only_if_no_other_can_be() {
    for term in 1..=4 {
        for is_ahead in [false, true] {
            let mut cluster = Cluster::new(3, term);
            cluster.groups[1].set_campaigns_late(true);
            cluster.deaf.extend(is_ahead.then_some(3));
            cluster.groups[0].propose(b"x".to_vec()).expect("leads");
            cluster.settle();
            cluster.deaf.clear();
            cluster.isolate(1);
            assert!(cluster.ticks_until(has_successor) <= 15);
            assert_eq!(cluster.groups[1].is_leader(), is_ahead);
        }
    }
}

#[test]
fn a_split_vote_and_a_lost_pre_vote_are_retried_early() {
    for term in 1..=3 {
        for mute in [vec![], vec![2, 3]] {
            let mut cluster = Cluster::new(3, term);
            cluster.isolate(1);
            cluster.mute.extend(mute);
            cluster.groups[1..].iter_mut().for_each(Group::campaign);
            cluster.settle();
            assert!(!has_successor(&cluster.groups));
            cluster.mute.truncate(1);
            assert!(cluster.ticks_until(has_successor) <= 4);
        }
    }
}

#[test]
fn a_tie_among_four_voters_is_retried_early() {
    let mut cluster = Cluster::new(4, 1);
    cluster.isolate(1);
    // Members 2 and 3 campaign, and member 4 hears only the worse candidate.
    for at in [1, 2] {
        assert!(cluster.groups[at].campaign_in(2));
    }
    let Cut { index, term: log_term } = cluster.groups[2].last();
    let msg_type = MessageType::MsgRequestVote;
    let request = Message { msg_type, from: 3, to: 4, term: 2, index, log_term, ..<_>::default() };
    cluster.groups[3].step_down();
    cluster.groups[3].step(request).expect("valid");
    cluster.settle();
    assert!(!has_successor(&cluster.groups) && !cluster.groups[1].is_candidate());
    assert!(cluster.ticks_until(has_successor) <= 5);
}

#[test]
fn a_leader_that_receives_nothing_resigns_within_a_bounded_time() {
    for phase in 0..ELECTION_TICKS {
        let mut cluster = Cluster::new(3, 1);
        (0..phase).for_each(|_| cluster.tick());
        cluster.deaf.push(1);
        let ticks = cluster.ticks_until(|groups| groups[0].has_resigned());
        assert!((ELECTION_TICKS..=14).contains(&ticks), "{ticks}");
    }
}

#[test]
fn a_transfer_waits_until_the_successors_entries_are_durable() {
    let mut cluster = Cluster::new(3, 1);
    let mut out = Output::default();
    cluster.groups[0].propose(b"x".to_vec()).expect("leads");
    cluster.groups[0].drain(&mut out);
    out.messages.push(cluster.groups[0].transfer_to(2));
    for message in out.messages {
        cluster.groups[message.to as usize - 1].step(message).expect("valid");
    }
    assert!(!cluster.groups[1].is_candidate() && !cluster.groups[0].has_resigned());
    cluster.settle();
    assert!(cluster.groups[1].is_leader());
}

#[test]
fn a_member_that_keeps_campaigning_misses_its_leader_once_per_timeout() {
    let mut cluster = Cluster::new(3, 1);
    cluster.isolate(3);
    let mut misses = [0; 3];
    for _ in 0..5 * ELECTION_TICKS {
        cluster.tick();
        let counts = misses.iter_mut().zip(&cluster.groups);
        counts.for_each(|(count, group)| *count += usize::from(group.misses_leader()));
    }
    assert_eq!(misses, [0, 0, 5]);
}
