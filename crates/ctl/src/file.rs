//! Backup files: memory-maps one, detects whether cored or etcd wrote it, and verifies its
//! checksum. Also creates files atomically.

use std::cell::OnceCell;
use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use cored_client::snapshot::{SHA256_BYTES, has_checksum};
use cored_disk::old_formats::ConvertedBackup;
use cored_engine::checkpoint_format::Snapshot;
use cored_store::mvcc::VersionRef;
use cored_store::types::KeyRange;
use memmap2::Mmap;
use rustix::fs::Access;
use sha2::{Digest as _, Sha256};

use super::backup::Backup;
use super::bbolt::Database;
use super::failure::Failure;
use super::{etcd, native};

/// Which server wrote a backup.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Kind {
    Etcd,
    /// cored.
    Own,
}

/// A mapped backup file. The file must not change while it is mapped.
#[derive(Debug)]
pub struct BackupFile {
    pub path: PathBuf,
    mapped: Bytes,
    pub kind: Kind,
    /// Once it has been opened, the conversion of a cored backup, if that has an old format.
    converted: OnceCell<Option<ConvertedBackup>>,
}

impl BackupFile {
    /// Maps the file and detects its kind from the first bytes. Fails with [`Failure::NotABackup`]
    /// if it is not a backup.
    pub fn open(path: &Path) -> Result<BackupFile, Failure> {
        let mapped = File::open(path).and_then(|file| map(&file));
        BackupFile::of(path.to_owned(), mapped.map_err(Failure::file(path))?)
    }

    /// Like [`BackupFile::open`], for a file that is mapped already. `path` only names it.
    pub fn of(path: PathBuf, mapped: Bytes) -> Result<BackupFile, Failure> {
        let kind = if Snapshot::has_magic(&mapped) {
            Kind::Own
        } else if Database::has_magic(&mapped) {
            Kind::Etcd
        } else if mapped[..] == *cored_disk::DB_PLACEHOLDER.as_bytes() {
            let why = cored_disk::DB_PLACEHOLDER.trim_end().into();
            return Err(Failure::NotABackup { path, why });
        } else {
            let why = "not a backup in a known format".into();
            return Err(Failure::NotABackup { path, why });
        };
        Ok(BackupFile { path, mapped, kind, converted: OnceCell::new() })
    }

    /// The file's contents without the trailing checksum.
    pub fn bytes(&self) -> &[u8] {
        if has_checksum(self.mapped.len() as u64) {
            &self.mapped[..self.mapped.len() - SHA256_BYTES]
        } else {
            &self.mapped
        }
    }

    pub fn has_checksum(&self) -> bool {
        has_checksum(self.mapped.len() as u64)
    }

    /// The trailing SHA-256, which [`BackupFile::digest`] verifies.
    pub fn checksum(&self) -> Option<[u8; SHA256_BYTES]> {
        self.mapped[self.bytes().len()..].try_into().ok()
    }

    /// Opens a cored backup, reading everything but the values. Fails with [`Failure::Newer`] if a
    /// newer release wrote it.
    pub fn own(&self) -> Result<native::Snapshot, Failure> {
        let bytes = self.mapped.slice_ref(self.bytes());
        if self.converted.get().is_none() {
            let scratch = temporary_directory();
            let converted = ConvertedBackup::of(&bytes, &scratch).map_err(|error| match error {
                native::Error::Io(error) => Failure::file(&scratch)(error),
                error => Failure::own(&self.path)(error),
            })?;
            self.converted.get_or_init(|| converted);
        }
        let opened = match self.converted.get() {
            Some(Some(converted)) => converted.open(),
            _ => native::Snapshot::open(bytes),
        };
        opened.map_err(Failure::own(&self.path))
    }

