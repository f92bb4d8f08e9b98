//! The one way to fill a data directory or to exchange its data: stage, commit by one rename, and keep
//! the old data. It does not know where the new data comes from.
//!
//! ```text
//! stage     the caller builds a data directory in member/staged/
//! commit    member/staged/ is renamed to member/committed/
//! install   the old identity, logs and checkpoint move to member/committed/old.N/member/
//!           member/committed/old.N/ becomes member/old.N/, which is a data directory itself
//!           the new checkpoint and identity move to member/, and member/committed/ is removed
//! ```
//!
//! After a crash, [`resume`] installs what is committed, and discards what is only staged. But if the
//! member has no identity, `staged` stays, and keeps it from starting with an empty store.
//!
//! Until the install has begun, the old data can still be used. [`resume`] therefore withdraws a commit
//! that finds it in place.
//!
//! The data directory, `member` and the WAL directory may be mount points or links, so only their entries
//! move. Logs that are on another file system move to `old.N` in the WAL directory.

#[cfg(test)]
mod tests;

use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::{fs, io};

use cored_config::{Config, MEMBER_DIR, WAL_DIR};
use cored_wal::disk::direct::{FileLock, IoBackend};

use crate::Error;
use crate::checkpoints;
use crate::data_dir::{self, DB, IDENTITY, LOCK, SNAP, STAGED};
use crate::files::{
    DIRECTORY_MODE, disk_bytes, make_directory, move_into, names, step, sync_directory,
};
use crate::logs::{self, WalDirectory};
use crate::owner::OwnerGuard;

pub(crate) const COMMITTED: &str = "committed";

/// The start of the name of a directory with old data. A number follows.
const OLD: &str = "old.";

/// The free space that a member needs to copy its data again and work with it, in multiples of its size.
const ROOM_FACTOR: u64 = 3;

/// New data that is being built. It is discarded unless it is committed.
///
/// ```text
/// let stage = Stage::begin(&config)?;
/// restore(stage.config(), …)?;
/// stage.commit()?;
/// ```
#[derive(Debug)]
pub struct Stage {
    staged: StagedDirectory,
    /// The outermost of the data directory, `member` and `staged` that did not exist before.
    created: Option<PathBuf>,
    _lock: FileLock,
    _owner: OwnerGuard,
}

impl Stage {
    /// Locks the data directory, which need not exist, and discards what was staged before.
    pub fn begin(config: &Config) -> Result<Stage, Error> {
        let member = data_dir::member_dir(&config.data_dir)?;
        let path = member.join(STAGED);
        let _owner = OwnerGuard::new(&config.data_dir, &config.wal_dir);
        let created = [&config.data_dir, &member, &path].into_iter().find(|it| !it.exists());
        let created = created.cloned();
        // This comes first, because a `member` without it looks like that of a new member.
        make_all_then_sync(&path).map_err(Error::directory(&path))?;
        let _lock = data_dir::lock(&member).inspect_err(|_| {
            if created.is_some() {
                // The lock's error is the one to report.
                let _ = fs::remove_dir(&path);
            }
        })?;
        settle(config)?;
        Ok(Stage { staged: StagedDirectory::new(config)?, created, _lock, _owner })
    }

    /// The member's settings, with the directories in which to create the new data.
    pub fn config(&self) -> &Config {
        &self.staged.config
    }

    /// Commits and installs the new data, which must be durable. If nothing was staged, that leaves the
    /// member without data. Returns the old data, if there was any.
    pub fn commit(mut self) -> Result<Option<OldData>, Error> {
        let wal = WalDirectory::open(&self.staged.target.wal_dir, IoBackend::Threads)?;
        self.staged.commit()?;
        self.created = None;
        install(&self.staged.target, &wal)
    }
}

