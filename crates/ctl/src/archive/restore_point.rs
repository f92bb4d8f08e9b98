//! Finds the archive files needed to restore a point in time, and sorts their changes by key.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use cored_client::ClusterIdentity;
use cored_disk::backup::{Backup, key_value};
use cored_follow::feed::LeaseTtl;
use cored_store::lease::Table;
use cored_store::mvcc::VersionRef;
use cored_store::types::{LeaseId, Revision};

use super::changes::{ChangeFile, Kind, Record};
use super::directory::Files;
use super::restored_users::{self, RestoredUsers};
use super::target::RestoreTarget;
use crate::failure::Failure;
use crate::file::BackupFile;

/// The TTL for a lease that has ended before the archiver saw it.
const FALLBACK_TTL_S: i64 = 60;

/// The files needed to restore one revision.
#[derive(Debug)]
pub struct RestorePoint {
    /// The latest snapshot at or before `revision`.
    pub snapshot: PathBuf,
    pub revision: i64,
    snapshot_revision: i64,
    /// Consecutive files. The last may begin after `revision`, with the leases that were granted since.
    changes: Vec<ChangeFile>,
    /// The archive's last change file.
    last: Option<ChangeFile>,
    files: Files,
    target: RestoreTarget,
}

impl RestorePoint {
    /// Finds the files in the archive at `path`, which an archiver may be writing concurrently.
    /// Fails if the archive does not cover `when` or is corrupt.
    pub fn find(path: &Path, when: RestoreTarget) -> Result<RestorePoint, Failure> {
        RestorePoint::among(Files::list(path)?, when)
    }

    /// Like [`RestorePoint::find`]. It does not open the snapshots.
    pub(super) fn among(files: Files, when: RestoreTarget) -> Result<RestorePoint, Failure> {
        let Some(oldest) = files.snapshots.first() else {
            let why = "no archive snapshot found".into();
            return Err(Failure::NotABackup { path: files.path().to_owned(), why });
        };
        let revision = when.revision(&files)?;
        let Some(snapshot_revision) = files.snapshot_before(revision) else {
            let text = format!("the archive begins with revision {oldest}, after {revision}");
            return Err(Failure::Rejected(text));
        };
        let mut changes = Vec::new();
        let mut last = snapshot_revision;
        for file in files.changes_from(snapshot_revision + 1) {
            // It does not matter if a later file is corrupt.
            let file = match file {
                Err(_) if last >= revision => break,
                file => file?,
            };
            if last > revision || file.first > last + 1 {
                break;
            }
            if file.extent.last > last || file.first == last + 1 {
                last = file.extent.last;
                changes.push(file);
            }
        }
        if last < revision {
            let text = format!("the archive has no revision {} to {revision}", last + 1);
            return Err(Failure::Rejected(text));
        }
        let snapshot = files.snapshot(snapshot_revision);
        let last = files.last_changes()?;
        Ok(RestorePoint {
            snapshot,
            revision,
            snapshot_revision,
            changes,
            last,
            files,
            target: when,
        })
    }

    /// The users, roles and limits at this point. `snapshot` is the content of its snapshot.
    pub fn users(&self, snapshot: &Backup) -> Result<RestoredUsers, Failure> {
        // Users are uploaded first, so the archive can have some that are later than its end.
        let target = match self.target {
            RestoreTarget::End => RestoreTarget::Revision(self.revision),
            target => target,
        };
        restored_users::find(&self.files, target, snapshot)
    }

    /// Fails if this point is the archive's end only because a later record is corrupt.
    pub fn check_end(&self) -> Result<(), Failure> {
        match &self.last {
            Some(file) if file.extent.last <= self.revision => file.check_tail(),
            _ => Ok(()),
        }
    }

    /// The origin of a cluster that is restored from this archive.
    pub fn origin(&self) -> ClusterIdentity {
        self.last.as_ref().map(|file| file.clusters().first).unwrap_or_default()
    }

    /// The archive's last revision.
    pub fn archive_end(&self) -> Result<i64, Failure> {
        self.files.end()
    }

    pub fn change_files(&self) -> usize {
        self.changes.len()
    }

    pub fn changes_bytes(&self) -> u64 {
        self.changes.iter().map(|file| file.valid_bytes).sum()
    }

