//! An operator replaces the members by those of the next release, one after the other, and back again, as in
//! `docs/operations.md`, section "Upgrades". Sometimes a member is replaced too early on the way back.

use cored_wal::disk::memory::Crash;

use super::World;
use super::end::End;
use crate::engine::Input;
use crate::release::{ClusterVersion, Downgrade, Release};
use crate::request::Request;
use crate::sim::member::Member;
use crate::sim::trace::Who;

/// A cluster has gone up and back after this number of steps of the operator.
const STEPS_MAX: usize = 1000;

/// What the operator is doing.
#[derive(Default)]
pub(super) struct Operator {
    /// Whether members are replaced by those of the older release.
    goes_back: bool,
    /// Whether the cluster had the newer version before that, and was told to go back.
    has_enabled: bool,
}

impl Member {
    /// The release that this member would have without a mistake of the operator. New members get the newest of these.
    pub(super) fn intended_binary(&self) -> Release {
        if self.is_too_early { Release::NEXT } else { self.binary }
    }

    /// The version of the cluster, if this member serves clients and can tell it.
    fn version(&self) -> Option<ClusterVersion> {
        self.cores[0].is_open.then(|| self.cores[0].engine.version())
    }

    fn has_version(&self, release: Release) -> bool {
        self.version() == Some(ClusterVersion { release, downgrade: Downgrade::No })
    }

    /// Whether a member of the older release can take this one's place, because the cluster was told to go back.
    fn is_converted(&self) -> bool {
        self.version().is_some_and(|version| version.downgrade != Downgrade::No)
            && !self.cores[0].engine.stats().has_newer_formats
    }
}

impl World {
    /// The next step of the operator. With `errs`, it can be a mistake, or a change of mind.
    pub(super) fn operate(&mut self, errs: bool) {
        if self.correct_mistakes() {
            return;
        }
        let members: Vec<usize> = self.present().collect();
        if members.iter().any(|at| self.members[*at].release != self.members[*at].binary) {
            return;
        }
        let (newer, older): (Vec<usize>, Vec<usize>) =
            members.iter().partition(|at| self.members[**at].release == Release::NEXT);
        let all = |is: &dyn Fn(&Member) -> bool| members.iter().all(|at| is(&self.members[*at]));
        let is_newer = all(&|member| member.has_version(Release::NEXT));
        let is_converted = all(&Member::is_converted);
        let errs = errs && self.random.one_in(4);
        let Operator { goes_back, has_enabled } = self.operator;
        if older.is_empty() && (is_newer || has_enabled && !is_converted) && errs {
            let member = self.any_of(&newer);
            self.members[member].is_too_early = true;
            self.replace(member, Release::default());
        } else if older.is_empty() && is_newer {
            if let Some(client) = self.clients.iter().position(Option::is_none) {
                self.operator = Operator { goes_back: true, has_enabled: true };
                self.ask(client, Request::Downgrade { to: Some(Release::default()) });
            }
        } else if !goes_back && !older.is_empty() {
            if errs && !newer.is_empty() {
                self.operator.goes_back = true;
            } else {
                let member = self.any_of(&older);
                self.replace(member, Release::NEXT);
            }
        } else if goes_back
            && (newer.is_empty() || has_enabled)
            && all(&|member| member.has_version(Release::default()))
        {
            // It has also ended if the only member was replaced too early, and others have joined since.
            self.operator = Operator::default();
        } else if goes_back && !newer.is_empty() && (is_converted || !older.is_empty()) {
            let member = self.any_of(&newer);
            if !has_enabled || self.members[member].is_converted() {
                self.replace(member, Release::default());
            }
        }
    }

    fn any_of(&mut self, members: &[usize]) -> usize {
        members[self.random.index(members.len())]
    }

    fn replace(&mut self, member: usize, release: Release) {
        let how = [None, Some(Crash::Kill), Some(Crash::Power)][self.random.index(3)];
        self.say(Who::Member(self.members[member].id), format_args!("is replaced by {release}"));
        self.members[member].binary = release;
        self.end(member, how);
    }

    /// Starts the next release again where a member was replaced too early. Returns whether there is one.
    pub(super) fn correct_mistakes(&mut self) -> bool {
        let early = self.present().find(|at| self.members[*at].is_too_early);
        if let Some(early) = early.filter(|at| self.members[*at].binary < Release::NEXT) {
            self.replace(early, Release::NEXT);
        }
        early.is_some()
    }

    /// When members connect, they tell each other their releases and the version of the cluster. Returns whether both know
    /// that version.
    pub(super) fn know_version(&mut self, from: usize, to: usize) -> bool {
        for (one, other) in [(from, to), (to, from)] {
            let Member { release, is_too_early, id, .. } = self.members[one];
            let versions = self.members[other].cores.iter().map(|core| core.engine.version());
            if versions.map(|version| version.release).max() > Some(release) {
                assert!(is_too_early, "member {id} does not know the version of the cluster");
                return false;
            }
        }
        for (one, other) in [(from, to), (to, from)] {
            let Member { id: member, release, .. } = self.members[one];
            let other = &mut self.members[other];
            if other.releases.insert(member, release) != Some(release) {
                other.cores[0].inputs.push_back(Input::Release { member, release });
            }
        }
        true
    }

    /// The cluster goes up to the next release, and back.
    pub(super) fn change_release(&mut self) -> Result<(), End> {
        let mut was_newer = false;
        for _ in 0..STEPS_MAX {
            let has = |release| {
                let mut members = self.present().map(|at| &self.members[at]);
                members.all(|member| member.has_version(release) && member.release == release)
            };
            was_newer |= has(Release::NEXT);
            if was_newer && has(Release::default()) {
                return Ok(());
            }
            self.operate(false);
            self.finish_work()?;
            self.tick_all(100);
        }
        Err(self.stuck("the cluster does not change its release").into())
    }
}
