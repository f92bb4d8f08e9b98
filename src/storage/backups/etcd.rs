//! Converts a checkpoint to etcd's format while it is sent. Each backup has a thread, which reads
//! the mapped checkpoint three times:
//!
//! ```text
//! check     every block, in key order         corrupt bytes must not get a valid SHA-256
//! measure   every version, by revision        a bbolt file begins with its size and its root page
//! write     every version, by revision        as fast as the client receives it
//! ```
//!
//! There is no temporary file, so a backup needs no disk space and leaves nothing behind. It needs
//! memory for about 100 bytes per block, the leases and users, a few chunks, and three copies of
//! the largest value.

use std::future::poll_fn;
use std::io::{self, BufWriter, Write};
use std::thread;

use bytes::Bytes;
use cored_api::backup::{Backup, BoxFuture};
use cored_disk::backup::bbolt::{Layout, Writer};
use cored_disk::backup::{self, etcd};
use cored_disk::checkpoints::MappedCheckpoint;
use cored_store::mvcc::VersionRef;
use cored_store::mvcc::base::{Base, CorruptBlock, ReadAhead};
use cored_store::types::{KeyRange, Revision};
use futures_channel::{mpsc, oneshot};
use futures_lite::StreamExt as _;
use futures_lite::future::block_on;

use super::Slot;
use crate::storage::background::yield_to_cores;

/// Largest chunk that the thread passes to the core.
const CHUNK_BYTES: usize = 256 << 10;

const CHUNKS_MAX: usize = 2;

/// The core's end of a conversion. Dropping it cancels the thread.
pub(super) struct Conversion {
    len_bytes: u64,
    chunks: mpsc::Receiver<io::Result<Bytes>>,
}

impl Conversion {
    /// Spawns the thread and waits until it has validated the checkpoint and measured the output.
    pub(super) async fn start(found: MappedCheckpoint, slot: Slot) -> io::Result<Conversion> {
        // The channel's capacity is its argument plus one per sender.
        let (mut sender, mut chunks) = mpsc::channel(CHUNKS_MAX - 1);
        let (measured, len_bytes) = oneshot::channel();
        thread::Builder::new().name("backup".to_owned()).spawn(move || {
            let _slot = slot;
            yield_to_cores();
            if let Err(error) = convert(&found, measured, &mut sender)
                && send(&mut sender, Err(error)).is_err()
            {
                tracing::debug!("a backup was cancelled");
            }
        })?;
        match len_bytes.await {
            Ok(len_bytes) => Ok(Conversion { len_bytes, chunks }),
            Err(oneshot::Canceled) => {
                let error = chunks.next().await.and_then(Result::err);
                Err(error.unwrap_or_else(|| io::ErrorKind::UnexpectedEof.into()))
            }
        }
    }
}

impl Backup for Conversion {
    fn len_bytes(&self) -> u64 {
        self.len_bytes
    }

    fn read(&mut self) -> BoxFuture<'_, io::Result<Bytes>> {
        Box::pin(async { self.chunks.next().await.unwrap_or(Ok(Bytes::new())) })
    }
}

type Sender = mpsc::Sender<io::Result<Bytes>>;

/// Sends the size of the file to `measured`, and then the file to `chunks`.
fn convert(
    found: &MappedCheckpoint,
    measured: oneshot::Sender<u64>,
    chunks: &mut Sender,
) -> io::Result<()> {
    let MappedCheckpoint { manifest, base } = found;
    let backup = backup::Backup::of_control(&manifest.control, manifest.at, manifest.compacted)
        .map_err(io::Error::other)?;
    let is_wanted = || if measured.is_canceled() { Err(cancelled()) } else { Ok(()) };
    for number in 0..base.blocks().len() {
        is_wanted()?;
        base.check_block(number).map_err(io::Error::other)?;
    }
    let layout = Layout::of(|file: &mut Writer<'_>| {
        etcd::write(file, &backup, versions(base).map(|version| is_wanted().and(version)))
    })?;
    measured.send(layout.len_bytes()).map_err(|_| cancelled())?;
    let mut out = BufWriter::with_capacity(CHUNK_BYTES, Chunks(chunks));
    layout.write(&mut out, |file| etcd::write(file, &backup, versions(base)))?;
    // Without the checksum that follows, the client rejects the file.
    base.fault().map_or(Ok(()), |fault| Err(io::Error::other(fault)))
}

/// Iterates over all versions in revision order.
fn versions(base: &Base) -> impl Iterator<Item = io::Result<VersionRef<'_>>> {
    let all: Box<dyn Iterator<Item = Result<VersionRef<'_>, CorruptBlock>>> =
        if base.file_bytes() > cored_os::memory_bytes() / 2 {
            Box::new(ReadAhead::new(base))
        } else {
            // The check pass has read all blocks, and they fit in the page cache.
            Box::new(base.history(&[KeyRange::all()], Revision::ZERO, base.at()))
        };
    all.map(|version| version.map_err(io::Error::other))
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
