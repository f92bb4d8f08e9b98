//! Temporary files, and private temporary directories. A cache's files are large and not encrypted, so
//! those of a process that was killed are removed by the next one.

use std::fs::{self, File, Permissions, TryLockError};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use tempfile::TempDir;

use crate::failure::Failure;
use crate::file::sync_parent;
pub use crate::file::temporary_directory;

const PREFIX: &str = "coredctl-cache-";

/// The directory is locked before it has any file, and removed on drop.
#[derive(Debug)]
pub struct Cache {
    directory: TempDir,
    _lock: File,
}

impl Cache {
    pub fn create() -> Result<Cache, Failure> {
        let parent = temporary_directory();
        let failed = Failure::file(&parent);
        for entry in fs::read_dir(&parent).into_iter().flatten().flatten() {
            // Best effort: another process may be removing it too.
            let _ = remove_if_abandoned(&entry);
        }
        let mut builder = tempfile::Builder::new();
        builder.prefix(PREFIX).permissions(Permissions::from_mode(0o700));
        let directory = builder.tempdir_in(&parent).map_err(&failed)?;
        let lock = File::open(directory.path()).map_err(&failed)?;
        lock.lock().map_err(&failed)?;
        Ok(Cache { directory, _lock: lock })
    }

    pub fn path(&self) -> &Path {
        self.directory.path()
    }
}

/// A private temporary directory that outlives its process. One process at a time has it.
#[derive(Debug)]
pub struct LockedDirectory {
    path: PathBuf,
    _lock: File,
}

impl LockedDirectory {
    /// Its name begins with `prefix`, but only once it is locked.
    pub fn create(prefix: &str) -> Result<LockedDirectory, Failure> {
        let Cache { mut directory, _lock } = Cache::create()?;
        let name = directory.path().file_name().expect("it has a name").to_string_lossy();
        let path = directory.path().with_file_name(name.replacen(PREFIX, prefix, 1));
        fs::rename(directory.path(), &path).map_err(Failure::file(&path))?;
        directory.disable_cleanup(true);
        sync_parent(&path)?;
        Ok(LockedDirectory { path, _lock })
    }

    /// Locks those of this user with `prefix` that no process has.
    pub fn abandoned(prefix: &str) -> Result<Vec<LockedDirectory>, Failure> {
        let parent = temporary_directory();
        let mut found = Vec::new();
        for entry in fs::read_dir(&parent).map_err(Failure::file(&parent))? {
            let entry = entry.map_err(Failure::file(&parent))?;
            let path = entry.path();
            match lock_if_abandoned(&entry, prefix) {
                // Its process may have removed it before it released the lock.
                Ok(Some(_lock)) if path.exists() => found.push(LockedDirectory { path, _lock }),
                Err(error) if error.kind() != ErrorKind::NotFound => {
                    return Err(Failure::file(&path)(error));
                }
                _ => {}
            }
        }
        Ok(found)
    }

    pub fn path(&self) -> &Path {
        &self.path
    }
}

/// Creates a file without a name, which exists as long as it is open or mapped.
pub fn temporary_file() -> Result<File, Failure> {
    let directory = temporary_directory();
    tempfile::tempfile_in(&directory).map_err(Failure::file(&directory))
}

fn remove_if_abandoned(entry: &fs::DirEntry) -> io::Result<()> {
    if let Some(_lock) = lock_if_abandoned(entry, PREFIX)?
        && fs::read_dir(entry.path())?.next().is_some()
    {
        fs::remove_dir_all(entry.path())?;
    }
    Ok(())
}

fn lock_if_abandoned(entry: &fs::DirEntry, prefix: &str) -> io::Result<Option<File>> {
    if !entry.file_name().as_encoded_bytes().starts_with(prefix.as_bytes()) {
        return Ok(None);
    }
    let metadata = entry.metadata()?;
    if !metadata.is_dir() || metadata.uid() != rustix::process::geteuid().as_raw() {
        return Ok(None);
    }
    let directory = File::open(entry.path())?;
    match directory.try_lock() {
        Ok(()) => Ok(Some(directory)),
        Err(TryLockError::WouldBlock) => Ok(None),
        Err(TryLockError::Error(error)) => Err(error),
    }
}
