//! The history of the source's users, roles and limits.
//!
//! They have no revisions, and a watch does not report them. The archiver therefore polls for a
//! change, and then copies them from a snapshot, the only place that has the password hashes. Each
//! copy is a file in the format of [`changes`](super::changes). Its header has the last moment at
//! which the previous copy was current, and its one record the moment at which the change was seen.

use std::path::Path;

use cored_disk::backup::Backup;
use cored_engine::control_state::ControlState;
use cored_os::timestamp;
use cored_proto::coredpb::{Limit, LimitListRequest};
use cored_proto::etcdserverpb::AuthStatusRequest;
use cored_store::types::Revision;

use super::changes::{ChangeFile, Kind, Writer};
use crate::client::Client;
use crate::failure::Failure;

/// A point in the archive's history.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Moment {
    /// The last archived revision.
    pub revision: i64,
    /// Milliseconds since the Unix epoch.
    pub time_ms: i64,
}

impl Moment {
    pub fn time(self) -> String {
        timestamp(self.time_ms.max(0).cast_unsigned() * 1000)
    }
}

/// Users, roles and limits. The rest of the control state is empty.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Users(ControlState);

impl Users {
    pub fn of(backup: &Backup) -> Users {
        let mut users = Users::default();
        Users::copy(&backup.control, &mut users.0);
        users
    }

    pub fn apply_to(&self, backup: &mut Backup) {
        Users::copy(&self.0, &mut backup.control);
    }

    fn copy(from: &ControlState, to: &mut ControlState) {
        to.auth.clone_from(&from.auth);
        to.limits.clone_from(&from.limits);
    }

    pub fn is_enabled(&self) -> bool {
        self.0.auth.is_enabled()
    }

    /// Whether the source has these now. `None` if it does not respond, or is etcd 3.4.
    pub async fn are_current(&self, source: &Client) -> Option<bool> {
        let status = match source.call(&AuthStatusRequest {}).await {
            // Authentication was enabled, or the archiver's user has lost its role.
            Err(error) if error.is_rejection() && !error.is_unimplemented() => return Some(false),
            status => status.ok()?,
        };
        if status.enabled != self.is_enabled() || status.auth_revision != self.0.auth.revision() {
            return Some(false);
        }
        let limits = match source.call(&LimitListRequest {}).await {
            // etcd has no limits, but keeps those of a backup.
            Err(error) if error.is_unimplemented() => return Some(true),
            listed => listed.ok()?.limits,
        };
        let without_use = |limit| Limit { used: 0, rejected: 0, ..limit };
        Some(limits.into_iter().map(without_use).eq(self.0.limits.limits()))
    }
}

/// A change to the users, which happened between two moments.
#[derive(Clone, Debug)]
pub struct UsersChange {
    pub after: Moment,
    pub before: Moment,
    pub users: Users,
}

impl UsersChange {
    pub fn read(path: &Path) -> Result<UsersChange, Failure> {
        let file = ChangeFile::open(path, true)?;
        file.check()?;
        let corrupt = |why| Failure::Corrupt { path: path.to_owned(), why };
        let record = file.records().find(|record| record.kind == Kind::Users);
        let record = record.ok_or_else(|| corrupt("it has no users".to_owned()))?;
        let backup = Backup::of_control(record.content, Revision::FIRST, Revision::NEVER);
        Ok(UsersChange {
            after: Moment { revision: file.first - 1, time_ms: file.extent.earliest_ms },
            before: Moment { revision: record.revision, time_ms: record.time_ms },
            users: Users::of(&backup.map_err(|error| corrupt(error.to_string()))?),
        })
    }

    /// Writes a complete and durable file.
    pub fn write(&self, path: &Path, cluster: u64) -> Result<(), Failure> {
        let UsersChange { after, before, users } = self;
        let records = Backup { revision: Revision::FIRST, control: users.0.clone() }.records();
        let mut file = Writer::create(path.to_owned(), cluster, after.revision + 1, after.time_ms)?;
        file.users(&records, before.revision, before.time_ms)?;
        file.end().map(drop)
    }
}
