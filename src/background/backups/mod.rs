//! Streams the latest checkpoint as a backup. Each backup has a thread that reads and verifies the
//! data, so a slow client or disk blocks nothing else.
//!
//! The native format is the checkpoint's files as they are. etcd's format takes two passes over the
//! index, in revision order:
//!
//! ```text
//! measure   reads no values     a bbolt file begins with its size and its root page
//! write     reads all values    as fast as the client receives them
//! ```
//!
//! There is no temporary file, so a backup needs no disk space and leaves nothing behind. It keeps
//! its checkpoint's files on the disk. etcd's format also keeps the index in memory, and borrows the
//! memory for the blocks that a later checkpoint replaces.

use std::future::poll_fn;
use std::io::{self, BufWriter, Write};
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, Weak};
use std::task::Poll;
use std::thread;

use bytes::Bytes;
use cored_api::BoxFuture;
use cored_api::services::backup::{Backup, BackupProvider};
use cored_api::status::Status;
use cored_disk::backup::bbolt::{Layout, Writer};
use cored_disk::backup::etcd::{self, ControlRecords};
use cored_disk::checkpoints::latest::LatestCheckpoint;
use cored_disk::checkpoints::{PartStream, StoredCheckpoint};
use cored_engine::checkpoint_format::Snapshot;
use cored_proto::backup::Format;
use cored_store::mvcc::checkpoint::Checkpoint;
use cored_store::types::{KeyRange, Revision};
use futures_channel::{mpsc, oneshot};
use futures_lite::StreamExt as _;
use futures_lite::future::block_on;

use super::priority::yield_to_cores;

/// Maximum concurrent backups per member.
const BACKUPS_MAX: usize = 16;

/// The memory that a backup needs for its buffers and its thread, rounded up.
const BACKUP_BYTES: u64 = 2 << 20;

/// Largest chunk of etcd's format that the thread passes to the core.
const CHUNK_BYTES: usize = 256 << 10;

const CHUNKS_MAX: usize = 2;

const SHORT_OF_MEMORY: &str =
    "a backup was canceled because its outdated index does not fit in memory";

/// Serves backups of a directory's latest checkpoint. All cores share it.
#[derive(Clone)]
pub(crate) struct Backups {
    latest: LatestCheckpoint,
    threads: Arc<Mutex<Vec<BackupThread>>>,
    threads_max: usize,
}

/// The checkpoint whose index a thread reads. Empty while it waits for a complete one, and for the
/// native format.
type CheckpointCell = Arc<OnceLock<Weak<Checkpoint>>>;

struct BackupThread {
    checkpoint: CheckpointCell,
    /// Dropping it cancels the backup. The thread drops the receiver when it exits.
    cancel: oneshot::Sender<()>,
}

impl Backups {
    /// `budget_bytes` limits how many run concurrently. One always may.
    pub(crate) fn new(latest: LatestCheckpoint, budget_bytes: u64) -> Backups {
        let threads_max = ((budget_bytes / BACKUP_BYTES) as usize).clamp(1, BACKUPS_MAX);
        Backups { latest, threads: Arc::default(), threads_max }
    }

    /// Cancels backups until the blocks that only they keep in memory take at most `bytes_max`, and
    /// returns what they then take. The latest backups are served first, because older ones are more
    /// likely to have stalled.
    pub(crate) fn limit_outdated(&self, bytes_max: u64) -> u64 {
        let mut threads = self.threads();
        let mut kept: Vec<Arc<Checkpoint>> = self.latest.in_memory().into_iter().collect();
        let mut borrowed_bytes = 0;
        for index in (0..threads.len()).rev() {
            let Some(read) = threads[index].checkpoint.get().and_then(Weak::upgrade) else {
                continue;
            };
            if kept.iter().any(|other| Arc::ptr_eq(other, &read)) {
                continue;
            }
            let bytes = kept.iter().map(|other| read.index_bytes_not_in(other)).min().unwrap_or(0);
            if borrowed_bytes + bytes <= bytes_max {
                borrowed_bytes += bytes;
                kept.push(read);
            } else {
                threads.remove(index);
                tracing::warn!("{SHORT_OF_MEMORY}");
            }
        }
        borrowed_bytes
    }

