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
//! its checkpoint's index in memory, and its files on the disk.

use std::future::poll_fn;
use std::io::{self, BufWriter, Write};
use std::sync::Arc;
use std::thread;

use bytes::Bytes;
use cored_api::BoxFuture;
use cored_api::services::backup::{Backup, Source};
use cored_api::status::Status;
use cored_disk::backup::bbolt::{Layout, Writer};
use cored_disk::backup::{self, etcd};
use cored_disk::checkpoints::latest::LatestCheckpoint;
use cored_disk::checkpoints::{PartStream, StoredCheckpoint};
use cored_engine::checkpoint_format::Snapshot;
use cored_proto::backup::Format;
use cored_store::types::{KeyRange, Revision};
use futures_channel::{mpsc, oneshot};
use futures_lite::StreamExt as _;
use futures_lite::future::block_on;

use super::worker::yield_to_cores;

/// Maximum concurrent backups per member.
const BACKUPS_MAX: usize = 16;

/// Largest chunk of etcd's format that the thread passes to the core.
const CHUNK_BYTES: usize = 256 << 10;

const CHUNKS_MAX: usize = 2;

/// Serves backups of a directory's latest checkpoint.
pub(crate) struct Backups(pub LatestCheckpoint);

impl Backups {
    /// Spawns the thread, and waits until it has measured the output.
    async fn begin(&self, format: Format) -> io::Result<Box<dyn Backup>> {
        let slot = self.0.reader_slot(BACKUPS_MAX);
        let slot = slot.ok_or_else(|| io::Error::other(Status::TOO_MANY_REQUESTS.message))?;
        let found = self.0.get().ok_or(io::ErrorKind::NotFound)?;
        // The channel's capacity is its argument plus one per sender.
        let (mut sender, mut chunks) = mpsc::channel(CHUNKS_MAX - 1);
        let (measured, len_bytes) = oneshot::channel();
        thread::Builder::new().name("backup".to_owned()).spawn(move || {
            let _slot = slot;
            yield_to_cores();
            let write = if format == Format::Etcd { write_etcd } else { write_native };
            // Without the checksum that follows, the client rejects the file.
            if let Err(error) = write(&found, measured, &mut sender)
                && send(&mut sender, Err(error)).is_err()
            {
                tracing::debug!("a backup was cancelled");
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

impl Source for Backups {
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

type Sender = mpsc::Sender<io::Result<Bytes>>;

/// Sends the size of the file to `measured`, and then the file to `chunks`.
fn write_native(
    found: &StoredCheckpoint,
    measured: oneshot::Sender<u64>,
    chunks: &mut Sender,
) -> io::Result<()> {
    let snapshot = Snapshot::of(&found.manifest);
    measured.send(snapshot.bytes).map_err(|_| cancelled())?;
    send(chunks, Ok(snapshot.head().into()))?;
    let mut parts = PartStream::new(Arc::clone(&found.checkpoint), |_| true);
    while let Some(chunk) = parts.next_chunk()? {
        send(chunks, Ok(chunk))?;
    }
    Ok(())
}

/// Like [`write_native`].
fn write_etcd(
    found: &StoredCheckpoint,
    measured: oneshot::Sender<u64>,
    chunks: &mut Sender,
) -> io::Result<()> {
    let StoredCheckpoint { manifest, checkpoint } = found;
    let backup = backup::Backup::of_control(&manifest.control, manifest.at, manifest.compacted)
        .map_err(io::Error::other)?;
    let versions = || checkpoint.history(&[KeyRange::all()], Revision::ZERO, checkpoint.at());
    let is_wanted = || if measured.is_canceled() { Err(cancelled()) } else { Ok(()) };
    let layout = Layout::of(|file: &mut Writer<'_>| {
        etcd::write(file, &backup, versions().map(|version| is_wanted().map(|()| version)), None)
    })?;
    measured.send(layout.len_bytes()).map_err(|_| cancelled())?;
    let mut out = BufWriter::with_capacity(CHUNK_BYTES, Chunks(chunks));
    layout.write(&mut out, |file| {
        etcd::write(file, &backup, versions().map(Ok), Some(checkpoint.reader()))
    })
}

/// A writer that sends its bytes to the core in chunks.
struct Chunks<'s>(&'s mut Sender);

impl Write for Chunks<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let chunk = &bytes[..bytes.len().min(CHUNK_BYTES)];
        send(self.0, Ok(Bytes::copy_from_slice(chunk))).map(|()| chunk.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Blocks while [`CHUNKS_MAX`] chunks are queued.
fn send(sender: &mut Sender, chunk: io::Result<Bytes>) -> io::Result<()> {
    let ready = block_on(poll_fn(|cx| sender.poll_ready(cx)));
    ready.and_then(|()| sender.start_send(chunk)).map_err(|_| cancelled())
}

fn cancelled() -> io::Error {
    io::ErrorKind::BrokenPipe.into()
}

#[cfg(test)]
mod tests;
