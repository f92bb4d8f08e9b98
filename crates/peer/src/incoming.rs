//! The receiving side of a connection from a peer's core to a local core.
//!
//! The engine can charge a message only once it has arrived. A peer that knows this member's budget sends
//! nothing that is too large, but it does not know it during an election, or just after one. So a frame
//! that this member could never use closes the connection before it is read. Both sides treat that like
//! any other lost connection.

use std::io;
use std::sync::Arc;
use std::task::{Context, Poll};

use cored_engine::codec;
use cored_engine::{InvalidMessage, PeerMessage};
use cored_handshake::Hello;
use cored_net::tls::Reader;
use cored_store::redo::DecodeError;

use super::frame::{CorruptFrame, FrameBuffer};
use super::outgoing::FRAME_BYTES;
use super::socket::Connection;

/// What a frame may hold beside its largest entry: the earlier messages, the other entries of its own
/// message, and the encoding of both.
pub(super) const OTHER_BYTES_MAX: usize = 4 * FRAME_BYTES;

/// Returns the size of the largest entry that this member can take. It follows the memory limit.
pub(super) type EntryLimit = Arc<dyn Fn() -> usize + Send + Sync>;

pub(super) struct Incoming {
    pub(super) member: u64,
    pub(super) core: u16,
    counts: Arc<cored_metrics::Peer>,
    reader: Reader,
    frames: FrameBuffer,
    entry_limit: EntryLimit,
    /// Why the connection closed.
    end: Option<io::Error>,
}

impl Incoming {
    pub(super) fn new(
        core: u16,
        connection: Connection,
        counts: Arc<cored_metrics::Peer>,
        entry_limit: EntryLimit,
    ) -> io::Result<Incoming> {
        let Connection { tcp, session, .. } = connection;
        let reader = Reader::new(tcp, session)?;
        Ok(Incoming {
            member: counts.member,
            core,
            counts,
            reader,
            frames: FrameBuffer::new(),
            entry_limit,
            end: None,
        })
    }

    /// Ready once a frame has arrived or the connection has closed. Stops reading at the next
    /// complete frame, which applies backpressure to a peer that outpaces this core.
    pub(super) fn poll(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        while self.end.is_none() && !self.frames.has_next() {
            if let Err(error) = self.check_len() {
                self.counts.received_failures.add(1);
                self.end = Some(error);
                break;
            }
            match self.reader.poll_read(cx, self.frames.space()) {
                Poll::Pending => return Poll::Pending,
                Poll::Ready(Ok(0)) => self.end = Some(io::ErrorKind::UnexpectedEof.into()),
                Poll::Ready(Ok(count)) => {
                    self.frames.arrived(count);
                    self.counts.received_bytes.add(count as u64);
                }
                Poll::Ready(Err(error)) => self.end = Some(error),
            }
        }
        Poll::Ready(())
    }

    fn check_len(&self) -> io::Result<()> {
        let len = self.frames.next_len().unwrap_or(0);
        if len <= OTHER_BYTES_MAX || len - OTHER_BYTES_MAX <= (self.entry_limit)() {
            return Ok(());
        }
        let text = format!("a message of {len} bytes does not fit in this member's memory");
        Err(io::Error::new(io::ErrorKind::OutOfMemory, text))
    }

    /// Passes the received messages to `visit`. `own` is this member's hello.
    ///
    /// An error means the connection is finished: either it closed, or the peer sent something
    /// invalid ([`io::ErrorKind::InvalidData`]) or too large ([`io::ErrorKind::OutOfMemory`]).
    pub(super) fn take(&mut self, own: &Hello, visit: impl FnMut(PeerMessage)) -> io::Result<()> {
        if let Err(invalid) = self.take_frames(own, visit) {
            self.counts.received_failures.add(1);
            return Err(io::Error::new(io::ErrorKind::InvalidData, invalid));
        }
        match self.end.take() {
            Some(error) => Err(error),
            None => Ok(()),
        }
    }

    fn take_frames(
        &mut self,
        own: &Hello,
        mut visit: impl FnMut(PeerMessage),
    ) -> Result<(), InvalidInput> {
        while let Some(payload) = self.frames.next()? {
            codec::decode(payload, self.member, own.from, |message| {
                message.check(own.lanes)?;
                visit(message);
                Ok::<_, InvalidInput>(())
            })?;
        }
        Ok(())
    }
}

#[derive(Debug, thiserror::Error)]
enum InvalidInput {
    #[error(transparent)]
    Frame(#[from] CorruptFrame),
    #[error(transparent)]
    Malformed(#[from] DecodeError),
    #[error(transparent)]
    Impossible(#[from] InvalidMessage),
}
