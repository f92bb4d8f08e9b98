//! A simulated operator who does a rolling upgrade from the previous release and then a downgrade, as in
//! the "Upgrades" section of `docs/operations/upgrades.md`. Sometimes a member is downgraded too
//! early.

use cored_engine::request::Request;
use cored_store::format_version::{ClusterVersion, Downgrade, Release};
use cored_store::types::LeaseId;
use cored_wal::testing::Crash;

use super::World;
use super::finish::EarlyStop;
use crate::member::Member;
use crate::trace::Actor;

/// The upgrade and downgrade must finish within this many operator steps.
const STEPS_MAX: usize = 1000;

#[derive(Default)]
pub(super) struct Operator {
    is_downgrading: bool,
    /// Whether the cluster reached the newer version, and the downgrade was enabled.
    has_enabled: bool,
}

impl Member {
    /// The release this member would run if the operator made no mistake. New members get the
    /// latest of these.
    pub(super) fn intended_binary(&self) -> Release {
        if self.is_too_early { Release::OWN } else { self.binary }
    }

    /// The cluster version, if this member is serving and can report it.
    fn version(&self) -> Option<ClusterVersion> {
        self.cores[0].is_open.then(|| self.cores[0].engine.version())
    }

    fn has_version(&self, release: Release) -> bool {
        self.version() == Some(ClusterVersion { release, downgrade: Downgrade::No })
    }

    /// Whether this member is ready to be downgraded.
    fn is_converted(&self) -> bool {
        self.version().is_some_and(|version| version.downgrade != Downgrade::No)
            && !self.cores[0].engine.stats().has_newer_formats
    }
}

impl World {
    /// Takes the operator's next step. With `makes_mistake`, the operator may instead downgrade a
    /// member too early, or abandon the upgrade halfway.
    pub(super) fn operate(&mut self, makes_mistake: bool) {
        if self.correct_mistakes() {
            return;
        }
        let members: Vec<usize> = self.present().collect();
        if members.iter().any(|at| self.members[*at].release != self.members[*at].binary) {
            return;
        }
        let (newer, older): (Vec<usize>, Vec<usize>) =
            members.iter().partition(|at| self.members[**at].release == Release::OWN);
        let all = |is: &dyn Fn(&Member) -> bool| members.iter().all(|at| is(&self.members[*at]));
        let is_newer = all(&|member| member.has_version(Release::OWN));
        let is_converted = all(&Member::is_converted);
        let makes_mistake = makes_mistake && self.random.one_in(4);
        let Operator { is_downgrading, has_enabled } = self.operator;
        if older.is_empty() && (is_newer || has_enabled && !is_converted) && makes_mistake {
            let member = self.any_of(&newer);
            self.members[member].is_too_early = true;
            self.replace(member, Release::PREVIOUS);
        } else if older.is_empty() && is_newer {
            if let Some(client) = self.clients.iter().position(Option::is_none) {
                self.operator = Operator { is_downgrading: true, has_enabled: true };
                self.send_request(client, Request::Downgrade { to: Some(Release::PREVIOUS) });
            }
        } else if !is_downgrading && !older.is_empty() {
            if makes_mistake && !newer.is_empty() {
                self.operator.is_downgrading = true;
            } else {
                let member = self.any_of(&older);
                self.replace(member, Release::OWN);
            }
        } else if is_downgrading
            && (newer.is_empty() || has_enabled)
            && all(&|member| member.has_version(Release::PREVIOUS))
        {
            // The downgrade is also over if the only member was downgraded too early, and others
            // have joined since.
            self.operator = Operator::default();
        } else if is_downgrading && !newer.is_empty() && (is_converted || !older.is_empty()) {
            let member = self.any_of(&newer);
            if !has_enabled || self.members[member].is_converted() {
                self.replace(member, Release::PREVIOUS);
            }
        }
    }

    fn any_of(&mut self, members: &[usize]) -> usize {
        members[self.random.index(members.len())]
    }

