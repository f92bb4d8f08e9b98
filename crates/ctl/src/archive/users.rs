//! The history of the source's users, roles and limits.
//!
//! They have no revisions, and a watch does not report them. The archiver therefore polls, records that
//! they have changed, and then copies them from a snapshot, the only place that has the password hashes:
//!
//! ```text
//! last poll without a change ─────── the change ─────── the snapshot is taken
//! a restore has:  the earlier ones │ the earlier ones, with a warning │ the new ones
//! ```

use cored_disk::backup::Backup;
use cored_engine::control_state::ControlState;
use cored_proto::coredpb::Limit;
use cored_store::auth::Store;
use cored_store::types::Revision;

use super::changes::{ChangeFile, Kind, Record, SnapshotName, show_time};
use super::target::RestoreTarget;
use crate::failure::Failure;

/// Users, roles and limits. The rest of the control state is empty.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Users(ControlState);

/// The users of a restore point.
#[derive(Debug)]
pub struct RestoredUsers {
    pub users: Users,
    /// Set if others may have been current at that point.
    pub warning: Option<String>,
}

impl Users {
    pub fn of(backup: &Backup) -> Users {
        let mut users = Users::default();
        Users::copy(&backup.control, &mut users.0);
        users
    }

    /// Reads a record of users in `file`.
    pub fn decode(file: &ChangeFile, record: &Record<'_>) -> Result<Users, Failure> {
        let backup = Backup::of_control(record.content, Revision::FIRST, Revision::NEVER);
        let backup = backup.map_err(|error| Failure::corrupt(&file.path, error.to_string()))?;
        backup.check().map_err(|why| Failure::corrupt(&file.path, why))?;
        Ok(Users::of(&backup))
    }

    pub fn encode(&self) -> Vec<u8> {
        Backup { revision: Revision::FIRST, control: self.0.clone() }.records()
    }

    pub fn apply_to(&self, backup: &mut Backup) {
        Users::copy(&self.0, &mut backup.control);
    }

    fn copy(from: &ControlState, to: &mut ControlState) {
        to.auth.clone_from(&from.auth);
        to.limits.clone_from(&from.limits);
    }

    pub fn auth(&self) -> &Store {
        &self.0.auth
    }

    /// Whether these are the limits that a source has listed.
    pub fn has_limits(&self, listed: Vec<Limit>) -> bool {
        let without_use = |limit| Limit { used: 0, rejected: 0, ..limit };
        listed.into_iter().map(without_use).eq(self.0.limits.limits())
    }

    /// Returns the latest users that are known to precede `target`. `self` are those of `snapshot`, and
    /// `changes` is its run.
    pub fn at(
        self,
        target: RestoreTarget,
        snapshot: SnapshotName,
        changes: &[ChangeFile],
    ) -> Result<RestoredUsers, Failure> {
        let mut restored = RestoredUsers { users: self, warning: None };
        let records = changes.iter().flat_map(|file| file.records().map(move |it| (file, it)));
        let is_own = |record: &Record<'_>| record.reference().is_some_and(|it| it.name == snapshot);
        for (file, record) in records.skip_while(|(_, record)| !is_own(record)) {
            match record.kind {
                Kind::Snapshot if is_own(&record) && !target.is_after(record.moment()) => {
                    restored.warning = Some(format!(
                        "users, roles and limits are those of {}, which is after this point: the \
                         archive has no earlier ones for it",
                        show_time(record.time_ms)
                    ));
                    break;
                }
                Kind::UsersChanged if target.is_before(record.changed_after()) => break,
                Kind::UsersChanged => {
                    restored.warning.get_or_insert(format!(
                        "users, roles or limits changed after {}, during revision {} or later. \
                         These are the earlier ones",
                        show_time(record.changed_after().time_ms),
                        record.revision
                    ));
                }
                Kind::Users if !target.is_after(record.moment()) => break,
                Kind::Users => {
                    restored =
                        RestoredUsers { users: Users::decode(file, &record)?, warning: None };
                }
                _ => {}
            }
        }
        Ok(restored)
    }
}
