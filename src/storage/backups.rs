//! Streams the latest checkpoint as a backup, either natively or converted to [`etcd`]'s format. A
//! slow client or disk does not block other tasks: the native format is read asynchronously, and
//! conversion runs on its own thread. Each block's checksum is verified before it is sent.

mod etcd;

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use cored_api::backup::{Backup, BoxFuture, Source};
use cored_api::status::Status;
use cored_disk::checkpoints::latest::{LatestCheckpoint, Slot};
use cored_disk::checkpoints::{MappedCheckpoint, block_file};
use cored_disk::files;
use cored_engine::checkpoint_format::{ALIGN_BYTES, Snapshot};
use cored_net::client::snapshot::Format;
use cored_net::runtime::File;
use cored_store::mvcc::base::BlockRef;

/// Maximum concurrent backups per member. Each one pins its checkpoint's blocks on disk.
const BACKUPS_MAX: usize = 16;

/// Serves backups of a directory's latest checkpoint.
pub(crate) struct Backups {
    path: PathBuf,
    latest: LatestCheckpoint,
}

impl Backups {
    pub(crate) fn new(path: PathBuf, latest: LatestCheckpoint) -> Backups {
        Backups { path, latest }
    }

    async fn begin(&self, format: Format) -> io::Result<Box<dyn Backup>> {
        let slot = self.latest.reader_slot(BACKUPS_MAX);
        let slot = slot.ok_or_else(|| io::Error::other(Status::TOO_MANY_REQUESTS.message))?;
        let found = self.latest.get().ok_or(io::ErrorKind::NotFound)?;
        if format == Format::Etcd {
            return Ok(Box::new(etcd::Conversion::start(found, slot).await?));
        }
        let snapshot = Snapshot::of(&found.manifest);
        Ok(Box::new(NativeBackup {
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
    fn open(&self, format: Format) -> BoxFuture<'_, io::Result<Box<dyn Backup>>> {
        Box::pin(self.begin(format))
    }
}

struct NativeBackup {
    _slot: Slot,
    path: PathBuf,
    /// Holding the image pins its blocks: files are only removed, and holes only punched, for
    /// unused images.
    found: MappedCheckpoint,
    head: Option<Bytes>,
    next: usize,
    /// The number and handle of the last block's file. Only one is kept open, because a checkpoint
    /// can have many files.
    file: Option<(u64, File)>,
    len_bytes: u64,
}

impl NativeBackup {
    async fn block(&mut self, row: &BlockRef) -> io::Result<Bytes> {
        let file = match self.file.take().filter(|(number, _)| *number == row.file) {
            Some((_, file)) => file,
            None => {
                let file = File::open(&block_file(&self.path, row.file)).await?;
                files::disable_readahead(&file);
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
                self.found.base.report_corrupt(self.next - 1);
                let what = format!("the block at {} of file {} is corrupt", row.offset, row.file);
                Err(io::Error::new(io::ErrorKind::InvalidData, what))
            }
        }
    }
}

impl Backup for NativeBackup {
    fn len_bytes(&self) -> u64 {
        self.len_bytes
    }

    fn read(&mut self) -> BoxFuture<'_, io::Result<Bytes>> {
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