impl Drop for Stage {
    /// Leaves the directories as they were, including the `staged` of an interrupted attempt. Failures
    /// are ignored, because the caller has an error to report.
    fn drop(&mut self) {
        let target = &self.staged.target;
        if !self.staged.is_in_place() || clear(&self.staged.config.data_dir).is_err() {
            return;
        }
        let Some(created) = &self.created else { return };
        let _ = fs::remove_dir(&self.staged.config.data_dir);
        if target.member_dir().starts_with(created) {
            let _ = fs::remove_file(target.member_dir().join(LOCK));
            let _ = fs::remove_dir(target.member_dir());
        }
        if target.data_dir == *created {
            let _ = fs::remove_dir(created);
        }
    }
}

/// The directory of a [`Stage`]. The conversion of an etcd's directory uses it alone, because it has
/// etcd's lock, and steps of its own between the commit and the install.
#[derive(Debug)]
pub(crate) struct StagedDirectory {
    target: Config,
    /// The member's settings, with the directories in which to create the new data.
    pub(crate) config: Config,
    /// The device and inode numbers of `member`.
    member_id: (u64, u64),
}

impl StagedDirectory {
    /// Discards what was staged or committed before.
    pub(crate) fn new(target: &Config) -> Result<StagedDirectory, Error> {
        let member = target.member_dir();
        withdraw(&member).map_err(Error::directory(&member))?;
        let path = member.join(STAGED);
        make_directory(&path).and_then(|()| clear(&path)).map_err(Error::directory(&path))?;
        Ok(StagedDirectory {
            target: target.clone(),
            config: Config { wal_dir: path.join(WAL_DIR), data_dir: path, ..target.clone() },
            member_id: file_id(&member).map_err(Error::directory(&member))?,
        })
    }

    /// False if `member` has been moved, or a volume has been mounted over it.
    fn is_in_place(&self) -> bool {
        file_id(&self.target.member_dir()).is_ok_and(|id| id == self.member_id)
    }

    /// The new data must be durable.
    pub(crate) fn commit(&self) -> Result<(), Error> {
        let member = self.target.member_dir();
        let staged = &self.config.data_dir;
        let commit = || {
            if !self.is_in_place() {
                return Err(io::Error::other("another directory has taken its place meanwhile"));
            }
            // The name is fixed here, so that the install continues under it after a crash.
            let is_used = |name: &String| {
                member.join(name).exists() || self.target.wal_dir.join(name).exists()
            };
            let number = old_numbers(&member)?.into_iter().max().unwrap_or(0);
            let mut old = (number..u64::MAX).map(|number| format!("{OLD}{}", number + 1));
            let old = old.find(|name| !is_used(name)).ok_or(io::ErrorKind::AlreadyExists)?;
            step()?;
            make_directory(&staged.join(old))?;
            step()?;
            fs::rename(staged, member.join(COMMITTED))?;
            step()?;
            sync_directory(&member)
        };
        commit().map_err(Error::directory(&member))
    }
}

/// The data that a commit has replaced.
#[derive(Debug)]
pub struct OldData {
    /// A data directory.
    path: PathBuf,
    /// Exists if the logs are on another file system.
    wal_dir: PathBuf,
}

impl OldData {
    /// Deletes the data if a new copy needs its space. Only for data that a quorum has too.
    pub fn delete_if_space_is_short(self) -> Result<(), Error> {
        let paths = [&self.path, &self.wal_dir];
        let mut is_short = false;
        for path in paths.into_iter().filter(|path| path.exists()) {
            let space = rustix::fs::statvfs(path).map_err(io::Error::from);
            let space = space.map_err(Error::directory(path))?;
            is_short |= space.f_bavail * space.f_frsize < ROOM_FACTOR * disk_bytes(path);
        }
        if is_short {
            tracing::warn!(path = %self.path.display(), "deleting the old data, because the new copy needs its space");
            for path in paths {
                remove(path).map_err(Error::directory(path))?;
            }
        }
        Ok(())
    }
}

