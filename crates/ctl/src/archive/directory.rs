//! The layout of an archive directory. N is a revision, padded to 19 decimal digits.
//!
//! ```text
//! N.snapshot       a backup at revision N, as written by `snapshot save`
//! N.changes        a complete change file starting at revision N
//! N.changes.open   the change file being written; at most one
//! M.users          the M-th record of users, roles, limits and snapshots (first as new.users)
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
use cored_store::types::Revision;
use cored_wal::disk::direct::FileLock;

use super::changes::{ChangeFile, Kind, Writer};
use super::link::{self, Clusters, Hash, Link, NO_HASH, Name, Reference};
use super::users::UsersFile;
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
    /// The numbers of the users files.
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
            // A sign would give a file a second name.
            if !number.bytes().all(|byte| byte.is_ascii_digit()) {
                continue;
            }
            let number = number.parse().ok().filter(|number| *number < Revision::RESTORE_LIMIT.0);
            match (number, kind) {
                (Some(revision), SNAPSHOT) => {
                    files.snapshots.push(revision);
                    files.saved.insert(revision, time);
                }
                (Some(revision), CHANGES) => files.changes.push(revision),
                (Some(revision), OPEN) => files.open = files.open.max(Some(revision)),
                (Some(number), USERS) => files.users.push(number),
                _ => {}
            }
        }
        files.snapshots.sort_unstable();
        files.changes.sort_unstable();
        files.users.sort_unstable();
        // A copy of a running archive can have a file both before and after it was completed.
        if files.open <= files.changes.last().copied() {
            files.open = None;
        }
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

    /// Opens and verifies a users file.
    pub fn open_users(&self, number: i64) -> Result<ChangeFile, Failure> {
        let file = ChangeFile::open(&self.users_file(number), true)?;
        file.check_name(Name::Users(number))?;
        file.check()?;
        Ok(file)
    }

    pub fn read_users(&self, number: i64) -> Result<UsersFile, Failure> {
        UsersFile::decode(&self.open_users(number)?)
    }

    pub fn has_changes(&self) -> bool {
        self.open.is_some() || !self.changes.is_empty()
    }

    pub fn last_changes(&self) -> Result<Option<ChangeFile>, Failure> {
        self.changes_from(i64::MAX).next_back().transpose()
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
        Ok(self.last_changes()?.map_or(0, |file| file.extent.last + 1))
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
        // A users file stays if it concerns a revision or names a snapshot that stays, and so do all
        // later ones.
        for number in &self.users {
            let UsersFile { before, snapshots, .. } = self.read_users(*number)?;
            if before.revision >= oldest || snapshots.iter().any(|it| it.number >= oldest) {
                break;
            }
            expired.push(self.users_file(*number));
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
        let open = |path: &Path, is_complete, name: i64| {
            let file = ChangeFile::open(path, is_complete)?;
            file.check_name(Name::Changes(name))?;
            Ok(file)
        };
        let open_complete = move |first: &i64| open(&self.complete(*first), true, *first);
        let open_last = move |first: &i64| {
            // The archiver may have completed it since it was listed.
            let opened = open(&self.path.join(format!("{first:019}{OPEN}")), false, *first);
            opened.or_else(|error| open_complete(first).or(Err(error)))
        };
        self.changes[begin..].iter().map(open_complete).chain(self.open.iter().map(open_last))
    }
}

/// An archive directory, locked for writing.
#[derive(Debug)]
pub struct Directory {
    path: PathBuf,
    /// The snapshots of the bucket whose cache this is, which it does not all have.
    pub uploaded_snapshots: Vec<i64>,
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
        let directory =
            Directory { path: path.to_owned(), uploaded_snapshots: Vec::new(), _lock: lock };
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

    /// The revisions of all snapshots that earlier runs have saved.
    pub fn inherited_snapshots(&self) -> Result<Vec<i64>, Failure> {
        let mut snapshots = [self.files()?.snapshots, self.uploaded_snapshots.clone()].concat();
        snapshots.sort_unstable();
        snapshots.dedup();
        Ok(snapshots)
    }

    /// Renames the new snapshot after its revision. A users file must name it first.
    pub fn name_snapshot(&self, revision: i64) -> Result<(), Failure> {
        let path = self.files()?.snapshot(revision);
        fs::rename(self.new_snapshot(), &path).map_err(Failure::file(&path))?;
        sync_parent(&path)
    }

    pub fn add_users(&self, file: &UsersFile, clusters: Clusters) -> Result<(), Failure> {
        let latest = self.latest_users()?.unwrap_or(Reference { number: 0, hash: NO_HASH });
        let number = latest.number + 1;
        let new = self.path.join("new.users");
        file.write(&new, &Link { clusters, name: Name::Users(number), previous: latest.hash })?;
        let path = self.files()?.users_file(number);
        fs::rename(&new, &path).map_err(Failure::file(&path))?;
        sync_parent(&path)
    }

    fn latest_users(&self) -> Result<Option<Reference>, Failure> {
        let files = self.files()?;
        let Some(&number) = files.users.last() else { return Ok(None) };
        Ok(Some(Reference { number, hash: hash_of(&files.users_file(number))? }))
    }

    /// Names the latest users file in a change file, so that its removal is noticed.
    pub fn mention_users(&self, writer: &mut Writer) -> Result<(), Failure> {
        match self.latest_users()? {
            Some(latest) => writer.reference(Kind::LatestUsers, latest),
            None => Ok(()),
        }
    }

    /// Begins the change file that continues the last complete one. There must be no open file.
    pub fn begin(&self, clusters: Clusters, first: i64, time_ms: i64) -> Result<Writer, Failure> {
        let path = self.path.join(format!("{first:019}{OPEN}"));
        let mut writer = Writer::create(path, &self.link(clusters, first)?, first, time_ms)?;
        self.mention_users(&mut writer)?;
        Ok(writer)
    }

    fn link(&self, clusters: Clusters, name: i64) -> Result<Link, Failure> {
        let files = self.files()?;
        let previous = match files.changes.last() {
            Some(last) => hash_of(&files.complete(*last))?,
            None => NO_HASH,
        };
        Ok(Link { clusters, name: Name::Changes(name), previous })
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

    /// Like [`Directory::begin`], for any later revision. A gap gets a *bridge*: a change file without
    /// revisions, which has the name of the revision that was expected.
    pub fn begin_after_gap(
        &self,
        clusters: Clusters,
        first: i64,
        time_ms: i64,
    ) -> Result<Writer, Failure> {
        let files = self.files()?;
        let expected = files.next_name()?;
        assert!(first >= expected, "revision {first} is archived already");
        if first > expected {
            let new = self.path.join("new.changes");
            let mut bridge = Writer::create(new, &self.link(clusters, expected)?, first, time_ms)?;
            self.mention_users(&mut bridge)?;
            let path = files.complete(expected);
            fs::rename(bridge.end()?, &path).map_err(Failure::file(&path))?;
            sync_parent(&path)?;
        }
        self.begin(clusters, first, time_ms)
    }
}

fn hash_of(path: &Path) -> Result<Hash, Failure> {
    Ok(link::hash(&fs::read(path).map_err(Failure::file(path))?))
}

pub fn remove_all(paths: &[PathBuf]) -> Result<(), Failure> {
    paths.iter().try_for_each(|path| fs::remove_file(path).map_err(Failure::file(path)))
}
