//! Streams the latest checkpoint as a backup, either natively or converted to [`etcd`]'s format. A
//! slow client or disk does not block other tasks: the native format is read asynchronously, and
//! conversion runs on its own thread. Each block's checksum is verified before it is sent.

mod etcd;

use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Condvar, Mutex, PoisonError, Weak};
use std::time::{Duration, Instant};

use bytes::Bytes;

use super::checkpoints::{Found, block_file};
use super::files;
use crate::api::backup::{Backup, Format, Later, Source};
use crate::api::status::Status;
use crate::checkpoint::{ALIGN_BYTES, Snapshot};
use crate::mvcc::base::BlockRef;
use crate::runtime::File;

/// Maximum concurrent backups per member. Each one pins its checkpoint's blocks on disk.
const READING_MAX: usize = 16;

/// Counts toward [`READING_MAX`] until dropped.
type Slot = Weak<(Mutex<Option<Found>>, Condvar)>;

/// The latest checkpoint, published by the background thread. Each backup in progress holds a weak
/// reference, used only to count them.
#[derive(Clone, Debug, Default)]
pub(crate) struct Newest(Arc<(Mutex<Option<Found>>, Condvar)>);

impl Newest {
    pub(crate) fn set(&self, found: Option<Found>) {
        *self.0.0.lock().unwrap_or_else(PoisonError::into_inner) = found;
        self.0.1.notify_all();
    }

    pub(crate) fn get(&self) -> Option<Found> {
        self.0.0.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Blocks until the latest checkpoint satisfies `is_enough`, and returns it. Returns `None`
    /// after the timeout `within`.
    pub(crate) fn wait_for(
        &self,
        within: Duration,
        is_enough: impl Fn(Option<&Found>) -> bool,
    ) -> Option<Found> {
        let (newest, changed) = &*self.0;
        let deadline = Instant::now() + within;
        let mut found = newest.lock().unwrap_or_else(PoisonError::into_inner);
        while !is_enough(found.as_ref()) {
            let left = deadline.checked_duration_since(Instant::now())?;
            found = changed.wait_timeout(found, left).unwrap_or_else(PoisonError::into_inner).0;
        }
        found.clone()
    }
}

/// Serves backups of a directory's latest checkpoint.
pub(crate) struct Backups {
    path: PathBuf,
    newest: Newest,
}

impl Backups {
    pub(crate) fn new(path: PathBuf, newest: Newest) -> Backups {
        Backups { path, newest }
    }

    async fn begin(&self, format: Format) -> io::Result<Box<dyn Backup>> {
        let slot = Arc::downgrade(&self.newest.0);
        if Arc::weak_count(&self.newest.0) > READING_MAX {
            return Err(io::Error::other(Status::TOO_MANY_REQUESTS.message));
        }
        let found = self.newest.get().ok_or(io::ErrorKind::NotFound)?;
        if format == Format::Etcd {
            return Ok(Box::new(etcd::Conversion::start(found, slot).await?));
        }
        let snapshot = Snapshot::of(&found.manifest);
        Ok(Box::new(Reading {
            _slot: slot,
            path: self.path.clone(),
            head: Some(Bytes::from(snapshot.head())),
            len_bytes: snapshot.bytes,
            found,
            next: 0,
            file: None,
        }))
    }
}

impl Source for Backups {
    fn open(&self, format: Format) -> Later<'_, io::Result<Box<dyn Backup>>> {
        Box::pin(self.begin(format))
    }
}

/// A native-format backup in progress.
struct Reading {
    _slot: Slot,
    path: PathBuf,
    /// Holding the image pins its blocks: files are only removed, and holes only punched, for
    /// unused images.
    found: Found,
    head: Option<Bytes>,
    /// Index of the next block.
    next: usize,
    /// The number and handle of the last block's file. Only one is kept open, because a checkpoint
    /// can have many files.
    file: Option<(u64, File)>,
    len_bytes: u64,
}

impl Reading {
    async fn block(&mut self, row: &BlockRef) -> io::Result<Bytes> {
        let file = match self.file.take().filter(|(number, _)| *number == row.file) {
            Some((_, file)) => file,
            None => {
                let file = File::open(&block_file(&self.path, row.file)).await?;
                files::without_readahead(&file);
                file
            }
        };
        let read = file.read_at(row.offset, row.len as usize).await;
        self.file = Some((row.file, file));
        match read {
            Ok(mut bytes) if crc32c::crc32c(&bytes) == row.crc => {
                bytes.resize(bytes.len().next_multiple_of(ALIGN_BYTES as usize), 0);
                Ok(bytes.freeze())
            }
            Err(error) if error.kind() != io::ErrorKind::UnexpectedEof => Err(error),
            _ => {
                let what = format!("the block at {} of file {} is corrupt", row.offset, row.file);
                Err(io::Error::new(io::ErrorKind::InvalidData, what))
            }
        }
    }
}

impl Backup for Reading {
    fn len_bytes(&self) -> u64 {
        self.len_bytes
    }

    fn read(&mut self) -> Later<'_, io::Result<Bytes>> {
        Box::pin(async move {
            if let Some(head) = self.head.take() {
                return Ok(head);
            }
            let manifest = Arc::clone(&self.found.manifest);
            let Some(row) = manifest.blocks.get(self.next) else { return Ok(Bytes::new()) };
            self.next += 1;
            self.block(row).await
        })
    }
}

#[cfg(test)]
mod tests;
