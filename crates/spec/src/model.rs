//! What the model checker explores: the initial states, and the actions enabled in each state.

use std::array::from_fn;

use stateright::{Model, Property};

use crate::cluster::{Action, Cluster, Leader, Member, Service};
use crate::raft::{Lane, Log};
use crate::snapshot::{Frontier, Snapshot};
use crate::{LANES, MEMBERS, Spec, properties};

impl Model for Spec {
    type State = Cluster;
    type Action = Action;

    fn init_states(&self) -> Vec<Cluster> {
        let follower = Member {
            logs: [Log::default(); LANES],
            checkpoint: Snapshot::INITIAL,
            state: Snapshot::INITIAL,
            leader: None,
            service: Service::Open,
            acknowledged: [0; LANES],
            served: 0,
        };
        let leader = Member { leader: Some(Leader { term: 1, counter: Some(0) }), ..follower };
        let led_by = |first| Cluster {
            lanes: [Lane { term: 1, log: Log::default(), commit: 0 }; LANES],
            members: from_fn(|member| if member == first { leader } else { follower }),
            announced: Snapshot::INITIAL.frontier(),
            proposed: 0,
            seen: 0,
        };
        // By symmetry, it only matters whether the first leader is slow.
        [0, self.bounds.slow].into_iter().filter(|first| *first < MEMBERS).map(led_by).collect()
    }

    fn actions(&self, cluster: &Cluster, actions: &mut Vec<Action>) {
        let Cluster { lanes, members, .. } = cluster;
        let slow = self.bounds.slow;
        for (lane, raft) in lanes.iter().enumerate() {
            let Some(index) = raft.next_commit() else { continue };
            // Members that are not slow store the entries in the same step.
            let lacking = members[..slow].iter().filter(|it| it.acknowledged[lane] < index);
            if lacking.count() <= MEMBERS / 2 {
                actions.push(Action::Commit { lane, index });
            }
        }
        for (member, it) in members.iter().enumerate() {
            actions.push(Action::Apply { member });
            if let Some(leader) = it.leader {
                cluster.leader_actions(self, member, leader, actions);
            }
            // Members that are not slow are interchangeable, so only the first one campaigns.
            if member <= slow && lanes[0].term <= self.bounds.elections {
                actions.extend(cluster.electable(0).map(|log| Action::Elect { member, log }));
            }
            if member < slow {
                actions.extend((0..LANES).map(|lane| Action::Store { member, lane }));
            }
            if member < slow && self.bounds.restarts {
                cluster.restart_actions(self, member, actions);
            }
        }
    }

    fn next_state(&self, cluster: &Cluster, action: Action) -> Option<Cluster> {
        let mut next = *cluster;
        next.perform(self, action)?;
        // A leader announces its W immediately. The network may delay the frontier.
        let leaders = next.members.iter().filter(|it| it.is_serving_leader(self));
        next.announced = leaders.map(|it| it.state.frontier()).fold(next.announced, Frontier::max);
        for member in self.bounds.slow..MEMBERS {
            next.keep_up(self, member);
        }
        next.serve(self);
        Some(next)
    }

    fn properties(&self) -> Vec<Property<Spec>> {
        properties::all(self)
    }
}
