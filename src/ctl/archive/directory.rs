//! The files of an archive. Numbers are revisions, with 19 decimal digits.
//!
//! ```text
//! N.snapshot       a backup at revision N, as `snapshot save` makes it
//! N.changes        the changes from revision N on; complete
//! N.changes.open   the same, which is being written. There is at most one
//! new.snapshot     a backup that is being saved, also with .part
//! lock             is locked by the archiver
//! ```

use std::fs::{self, DirBuilder, File};
use std::io::ErrorKind;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use cored_wal::disk::direct::FileLock;

use super::changes::{ChangeFile, Writer};
use crate::failure::Failure;
use crate::file::sync_parent;

const SNAPSHOT: &str = ".snapshot";
const CHANGES: &str = ".changes";
const OPEN: &str = ".changes.open";

/// Old snapshots that are removed for each new one. If the clock is wrong, so that all seem to be old, most of the archive
/// is still there when an operator sees it.
const REMOVED_MAX: usize = 2;

/// The files of an archive by their revisions, in ascending order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Files {
    path: PathBuf,
    /// The snapshots.
    pub snapshots: Vec<i64>,
    /// The complete files of changes, by their first revision.
    pub changes: Vec<i64>,
    /// The file of changes that is being written.
    pub open: Option<i64>,
}

impl Files {
    /// Lists the files of the archive in the directory `path`. Others are ignored.
    ///
    /// # Errors
    /// [`Failure::File`].
    pub fn list(path: &Path) -> Result<Files, Failure> {
        let mut files = Files { path: path.to_owned(), ..Files::default() };
        for entry in fs::read_dir(path).map_err(Failure::file(path))? {
            let name = entry.map_err(Failure::file(path))?.file_name();
            let Some((number, kind)) = name.to_str().and_then(|name| name.split_at_checked(19))
            else {
                continue;
            };
            match (number.parse(), kind) {
                (Ok(revision), SNAPSHOT) => files.snapshots.push(revision),
                (Ok(revision), CHANGES) => files.changes.push(revision),
                (Ok(revision), OPEN) => files.open = Some(revision),
                _ => {}
            }
        }
        files.snapshots.sort_unstable();
        files.changes.sort_unstable();
        Ok(files)
    }

    /// The path of a snapshot.
    #[must_use]
    pub fn snapshot(&self, revision: i64) -> PathBuf {
        self.path.join(format!("{revision:019}{SNAPSHOT}"))
    }

    fn complete(&self, first: i64) -> PathBuf {
        self.path.join(format!("{first:019}{CHANGES}"))
    }

    /// Opens all files of changes, in order, from that with revision `from` on.
    pub fn changes_from(
        &self,
        from: i64,
    ) -> impl DoubleEndedIterator<Item = Result<ChangeFile, Failure>> {
        let begin = self.changes.partition_point(|first| *first <= from).saturating_sub(1);
        let complete = self.changes[begin..].iter().map(|first| (self.complete(*first), true));
        let open = self.open.map(|first| (self.path.join(format!("{first:019}{OPEN}")), false));
        complete.chain(open).map(|(path, is_complete)| ChangeFile::open(&path, is_complete))
    }
}

/// The directory of an archiver, which has locked it.
#[derive(Debug)]
pub struct Directory {
    path: PathBuf,
    _lock: FileLock,
}

impl Directory {
    /// Locks the directory, which is made if it is missing. Removes incomplete snapshots.
    ///
    /// # Errors
    /// [`Failure::File`], and [`Failure::Occupied`] if another archiver uses it.
    pub fn open(path: &Path) -> Result<Directory, Failure> {
        let make = DirBuilder::new().recursive(true).mode(0o700).create(path);
        make.map_err(Failure::file(path))?;
        let lock_path = path.join("lock");
        let lock = File::create(&lock_path).and_then(FileLock::try_new);
        let lock = lock.map_err(|error| match error.kind() {
            ErrorKind::WouldBlock => {
                Failure::Occupied(format!("another archiver uses {}", path.display()))
            }
            _ => Failure::file(&lock_path)(error),
        })?;
        let directory = Directory { path: path.to_owned(), _lock: lock };
        let new = directory.new_snapshot();
        for path in [new.with_added_extension("part"), new] {
            match fs::remove_file(&path) {
                Err(error) if error.kind() != ErrorKind::NotFound => {
                    return Err(Failure::file(&path)(error));
                }
                _ => {}
            }
        }
        Ok(directory)
    }

    /// Lists its files.
    ///
    /// # Errors
    /// [`Failure::File`], as all methods.
    pub fn files(&self) -> Result<Files, Failure> {
        Files::list(&self.path)
    }

    /// The path of a snapshot whose revision is not known yet.
    #[must_use]
    pub fn new_snapshot(&self) -> PathBuf {
        self.path.join("new.snapshot")
    }

    /// Gives the new snapshot its name. If there is one with this revision, the new one is removed, because files of an
    /// archive never change.
    pub fn name_snapshot(&self, revision: i64) -> Result<(), Failure> {
        let (new, path) = (self.new_snapshot(), self.files()?.snapshot(revision));
        let done = if path.exists() { fs::remove_file(&new) } else { fs::rename(&new, &path) };
        done.map_err(Failure::file(&path))?;
        sync_parent(&path)
    }

    /// Begins a file of changes.
    pub fn begin(&self, cluster: u64, first: i64, time_ms: i64) -> Result<Writer, Failure> {
        let path = self.path.join(format!("{first:019}{OPEN}"));
        let writer = Writer::create(path, cluster, first, time_ms)?;
        sync_parent(&self.path.join(OPEN))?;
        Ok(writer)
    }

    /// Completes a file of changes. One without revisions is removed.
    pub fn end(&self, writer: &mut Writer) -> Result<(), Failure> {
        let (first, is_empty) = (writer.first, writer.extent.last < writer.first);
        let path = writer.end()?;
        let complete = self.files()?.complete(first);
        let done = if is_empty { fs::remove_file(path) } else { fs::rename(path, &complete) };
        done.map_err(Failure::file(path))?;
        sync_parent(path)
    }

    /// Removes what is only needed for moments before `time`: all but the newest of the snapshots that were saved
    /// before it, with their changes.
    pub fn remove_before(&self, time: SystemTime) -> Result<(), Failure> {
        let files = self.files()?;
        let mut old = 0_usize;
        for revision in &files.snapshots {
            if saved_at(&files.snapshot(*revision))? >= time {
                break;
            }
            old += 1;
        }
        let removed = old.saturating_sub(1).min(REMOVED_MAX);
        let (removed, kept) = files.snapshots.split_at(removed);
        let Some(oldest) = kept.first().filter(|_| !removed.is_empty()) else { return Ok(()) };
        // The changes first: without its snapshot, a file of changes would never be removed.
        for two in files.changes.windows(2).take_while(|two| two[1] <= oldest + 1) {
            let path = files.complete(two[0]);
            fs::remove_file(&path).map_err(Failure::file(&path))?;
        }
        for path in removed.iter().map(|revision| files.snapshot(*revision)) {
            fs::remove_file(&path).map_err(Failure::file(&path))?;
        }
        Ok(())
    }
}

fn saved_at(path: &Path) -> Result<SystemTime, Failure> {
    let modified = fs::metadata(path).and_then(|metadata| metadata.modified());
    modified.map_err(Failure::file(path))
}
