//! A buffered socket with optional TLS, which also implements hyper's I/O traits. The connection's
//! task flushes the output at the end of each poll, so responses that are ready together need one
//! system call and few TLS records.

use std::cell::{Cell, RefCell};
use std::io;
use std::net::TcpStream;
use std::os::fd::{AsFd as _, AsRawFd as _, RawFd};
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Buf, BytesMut};
use cored_net::runtime::Stream;
use cored_net::tcp;
use cored_net::tls::Session;
use hyper::rt::{ReadBufCursor, Write as _};

/// Once this much is buffered, hyper's next write waits for a flush. The rest of a response stays
/// in its body, where a reservation covers it.
pub(super) const BUFFERED_MAX: usize = 32 << 10;

/// Writes of at least this size bypass an empty buffer: copying would cost more than the system
/// call.
const DIRECT_MIN: usize = BUFFERED_MAX;

/// Maximum bytes read per poll of a connection before yielding, so that a client that sends
/// continuously cannot monopolize the core.
const READ_MAX: usize = 64 << 10;

/// Maximum bytes that hyper gets per read. It doubles its buffer whenever a read fills that, and an
/// idle connection would keep it.
const HYPER_READ_MAX: usize = (16 << 10) - 1;

/// The kernel accepts more output only while it has less than this unsent (`TCP_NOTSENT_LOWAT`). A
/// send queue up to this size is not charged.
pub(super) const UNSENT_BYTES_MAX: usize = 16 << 10;

/// The total capacity of the empty output buffers that a core keeps for reuse.
const IDLE_BYTES_MAX: usize = 256 << 10;

/// Smaller output buffers are not trimmed.
const TRIMMED_BYTES_MIN: usize = 4 << 10;

/// Buffers shared by a core's sockets, so that idle connections hold none.
#[derive(Debug)]
pub(super) struct Buffers {
    read: RefCell<Box<[u8]>>,
    idle: RefCell<Vec<Vec<u8>>>,
    /// Their total capacity.
    idle_bytes: Cell<usize>,
}

impl Default for Buffers {
    fn default() -> Self {
        Buffers {
            read: RefCell::new(vec![0; READ_MAX].into()),
            idle: RefCell::default(),
            idle_bytes: Cell::new(0),
        }
    }
}

impl Buffers {
    pub(super) fn take(&self) -> Vec<u8> {
        let buffer = self.idle.borrow_mut().pop().unwrap_or_default();
        self.idle_bytes.update(|bytes| bytes - buffer.capacity());
        buffer
    }

    pub(super) fn give(&self, mut buffer: Vec<u8>) {
        let idle_bytes = self.idle_bytes.get() + buffer.capacity();
        if buffer.capacity() > 0 && idle_bytes <= IDLE_BYTES_MAX {
            buffer.clear();
            self.idle.borrow_mut().push(buffer);
            self.idle_bytes.set(idle_bytes);
        }
    }

    /// Replaces a buffer that has to wait for its client, if most of it is unused or `sent`.
    pub(super) fn trim(&self, buffer: &mut Vec<u8>, sent: &mut usize) {
        if buffer.capacity() > TRIMMED_BYTES_MIN.max(2 * (buffer.len() - *sent)) {
            let rest = buffer[*sent..].to_vec();
            *sent = 0;
            self.give(std::mem::replace(buffer, rest));
        }
    }
}

/// A socket handle. hyper and the connection's task each hold a clone.
pub(super) struct Socket<O> {
    owner: Rc<O>,
    state: Rc<RefCell<State>>,
}

impl<O> Clone for Socket<O> {
    fn clone(&self) -> Self {
        Socket { owner: Rc::clone(&self.owner), state: Rc::clone(&self.state) }
    }
}

