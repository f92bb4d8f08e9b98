//! A format-independent view of cored and etcd backups: a cluster's state at one revision, without
//! its membership.
//!
//! A [`Backup`] holds everything except the keys, which may not fit in memory and are streamed in
//! revision or key order. [`native`] reads cored backups. [`etcd`] reads and writes etcd snapshots
//! on top of [`bbolt`]. [`key_value`] decodes a single key version.
//!
//! Backups are untrusted. Both readers reject contents that no cluster could have had, so that neither
//! a restore nor the restored member meets them.

pub mod bbolt;
pub mod etcd;
pub mod key_value;
pub mod native;

use cored_engine::control_state::ControlState;
use cored_engine::request::validate;
use cored_store::format_version::Release;
use cored_store::lease::LoggedLease;
use cored_store::redo::{self, Auth, Control, DecodeError, Reader, Record, RecordRef};
use cored_store::tenants::Limit;
use cored_store::types::Revision;

/// The contents of a backup, except for the keys.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Backup {
    /// The store revision. The backup contains all writes up to it.
    pub revision: Revision,
    /// Leases, alarms, users and the last compaction. The range map is left at its default, because
    /// the restored cluster may have other lanes.
    pub control: ControlState,
}

impl Backup {
    /// Decodes the control state of a checkpoint taken at `revision`.
    pub fn of_control(
        control: &[u8],
        revision: Revision,
        compacted: Revision,
    ) -> Result<Backup, DecodeError> {
        Backup::of_some_control(control, revision, compacted, |_| true)
    }

    /// Like [`Backup::of_control`], with only the records for which `is_wanted` is true.
    fn of_some_control(
        control: &[u8],
        revision: Revision,
        compacted: Revision,
        is_wanted: impl Fn(&Control) -> bool,
    ) -> Result<Backup, DecodeError> {
        let mut backup = Backup { revision, control: ControlState::default() };
        backup.control.compacted = compacted;
        let mut records = Reader::new(control);
        while let Some(record) = records.record()? {
            let RecordRef::Other(Record::Control { control, .. }) = record else { continue };
            match control {
                _ if !is_wanted(&control) => {}
                // The range map, the epoch, the membership, the quota, the archiver and the cluster
                // version describe the cluster that was backed up, not its data.
                Control::Map { .. }
                | Control::Move { .. }
                | Control::Archiver(_)
                | Control::Epoch(_)
                | Control::Member(_)
                | Control::Origin(_)
                | Control::Quota(_)
                | Control::Roster(_)
                | Control::Source(_)
                | Control::Standby(_)
                | Control::Version(_) => {}
                Control::Alarm { alarm, .. } if redo::is_internal_alarm(alarm) => {}
                Control::Limits(limits) if !are_valid(&limits) => return Err(records.malformed()),
                control => backup.control.change(&control),
            }
        }
        Ok(backup)
    }

    /// Returns what is impossible about this state, if anything is. A checksum shows only that a file
    /// is as it was written.
    pub fn check(&self) -> Result<(), &'static str> {
        let ControlState { compacted, leases, auth, .. } = &self.control;
        if !(Revision::FIRST..Revision::RESTORE_LIMIT).contains(&self.revision) {
            return Err("its revision is out of range");
        }
        if !(Revision::NEVER..=self.revision).contains(compacted) {
            return Err("it is compacted at a revision that it does not have");
        }
        for (id, LoggedLease { ttl_s, left_s }) in leases.iter() {
            if validate::lease(id, ttl_s).and(validate::lease(id, left_s)).is_err() {
                return Err("a lease has an invalid ID or TTL");
            }
        }
        let Auth { revision, users, roles, .. } = auth.record();
        if revision >= Revision::RESTORE_LIMIT.0 as u64 {
            return Err("its auth revision is out of range");
        }
        if users.iter().any(|(name, user)| user.as_ref().is_some_and(|user| user.name != name))
            || roles.iter().any(|(name, role)| role.as_ref().is_some_and(|role| role.name != name))
        {
            return Err("a user or role is stored under another name");
        }
        Ok(())
    }

    /// Encodes the control state as redo records, for a new member's checkpoint.
    pub fn records(&self) -> Vec<u8> {
        let mut out = Vec::new();
        for control in self.control.controls() {
            if !matches!(control, Control::Map { .. }) {
                redo::encode_control(&mut out, self.revision.into(), &control, Release::OWN);
            }
        }
        out
    }

    /// Increases the revision by `by` and marks all earlier revisions as compacted, so that
    /// revisions that clients saw after the backup are not reused. Does nothing if `by` is 0.
    ///
    /// Returns `None` if the revision would overflow.
    pub fn bumped(mut self, by: u64) -> Option<Backup> {
        if by > 0 {
            self.revision = Revision(self.revision.0.checked_add(i64::try_from(by).ok()?)?);
            self.control.compacted = self.revision;
        }
        Some(self)
    }
}

fn are_valid(limits: &[Limit]) -> bool {
    limits.iter().all(|limit| validate::limit(limit).is_ok())
}
