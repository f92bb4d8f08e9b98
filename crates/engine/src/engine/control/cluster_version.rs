//! The leader's state machine for upgrading and downgrading the [`ClusterVersion`]. A downgrade has
//! two stages. `begun` tells the cores to write only the older formats. `written` marks the point
//! in the log from which all records are in those formats.
//!
//! ```text
//! state          condition                                 next state
//! 0.8            all members are up and support 0.9     ─▶ 0.9
//! 0.9            an operator downgrades to 0.8          ─▶ 0.8 begun
//! 0.8 begun      in effect on all cores of the leader   ─▶ 0.8 written
//! 0.8 written    all members run release 0.8            ─▶ 0.8
//! either stage   an operator cancels the downgrade      ─▶ 0.8
//! ```
//!
//! During a downgrade, each member also writes a [`checkpoint`](crate::engine::checkpoint) without
//! the newer formats. The member also evicts the log entries from before `written`, which may be in
//! the newer formats. A peer that still needs those entries copies a checkpoint instead. Both
//! also happen after a cancellation, because the version stays 0.8 while a member is absent.

use std::collections::BTreeMap;

use cored_store::format_version::{ClusterVersion, Downgrade, Release};
use cored_store::redo::Control;

use super::records::{ControlRecords, OnEffect};
use crate::engine::{core::Core, message::Origin};
use crate::request::{Error, ReplyBody};

#[derive(Default)]
pub struct VersionChanges {
    /// The last version logged in this epoch.
    logged: Option<ClusterVersion>,
}

impl VersionChanges {
    /// Logs the next version once its precondition holds. `releases` has the release that each
    /// member runs, by member ID.
    pub fn tick(
        &mut self,
        core: &mut Core,
        releases: &BTreeMap<u64, Release>,
        records: &mut ControlRecords,
    ) {
        // Wait until all cores have applied the pending records, which may include a version.
        if !records.is_empty() {
            return;
        }
        let current = core.control.version;
        let mut supported = Vec::new();
        for member in &core.members.configuration.members {
            // A member that has never connected may run any release.
            let Some(&release) = releases.get(&member.id) else { return };
            let is_reachable =
                member.id == core.members.id || core.lanes[0].has_responded(member.id);
            if current.downgrade == Downgrade::No && !is_reachable {
                // An absent member may come back running the older release, and could then not
                // rejoin an upgraded cluster. Its absence therefore blocks the upgrade.
                supported.push(release.min(current.release));
            } else {
                supported.push(release);
            }
        }
        if let Some(next) = next(current, &supported) {
            self.log(core, records, next, OnEffect::Nothing);
        }
    }

    /// The release whose formats the next record may have. An upgrade counts once it is in effect, and a
    /// downgrade as soon as it is logged.
    pub fn writable_release(&self, core: &Core) -> Release {
        self.logged.unwrap_or(core.control.version).release.min(core.release())
    }

    /// Starts a downgrade to release `to`, or cancels the downgrade in progress if `to` is `None`.
    pub fn change(
        &mut self,
        core: &mut Core,
        records: &mut ControlRecords,
        origin: Origin,
        to: Option<Release>,
    ) {
        let current = self.logged.unwrap_or(core.control.version);
        let next = match to {
            // The API has rejected this.
            Some(_) if core.control.standby.is_active => {
                return core.reply_state(origin, Err(Error::Timeout));
            }
            Some(to) if to == Release::PREVIOUS && to <= current.release => {
                ClusterVersion { release: to, downgrade: Downgrade::Begun }
            }
            // A member of the previous release offers a downgrade to the one before its own. It
            // knows no error that says more.
            Some(_) => return core.reply_state(origin, Err(Error::Timeout)),
            None => ClusterVersion { downgrade: Downgrade::No, ..current },
        };
        self.log(core, records, next, OnEffect::Reply(origin, Ok(ReplyBody::Done)));
    }

    fn log(
        &mut self,
        core: &mut Core,
        records: &mut ControlRecords,
        version: ClusterVersion,
        then: OnEffect,
    ) {
        self.logged = Some(version);
        records.log(core, Control::Version(version), then);
    }
}

/// The next cluster version, given the members' releases, or `None` if it does not change.
fn next(current: ClusterVersion, releases: &[Release]) -> Option<ClusterVersion> {
    let lowest = *releases.iter().min()?;
    let highest = *releases.iter().max()?;
    match current.downgrade {
        Downgrade::No if lowest > current.release => {
            Some(ClusterVersion { release: lowest, ..ClusterVersion::default() })
        }
        // The cluster was stopped during a downgrade, to a release that can no longer join it.
        _ if current.release < Release::PREVIOUS && lowest > Release::PREVIOUS => {
            Some(ClusterVersion { release: lowest, ..ClusterVersion::default() })
        }
        Downgrade::Begun => Some(ClusterVersion { downgrade: Downgrade::Written, ..current }),
        Downgrade::Written if highest <= current.release => {
            Some(ClusterVersion { downgrade: Downgrade::No, ..current })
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
        let steps = |mut current: ClusterVersion, releases: &[Release]| {
            let step = || next(current, releases).inspect(|next| current = *next);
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
        // That downgrade ends if the members are started with a much later release.
        assert_eq!(steps(written, &[Release::OWN, Release::PREVIOUS]), []);
        assert_eq!(steps(written, &[Release::OWN; 2]), [version(Release::OWN, Downgrade::No)]);
    }
}