struct State {
    stream: Stream,
    session: Option<Box<Session>>,
    /// Decrypted bytes that hyper has not read yet. Without TLS, only a connection's first bytes go
    /// here.
    unread: BytesMut,
    /// Its capacity before hyper has read from it.
    unread_capacity: usize,
    /// Output waiting to be encrypted.
    unsealed: Vec<u8>,
    /// Output ready for the socket, and how much of it has been sent.
    out: Vec<u8>,
    sent: usize,
    /// Bytes received in the current poll.
    read: usize,
    /// The most room that hyper has offered for a read. Its buffer keeps that capacity.
    offered_bytes: usize,
    /// Bytes written since the send queue was last measured.
    unmeasured_bytes: usize,
    /// Whether hyper has flushed since its last write, so that it holds no output.
    is_flushed: bool,
    closed: bool,
}

/// A socket that belongs to no core, with the buffers of the last one; see [`State`].
pub(super) struct SocketParts {
    pub(super) stream: TcpStream,
    /// `None` without TLS.
    pub(super) session: Option<Box<Session>>,
    unread: BytesMut,
    unsealed: Vec<u8>,
    out: Vec<u8>,
}

impl SocketParts {
    pub(super) fn new(stream: TcpStream, session: Option<Box<Session>>) -> SocketParts {
        SocketParts {
            stream,
            session,
            unread: BytesMut::new(),
            unsealed: Vec::new(),
            out: Vec::new(),
        }
    }
}

/// Owns the shared buffers and counts bytes for the metrics.
pub(super) trait Owner {
    fn buffers(&self) -> &Buffers;
    fn received(&self, bytes: usize);
    fn sent(&self, bytes: usize);
}

impl<O: Owner> Socket<O> {
    /// Fails if the socket cannot be registered, or the client has sent invalid TLS records.
    pub(super) fn new(owner: Rc<O>, parts: SocketParts) -> io::Result<Socket<O>> {
        let SocketParts { stream, mut session, mut unread, unsealed, out } = parts;
        if let Some(session) = &mut session {
            // Data may have arrived along with the end of the handshake.
            session.open(&[], &mut unread)?;
            // Its requests are timed from the last read, which must not be another client's.
            owner.received(0);
        }
        let state = State {
            stream: Stream::new(stream)?,
            session,
            unread_capacity: unread.capacity(),
            unread,
            unsealed,
            out,
            sent: 0,
            read: 0,
            offered_bytes: 0,
            unmeasured_bytes: 0,
            is_flushed: true,
            closed: false,
        };
        Ok(Socket { owner, state: Rc::new(RefCell::new(state)) })
    }

    /// Undoes [`Socket::new`]. There must be no clone.
    pub(super) fn into_parts(self) -> io::Result<SocketParts> {
        let mut state = Rc::into_inner(self.state).expect("there is no clone").into_inner();
        state.out.drain(..state.sent);
        let State { stream, session, unread, unsealed, out, .. } = state;
        Ok(SocketParts { stream: stream.into_socket()?, session, unread, unsealed, out })
    }

    pub(super) fn fd(&self) -> RawFd {
        self.state.borrow().stream.as_fd().as_raw_fd()
    }

    /// Peeks at whether the client's first bytes are `start`. They stay in `unread` for hyper.
    pub(super) fn poll_begins_with(
        &self,
        cx: &mut Context<'_>,
        start: &[u8],
    ) -> Poll<io::Result<bool>> {
        let mut state = self.state.borrow_mut();
        loop {
            let have = state.unread.len().min(start.len());
            if state.unread[..have] != start[..have] {
                return Poll::Ready(Ok(false));
            }
            if have == start.len() {
                return Poll::Ready(Ok(true));
            }
            // Read no more than needed, so that hyper can read the rest without a copy through
            // `unread`.
            if !ready!(state.poll_receive(cx, &*self.owner, start.len() - have))? {
                return Poll::Ready(Err(io::ErrorKind::UnexpectedEof.into()));
            }
        }
    }