    fn replace(&mut self, member: usize, release: Release) {
        let how = [None, Some(Crash::Kill), Some(Crash::Power)][self.random.index(3)];
        self.log(Actor::Member(self.members[member].id), format_args!("is replaced by {release}"));
        self.members[member].binary = release;
        self.end(member, how);
    }

    /// Upgrades a member that was downgraded too early. Returns whether there is one.
    pub(super) fn correct_mistakes(&mut self) -> bool {
        let early = self.present().find(|at| self.members[*at].is_too_early);
        if let Some(early) = early.filter(|at| self.members[*at].binary < Release::OWN) {
            self.replace(early, Release::OWN);
        }
        early.is_some()
    }

    /// Upgrades the cluster to this release, and downgrades it again.
    pub(super) fn change_release(&mut self) -> Result<(), EarlyStop> {
        let mut was_newer = false;
        for _ in 0..STEPS_MAX {
            let has = |release| {
                let mut members = self.present().map(|at| &self.members[at]);
                members.all(|member| member.has_version(release) && member.release == release)
            };
            was_newer |= has(Release::OWN);
            if was_newer && has(Release::PREVIOUS) {
                return self.downgrade_lagging_member();
            }
            self.operate(false);
            self.run_until_idle()?;
            self.tick_all(100);
        }
        Err(self.stuck("the cluster does not change its release").into())
    }

    /// Upgrades the cluster once more, and downgrades a follower whose progress the leader has
    /// missed: either it received nothing in the newer formats, or its acknowledgements were lost.
    /// The leader must not send it such entries, because it would reject them forever.
    fn downgrade_lagging_member(&mut self) -> Result<(), EarlyStop> {
        let Some(leader) = self.leader() else { return Ok(()) };
        let Some((lagging, _)) = self.two_followers(leader) else { return Ok(()) };
        for member in self.present().filter(|at| *at != lagging) {
            self.replace(member, Release::OWN);
            self.run_until_idle()?;
        }
        let Some(leader) = self.leader().filter(|it| *it != lagging) else { return Ok(()) };
        self.members[lagging].binary = Release::OWN;
        self.crash(lagging, Crash::Kill);
        let id = self.members[lagging].id;
        let is_known = |world: &World| {
            world.members[leader].transport.links.get(&id).is_some_and(|link| link.is_connected)
        };
        self.work_until("an upgraded member does not connect", is_known)?;
        let receives = self.random.one_in(2);
        if receives {
            self.network.interrupt(lagging, leader);
        } else {
            self.isolate(lagging);
        }
        let is_upgraded = |world: &World| world.members[leader].has_version(Release::OWN);
        // The leader does not upgrade the cluster if it has already lost contact with a member.
        if !self.work_a_while(is_upgraded)? {
            return Ok(());
        }
        let grant = Request::LeaseGrant { id: LeaseId(1), ttl_s: 30, user: None };
        for request in [grant, Request::Downgrade { to: Some(Release::PREVIOUS) }] {
            self.send_request_to((leader, 0), 0, request);
            self.work_until("a request gets no response", |world| world.clients[0].is_none())?;
        }
        let is_ready = |world: &World| {
            let mut informed = world.present().filter(|at| receives || *at != lagging);
            informed.all(|at| world.members[at].is_converted())
        };
        if self.work_a_while(is_ready)? && self.leader() == Some(leader) {
            self.isolate(lagging);
            self.members[lagging].binary = Release::PREVIOUS;
            self.crash(lagging, Crash::Kill);
            // The member misses an entry, so the leader resumes after its last acknowledgement.
            self.send_request_to(
                (leader, 0),
                0,
                Request::LeaseGrant { id: LeaseId(2), ttl_s: 30, user: None },
            );
            self.work_until("a request gets no response", |world| world.clients[0].is_none())?;
        }
        Ok(())
    }

    /// Runs until `is_done`, for at most three seconds. Returns whether it is done.
    fn work_a_while(&mut self, is_done: impl Fn(&World) -> bool) -> Result<bool, EarlyStop> {
        let by_ms = self.now_ms + 3000;
        self.work_until("the clock does not advance", |world| {
            is_done(world) || world.now_ms >= by_ms
        })?;
        Ok(is_done(self))
    }
}
