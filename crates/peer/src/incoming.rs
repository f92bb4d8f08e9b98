//! The receiving side of a connection from a peer's core to a local core.

use std::io;
use std::sync::Arc;
use std::task::{Context, Poll};

use cored_engine::codec;
use cored_engine::{InvalidMessage, PeerMessage};
use cored_handshake::Hello;
use cored_net::tls::Reader;
use cored_store::redo::DecodeError;

use super::frame::{CorruptFrame, FrameBuffer};
use super::socket::Connection;

pub(super) struct Incoming {
    pub(super) member: u64,
    pub(super) core: u16,
    counts: Arc<cored_metrics::Peer>,
    reader: Reader,
    frames: FrameBuffer,
    /// Why the connection closed.
    end: Option<io::Error>,
}

impl Incoming {
    pub(super) fn new(
        core: u16,
        connection: Connection,
        counts: Arc<cored_metrics::Peer>,
    ) -> io::Result<Incoming> {
        let Connection { tcp, session, .. } = connection;
        let reader = Reader::new(tcp, session)?;
        Ok(Incoming {
            member: counts.member,
            core,
            counts,
            reader,
            frames: FrameBuffer::new(),
            end: None,
        })
    }

    /// Ready once a frame has arrived or the connection has closed. Stops reading at the next
    /// complete frame, which applies backpressure to a peer that outpaces this core.
    pub(super) fn poll(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        while self.end.is_none() && !self.frames.has_next() {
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

    /// Passes the received messages to `visit`. `own` is this member's hello.
    ///
    /// An error means the connection is finished: either it closed, or the peer sent something
    /// invalid ([`io::ErrorKind::InvalidData`]).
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