    /// Whether the send queue may have grown enough to be measured again.
    #[inline]
    pub(super) fn has_sent_much(&self) -> bool {
        self.state.borrow().unmeasured_bytes > UNSENT_BYTES_MAX
    }

    /// The output that the kernel holds, or 0 if that is little or unknown.
    pub(super) fn measure_send_queue(&self) -> usize {
        let mut state = self.state.borrow_mut();
        state.unmeasured_bytes = 0;
        let bytes = tcp::unacknowledged_bytes(&state.stream).unwrap_or(0);
        if bytes > UNSENT_BYTES_MAX { bytes } else { 0 }
    }

    /// Makes the kernel discard the unsent output when the socket is dropped.
    pub(super) fn abort(&self) {
        let state = self.state.borrow();
        // If this fails, the kernel frees it later.
        let _ = socket2::SockRef::from(&state.stream).set_linger(Some(Duration::ZERO));
    }

    /// Resets the [`READ_MAX`] budget. Call at the start of each poll of the connection.
    pub(super) fn reset_read_budget(&self) {
        self.state.borrow_mut().read = 0;
    }

    pub(super) fn poll_send(&self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.state.borrow_mut().poll_send(cx, &*self.owner)
    }

    /// Sends the output only if its buffer is full, so that small messages share a write.
    pub(super) fn poll_room(&self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.state.borrow_mut().poll_room(cx, &*self.owner)
    }

    /// Whether hyper has written all its output to this socket.
    pub(super) fn is_flushed(&self) -> bool {
        self.state.borrow().is_flushed
    }

    /// Receives bytes into `into`. Returns false at EOF.
    pub(super) fn poll_receive(
        &self,
        cx: &mut Context<'_>,
        into: &mut BytesMut,
    ) -> Poll<io::Result<bool>> {
        let state = &mut *self.state.borrow_mut();
        if state.unread.is_empty() && !ready!(state.poll_receive(cx, &*self.owner, READ_MAX))? {
            return Poll::Ready(Ok(false));
        }
        into.unsplit(std::mem::take(&mut state.unread));
        Poll::Ready(Ok(true))
    }

    /// Receives bytes and passes them to `take`. Returns `None` at EOF.
    pub(super) fn poll_read_with<T>(
        &self,
        cx: &mut Context<'_>,
        take: impl FnOnce(&[u8]) -> T,
    ) -> Poll<io::Result<Option<T>>> {
        let state = &mut *self.state.borrow_mut();
        if state.unread.is_empty() && state.session.is_none() {
            let mut buffer = self.owner.buffers().read.borrow_mut();
            let count = ready!(state.poll_socket(cx, &*self.owner, &mut buffer))?;
            if count == 0 {
                return Poll::Ready(Ok(None));
            }
            return Poll::Ready(Ok(Some(take(&buffer[..count]))));
        }
        if state.unread.is_empty() && !ready!(state.poll_receive(cx, &*self.owner, READ_MAX))? {
            return Poll::Ready(Ok(None));
        }
        // Idle connections hold no buffer.
        Poll::Ready(Ok(Some(take(&std::mem::take(&mut state.unread)))))
    }

    pub(super) fn add_output(&self, output: &mut Vec<u8>) {
        let mut state = self.state.borrow_mut();
        let gathering = state.output_buffer(self.owner.buffers());
        if gathering.is_empty() {
            std::mem::swap(gathering, output);
        } else {
            gathering.append(output);
        }
    }

    /// Flushes and closes the connection. If `discards` is set, it then reads and drops input until
    /// the client closes its side too.
    pub(super) fn poll_close(&self, discards: bool, cx: &mut Context<'_>) -> Poll<()> {
        if ready!(Pin::new(&mut self.clone()).poll_shutdown(cx)).is_err() || !discards {
            return Poll::Ready(());
        }
        self.reset_read_budget();
        let mut state = self.state.borrow_mut();
        let mut buffer = self.owner.buffers().read.borrow_mut();
        while ready!(state.poll_socket(cx, &*self.owner, &mut buffer)).is_ok_and(|count| count > 0)
        {
        }
        Poll::Ready(())
    }

