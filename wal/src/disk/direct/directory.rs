//! Creates, locks and lists the WAL directory.

use std::fs::{self, DirBuilder, File};
use std::io;
use std::ops::Range;
use std::os::fd::{AsFd, AsRawFd, RawFd};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustix::fs::{Advice, FlockOperation, OFlags, fadvise, fcntl_setfl, flock, fstatfs};
use rustix::io::retry_on_intr;

use super::operation::FILE_MODE;
use crate::error::Error;
use crate::segment;

/// A WAL directory, locked for exclusive use by this process.
///
/// The lock is on the directory itself and is released when the process exits. All logs in the
/// directory share it.
#[derive(Debug)]
pub struct Directory {
    path: PathBuf,
    file: File,
    /// Holds the lock on a descriptor of its own. An io_uring request can keep `file` open briefly
    /// after the process is killed, so a lock on `file` could make the next process fail to start.
    _lock: FileLock,
}

/// An exclusive `flock`, which is released when this is dropped or the process exits.
///
/// Dropping it unlocks the file explicitly, because closing the file would not be enough. If
/// another thread is spawning a child process, the child shares the descriptor, and with it the
/// lock, until its `exec`.
#[derive(Debug)]
pub struct FileLock(File);

impl FileLock {
    /// Locks an open file or directory. Fails with [`io::ErrorKind::WouldBlock`] if it is already
    /// locked, even by this process.
    pub fn try_new(file: File) -> io::Result<FileLock> {
        try_lock(&file).map(|()| FileLock(file))
    }

    pub fn file(&self) -> &File {
        &self.0
    }
}

impl Drop for FileLock {
    fn drop(&mut self) {
        // If this fails, closing the last descriptor releases the lock.
        let _ = self.0.unlock();
    }
}

impl Directory {
    /// Opens and locks the directory. Creates it (mode 0700) and its parents if they are missing.
    /// The lock lasts until the returned `Arc` and every [`super::DirectDisk`] on it are dropped.
    ///
    /// # Errors
    /// - [`Error::Locked`] if another process, or another part of this one, uses it.
    /// - [`Error::Io`] if it cannot be created or opened.
    pub fn open(path: impl AsRef<Path>) -> Result<Arc<Directory>, Error> {
        let path = path.as_ref().to_path_buf();
        let name = path.display().to_string();
        let failed = |op: &'static str| {
            let name = name.clone();
            move |source| Error::io(op, name, 0, source)
        };
        if !path.is_dir() {
            let made = DirBuilder::new().recursive(true).mode(0o700).create(&path);
            made.map_err(failed("make directory"))?;
            sync_parent(&path).map_err(failed("sync the parent of"))?;
        }
        let file = File::open(&path).map_err(failed("open directory"))?;
        let lock_file = File::open(&path).map_err(failed("open directory"))?;
        match FileLock::try_new(lock_file) {
            Ok(lock) => Ok(Arc::new(Directory { path, file, _lock: lock })),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                Err(Error::Locked { directory: name })
            }
            Err(error) => Err(failed("lock directory")(error)),
        }
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// The IDs of the logs that have at least one segment here, in ascending order.
    pub fn logs(&self) -> Result<Vec<u16>, Error> {
        let names =
            self.names().map_err(|source| Error::io("list directory", self.name(), 0, source))?;
        let mut logs: Vec<u16> = names
            .iter()
            .filter_map(|name| segment::parse_name(name))
            .filter(|(_, _, suffix)| *suffix == "wal")
            .map(|(log, _, _)| log)
            .collect();
        logs.sort_unstable();
        logs.dedup();
        Ok(logs)
    }

    /// Durably removes the files of every log whose ID is outside `logs`. The removed logs must not
    /// be open.
    pub fn retain(&self, logs: Range<u16>) -> io::Result<()> {
        let mut names = self.names()?;
        names
            .retain(|name| segment::parse_name(name).is_some_and(|(log, ..)| !logs.contains(&log)));
        for name in &names {
            self.remove(name)?;
        }
        if names.is_empty() { Ok(()) } else { self.sync() }
    }

    /// The names of all entries, ascending. Names that are not valid UTF-8 are skipped: they are
    /// not ours.
    pub(super) fn names(&self) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in fs::read_dir(&self.path)? {
            if let Ok(name) = entry?.file_name().into_string() {
                names.push(name);
            }
        }
        names.sort_unstable();
        Ok(names)
    }

    pub(super) fn open_file(&self, name: &str, create: bool) -> io::Result<File> {
        fs::OpenOptions::new()
            .read(true)
            .write(true)
            .create_new(create)
            .mode(FILE_MODE)
            .custom_flags(libc::O_NOFOLLOW)
            .open(self.path.join(name))
    }

    pub(super) fn is_in_memory(&self) -> bool {
        fstatfs(&self.file).is_ok_and(|found| found.f_type == libc::TMPFS_MAGIC)
    }

    pub(super) fn remove(&self, name: &str) -> io::Result<()> {
        fs::remove_file(self.path.join(name))
    }

    /// Makes added and removed names durable.
    pub(super) fn sync(&self) -> io::Result<()> {
        self.file.sync_all()
    }

    pub(super) fn fd(&self) -> RawFd {
        self.file.as_raw_fd()
    }

    pub(super) fn name(&self) -> String {
        self.path.display().to_string()
    }
}

/// Takes the exclusive lock of an open file, blocking until it is free.
pub(super) fn lock(file: &File) -> io::Result<()> {
    Ok(retry_on_intr(|| flock(file, FlockOperation::LockExclusive))?)
}

pub(super) fn try_lock(file: &impl AsFd) -> io::Result<()> {
    Ok(retry_on_intr(|| flock(file, FlockOperation::NonBlockingLockExclusive))?)
}

/// Sets `O_DIRECT` on an open file and returns whether the file system supports it. This is a
/// separate step because creating a file with `O_DIRECT` can fail and still leave the file behind.
pub(super) fn make_direct(file: &impl AsFd) -> bool {
    fcntl_setfl(file, OFlags::DIRECT).is_ok()
}

/// Drops the clean pages of a file from the page cache, so that the next read comes from the disk.
/// After a failed sync, pages that are marked clean may contain bytes that are not on the disk.
pub(super) fn evict_clean_pages(file: &File) {
    // It is only advice, so errors are ignored.
    let _ = fadvise(file, 0, None, Advice::DontNeed);
}

fn sync_parent(path: &Path) -> io::Result<()> {
    let parent = path.parent().filter(|parent| !parent.as_os_str().is_empty());
    File::open(parent.unwrap_or(Path::new(".")))?.sync_all()
}