    /// Verifies that `snapshot`, which must be the file of this point, and the changes after it are one
    /// history. Reads those changes up to this point.
    pub fn later(&self, snapshot: &BackupFile) -> Result<LaterChanges<'_>, Failure> {
        self.files.check_snapshot(self.snapshot_revision, snapshot, self.last.as_ref())?;
        if let Some(last) = &self.last {
            self.files.check_users_of(last)?;
        }
        let mut later =
            LaterChanges { revision: Revision(self.revision), ..LaterChanges::default() };
        let mut previous = None;
        for file in &self.changes {
            if let Some(previous) = previous.replace(file) {
                file.check_follows(previous)?;
            }
            if file.link.is_some() && file.clusters().first != self.origin() {
                let why = "it belongs to another archive than the last changes".to_owned();
                return Err(Failure::Corrupt { path: file.path.clone(), why });
            }
            self.files.check_users_of(file)?;
            file.check()?;
            for record in file.records() {
                self.add(&mut later, file, &record);
            }
        }
        // The sort is stable, so the versions of a key keep their order.
        later.rows.sort_by(|a, b| a.key().cmp(b.key()));
        Ok(later)
    }

    fn add<'a>(&self, later: &mut LaterChanges<'a>, file: &ChangeFile, record: &Record<'a>) {
        let is_reached = record.revision <= self.revision;
        match record.kind {
            Kind::Changes if is_reached && record.revision > self.snapshot_revision => {
                later
                    .rows
                    .extend(record.messages().zip(0..).map(|(message, sub)| Row { message, sub }));
            }
            // 0.5 recorded only the leases of keys, and only some time after them.
            Kind::Lease if file.link.is_none() => {
                later.ttls.insert(record.lease().id, record.lease().ttl_s);
            }
            Kind::Lease if is_reached => {
                let LeaseTtl { id, ttl_s } = record.lease();
                if ttl_s > 0 {
                    later.ttls.insert(id, ttl_s);
                }
                let is_later =
                    matches!(self.target, RestoreTarget::Time(time_ms) if record.time_ms > time_ms);
                if record.revision >= self.snapshot_revision && !is_later {
                    later.exists.insert(id, ttl_s > 0);
                }
            }
            _ => {}
        }
    }
}

/// The changes to apply on top of a backup, sorted by key and borrowed from the mapped files. Uses
/// 24 bytes per change, plus half as much while sorting.
#[derive(Debug, Default)]
pub struct LaterChanges<'a> {
    /// The revision after these changes; zero if there are none.
    pub revision: Revision,
    /// The last TTL that is recorded for each lease.
    ttls: BTreeMap<LeaseId, i64>,
    /// For each lease that was seen or has ended since the backup, whether it exists.
    exists: BTreeMap<LeaseId, bool>,
    rows: Vec<Row<'a>>,
    next: usize,
}

#[derive(Clone, Copy, Debug)]
struct Row<'a> {
    /// An encoded `mvccpb.KeyValue`.
    message: &'a [u8],
    sub: u32,
}

impl<'a> Row<'a> {
    fn key(&self) -> &'a [u8] {
        key_value::key(self.message)
    }

    fn version(&self) -> VersionRef<'a> {
        let version = key_value::decode(self.message).expect("it was decoded before");
        VersionRef { sub: self.sub, ..version }
    }
}

impl<'a> LaterChanges<'a> {
    /// The leases after these changes, each with its full TTL. `backup` is the content of `snapshot`.
    pub fn leases(&self, snapshot: &BackupFile, backup: &Backup) -> Result<Table, Failure> {
        let saved = &backup.control.leases;
        let has_ended = |id: &LeaseId| self.exists.get(id) == Some(&false);
        let mut ids: BTreeSet<LeaseId> = saved.iter().map(|(id, _)| id).collect();
        ids.extend(self.exists.keys());
        let mut needed = BTreeSet::new();
        for versions in self.rows.chunk_by(|a, b| a.key() == b.key()) {
            needed.insert(versions.last().expect("a chunk has a row").version().lease);
        }
        // A lease with many keys has ended before the last of them is deleted.
        if saved.iter().any(|(id, _)| has_ended(&id)) {
            snapshot.visit_latest(|version| {
                if self.rows.binary_search_by(|row| row.key().cmp(version.key)).is_err() {
                    needed.insert(version.lease);
                }
            })?;
        }
        ids.retain(|id| !has_ended(id));
        ids.extend(needed.into_iter().filter(|id| id.is_some()));

        let mut leases = Table::default();
        for id in ids {
            let saved_s = saved.get(id).map(|lease| lease.ttl_s);
            let recorded_s = self.ttls.get(&id).copied();
            let ttl_s = if self.exists.contains_key(&id) {
                recorded_s.or(saved_s)
            } else {
                saved_s.or(recorded_s)
            };
            leases.grant(id, ttl_s.unwrap_or(FALLBACK_TTL_S));
        }
        for (id, user) in saved.owners() {
            if leases.contains(id) {
                leases.set_owner(id, user);
            }
        }
        Ok(leases)
    }

    pub fn is_empty(&self) -> bool {
        self.rows.is_empty()
    }

    pub fn key(&self) -> Option<&'a [u8]> {
        self.rows.get(self.next).map(Row::key)
    }

    /// Consumes the next key and appends its versions, oldest first.
    pub fn next_into(&mut self, versions: &mut Vec<VersionRef<'a>>) {
        let key = self.key();
        while self.key() == key && key.is_some() {
            versions.push(self.rows[self.next].version());
            self.next += 1;
        }
    }
}
