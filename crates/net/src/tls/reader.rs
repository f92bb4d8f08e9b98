//! Reads from a peer connection on a core's executor, with or without TLS.

use std::io;
use std::net::TcpStream;
use std::task::{Context, Poll, ready};

use bytes::{Buf as _, BytesMut};

use super::session::Session;
use crate::runtime::Stream;

/// Maximum number of encrypted bytes per read.
const RECEIVED_BYTES: usize = 64 << 10;

/// A socket that a core reads from, decrypting if TLS is in use.
pub struct Reader {
    socket: Stream,
    tls: Option<Decryption>,
}

struct Decryption {
    session: Box<Session>,
    received: Box<[u8]>,
    /// Decrypted bytes not yet read.
    plain: BytesMut,
}

impl Reader {
    /// Wraps a connection whose TLS handshake, if any, has finished. Fails if the socket cannot be
    /// registered, or on a TLS protocol violation.
    pub fn new(socket: TcpStream, session: Option<Box<Session>>) -> io::Result<Reader> {
        let decryption = |mut session: Box<Session>| {
            let mut plain = BytesMut::new();
            session.open(&[], &mut plain)?;
            Ok::<_, io::Error>(Decryption {
                session,
                received: vec![0; RECEIVED_BYTES].into(),
                plain,
            })
        };
        let tls = session.map(decryption).transpose()?;
        Ok(Reader { socket: Stream::new(socket)?, tls })
    }

    /// Reads the available bytes into `buffer`. 0 means that the connection has closed.
    pub fn poll_read(
        &mut self,
        cx: &mut Context<'_>,
        buffer: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        let Some(Decryption { session, received, plain }) = &mut self.tls else {
            return self.socket.poll_read(cx, buffer);
        };
        while plain.is_empty() && !session.has_peer_closed() {
            match ready!(self.socket.poll_read(cx, received))? {
                0 => break,
                count => session.open(&received[..count], plain)?,
            }
        }
        let count = plain.len().min(buffer.len());
        plain.copy_to_slice(&mut buffer[..count]);
        Poll::Ready(Ok(count))
    }
}
