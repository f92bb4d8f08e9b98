//! etcd's membership changes, and the processes of added members.

use cored_engine::lane::Voters;
use cored_engine::request::{MemberChange, Request};
use cored_proto::etcdserverpb as pb;
use cored_store::redo::Configuration;

use super::World;
use super::finish::EarlyStop;
use crate::member::Member;

impl World {
    /// Has a client add, remove, promote or move a member.
    pub(super) fn change_members(&mut self) {
        if self.settings.has_roster {
            return self.disturb_roster();
        }
        // Scenarios need a client for each member that there has ever been.
        if self.members.len() + 2 >= self.clients.len() {
            return;
        }
        let client = self.clients.iter().position(Option::is_none).unwrap_or(0);
        let any = 1 + self.random.below(self.members.len() as u64);
        let change = match self.random.below(5) {
            0 => MemberChange::Remove(any),
            1 => MemberChange::Promote(any),
            4 => MemberChange::Update(pb::Member {
                id: any,
                peer_ur_ls: vec![format!("http://host-{}", self.next)],
                ..Default::default()
            }),
            _ if self.present().count() > self.plan.members.max(2) => MemberChange::Remove(any),
            kind => MemberChange::Add(pb::Member {
                id: self.members.len() as u64 + 1,
                is_learner: kind == 2,
                ..Default::default()
            }),
        };
        // Removing the last member on the old release would raise the cluster version in the middle
        // of a downgrade. And the server never reuses an ID, as a late second addition would.
        let adds = |id: &u64| {
            let Some(Request::Members(change)) = self.checker.request(*id) else { return false };
            matches!(change, MemberChange::Add(added) if added.id == any)
        };
        let may_remove = !self.plan.releases && !self.pending.keys().any(adds);
        if may_remove || !matches!(change, MemberChange::Remove(_)) {
            self.send_request(client, Request::Members(change));
        }
    }

    /// One of three voters has just been cut off, so the other follower must not be removed.
    pub(super) fn remove_needed_voter(&mut self) -> Result<(), EarlyStop> {
        let leader = self.leader().expect("there is a leader after all work");
        let Some((needed, lost)) = self.two_followers(leader) else { return Ok(()) };
        let has_three_voters = Voters::from(&self.configuration).voters.len() == 3;
        let has_others = self.configuration.members.len() > 3;
        if !has_three_voters || has_others || self.settings.has_roster || self.plan.releases {
            return Ok(());
        }
        self.isolate(lost);
        let id = self.members[needed].id;
        self.send_to_member(leader, 0, Request::Members(MemberChange::Remove(id)));
        self.work_until("a removal gets no response", |world| world.clients[0].is_none())?;
        let is_kept = self.configuration.members.iter().any(|member| member.id == id);
        assert!(is_kept, "member {id} is removed, although the quorum needs it");
        Ok(())
    }

    /// Starts any newly added members.
    pub(super) fn configured(&mut self, configuration: &Configuration) {
        if configuration.replaces(&self.configuration) {
            if self.settings.has_roster {
                for voter in Voters::from(configuration).voters {
                    let has_started =
                        self.members.get(voter as usize - 1).is_some_and(Member::has_started);
                    assert!(has_started, "member {voter} gets a vote before it has started");
                }
                self.hosts.record_change(&self.configuration, configuration);
            }
            self.configuration.clone_from(configuration);
        }
        let latest = configuration.members.last().map_or(0, |latest| latest.id);
        while (self.members.len() as u64) < latest {
            let id = self.members.len() as u64 + 1;
            let lanes = self.lanes;
            let sizes = self.settings.sizes.vary(&mut self.random);
            let binary = self.present().map(|at| self.members[at].intended_binary()).max();
            self.members.push(Member::new(id, configuration, lanes, sizes, &mut self.random));
            let new = self.members.len() - 1;
            self.members[new].binary = binary.unwrap_or_default();
            if self.settings.has_roster {
                // It has no process until an applicant learns of its admission.
                self.members[new].is_removed = true;
                continue;
            }
            // The server always copies a checkpoint first, but the engine must not depend on that.
            self.members[new].joins = self.random.coin();
            self.start(new);
            if self.has_faults() {
                self.apply_faults();
            }
        }
        self.record_addresses(configuration);
    }
}