    /// Buffers whatever `write` appends, without limit. The caller must await [`Socket::poll_send`]
    /// between calls.
    pub(super) fn push(&self, write: impl FnOnce(&mut Vec<u8>)) {
        write(self.state.borrow_mut().output_buffer(self.owner.buffers()));
    }

    /// The capacity of all buffers, including hyper's.
    #[inline]
    pub(super) fn buffer_bytes(&self) -> usize {
        let state = self.state.borrow();
        state.input_bytes() + state.unsealed.capacity() + state.out.capacity()
    }

    pub(super) fn output_bytes(&self) -> usize {
        self.state.borrow().buffered_bytes()
    }
}

impl State {
    fn poll_room(&mut self, cx: &mut Context<'_>, owner: &impl Owner) -> Poll<io::Result<()>> {
        if self.buffered_bytes() < BUFFERED_MAX {
            return Poll::Ready(Ok(()));
        }
        self.poll_send(cx, owner)
    }

    fn poll_send(&mut self, cx: &mut Context<'_>, owner: &impl Owner) -> Poll<io::Result<()>> {
        loop {
            while self.sent < self.out.len() {
                let Poll::Ready(count) = self.stream.poll_write(cx, &self.out[self.sent..])? else {
                    owner.buffers().trim(&mut self.out, &mut self.sent);
                    owner.buffers().trim(&mut self.unsealed, &mut 0);
                    return Poll::Pending;
                };
                owner.sent(count);
                self.sent += count;
                self.unmeasured_bytes += count;
            }
            if self.sent > 0 {
                self.sent = 0;
                owner.buffers().give(std::mem::take(&mut self.out));
            }
            match &mut self.session {
                Some(session) if !self.unsealed.is_empty() => {
                    self.out = owner.buffers().take();
                    session.seal(&self.unsealed, &mut self.out)?;
                    owner.buffers().give(std::mem::take(&mut self.unsealed));
                }
                _ => return Poll::Ready(Ok(())),
            }
        }
    }

    /// Receives bytes into `unread`, up to `limit` without TLS. Returns false at EOF.
    fn poll_receive(
        &mut self,
        cx: &mut Context<'_>,
        owner: &impl Owner,
        limit: usize,
    ) -> Poll<io::Result<bool>> {
        let mut buffer = owner.buffers().read.borrow_mut();
        loop {
            let Some(session) = &self.session else {
                let count = ready!(self.poll_socket(cx, owner, &mut buffer[..limit]))?;
                self.unread.extend_from_slice(&buffer[..count]);
                self.unread_capacity = self.unread.capacity();
                return Poll::Ready(Ok(count > 0));
            };
            if session.has_peer_closed() {
                return Poll::Ready(Ok(false));
            }
            let count = ready!(self.poll_socket(cx, owner, &mut buffer))?;
            let session = self.session.as_mut().expect("just seen");
            session.open(&buffer[..count], &mut self.unread)?;
            self.unread_capacity = self.unread.capacity();
            if count == 0 || !self.unread.is_empty() {
                return Poll::Ready(Ok(count > 0));
            }
        }
    }

