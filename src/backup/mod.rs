//! The common form of backups of cored and of etcd: the state of a cluster at one revision, without its members.
//!
//! A [`Backup`] has everything but the keys, which may not fit in memory. They are read one after another, in the order
//! of their revisions or of their keys. [`own`] reads backups of cored. [`etcd`] reads and writes the files of etcd, with
//! the pages and trees of [`bbolt`]. [`key_value`] reads the message of a version.

pub mod bbolt;
pub mod etcd;
pub mod key_value;
pub mod own;

use crate::control::ControlState;
use crate::keys::Revision;
use crate::redo::{self, Control, Malformed, Reader, Record, Seen};
use crate::release::Release;

/// The content of a backup without its keys.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Backup {
    /// The revision of the store. The backup has all writes up to it.
    pub revision: Revision,
    /// Leases, alarms, users, and the last compaction. The range map has its default, because each member has its own.
    pub control: ControlState,
}

impl Backup {
    /// Reads the control state of a checkpoint at `revision`.
    ///
    /// # Errors
    /// [`Malformed`] if it cannot be decoded.
    pub fn of_control(
        control: &[u8],
        revision: Revision,
        compacted: Revision,
    ) -> Result<Backup, Malformed> {
        let mut backup = Backup { revision, control: ControlState::default() };
        backup.control.compacted = compacted;
        let mut records = Reader::new(control);
        while let Some(record) = records.record()? {
            let Seen::Other(Record::Control { control, .. }) = record else { continue };
            match control {
                // These belong to the old cluster.
                Control::Map { .. } | Control::Member(_) | Control::Version(_) => {}
                Control::Alarm { alarm, .. } if redo::is_internal_alarm(alarm) => {}
                // The checkpoint may have a later compaction, above its own revision.
                Control::Compact(at) => backup.control.change(&Control::Compact(at.min(revision))),
                control => backup.control.change(&control),
            }
        }
        Ok(backup)
    }

    /// The control state as redo records, for the checkpoint of a new member.
    #[must_use]
    pub fn records(&self) -> Vec<u8> {
        let stamp = self.revision;
        let mut out = Vec::new();
        for control in self.control.controls(stamp) {
            if !matches!(control, Control::Map { .. }) {
                // A new cluster begins with the oldest version.
                redo::encode(&mut out, &Record::Control { stamp, control }, Release::OLDEST);
            }
        }
        out
    }

    /// Increases the revision by `by`, and marks everything before it as compacted. Clients may have seen revisions
    /// after the backup; so new revisions differ from those. 0 changes nothing.
    ///
    /// `None` if the revision would overflow.
    #[must_use]
    pub fn bumped(mut self, by: u64) -> Option<Backup> {
        if by > 0 {
            self.revision = Revision(self.revision.0.checked_add(i64::try_from(by).ok()?)?);
            self.control.compacted = self.revision;
        }
        Some(self)
    }
}
