//! Finds the archive files needed to restore a point in time, and sorts their changes by key.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use cored_disk::backup::{Backup, key_value};
use cored_store::lease::Table;
use cored_store::mvcc::VersionRef;
use cored_store::types::Revision;

use super::changes::{ChangeFile, Kind, Record};
use super::directory::Files;
use super::restored_users::{self, RestoredUsers};
use super::target::RestoreTarget;
use crate::failure::Failure;

/// The TTL for a lease that expired before the archiver could look it up.
const FALLBACK_TTL_S: i64 = 60;

/// The files needed to restore one revision.
#[derive(Debug)]
pub struct RestorePoint {
    /// The latest snapshot at or before `revision`.
    pub snapshot: PathBuf,
    pub revision: i64,
    snapshot_revision: i64,
    changes: Vec<ChangeFile>,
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
            let file = file?;
            if last >= revision || file.first > last + 1 {
                break;
            }
            if file.extent.last > last {
                last = file.extent.last;
                changes.push(file);
            }
        }
        if last < revision {
            let text = format!("the archive has no revision {} to {revision}", last + 1);
            return Err(Failure::Rejected(text));
        }
        let snapshot = files.snapshot(snapshot_revision);
        Ok(RestorePoint { snapshot, revision, snapshot_revision, changes, files, target: when })
    }

    /// The users, roles and limits at this point. `snapshot` is the content of its snapshot.
    pub fn users(&self, snapshot: &Backup) -> Result<RestoredUsers, Failure> {
        restored_users::find(&self.files, self.target, snapshot)
    }

    /// Fails if this point is the archive's end only because a later record is corrupt.
    pub fn check_end(&self) -> Result<(), Failure> {
        match self.files.changes_from(i64::MAX).next_back().transpose()? {
            Some(file) if file.extent.last <= self.revision => file.check_tail(),
            _ => Ok(()),
        }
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

    /// Reads and verifies the changes between the snapshot and the target revision.
    pub fn later(&self) -> Result<LaterChanges<'_>, Failure> {
        let mut later =
            LaterChanges { revision: Revision(self.revision), ..LaterChanges::default() };
        let mut leases = BTreeMap::new();
        for file in &self.changes {
            file.check()?;
            for record in file.records() {
                match record.kind {
                    Kind::Lease => {
                        let (id, ttl_s) = record.numbers();
                        leases.insert(id, ttl_s);
                    }
                    Kind::Changes
                        if record.revision > self.snapshot_revision
                            && record.revision <= self.revision =>
                    {
                        later.add(&record).ok_or_else(|| Failure::Corrupt {
                            path: file.path.clone(),
                            why: format!("revision {} cannot be read", record.revision),
                        })?;
                    }
                    _ => {}
                }
            }
        }
        // The sort is stable, so the versions of a key keep their order.
        later.rows.sort_by(|a, b| a.key().cmp(b.key()));
        for versions in later.rows.chunk_by(|a, b| a.key() == b.key()) {
            let lease = versions.last().expect("a chunk has a row").version().lease;
            if lease.is_some() {
                let recorded_s = leases.get(&lease.0).copied();
                if recorded_s.is_none() {
                    later.leases_without_ttl.insert(lease.0);
                }
                later.leases.grant(lease, recorded_s.unwrap_or(FALLBACK_TTL_S));
            }
        }
        Ok(later)
    }
}

/// The changes to apply on top of a backup, sorted by key and borrowed from the mapped files. Uses
/// 24 bytes per change, plus half as much while sorting.
#[derive(Debug, Default)]
pub struct LaterChanges<'a> {
    /// The revision after these changes; zero if there are none.
    pub revision: Revision,
    /// The leases of the changed keys.
    pub leases: Table,
    /// The IDs of those that have the fallback TTL, because the changes do not record theirs.
    pub leases_without_ttl: BTreeSet<i64>,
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
    /// Adds a revision's changes; `None` if they are malformed.
    fn add(&mut self, record: &Record<'a>) -> Option<()> {
        let mut content = record.content;
        for sub in 0.. {
            if content.is_empty() {
                break;
            }
            let message = key_value::take_bytes(&mut content)?;
            let version = key_value::decode(message)?;
            if version.key.is_empty() || version.modified.0 != record.revision {
                return None;
            }
            self.rows.push(Row { message, sub });
        }
        Some(())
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
