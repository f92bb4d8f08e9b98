//! The layout of an archive directory. N is a revision, padded to 19 decimal digits.
//!
//! ```text
//! N.snapshot       a backup at revision N, as written by `snapshot save`
//! N.changes        a complete change file starting at revision N
//! N.changes.open   the change file being written; at most one
//! M.users          the M-th change to users, roles and limits (first as new.users)
//! new.unsaved      the last saved users, while the source is known to have others
//! new.snapshot     a backup being saved (first as new.snapshot.part)
//! lock             locked by the archiver
//! ```

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder, File};
use std::io::ErrorKind;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use cored_disk::file_system::{FileSystem as _, OsFileSystem};
use cored_wal::disk::direct::FileLock;

use super::changes::{ChangeFile, Writer};
use super::users::UsersChange;
use crate::failure::Failure;
use crate::file::sync_parent;

const SNAPSHOT: &str = ".snapshot";
const CHANGES: &str = ".changes";
const OPEN: &str = ".changes.open";
const USERS: &str = ".users";

/// An archive's files, by ascending revision.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Files {
    path: PathBuf,
    pub snapshots: Vec<i64>,
    /// The first revision of each complete change file.
    pub changes: Vec<i64>,
    /// The first revision of the change file being written.
    pub open: Option<i64>,
    /// The numbers of the changes to users.
    pub users: Vec<i64>,
    /// When each snapshot was saved, by the clock of its file system or object store.
    saved: BTreeMap<i64, SystemTime>,
}

impl Files {
    /// Lists the archive in `path`, ignoring unrelated files.
    pub fn list(path: &Path) -> Result<Files, Failure> {
        let mut entries = Vec::new();
        for entry in fs::read_dir(path).map_err(Failure::file(path))? {
            let entry = entry.map_err(Failure::file(path))?;
            let name = entry.file_name().to_string_lossy().into_owned();
            let mut time = SystemTime::UNIX_EPOCH;
            if name.ends_with(SNAPSHOT) {
                match entry.metadata().and_then(|it| it.modified()) {
                    Ok(modified) => time = modified,
                    // An archiver has just renamed or removed it.
                    Err(error) if error.kind() == ErrorKind::NotFound => continue,
                    Err(error) => return Err(Failure::file(&entry.path())(error)),
                }
            }
            entries.push((name, time));
        }
        Ok(Files::of(path, entries))
    }