/// At startup, installs the data that is committed, and discards data that is only staged. Can be
/// repeated after a crash at any point.
pub fn resume(config: &Config) -> Result<(), Error> {
    let member = config.member_dir();
    if ![STAGED, COMMITTED].iter().any(|name| member.join(name).exists()) {
        return Ok(());
    }
    let _lock = data_dir::lock(&member)?;
    settle(config)?;
    if member.join(IDENTITY).exists() {
        remove(&member.join(STAGED)).map_err(Error::directory(&member))?;
    }
    Ok(())
}

/// Whether the directory has no data but that of a [`Stage`] whose process has not completed it.
pub fn is_interrupted(config: &Config) -> bool {
    let member = config.member_dir();
    let has_data = member.join(IDENTITY).exists() || data_dir::has_etcd_db(&member);
    !has_data && [STAGED, COMMITTED].iter().any(|name| member.join(name).exists())
}

/// Installs or withdraws the committed data, if there is any. `member` must be locked.
fn settle(config: &Config) -> Result<(), Error> {
    let member = config.member_dir();
    let failed = Error::directory(&member);
    if !member.join(COMMITTED).exists() {
        return Ok(());
    }
    // The old identity is the first file to move, and the new one the last.
    let has_pending_move = !old_numbers(&member.join(COMMITTED)).map_err(&failed)?.is_empty();
    if data_dir::has_etcd_db(&member) || has_pending_move && member.join(IDENTITY).exists() {
        tracing::warn!("discarding the new data, because the old data may have been written since");
        return withdraw(&member).map_err(&failed);
    }
    install(config, &WalDirectory::open(&config.wal_dir, IoBackend::Threads)?).map(drop)
}

/// Atomically turns a commit whose install has not begun back into staged data.
fn withdraw(member: &Path) -> io::Result<()> {
    if !member.join(COMMITTED).exists() {
        return Ok(());
    }
    // A rename replaces an empty directory.
    clear(&member.join(STAGED))?;
    step()?;
    fs::rename(member.join(COMMITTED), member.join(STAGED))?;
    sync_directory(member)
}

/// Exchanges the member's data for the committed data. Idempotent.
fn install(config: &Config, _locked: &WalDirectory) -> Result<Option<OldData>, Error> {
    let member = config.member_dir();
    let committed = member.join(COMMITTED);
    let files = DataFiles::list(config)?;
    let steps = || {
        let old = match old_numbers(&committed)?.first() {
            Some(number) => keep(config, &files, &format!("{OLD}{number}"))?,
            None => None,
        };
        let new = committed.join(MEMBER_DIR);
        if new.join(IDENTITY).exists() && !member.join(DB).exists() {
            make_directory(&member.join(SNAP))?;
            data_dir::write_placeholder(&member)?;
        }
        for path in [new.join(checkpoints::DIRECTORY), new.join(IDENTITY)] {
            if path.exists() {
                move_into(&member, &path)?;
            }
        }
        remove(&committed).map(|()| old)
    };
    steps().map_err(Error::directory(&member))
}

/// Moves `files` into the directory `name` of the commit, and that into `member`.
fn keep(config: &Config, files: &DataFiles, name: &str) -> io::Result<Option<OldData>> {
    let member = config.member_dir();
    let pending = member.join(COMMITTED).join(name);
    let old = OldData { path: member.join(name), wal_dir: config.wal_dir.join(name) };
    for file in &files.of_member {
        make_directory(&pending.join(MEMBER_DIR))?;
        move_into(&pending.join(MEMBER_DIR), &member.join(file))?;
    }
    let ends = member.join(logs::LOG_ENDS);
    if ends.exists() && pending.join(MEMBER_DIR).exists() {
        move_into(&pending.join(MEMBER_DIR), &ends)?;
    }
    for log in &files.logs {
        let path = config.wal_dir.join(log);
        make_directory(&pending.join(WAL_DIR))?;
        match move_into(&pending.join(WAL_DIR), &path) {
            Err(error) if error.kind() == io::ErrorKind::CrossesDevices => {
                make_directory(&old.wal_dir)?;
                move_into(&old.wal_dir, &path)?;
            }
            moved => moved?,
        }
    }
    if names(&pending)?.is_empty() {
        return remove(&pending).map(|()| None);
    }
    move_into(&member, &pending)?;
    let logs = if old.wal_dir.exists() { old.wal_dir.clone() } else { old.path.join(WAL_DIR) };
    tracing::warn!(
        data_dir = %old.path.display(),
        wal_dir = %logs.display(),
        "kept the old data; delete it when you no longer need it"
    );
    Ok(Some(old))
}