    /// Opens an etcd backup.
    pub fn etcd(&self) -> Result<etcd::Snapshot<'_>, Failure> {
        etcd::Snapshot::open(self.bytes()).map_err(Failure::etcd(&self.path))
    }

    /// Reads everything but the keys, from a backup of either kind.
    pub fn backup(&self) -> Result<Backup, Failure> {
        Ok(match self.kind {
            Kind::Own => self.own()?.backup,
            Kind::Etcd => self.etcd()?.backup,
        })
    }

    /// Visits the latest version of each key, whose value may not be loaded.
    pub fn visit_latest(&self, mut visit: impl FnMut(&VersionRef<'_>)) -> Result<(), Failure> {
        match self.kind {
            Kind::Etcd => {
                let mut keys = self.etcd()?.by_key().map_err(Failure::etcd(&self.path))?;
                let mut versions = Vec::new();
                while keys.next_into(&mut versions).is_some() {
                    visit(versions.last().expect("a key has a version"));
                }
            }
            Kind::Own => {
                let snapshot = self.own()?;
                let mut cursor = snapshot.checkpoint().cursor(&KeyRange::all());
                while let Some(key) = cursor.peek() {
                    visit(&key.versions().last().expect("a key has a version"));
                    cursor.advance();
                }
            }
        }
        Ok(())
    }

    /// Returns the first eight bytes of the file's SHA-256. With `check`, also verifies the
    /// checksum, if the file has one. Reads the whole file.
    pub fn digest(&self, check: bool) -> Result<u64, Failure> {
        let (bytes, checksum) = self.mapped.split_at(self.bytes().len());
        let found = Sha256::digest(bytes);
        if check && !checksum.is_empty() && found[..] != *checksum {
            let why = format!("expected sha256 {}, got {}", hex(checksum), hex(&found));
            return Err(Failure::Corrupt { path: self.path.clone(), why });
        }
        let first = found.first_chunk().expect("32 bytes");
        Ok(u64::from_be_bytes(*first))
    }
}

/// Maps a complete backup or change file.
pub fn map(file: &File) -> io::Result<Bytes> {
    if !file.metadata()?.is_file() {
        return Err(io::Error::other("it is not a file"));
    }
    // SAFETY: such files are immutable. If another process truncates the file anyway, this one dies
    // from a signal, with no other effect.
    unsafe { Mmap::map(file) }.map(Bytes::from_owner)
}

/// `$TMPDIR`, or else `/var/tmp`, because `/tmp` is often in memory.
pub fn temporary_directory() -> PathBuf {
    let on_disk = PathBuf::from("/var/tmp");
    let is_usable = rustix::fs::access(&on_disk, Access::WRITE_OK).is_ok();
    if is_usable && std::env::var_os("TMPDIR").is_none() { on_disk } else { std::env::temp_dir() }
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Starts creating or replacing `path` atomically. Returns a temporary file, readable only by its
/// owner, that [`Part::finish`] renames.
pub fn begin(path: &Path) -> Result<(Part, File), Failure> {
    let part = path.with_added_extension("part");
    let mut options = OpenOptions::new();
    let options = options.read(true).write(true).create(true).truncate(true).mode(0o600);
    let file = options.open(&part).map_err(Failure::file(&part))?;
    Ok((Part { path: part, target: path.to_owned(), is_done: false }, file))
}

/// An incomplete file, which is removed on drop.
#[derive(Debug)]
pub struct Part {
    pub path: PathBuf,
    target: PathBuf,
    is_done: bool,
}

impl Part {
    /// Syncs the file and renames it to its final name.
    pub fn finish(mut self) -> Result<(), Failure> {
        let synced = File::open(&self.path).and_then(|file| file.sync_all());
        synced.map_err(Failure::file(&self.path))?;
        fs::rename(&self.path, &self.target).map_err(Failure::file(&self.target))?;
        self.is_done = true;
        sync_parent(&self.target)
    }
}

impl Drop for Part {
    fn drop(&mut self) {
        if !self.is_done {
            // Best effort: the original error is the one to report.
            let _ = fs::remove_file(&self.path);
        }
    }
}

/// Syncs a file's directory, making its name durable.
pub fn sync_parent(path: &Path) -> Result<(), Failure> {
    let parent = path.parent().filter(|parent| !parent.as_os_str().is_empty());
    let parent = parent.unwrap_or(Path::new("."));
    File::open(parent).and_then(|parent| parent.sync_all()).map_err(Failure::file(parent))
}
