//! The directory that holds the files of all logs. It does not know which logs are in use.

use std::io;
use std::ops::Range;
use std::path::Path;
use std::sync::{Arc, Once};

use cored_wal::disk::direct::{DirectDisk, Directory, IoBackend, Medium};
use cored_wal::{Disk, Log, Options, Owner, Record, RecoverySummary, Sequence};

use crate::Error;

pub trait LogDirectory: Sync {
    type Disk: Disk + Send;

    fn path(&self) -> &Path;

    /// The IDs of the logs that have a segment, in ascending order.
    fn logs(&self) -> Result<Vec<u16>, Error>;

    /// The files of one log, of which there may be none yet.
    fn disk(&self, log: u16) -> Result<Self::Disk, cored_wal::Error>;

    /// Durably removes the files of all other logs. A crash may leave any of them.
    fn retain(&self, logs: Range<u16>) -> Result<(), Error>;

    /// Reads a whole log without modifying it, and passes each record to `visit`. On corruption,
    /// `visit` has seen all earlier records.
    fn verify(
        &self,
        log: u16,
        owner: Owner,
        known_durable: Sequence,
        visit: impl FnMut(Record<'_>),
    ) -> Result<RecoverySummary, cored_wal::Error> {
        let options = Options { log, owner, known_durable: known_durable.0, ..Options::default() };
        Log::verify(self.disk(log)?, options, visit)
    }
}

/// The locked `--wal-dir`.
pub struct WalDirectory {
    directory: Arc<Directory>,
    backend: IoBackend,
    warning: Once,
}

impl WalDirectory {
    /// Opens and locks the directory, creating it if needed.
    pub fn open(path: &Path, backend: IoBackend) -> Result<WalDirectory, Error> {
        let directory = Directory::open(path).map_err(|source| directory_error(path, source))?;
        Ok(WalDirectory { directory, backend, warning: Once::new() })
    }
}

impl LogDirectory for WalDirectory {
    type Disk = DirectDisk;

    fn path(&self) -> &Path {
        self.directory.path()
    }

    fn logs(&self) -> Result<Vec<u16>, Error> {
        self.directory.logs().map_err(|source| directory_error(self.path(), source))
    }

    fn disk(&self, log: u16) -> Result<DirectDisk, cored_wal::Error> {
        let disk = DirectDisk::open(&self.directory, log, self.backend.clone())?;
        self.warning.call_once(|| warn_about_medium(disk.medium(), self.path()));
        Ok(disk)
    }

    fn retain(&self, logs: Range<u16>) -> Result<(), Error> {
        self.directory.retain(logs).map_err(Error::directory(self.path()))
    }
}

fn directory_error(path: &Path, source: cored_wal::Error) -> Error {
    let path = path.to_owned();
    match source {
        cored_wal::Error::Locked { .. } => Error::Locked { path, pid: None },
        cored_wal::Error::Io { source, .. } => {
            Error::Directory { path, source: io::Error::new(source.kind(), source.to_string()) }
        }
        source => Error::Log { log: 0, source },
    }
}

fn warn_about_medium(medium: Medium, path: &Path) {
    let path = path.display();
    match medium {
        Medium::Direct => {}
        Medium::Buffered => {
            tracing::warn!(%path, "the file system does not support direct I/O; WAL writes will be slower");
        }
        Medium::Memory => {
            tracing::warn!(%path, "the WAL is on an in-memory file system; all data is lost when the machine shuts down");
        }
    }
}
