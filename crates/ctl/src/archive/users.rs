//! The history of the source's users, roles and limits.
//!
//! They have no revisions, and a watch does not report them. The archiver therefore polls for a
//! change, and then copies them from a snapshot, the only place that has the password hashes. Each
//! copy is a file in the format of [`changes`](super::changes). Its header has the last moment at
//! which the previous copy was current, and its record the moment at which the change was seen.
//! The file also names the snapshot from which it was copied, if that is kept.

use std::path::Path;

use cored_disk::backup::Backup;
use cored_engine::control_state::ControlState;
use cored_follow::feed::has_users;
use cored_os::timestamp;
use cored_proto::coredpb::{Limit, LimitListRequest};
use cored_store::auth::Store;
use cored_store::types::Revision;

use super::changes::{ChangeFile, Kind, Writer};
use super::link::{Link, Reference};
use crate::client::Client;
use crate::failure::Failure;
use crate::source::Remote;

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

    pub fn auth(&self) -> &Store {
        &self.0.auth
    }

    /// Whether these are the limits that a source has listed.
    pub fn has_limits(&self, listed: Vec<Limit>) -> bool {
        let without_use = |limit| Limit { used: 0, rejected: 0, ..limit };
        listed.into_iter().map(without_use).eq(self.0.limits.limits())
    }

    /// Whether the source is known to have others now.
    pub async fn are_outdated(&self, source: &Client) -> bool {
        let compared = has_users(&Remote(source), self.auth()).await;
        if matches!(compared, Ok(Some(false)) | Err(cored_follow::Error::Diverged(_))) {
            return true;
        }
        // etcd has no limits, but keeps those of a backup.
        source.call(&LimitListRequest {}).await.is_ok_and(|listed| !self.has_limits(listed.limits))
    }
}

/// The content of a users file.
#[derive(Clone, Debug)]
pub struct UsersFile {
    /// If the users have changed, that happened between these two moments.
    pub after: Moment,
    pub before: Moment,
    pub users: Option<Users>,
    pub snapshots: Vec<Reference>,
}

impl UsersFile {
    /// Whether it only says that the users have changed. A later file has the new ones.
    pub fn is_notice(&self) -> bool {
        self.users.is_none() && self.snapshots.is_empty()
    }

    pub fn decode(file: &ChangeFile) -> Result<UsersFile, Failure> {
        let corrupt = |why: String| Failure::corrupt(&file.path, why);
        let record = file.records().find(|record| record.kind == Kind::Users);
        let record = record.ok_or_else(|| corrupt("it has no users".to_owned()))?;
        let mut users = None;
        if !record.content.is_empty() {
            let backup = Backup::of_control(record.content, Revision::FIRST, Revision::NEVER);
            let backup = backup.map_err(|error| corrupt(error.to_string()))?;
            backup.check().map_err(|why| corrupt(why.to_owned()))?;
            users = Some(Users::of(&backup));
        }
        Ok(UsersFile {
            after: Moment { revision: file.first - 1, time_ms: file.extent.earliest_ms },
            before: Moment { revision: record.revision, time_ms: record.time_ms },
            users,
            snapshots: file.snapshots().collect(),
        })
    }

    /// Writes a complete and durable file.
    pub fn write(&self, path: &Path, link: &Link) -> Result<(), Failure> {
        let UsersFile { after, before, users, snapshots } = self;
        let records = match users {
            Some(users) => Backup { revision: Revision::FIRST, control: users.0.clone() }.records(),
            None => Vec::new(),
        };
        let mut file = Writer::create(path.to_owned(), link, after.revision + 1, after.time_ms)?;
        file.users(&records, before.revision, before.time_ms)?;
        for snapshot in snapshots {
            file.reference(Kind::Snapshot, *snapshot)?;
        }
        file.end().map(drop)
    }
}
