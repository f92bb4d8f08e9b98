//! A snapshot with the changes after it, which it sorts by key.

use std::collections::{BTreeMap, BTreeSet};

use cored_disk::backup::{Backup, key_value};
use cored_follow::feed::LeaseTtl;
use cored_store::lease::Table;
use cored_store::mvcc::VersionRef;
use cored_store::types::{LeaseId, Revision};

use super::changes::{ChangeFile, Kind, Record, SnapshotName};
use super::target::RestoreTarget;
use super::users::{RestoredUsers, Users};
use crate::failure::Failure;
use crate::file::BackupFile;

/// The TTL for a lease that has ended before the archiver saw it.
const FALLBACK_TTL_S: i64 = 60;

/// The verified files that restore one revision.
#[derive(Debug)]
pub struct RestorePoint {
    pub snapshot: BackupFile,
    pub revision: i64,
    pub(super) name: SnapshotName,
    /// Linked files. They may begin before the snapshot, and end after `revision`.
    pub(super) changes: Vec<ChangeFile>,
    pub(super) target: RestoreTarget,
    /// Those from before a gap, if this point lies between that and the next snapshot.
    pub(super) earlier_users: Option<RestoredUsers>,
}

impl RestorePoint {
    /// The point after all of `changes`.
    pub(super) fn at_end(
        snapshot: BackupFile,
        name: SnapshotName,
        changes: Vec<ChangeFile>,
    ) -> RestorePoint {
        let revision = changes.last().map_or(name.revision, |file| file.last);
        RestorePoint {
            snapshot,
            revision,
            name,
            changes,
            target: RestoreTarget::End,
            earlier_users: None,
        }
    }

    /// The users, roles and limits at this point. `snapshot` is the content of its snapshot.
    pub fn users(&self, snapshot: &Backup) -> Result<RestoredUsers, Failure> {
        let saved = Users::of(snapshot);
        if let Some(earlier) = &self.earlier_users
            && earlier.users != saved
        {
            let mut references = self.changes.iter().flat_map(ChangeFile::references);
            let reference = references.find(|it| it.name == self.name);
            let taken = reference.expect("a point after a gap is found by its reference").taken;
            return Ok(earlier.clone().changed_to(saved, taken));
        }
        saved.at(self.target, self.revision, self.name, &self.changes)
    }

    /// The changes between the snapshot and this point.
    pub fn later(&self) -> LaterChanges<'_> {
        let mut later =
            LaterChanges { revision: Revision(self.revision), ..LaterChanges::default() };
        for record in self.changes.iter().flat_map(ChangeFile::records) {
            if record.revision <= self.revision {
                self.add(&mut later, &record);
            }
        }
        // The sort is stable, so the versions of a key keep their order.
        later.rows.sort_by(|a, b| a.key().cmp(b.key()));
        later
    }

    fn add<'a>(&self, later: &mut LaterChanges<'a>, record: &Record<'a>) {
        match record.kind {
            Kind::Changes if record.revision > self.name.revision => {
                later
                    .rows
                    .extend(record.messages().zip(0..).map(|(message, sub)| Row { message, sub }));
            }
            Kind::Lease => {
                let LeaseTtl { id, ttl_s } = record.lease();
                if ttl_s > 0 {
                    later.ttls.insert(id, ttl_s);
                }
                let is_later =
                    matches!(self.target, RestoreTarget::Time(time_ms) if record.time_ms > time_ms);
                if record.revision >= self.name.revision && !is_later {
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