    /// Reads from the socket into `buffer`, yielding after [`READ_MAX`] bytes per poll.
    fn poll_socket(
        &mut self,
        cx: &mut Context<'_>,
        owner: &impl Owner,
        buffer: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        if self.read >= READ_MAX {
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        let limit = buffer.len().min(READ_MAX - self.read);
        let count = ready!(self.stream.poll_read(cx, &mut buffer[..limit]))?;
        owner.received(count);
        self.read += count;
        Poll::Ready(Ok(count))
    }

    fn output_buffer(&mut self, buffers: &Buffers) -> &mut Vec<u8> {
        let gathering = match self.session {
            Some(_) => &mut self.unsealed,
            None => &mut self.out,
        };
        if gathering.capacity() == 0 {
            *gathering = buffers.take();
        }
        gathering
    }

    #[inline]
    fn input_bytes(&self) -> usize {
        let unread_bytes = if self.unread.is_empty() { 0 } else { self.unread_capacity };
        let tls_bytes = self.session.as_ref().map_or(0, |session| session.buffer_bytes());
        // hyper's buffer is up to twice the room in it, and a call copies its headers.
        unread_bytes + tls_bytes + 3 * self.offered_bytes
    }

    fn buffered_bytes(&self) -> usize {
        self.unsealed.len() + self.out.len() - self.sent
    }
}

impl<O: Owner> hyper::rt::Read for Socket<O> {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        mut into: ReadBufCursor<'_>,
    ) -> Poll<io::Result<()>> {
        let state = &mut *self.state.borrow_mut();
        state.offered_bytes = state.offered_bytes.max(into.remaining());
        if state.unread.is_empty() && state.session.is_none() {
            let mut buffer = self.owner.buffers().read.borrow_mut();
            let limit = HYPER_READ_MAX.min(into.remaining());
            let count = ready!(state.poll_socket(cx, &*self.owner, &mut buffer[..limit]))?;
            into.put_slice(&buffer[..count]);
            return Poll::Ready(Ok(()));
        }
        if state.unread.is_empty() {
            ready!(state.poll_receive(cx, &*self.owner, READ_MAX))?;
        }
        let count = state.unread.len().min(HYPER_READ_MAX).min(into.remaining());
        into.put_slice(&state.unread[..count]);
        state.unread.advance(count);
        if state.unread.is_empty() {
            // Idle connections hold no buffer.
            state.unread = BytesMut::new();
        }
        Poll::Ready(Ok(()))
    }
}

impl<O: Owner> hyper::rt::Write for Socket<O> {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let mut state = self.state.borrow_mut();
        let state = &mut *state;
        state.is_flushed = false;
        ready!(state.poll_room(cx, &*self.owner))?;
        if state.out.is_empty() && bytes.len() >= DIRECT_MIN && state.session.is_none() {
            let count = ready!(state.stream.poll_write(cx, bytes))?;
            self.owner.sent(count);
            state.unmeasured_bytes += count;
            return Poll::Ready(Ok(count));
        }
        let count = bytes.len().min(BUFFERED_MAX - state.buffered_bytes());
        state.output_buffer(self.owner.buffers()).extend_from_slice(&bytes[..count]);
        Poll::Ready(Ok(count))
    }

    /// Always ready: the connection's task flushes after each poll of hyper.
    fn poll_flush(self: Pin<&mut Self>, _cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.state.borrow_mut().is_flushed = true;
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut state = self.state.borrow_mut();
        ready!(state.poll_send(cx, &*self.owner))?;
        let state = &mut *state;
        if !state.closed {
            if let Some(session) = &mut state.session {
                // `close` is idempotent, so this may run again if the send below is pending.
                session.close(&mut state.out);
                ready!(state.poll_send(cx, &*self.owner))?;
            }
            state.closed = true;
            return state.stream.poll_close(cx);
        }
        Poll::Ready(Ok(()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_few_unsent_bytes_do_not_keep_a_large_buffer() {
        let buffers = Buffers::default();
        let mut buffer = vec![7; 200_000];
        let mut sent = 50_000;
        buffers.trim(&mut buffer, &mut sent);
        assert_eq!((buffer.len(), sent), (200_000, 50_000), "most of it is needed");
        sent = 199_990;
        buffers.trim(&mut buffer, &mut sent);
        assert_eq!((buffer.capacity(), &buffer[sent..]), (10, &[7; 10][..]));
        assert_eq!(buffers.take().capacity(), 200_000);
    }
}