    /// The archive with these file names and times, as if the files were in `path`.
    pub fn of(path: &Path, entries: Vec<(String, SystemTime)>) -> Files {
        let mut files = Files { path: path.to_owned(), ..Files::default() };
        for (name, time) in entries {
            let Some((number, kind)) = name.split_at_checked(19) else { continue };
            match (number.parse(), kind) {
                (Ok(revision), SNAPSHOT) => {
                    files.snapshots.push(revision);
                    files.saved.insert(revision, time);
                }
                (Ok(revision), CHANGES) => files.changes.push(revision),
                (Ok(revision), OPEN) => files.open = Some(revision),
                (Ok(number), USERS) => files.users.push(number),
                _ => {}
            }
        }
        files.snapshots.sort_unstable();
        files.changes.sort_unstable();
        files.users.sort_unstable();
        files
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    pub fn snapshot(&self, revision: i64) -> PathBuf {
        self.path.join(format!("{revision:019}{SNAPSHOT}"))
    }

    pub fn users_file(&self, number: i64) -> PathBuf {
        self.path.join(format!("{number:019}{USERS}"))
    }

    pub fn unsaved_users(&self) -> PathBuf {
        self.path.join("new.unsaved")
    }

    /// When the snapshot at `revision` was saved. It must be one of `snapshots`.
    pub fn saved_at(&self, revision: i64) -> SystemTime {
        self.saved[&revision]
    }

    pub fn complete(&self, first: i64) -> PathBuf {
        self.path.join(format!("{first:019}{CHANGES}"))
    }

    /// The last revision in any file, or 0.
    pub fn end(&self) -> Result<i64, Failure> {
        let snapshot = self.snapshots.last().copied().unwrap_or(0);
        Ok(snapshot.max(self.next_name()? - 1))
    }

    /// The revision after the last change file, or 0 if there is none.
    pub fn next_name(&self) -> Result<i64, Failure> {
        let last = self.changes_from(i64::MAX).next_back().transpose()?;
        Ok(last.map_or(0, |file| file.extent.last + 1))
    }

    /// The latest snapshot at or before `revision`.
    pub fn snapshot_before(&self, revision: i64) -> Option<i64> {
        self.snapshots.iter().copied().rfind(|snapshot| *snapshot <= revision)
    }

    /// The number of complete change files before the one that contains `revision`.
    pub fn changes_before(&self, revision: i64) -> usize {
        self.changes.partition_point(|first| *first <= revision).saturating_sub(1)
    }

    /// The files that are not needed to restore to `keep` before the latest snapshot.
    ///
    /// The time between two snapshots counts as `interval` at most. A clock that jumps ahead, or an
    /// archiver that was stopped for long, thus expires no more than one snapshot.
    pub fn expired(&self, keep: Duration, interval: Duration) -> Result<Vec<PathBuf>, Failure> {
        let mut count = self.snapshots.len().saturating_sub(1);
        let mut age = Duration::ZERO;
        while count > 0 && age < keep {
            let later = self.saved_at(self.snapshots[count]);
            let earlier = self.saved_at(self.snapshots[count - 1]);
            age += later.duration_since(earlier).unwrap_or_default().min(interval);
            count -= 1;
        }
        if count == 0 {
            return Ok(Vec::new());
        }
        let oldest = self.snapshots[count];
        let mut expired = self.superseded_by(oldest);
        // A restore needs a change that is certain, and the one before that.
        for three in self.users.windows(3) {
            if UsersChange::read(&self.users_file(three[2]))?.before.revision >= oldest {
                break;
            }
            expired.push(self.users_file(three[0]));
        }
        Ok(expired)
    }

    /// The change files and snapshots that restore only revisions before this snapshot. The last
    /// complete change file is never among them.
    pub fn superseded_by(&self, snapshot: i64) -> Vec<PathBuf> {
        let changes = self.changes[..self.changes_before(snapshot + 1)].iter();
        let snapshots = self.snapshots.iter().filter(|revision| **revision < snapshot);
        changes.map(|it| self.complete(*it)).chain(snapshots.map(|it| self.snapshot(*it))).collect()
    }

    /// Opens the change files in order, starting with the one that contains revision `from`.
    pub fn changes_from(
        &self,
        from: i64,
    ) -> impl DoubleEndedIterator<Item = Result<ChangeFile, Failure>> {
        let begin = self.changes_before(from);
        let open_complete = |first: &i64| ChangeFile::open(&self.complete(*first), true);
        let open_last = move |first: &i64| {
            // The archiver may have completed it since it was listed.
            let opened = ChangeFile::open(&self.path.join(format!("{first:019}{OPEN}")), false);
            opened.or_else(|error| open_complete(first).or(Err(error)))
        };
        self.changes[begin..].iter().map(open_complete).chain(self.open.iter().map(open_last))
    }
}

/// An archive directory, locked for writing.
#[derive(Debug)]
pub struct Directory {
    path: PathBuf,
    _lock: FileLock,
}

impl Directory {
    /// Creates the directory if needed, locks it, and removes incomplete snapshots. Fails with
    /// [`Failure::Occupied`] if another archiver holds the lock.
    pub fn open(path: &Path) -> Result<Directory, Failure> {
        let make = DirBuilder::new().recursive(true).mode(0o700).create(path);
        make.map_err(Failure::file(path))?;
        let lock_path = path.join("lock");
        let lock = File::create(&lock_path).and_then(FileLock::try_new);
        let lock = lock.map_err(|error| match error.kind() {
            ErrorKind::WouldBlock => {
                Failure::Occupied(format!("another archiver is using {}", path.display()))
            }
            _ => Failure::file(&lock_path)(error),
        })?;
        let directory = Directory { path: path.to_owned(), _lock: lock };
        let new = directory.new_snapshot();
        for path in [new.with_added_extension("part"), new] {
            OsFileSystem.remove_if_exists(&path).map_err(Failure::file(&path))?;
        }
        Ok(directory)
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    pub fn files(&self) -> Result<Files, Failure> {
        Files::list(&self.path)
    }

    /// The path for a snapshot whose revision is not known yet.
    pub fn new_snapshot(&self) -> PathBuf {
        self.path.join("new.snapshot")
    }

    /// Renames the new snapshot after its revision. If that file already exists, the new one is
    /// discarded, because archive files are immutable.
    pub fn name_snapshot(&self, revision: i64) -> Result<(), Failure> {
        let new = self.new_snapshot();
        let path = self.files()?.snapshot(revision);
        let done = if path.exists() { fs::remove_file(&new) } else { fs::rename(&new, &path) };
        done.map_err(Failure::file(&path))?;
        sync_parent(&path)
    }

    pub fn add_users(&self, change: &UsersChange, cluster: u64) -> Result<(), Failure> {
        let files = self.files()?;
        let path = files.users_file(files.users.last().map_or(1, |last| last + 1));
        self.write_users(&path, change, cluster)
    }

    /// Records that the source has changed the users in `change`, until [`Directory::note_users_saved`].
    /// Copying the new ones needs a snapshot, which can take long or be denied.
    pub fn note_users_unsaved(&self, change: &UsersChange, cluster: u64) -> Result<(), Failure> {
        self.write_users(&self.files()?.unsaved_users(), change, cluster)
    }

    pub fn note_users_saved(&self) -> Result<(), Failure> {
        let path = self.files()?.unsaved_users();
        OsFileSystem.remove_if_exists(&path).map_err(Failure::file(&path))?;
        sync_parent(&path)
    }

    fn write_users(&self, path: &Path, change: &UsersChange, cluster: u64) -> Result<(), Failure> {
        let new = self.path.join("new.users");
        change.write(&new, cluster)?;
        fs::rename(&new, path).map_err(Failure::file(path))?;
        sync_parent(path)
    }

    pub fn begin(&self, cluster: u64, first: i64, time_ms: i64) -> Result<Writer, Failure> {
        Writer::create(self.path.join(format!("{first:019}{OPEN}")), cluster, first, time_ms)
    }

    /// Completes a change file, or removes it if it has no revisions.
    pub fn end(&self, writer: &mut Writer) -> Result<(), Failure> {
        let first = writer.first;
        let is_empty = writer.extent.last < writer.first;
        let path = writer.end()?;
        let complete = self.files()?.complete(first);
        let done = if is_empty { fs::remove_file(path) } else { fs::rename(path, &complete) };
        done.map_err(Failure::file(path))?;
        sync_parent(path)
    }

    /// Writes a *link* if the next revision, `first`, does not follow the last one: a change file
    /// without revisions, which has the name of the revision that was expected. There must be no
    /// open file.
    pub fn link(&self, cluster: u64, first: i64, time_ms: i64) -> Result<(), Failure> {
        let files = self.files()?;
        let expected = files.next_name()?;
        if first < expected {
            return Err(Failure::Rejected(format!("the source is back at revision {}", first - 1)));
        }
        if first > expected {
            let path = files.complete(expected);
            let mut link = self.begin(cluster, first, time_ms)?;
            fs::rename(link.end()?, &path).map_err(Failure::file(&path))?;
        }
        Ok(())
    }
}

pub fn remove_all(paths: &[PathBuf]) -> Result<(), Failure> {
    paths.iter().try_for_each(|path| fs::remove_file(path).map_err(Failure::file(path)))
}
