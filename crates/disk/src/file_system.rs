//! The file system calls that checkpoints and the identity file need, behind a trait, so that the
//! same code runs on a simulated file system.
//!
//! Nothing is durable until it is synced: a file's content by [`File::sync`], and the creation,
//! renaming or removal of its name by [`FileSystem::sync_directory`].

use std::fmt::Debug;
use std::fs::{self, DirBuilder, OpenOptions};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, FileExt as _, MetadataExt as _, OpenOptionsExt as _};
use std::path::Path;

use rustix::fs::{OFlags, fadvise, fcntl_setfl};

use crate::files::{self, DIRECTORY_MODE, FILE_MODE, step};
use crate::pacing::{self, Operation};

/// A file that is written in sequence is synced whenever it has grown by this much. Otherwise its
/// data would collect in the caches, and the next write of a log would have to flush it all, which
/// took 1.4 ms per MiB on a virtual disk.
const UNSYNCED_BYTES_MAX: u64 = 1 << 20;

pub trait FileSystem: Debug + Send + Sync {
    /// Opens a file, or a directory with [`Access::Read`].
    fn open(&self, path: &Path, access: Access) -> io::Result<Box<dyn File>>;

    /// Fails with `AlreadyExists` if the directory exists.
    fn create_directory(&self, path: &Path) -> io::Result<()>;

    /// The names in a directory, in any order.
    fn list(&self, path: &Path) -> io::Result<Vec<String>>;

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;

    fn remove(&self, path: &Path) -> io::Result<()>;

    fn sync_directory(&self, path: &Path) -> io::Result<()>;

    /// The space that this process can still use on the file system of `path`.
    fn free_bytes(&self, path: &Path) -> io::Result<u64>;

    /// A random number, to identify a new file.
    fn random(&self) -> u64;

    fn read(&self, path: &Path) -> io::Result<Vec<u8>> {
        let file = self.open(path, Access::Read)?;
        let mut content = vec![0; file.len_bytes()? as usize];
        file.read_at(&mut content, 0).map(|()| content)
    }

    /// Replaces `path` atomically and durably: a crash leaves either the old or the new content.
    /// The content is staged in `new`, which must be in the same directory.
    fn replace(&self, path: &Path, new: &Path, content: &[u8]) -> io::Result<()> {
        let file = self.open(new, Access::Create)?;
        file.write_at(content, 0)?;
        file.sync()?;
        self.rename(new, path)?;
        self.sync_directory(path.parent().unwrap_or(path))
    }

    /// Like [`FileSystem::remove`], but succeeds if there is no such file.
    fn remove_if_exists(&self, path: &Path) -> io::Result<()> {
        match self.remove(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            removed => removed,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    Read,
    /// Reads and writes an existing file.
    Update,
    /// Writes an empty file, which is created or truncated.
    Create,
}

pub trait File: Send + Sync {
    /// The device and inode numbers.
    fn id(&self) -> io::Result<(u64, u64)>;

    fn len_bytes(&self) -> io::Result<u64>;

    /// Fills `buffer`, or fails with `UnexpectedEof`.
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()>;

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()>;

    fn sync(&self) -> io::Result<()>;

    fn truncate(&self, len_bytes: u64) -> io::Result<()>;

    fn advise(&self, advice: Advice);
}

/// A hint about the page cache, which a file system may ignore.
#[derive(Clone, Copy, Debug)]
pub enum Advice {
    /// Bypass the cache from now on. Buffers, offsets and lengths must then be aligned.
    Direct,
    /// Evict the file's clean pages, and do not read ahead.
    ReadFromDisk,
}

/// The operating system's files. Their reads, writes and syncs are [paced](crate::pacing).
#[derive(Debug)]
pub struct OsFileSystem;

impl FileSystem for OsFileSystem {
    fn open(&self, path: &Path, access: Access) -> io::Result<Box<dyn File>> {
        let mut options = OpenOptions::new();
        match access {
            Access::Read => options.read(true),
            Access::Update => options.read(true).write(true),
            Access::Create => {
                step()?;
                options.write(true).create(true).truncate(true).mode(FILE_MODE)
            }
        };
        Ok(Box::new(options.open(path)?))
    }

    fn create_directory(&self, path: &Path) -> io::Result<()> {
        DirBuilder::new().mode(DIRECTORY_MODE).create(path)
    }

    fn list(&self, path: &Path) -> io::Result<Vec<String>> {
        let name = |entry: fs::DirEntry| entry.file_name().to_string_lossy().into_owned();
        fs::read_dir(path)?.map(|entry| entry.map(name)).collect()
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        step()?;
        fs::rename(from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        step()?;
        pacing::wait_for(Operation::Free);
        fs::remove_file(path)
    }

    fn sync_directory(&self, path: &Path) -> io::Result<()> {
        step()?;
        pacing::wait_for(Operation::Sync);
        files::sync_directory(path)
    }

    fn free_bytes(&self, path: &Path) -> io::Result<u64> {
        let found = rustix::fs::statvfs(path)?;
        if found.f_blocks == 0 {
            // This file system does not report its size.
            return Ok(u64::MAX);
        }
        // Root also gets the reserved blocks, except those that the file system keeps for itself.
        let of_root = if rustix::process::geteuid().is_root() { found.f_bfree / 2 } else { 0 };
        Ok(found.f_bavail.max(of_root) * found.f_frsize)
    }

    fn random(&self) -> u64 {
        getrandom::u64().expect("the operating system has random numbers")
    }
}

impl File for fs::File {
    fn id(&self) -> io::Result<(u64, u64)> {
        self.metadata().map(|found| (found.dev(), found.ino()))
    }

    fn len_bytes(&self) -> io::Result<u64> {
        self.metadata().map(|found| found.len())
    }

    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        pacing::wait_for(Operation::Read(buffer.len() as u64));
        self.read_exact_at(buffer, offset)
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        step()?;
        let len_bytes = bytes.len() as u64;
        pacing::wait_for(Operation::Write(len_bytes));
        self.write_all_at(bytes, offset)?;
        if (offset + len_bytes) / UNSYNCED_BYTES_MAX > offset / UNSYNCED_BYTES_MAX {
            pacing::wait_for(Operation::Sync);
            self.sync_data()?;
        }
        Ok(())
    }

    fn sync(&self) -> io::Result<()> {
        step()?;
        pacing::wait_for(Operation::Sync);
        self.sync_all()
    }

    fn truncate(&self, len_bytes: u64) -> io::Result<()> {
        pacing::wait_for(Operation::Free);
        self.set_len(len_bytes)
    }

    fn advise(&self, advice: Advice) {
        match advice {
            // If this fails, the file keeps using the page cache.
            Advice::Direct => _ = fcntl_setfl(self, OFlags::DIRECT),
            Advice::ReadFromDisk => {
                // If this fails, the next read may miss a disk error.
                let _ = fadvise(self, 0, None, rustix::fs::Advice::DontNeed);
                // On some machines readahead issues 8 MiB reads, which would delay WAL writes.
                let _ = fadvise(self, 0, None, rustix::fs::Advice::Random);
            }
        }
    }
}