/// Locks `member` and the WAL directory, whatever they contain, and creates them if they are missing.
pub fn lock(config: &Config) -> Result<(FileLock, WalDirectory), Error> {
    let member = data_dir::member_dir(&config.data_dir)?;
    make_directory(&member).map_err(Error::directory(&member))?;
    Ok((data_dir::lock(&member)?, WalDirectory::open(&config.wal_dir, IoBackend::Threads)?))
}

/// Whether a commit has kept old data here.
pub fn has_old_data(config: &Config) -> bool {
    old_numbers(&config.member_dir()).is_ok_and(|numbers| !numbers.is_empty())
}

/// The files that hold a member's data, intact or not, as they were at some moment.
#[derive(PartialEq, Eq)]
pub struct DataFiles {
    /// The identity is the first.
    of_member: Vec<&'static str>,
    logs: Vec<String>,
    /// The device and inode numbers of the identity and of the directory with the logs. A volume can
    /// have the same names as the directory that it covers.
    ids: [Option<(u64, u64)>; 2],
}

impl DataFiles {
    pub fn list(config: &Config) -> Result<DataFiles, Error> {
        let mut of_member = vec![IDENTITY, checkpoints::DIRECTORY];
        of_member.retain(|name| config.member_dir().join(name).exists());
        let mut logs = names(&config.wal_dir).map_err(Error::directory(&config.wal_dir))?;
        logs.retain(|name| logs::is_log_file(name));
        let identity_id = file_id(&config.member_dir().join(IDENTITY)).ok();
        let logs_id = if logs.is_empty() { None } else { file_id(&config.wal_dir).ok() };
        Ok(DataFiles { of_member, logs, ids: [identity_id, logs_id] })
    }

    pub fn is_empty(&self) -> bool {
        self.of_member.is_empty() && self.logs.is_empty()
    }

    pub fn has_logs(&self) -> bool {
        !self.logs.is_empty()
    }
}

fn old_numbers(directory: &Path) -> io::Result<Vec<u64>> {
    Ok(names(directory)?.iter().filter_map(|name| name.strip_prefix(OLD)?.parse().ok()).collect())
}

/// The device and inode numbers.
pub fn file_id(path: &Path) -> io::Result<(u64, u64)> {
    fs::metadata(path).map(|found| (found.dev(), found.ino()))
}

/// Like [`make_directory`], but does not wait for the disk between two levels.
fn make_all_then_sync(path: &Path) -> io::Result<()> {
    let missing: Vec<_> = path.ancestors().take_while(|it| !it.exists()).collect();
    fs::DirBuilder::new().recursive(true).mode(DIRECTORY_MODE).create(path)?;
    missing.into_iter().filter_map(Path::parent).try_for_each(sync_directory)
}

/// Removes the subdirectories of `staged`, which has no other entries.
fn clear(staged: &Path) -> io::Result<()> {
    names(staged)?.iter().try_for_each(|name| remove(&staged.join(name)))
}

/// Durably removes a directory with its contents, if it exists.
fn remove(path: &Path) -> io::Result<()> {
    if !path.exists() {
        return Ok(());
    }
    step()?;
    fs::remove_dir_all(path)?;
    sync_directory(path.parent().expect("a name was joined"))
}
