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
//! There is no temporary file, so a backup needs no disk space and leaves nothing behind. Neither
//! format keeps an outdated index in memory. The native one keeps its checkpoint's files on the disk.
//! etcd's [continues](versions) in later checkpoints, for which its caller pins the history.

mod versions;

use std::future::poll_fn;
use std::io::{self, BufWriter, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::thread;

use bytes::Bytes;
use cored_api::BoxFuture;
use cored_api::services::backup::{Backup, BackupProvider};
use cored_api::status::Status;
use cored_disk::backup::bbolt::{Layout, Writer};
use cored_disk::backup::etcd::{self, ControlRecords};
use cored_disk::checkpoints::latest::LatestCheckpoint;
use cored_disk::checkpoints::{FilePartStream, StoredCheckpoint};
use cored_engine::checkpoint_format::{Manifest, Snapshot};
use cored_proto::backup::Format;
use futures_channel::{mpsc, oneshot};
use futures_lite::StreamExt as _;
use futures_lite::future::block_on;

use super::priority::enter_background;
use versions::{CHUNK_BYTES, Pass, Versions, complete_checkpoint};

/// Maximum concurrent backups per member.
const BACKUPS_MAX: usize = 16;

/// The memory that a backup needs for its buffers and its thread, rounded up.
const BACKUP_BYTES: u64 = 3 << 20;

const CHUNKS_MAX: usize = 2;

/// Serves backups of a directory's latest checkpoint. All cores share it.
#[derive(Clone)]
pub(crate) struct Backups {
    latest: LatestCheckpoint,
    threads: Arc<AtomicUsize>,
    threads_max: usize,
}

/// Counts in [`Backups::threads`] until it is dropped.
struct ThreadSlot(Arc<AtomicUsize>);

impl Drop for ThreadSlot {
    fn drop(&mut self) {
        self.0.fetch_sub(1, SeqCst);
    }
}

impl Backups {
    /// `budget_bytes` limits how many run concurrently. One always may.
    pub(crate) fn new(latest: LatestCheckpoint, budget_bytes: u64) -> Backups {
        let threads_max = ((budget_bytes / BACKUP_BYTES) as usize).clamp(1, BACKUPS_MAX);
        Backups { latest, threads: Arc::default(), threads_max }
    }

    /// Counts a new thread, unless there are too many.
    fn take_slot(&self) -> io::Result<ThreadSlot> {
        let add = |threads| (threads < self.threads_max).then_some(threads + 1);
        match self.threads.try_update(SeqCst, SeqCst, add) {
            Ok(_) => Ok(ThreadSlot(Arc::clone(&self.threads))),
            Err(_) => Err(io::Error::other(Status::TOO_MANY_REQUESTS.message)),
        }
    }

    /// Spawns the thread, and waits until it has measured the output.
    async fn begin(&self, format: Format) -> io::Result<Box<dyn Backup>> {
        let slot = self.take_slot()?;
        let latest = self.latest.clone();
        // The channel's capacity is its argument plus one per sender.
        let (sender, mut chunks) = mpsc::channel(CHUNKS_MAX - 1);
        let mut output = Output { sender };
        let (measured, len_bytes) = oneshot::channel();
        thread::Builder::new().name("backup".to_owned()).spawn(move || {
            enter_background();
            let written = complete_checkpoint(&latest).and_then(|found| match format {
                Format::Native => write_native(found, measured, &mut output),
                Format::Etcd => write_etcd(found, &latest, measured, &mut output),
            });
            drop(slot);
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
    let mut parts = FilePartStream::new(Arc::clone(&found.checkpoint), |_| true);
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
    found: StoredCheckpoint,
    latest: &LatestCheckpoint,
    measured: oneshot::Sender<u64>,
    chunks: &mut Output,
) -> io::Result<()> {
    let Manifest { at, compacted, .. } = *found.manifest;
    let control = found.manifest.control.clone();
    drop(found);
    let records =
        ControlRecords::of_checkpoint(&control, at, compacted).map_err(io::Error::other)?;
    let versions = |pass| Versions::new(latest, compacted.max(records.compacted()), at, pass);
    let if_wanted = |version| if measured.is_canceled() { Err(cancelled()) } else { version };
    let layout = Layout::of(|file: &mut Writer<'_>| {
        etcd::write(file, &records, versions(Pass::Measure).map(if_wanted))
    })?;
    measured.send(layout.len_bytes()).map_err(|_| cancelled())?;
    let mut out = BufWriter::with_capacity(CHUNK_BYTES, chunks);
    layout.write(&mut out, |file| etcd::write(file, &records, versions(Pass::Write)))
}

/// The thread's end of a backup.
struct Output {
    sender: mpsc::Sender<io::Result<Bytes>>,
}

impl Output {
    /// Blocks while [`CHUNKS_MAX`] chunks are queued.
    fn send(&mut self, chunk: Bytes) -> io::Result<()> {
        block_on(poll_fn(|cx| self.sender.poll_ready(cx))).map_err(|_| cancelled())?;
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
