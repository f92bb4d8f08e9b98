//! The leader's state machine for upgrading and downgrading the [`ClusterVersion`]. In a downgrade,
//! `begun` tells the cores to write only the older formats, and `written` means that they all do.
//!
//! ```text
//! 0.4            all members are up and support 0.5     ─▶ 0.5
//! 0.5            an operator downgrades to 0.4          ─▶ 0.4 begun
//! 0.4 begun      in effect on all cores of the leader   ─▶ 0.4 written
//! 0.4 written    all members run release 0.4            ─▶ 0.4
//! ```
//!
//! During a downgrade, each member also writes a [`checkpoint`](crate::engine::checkpoint) without
//! the newer formats. It evicts the entries from before `written`, so that a member that still
//! needs them copies a checkpoint instead.

use std::collections::BTreeMap;

use cored_store::format_version::{ClusterVersion, Downgrade, Release};
use cored_store::redo::Control;

use super::records::{ControlRecords, OnEffect};
use crate::engine::{core::Core, message::Origin};
use crate::request::ReplyBody;

#[derive(Default)]
pub struct VersionChanges {
    /// The last version logged in this epoch.
    logged: Option<ClusterVersion>,
}

impl VersionChanges {
    /// Logs the next version once its precondition holds.
    pub fn tick(
        &mut self,
        core: &mut Core,
        releases: &BTreeMap<u64, Release>,
        records: &mut ControlRecords,
    ) {
        let now = core.control.version;
        let release = |member: u64| {
            let last = releases.get(&member).copied();
            let is_reachable = member == core.members.id || core.lanes[0].has_responded(member);
            // An absent member may come back with the older release, which could not rejoin after
            // an upgrade.
            match now.downgrade {
                Downgrade::No if !is_reachable => last.map(|last| last.min(now.release)),
                _ => last,
            }
        };
        let members = core.members.configuration.members.iter();
        // A member that has never connected may run any release.
        let releases: Option<Vec<Release>> = members.map(|member| release(member.id)).collect();
        if records.is_empty()
            && let Some(next) = releases.and_then(|all| next(now, &all))
        {
            self.log(core, records, next, None);
        }
    }

    /// Starts a downgrade to release `to`, or cancels it if `to` is `None`.
    pub fn change(
        &mut self,
        core: &mut Core,
        records: &mut ControlRecords,
        origin: Origin,
        to: Option<Release>,
    ) {
        let now = self.logged.unwrap_or(core.control.version);
        let next = match to {
            Some(to) => {
                ClusterVersion { release: to.min(now.release), downgrade: Downgrade::Begun }
            }
            None => ClusterVersion { downgrade: Downgrade::No, ..now },
        };
        self.log(core, records, next, Some(origin));
    }

    fn log(
        &mut self,
        core: &mut Core,
        records: &mut ControlRecords,
        version: ClusterVersion,
        origin: Option<Origin>,
    ) {
        self.logged = Some(version);
        let then = origin.map_or(OnEffect::Nothing, |it| OnEffect::Reply(it, Ok(ReplyBody::Done)));
        records.log(core, Control::Version(version), then);
    }
}

/// The next cluster version, given the members' releases, or `None` if it does not change.
fn next(now: ClusterVersion, releases: &[Release]) -> Option<ClusterVersion> {
    let (lowest, highest) = (*releases.iter().min()?, *releases.iter().max()?);
    match now.downgrade {
        Downgrade::No if lowest > now.release => {
            Some(ClusterVersion { release: lowest, ..ClusterVersion::default() })
        }
        Downgrade::Begun => Some(ClusterVersion { downgrade: Downgrade::Written, ..now }),
        Downgrade::Written if highest <= now.release => {
            Some(ClusterVersion { downgrade: Downgrade::No, ..now })
        }
        Downgrade::No | Downgrade::Written => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_version_follows_the_members_and_operators() {
        let old = Release::default();
        let new = Release::from_number(old.number() + 1);
        let version = |release, downgrade| ClusterVersion { release, downgrade };
        let steps = |mut now: ClusterVersion, releases: &[Release]| {
            let step = || next(now, releases).inspect(|next| now = *next);
            std::iter::from_fn(step).collect::<Vec<_>>()
        };
        // An upgrade.
        let began = version(old, Downgrade::No);
        assert_eq!(steps(began, &[old, old, old]), []);
        assert_eq!(steps(began, &[new, old, new]), []);
        assert_eq!(steps(began, &[new, new, new]), [version(new, Downgrade::No)]);
        // A downgrade: the version stays, although all members support a newer one.
        let began = version(old, Downgrade::Begun);
        let written = version(old, Downgrade::Written);
        assert_eq!(steps(began, &[new, new, new]), [written]);
        assert_eq!(steps(written, &[new, old, old]), []);
        assert_eq!(steps(written, &[old, old, old]), [version(old, Downgrade::No)]);
    }
}
