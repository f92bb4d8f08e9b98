//! Keeps the archiver's queue on disk until a bucket has it. During an outage of the bucket, the queue may
//! be the only copy of changes that the source has compacted.
//!
//! ```text
//! $TMPDIR/coredctl-queue-BUCKET-RANDOM/   7.changes   8.changes   500.snapshot
//! ```
//!
//! `BUCKET` is a hash of the archive's URL and store. An archiver locks its own directory, so one without
//! a lock was left by an archiver that has exited. The next one uploads those files before it begins.
//!
//! Only the first snapshot of a run is kept, under its revision. The changes do not need a later one.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{ErrorKind, Write as _};
use std::path::{Path, PathBuf};

use super::changes::{ChangeFile, Reference};
use crate::bucket::{Bucket, LockedDirectory};
use crate::failure::Failure;
use crate::file::{self, BackupFile};
use crate::print::Outcome;

/// It is removed on drop, unless it has a change file.
pub struct Spool(LockedDirectory);

impl Spool {
    /// Returns `None` for an archive in a directory, which has no outages.
    pub fn create(bucket: &Bucket) -> Result<Option<Spool>, Failure> {
        let Some(prefix) = prefix(bucket) else { return Ok(None) };
        Ok(Some(Spool(LockedDirectory::create(&prefix)?)))
    }

    /// Locks and returns what earlier archivers of `bucket` have left.
    pub fn abandoned(bucket: &Bucket) -> Result<Vec<Spool>, Failure> {
        let Some(prefix) = prefix(bucket) else { return Ok(Vec::new()) };
        Ok(LockedDirectory::abandoned(&prefix)?.into_iter().map(Spool).collect())
    }

    pub fn path(&self) -> &Path {
        self.0.path()
    }

    pub fn add_changes(&self, changes: &ChangeFile) -> Outcome {
        let (part, mut file) = file::begin(&self.changes_path(changes.number))?;
        file.write_all(&changes.bytes).map_err(Failure::file(&part.path))?;
        part.finish()
    }

    /// Moves a synced file here. Its name becomes durable with the change file that refers to it.
    pub fn add_snapshot(&self, revision: i64, path: &Path) -> Outcome {
        fs::rename(path, self.snapshot_path(revision)).map_err(Failure::file(path))
    }

    /// The numbers of its change files.
    pub fn numbers(&self) -> Result<BTreeSet<i64>, Failure> {
        let failed = Failure::file(self.path());
        let mut numbers = BTreeSet::new();
        for entry in fs::read_dir(self.path()).map_err(&failed)? {
            let name = entry.map_err(&failed)?.file_name();
            let number = name.to_str().and_then(|name| name.strip_suffix(".changes"));
            numbers.extend(number.and_then(|number| number.parse::<i64>().ok()));
        }
        Ok(numbers)
    }

    pub fn read_changes(&self, number: i64) -> Result<ChangeFile, Failure> {
        let path = self.changes_path(number);
        let bytes =
            File::open(&path).and_then(|it| file::map(&it)).map_err(Failure::file(&path))?;
        ChangeFile::decode(path, bytes)
    }

    /// Verifies and opens the snapshot of `reference`, if it is here.
    pub fn open_snapshot(&self, reference: &Reference) -> Result<Option<File>, Failure> {
        let path = self.snapshot_path(reference.name.revision);
        let file = match File::open(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            opened => opened.map_err(Failure::file(&path))?,
        };
        let snapshot = BackupFile::open(&path)?;
        snapshot.digest(true)?;
        Ok((snapshot.checksum() == Some(reference.checksum)).then_some(file))
    }

    /// Removes a change file, and the snapshot to which it refers. A removal need not be durable, because
    /// a repeated upload has no effect.
    pub fn remove(&self, number: i64, snapshot_revision: Option<i64>) -> Outcome {
        let snapshot = snapshot_revision.map(|revision| self.snapshot_path(revision));
        for path in snapshot.into_iter().chain([self.changes_path(number)]) {
            match fs::remove_file(&path) {
                Err(error) if error.kind() == ErrorKind::NotFound => {}
                removed => removed.map_err(Failure::file(&path))?,
            }
        }
        Ok(())
    }

    pub fn discard(&self) -> Outcome {
        fs::remove_dir_all(self.path()).map_err(Failure::file(self.path()))
    }

    /// Gives it a name that no archiver looks for, and returns that.
    pub fn set_aside(self) -> Result<PathBuf, Failure> {
        let name = self.path().file_name().expect("it has a name").to_string_lossy();
        let path = self.path().with_file_name(format!("unused-{name}"));
        fs::rename(self.path(), &path).map_err(Failure::file(&path))?;
        Ok(path)
    }

    fn changes_path(&self, number: i64) -> PathBuf {
        self.path().join(format!("{number}.changes"))
    }

    fn snapshot_path(&self, revision: i64) -> PathBuf {
        self.path().join(format!("{revision}.snapshot"))
    }
}

impl Drop for Spool {
    fn drop(&mut self) {
        if self.numbers().is_ok_and(|numbers| numbers.is_empty()) {
            // Best effort: the next archiver removes it too.
            let _ = fs::remove_dir_all(self.path());
        }
    }
}

fn prefix(bucket: &Bucket) -> Option<String> {
    Some(format!("coredctl-queue-{:016x}-", bucket.id?))
}