    /// The threads that are still running.
    fn threads(&self) -> MutexGuard<'_, Vec<BackupThread>> {
        let mut threads = self.threads.lock().unwrap_or_else(PoisonError::into_inner);
        threads.retain(|thread| !thread.cancel.is_canceled());
        threads
    }

    /// Counts a new thread, unless there are too many.
    fn register(&self) -> io::Result<(oneshot::Receiver<()>, CheckpointCell)> {
        let mut threads = self.threads();
        if threads.len() >= self.threads_max {
            return Err(io::Error::other(Status::TOO_MANY_REQUESTS.message));
        }
        let (cancel, canceled) = oneshot::channel();
        let checkpoint = CheckpointCell::default();
        threads.push(BackupThread { checkpoint: Arc::clone(&checkpoint), cancel });
        Ok((canceled, checkpoint))
    }

    /// Spawns the thread, and waits until it has measured the output.
    async fn begin(&self, format: Format) -> io::Result<Box<dyn Backup>> {
        let (canceled, read) = self.register()?;
        let latest = self.latest.clone();
        // The channel's capacity is its argument plus one per sender.
        let (sender, mut chunks) = mpsc::channel(CHUNKS_MAX - 1);
        let mut output = Output { sender, canceled };
        let (measured, len_bytes) = oneshot::channel();
        thread::Builder::new().name("backup".to_owned()).spawn(move || {
            yield_to_cores();
            let found = latest.wait().ok_or(io::Error::from(io::ErrorKind::NotFound));
            let written = found.and_then(|found| match format {
                Format::Native => write_native(found, measured, &mut output),
                Format::Etcd => {
                    read.get_or_init(|| Arc::downgrade(&found.checkpoint));
                    write_etcd(&found, measured, &mut output)
                }
            });
            // Without the checksum that follows, the client rejects the file.
            if let Err(error) = written {
                output.fail(error);
            }
        })?;
        match len_bytes.await {
            Ok(len_bytes) => Ok(Box::new(RunningBackup { len_bytes, chunks })),
            Err(oneshot::Canceled) => {
                let error = chunks.next().await.and_then(Result::err);
                Err(error.unwrap_or_else(|| io::ErrorKind::UnexpectedEof.into()))
            }
        }
    }
}

impl BackupProvider for Backups {
    fn open(&self, format: Format) -> BoxFuture<'_, io::Result<Box<dyn Backup>>> {
        Box::pin(self.begin(format))
    }
}

/// The core's end of a backup. Dropping it cancels the thread.
struct RunningBackup {
    len_bytes: u64,
    chunks: mpsc::Receiver<io::Result<Bytes>>,
}

impl Backup for RunningBackup {
    fn len_bytes(&self) -> u64 {
        self.len_bytes
    }

    fn read(&mut self) -> BoxFuture<'_, io::Result<Bytes>> {
        Box::pin(async { self.chunks.next().await.unwrap_or(Ok(Bytes::new())) })
    }
}

/// Sends the size of the file to `measured`, and then the file to `chunks`.
fn write_native(
    found: StoredCheckpoint,
    measured: oneshot::Sender<u64>,
    chunks: &mut Output,
) -> io::Result<()> {
    let snapshot = Snapshot::of(&found.manifest);
    let head = snapshot.head();
    measured.send(snapshot.bytes).map_err(|_| cancelled())?;
    let mut parts = PartStream::new(Arc::clone(&found.checkpoint), |_| true);
    // This lets a later checkpoint free the index.
    drop((snapshot, found));
    chunks.send(head.into())?;
    while let Some(chunk) = parts.next_chunk()? {
        chunks.send(chunk)?;
    }
    Ok(())
}

/// Like [`write_native`].
fn write_etcd(
    found: &StoredCheckpoint,
    measured: oneshot::Sender<u64>,
    chunks: &mut Output,
) -> io::Result<()> {
    let StoredCheckpoint { manifest, checkpoint } = found;
    let records = || {
        ControlRecords::of_checkpoint(&manifest.control, manifest.at, manifest.compacted)
            .map_err(io::Error::other)
    };
    let versions = || checkpoint.history(&[KeyRange::all()], Revision::ZERO, checkpoint.at());
    let is_wanted = || if measured.is_canceled() { Err(cancelled()) } else { Ok(()) };
    let layout = Layout::of(|file: &mut Writer<'_>| {
        etcd::write(file, records()?, versions().map(|version| is_wanted().map(|()| version)), None)
    })?;
    measured.send(layout.len_bytes()).map_err(|_| cancelled())?;
    let mut out = BufWriter::with_capacity(CHUNK_BYTES, chunks);
    layout.write(&mut out, |file| {
        etcd::write(file, records()?, versions().map(Ok), Some(checkpoint.reader()))
    })
}

/// The thread's end of a backup.
struct Output {
    sender: mpsc::Sender<io::Result<Bytes>>,
    canceled: oneshot::Receiver<()>,
}

impl Output {
    /// Blocks while [`CHUNKS_MAX`] chunks are queued.
    fn send(&mut self, chunk: Bytes) -> io::Result<()> {
        block_on(poll_fn(|cx| {
            if Pin::new(&mut self.canceled).poll(cx).is_ready() {
                return Poll::Ready(Err(io::Error::other(SHORT_OF_MEMORY)));
            }
            self.sender.poll_ready(cx).map_err(|_| cancelled())
        }))?;
        self.sender.start_send(Ok(chunk)).map_err(|_| cancelled())
    }

    /// Does not wait for the client, because a new sender always has room for one message.
    fn fail(&self, error: io::Error) {
        if self.sender.clone().try_send(Err(error)).is_err() {
            tracing::debug!("a backup was cancelled");
        }
    }
}

impl Write for Output {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let chunk = &bytes[..bytes.len().min(CHUNK_BYTES)];
        self.send(Bytes::copy_from_slice(chunk))?;
        Ok(chunk.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn cancelled() -> io::Error {
    io::ErrorKind::BrokenPipe.into()
}

#[cfg(test)]
mod tests;
