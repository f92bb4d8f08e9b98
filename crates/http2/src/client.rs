//! A single-threaded gRPC client that multiplexes calls over one tokio socket.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::fmt;
use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::rc::{Rc, Weak};
use std::task::{Context, Poll, Waker, ready};
use std::time::{Duration, Instant};

use bytes::{BufMut as _, Bytes, BytesMut};
use percent_encoding::percent_decode;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::{Connection, End, Head, Inbox, PeerLimits, Reason, RequestHead, StreamReset};

const READ_BYTES: usize = 64 << 10;

/// Reading pauses while more than this many bytes are waiting to be sent.
const UNSENT_BYTES_MAX: usize = 4 << 20;

/// Length of a gRPC message prefix: the compression flag and the message length.
pub const PREFIX_BYTES: usize = 5;

/// Why a call failed. After any error other than [`Error::Status`], the server may or may not have
/// executed it.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    #[error("{message} (code {code})")]
    Status { code: u32, message: String },
    /// The response has this HTTP status, and no gRPC status.
    #[error("HTTP status {0}")]
    Http(u16),
    /// The server reset this call's stream. [`Reason::REFUSED_STREAM`] means the call never
    /// started.
    #[error("the server has reset the call: {0}")]
    Reset(Reason),
    #[error("the connection broke: {0}")]
    Lost(String),
    #[error("not a gRPC response: {0}")]
    NotGrpc(String),
    #[error("the server sent a message of {len} bytes; at most {max} are accepted")]
    TooLarge { len: usize, max: usize },
}

/// A handle to an open connection. The connection closes once all clones and calls are dropped.
#[derive(Clone)]
pub struct Channel(Rc<Handle>);

/// A [`Channel`] that does not keep its connection open.
#[derive(Clone)]
pub struct WeakChannel(Weak<Handle>);

impl WeakChannel {
    pub fn upgrade(&self) -> Option<Channel> {
        self.0.upgrade().map(Channel)
    }
}

/// Closes the connection on drop.
struct Handle(Rc<Shared>);

impl Drop for Handle {
    fn drop(&mut self) {
        self.0.close("all handles were dropped");
    }
}

struct Shared {
    connection: RefCell<Connection<Bytes>>,
    /// Wakes the driver task when there is output.
    sender: Cell<Option<Waker>>,
    lost: RefCell<Option<String>>,
    has_goaway: Cell<bool>,
    last_received: Cell<Instant>,
    bytes_max: usize,
}

impl fmt::Debug for Channel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Channel")
    }
}

impl Channel {
    /// Starts a connection on `socket`. The returned future drives all calls and completes when the
    /// connection is lost. `window_bytes` is the per-call flow-control window, and `bytes_max` the
    /// largest message accepted.
    pub fn new<S>(
        socket: S,
        window_bytes: u32,
        bytes_max: usize,
    ) -> (Channel, impl Future<Output = ()>)
    where
        S: AsyncRead + AsyncWrite + Unpin,
    {
        let connection = Connection::client(PeerLimits {
            streams_max: 0,
            head_bytes_max: 64 << 10,
            first_stream_bytes_max: window_bytes,
            stream_bytes_max: window_bytes,
            // Calls that are not being read must never block the others.
            connection_bytes_max: (1 << 31) - 1,
            ping_interval_min: Duration::ZERO,
        });
        let shared = Rc::new(Shared {
            connection: RefCell::new(connection),
            sender: Cell::default(),
            lost: RefCell::default(),
            has_goaway: Cell::new(false),
            last_received: Cell::new(Instant::now()),
            bytes_max,
        });
        let task_shared = Rc::clone(&shared);
        let task = async move {
            let mut driver = Driver { socket, shared: task_shared, out: Vec::new(), sent: 0 };
            let mut buffer = vec![0; READ_BYTES];
            let mut inbox = Inbox::default();
            let why = poll_fn(|cx| driver.poll(cx, &mut buffer, &mut inbox)).await;
            driver.shared.lost.replace(Some(why));
            driver.shared.connection.borrow_mut().lose();
        };
        (Channel(Rc::new(Handle(shared))), task)
    }

    /// Starts a call and sends its first messages, waiting while the server's stream limit is
    /// reached. Reuse the same `head` for identical calls so that its encoding is cached.
    ///
    /// Fails if the connection is lost or the server is shutting it down.
    pub async fn start<'a>(
        &self,
        head: impl Into<RequestHead<'a>>,
        messages: Bytes,
        is_last: bool,
    ) -> Result<Call, Error> {
        let head = head.into();
        let mut chunk = (!messages.is_empty()).then_some(messages);
        let mut end = if is_last { End::Last } else { End::Open };
        let opened =
            poll_fn(|cx| self.with(|it| it.poll_open(cx, head, &mut chunk, &mut end))).await;
        let stream = opened.map_err(|gone| self.error(gone))?;
        Ok(Call {
            client: self.clone(),
            stream,
            unsent: VecDeque::new(),
            incoming: Incoming::Head,
            head: None,
            received: Messages::new(self.shared().bytes_max),
        })
    }

    /// Sends a ping. Any incoming data counts as the reply; see [`Channel::last_received`].
    pub fn ping(&self) {
        self.with(Connection::ping);
    }

    /// Whether the connection is neither lost nor being shut down.
    pub fn accepts_calls(&self) -> bool {
        !self.shared().connection.borrow().is_draining()
    }

    pub fn open_calls(&self) -> usize {
        self.shared().connection.borrow().open_streams()
    }

    pub fn last_received(&self) -> Instant {
        self.shared().last_received.get()
    }

    /// Closes the connection and fails all its calls.
    pub fn close(&self, why: &str) {
        self.shared().close(why);
    }

    /// Returns a weak handle, for tasks that should not outlive the connection.
    pub fn downgrade(&self) -> WeakChannel {
        WeakChannel(Rc::downgrade(&self.0))
    }

    fn shared(&self) -> &Shared {
        &self.0.0
    }

    fn with<T>(&self, work: impl FnOnce(&mut Connection<Bytes>) -> T) -> T {
        let mut connection = self.shared().connection.borrow_mut();
        let done = work(&mut connection);
        if !connection.output().is_empty() {
            self.shared().wake_sender();
        }
        done
    }

    fn error(&self, StreamReset(reason): StreamReset) -> Error {
        // The close that follows a GOAWAY does not make the outcome of these calls unknown.
        let is_unprocessed = reason == Reason::REFUSED_STREAM && self.shared().has_goaway.get();
        match &*self.shared().lost.borrow() {
            Some(why) if !is_unprocessed => Error::Lost(why.clone()),
            _ => Error::Reset(reason),
        }
    }
}

impl Shared {
    fn close(&self, why: &str) {
        self.lost.borrow_mut().get_or_insert_with(|| why.to_owned());
        self.connection.borrow_mut().lose();
        self.wake_sender();
    }

    fn wake_sender(&self) {
        if let Some(sender) = self.sender.take() {
            sender.wake();
        }
    }
}

/// Moves bytes between the socket and the connection.
struct Driver<S> {
    socket: S,
    shared: Rc<Shared>,
    out: Vec<u8>,
    sent: usize,
}

impl<S: AsyncRead + AsyncWrite + Unpin> Driver<S> {
    /// Completes with the reason once the connection is lost.
    fn poll(&mut self, cx: &mut Context<'_>, buffer: &mut [u8], inbox: &mut Inbox) -> Poll<String> {
        let text = |error: io::Error| error.to_string();
        // Register the waker first: handling input can produce output immediately.
        self.shared.sender.set(Some(cx.waker().clone()));
        loop {
            if let Some(why) = &*self.shared.lost.borrow() {
                return Poll::Ready(why.clone());
            }
            match self.poll_send(cx) {
                Poll::Ready(Err(error)) => return Poll::Ready(text(error)),
                // Backpressure: stop reading from a server that does not read our output.
                Poll::Pending if self.unsent_bytes() > UNSENT_BYTES_MAX => return Poll::Pending,
                _ => {}
            }
            let mut read = ReadBuf::new(buffer);
            match ready!(Pin::new(&mut self.socket).poll_read(cx, &mut read)) {
                Err(error) => return Poll::Ready(text(error)),
                Ok(()) if read.filled().is_empty() => {
                    return Poll::Ready("closed by the server".to_owned());
                }
                Ok(()) => {}
            }
            let now = Instant::now();
            self.shared.last_received.set(now);
            let mut connection = self.shared.connection.borrow_mut();
            if let Err(error) = connection.receive(now, read.filled(), inbox) {
                return Poll::Ready(error.to_string());
            }
            self.shared.has_goaway.set(connection.is_draining());
        }
    }

    fn unsent_bytes(&self) -> usize {
        self.out.len() - self.sent + self.shared.connection.borrow_mut().output().len()
    }

    fn poll_send(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        loop {
            while self.sent < self.out.len() {
                let socket = Pin::new(&mut self.socket);
                let count = ready!(socket.poll_write(cx, &self.out[self.sent..]))?;
                if count == 0 {
                    return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
                }
                self.sent += count;
            }
            self.out.clear();
            self.sent = 0;
            let mut connection = self.shared.connection.borrow_mut();
            connection.progress();
            if connection.output().is_empty() {
                // TLS may have buffered data.
                return Pin::new(&mut self.socket).poll_flush(cx);
            }
            std::mem::swap(connection.output(), &mut self.out);
        }
    }
}

/// A bidirectional gRPC call. Dropping it cancels the call.
pub struct Call {
    client: Channel,
    stream: u32,
    /// Queued messages, each with its end-of-stream flag.
    unsent: VecDeque<(Bytes, bool)>,
    incoming: Incoming,
    head: Option<Rc<Head>>,
    received: Messages,
}

/// What the call expects next from the server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Incoming {
    Head,
    Body,
    Nothing,
}

impl fmt::Debug for Call {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Call").field("stream", &self.stream).finish_non_exhaustive()
    }
}

impl Call {
    /// Sends length-prefixed messages. Anything that flow control holds back is sent while
    /// [`Call::next`] is polled.
    pub fn send(&mut self, messages: Bytes, is_last: bool) {
        self.unsent.push_back((messages, is_last));
        // No waker is needed: `next` retries the send.
        self.poll_send(&mut Context::from_waker(Waker::noop()));
    }

    /// Ready once flow control has let all messages pass, or the stream was reset.
    pub fn poll_flushed(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        self.poll_send(cx);
        if self.unsent.is_empty() {
            self.client.with(|it| it.poll_sent(self.stream, cx)).map(drop)
        } else {
            Poll::Pending
        }
    }

    /// The response's headers, once [`Call::next`] has received them.
    pub fn head(&self) -> Option<&Head> {
        self.head.as_deref()
    }

    pub fn accept(&mut self, bytes_max: usize) {
        self.received.bytes_max = bytes_max;
    }

    fn poll_send(&mut self, cx: &mut Context<'_>) {
        while !self.unsent.is_empty()
            && self.client.with(|it| it.poll_sent(self.stream, cx)).is_ready()
            && let Some((messages, is_last)) = self.unsent.pop_front()
        {
            let end = if is_last { End::Last } else { End::Open };
            self.client.with(|it| it.send(self.stream, Some(messages), end));
        }
    }

    /// Returns the next message, or `None` once the call has completed successfully. Cancel safe.
    pub async fn next(&mut self) -> Result<Option<Bytes>, Error> {
        poll_fn(|cx| self.poll_next(cx)).await
    }

    /// Returns a message that is already buffered, without waiting.
    pub fn arrived(&mut self) -> Result<Option<Bytes>, Error> {
        self.received.take()
    }

    /// Like [`Call::next`], but returns the bytes as they arrive, with the messages' prefixes. A call
    /// must use only one of the two.
    pub async fn next_chunk(&mut self) -> Result<Option<Bytes>, Error> {
        poll_fn(|cx| {
            self.poll_send(cx);
            self.poll_chunk(cx)
        })
        .await
    }

    fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<Bytes>, Error>> {
        self.poll_send(cx);
        loop {
            if let Some(message) = self.received.take()? {
                return Poll::Ready(Ok(Some(message)));
            }
            match ready!(self.poll_chunk(cx))? {
                Some(chunk) => self.received.push(chunk),
                None => return Poll::Ready(Ok(None)),
            }
        }
    }

    /// Waits for the response's headers, unless they have arrived. Cancel safe.
    pub async fn receive_head(&mut self) -> Result<(), Error> {
        poll_fn(|cx| {
            self.poll_send(cx);
            self.poll_head(cx)
        })
        .await
    }

    fn poll_head(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Error>> {
        if self.incoming != Incoming::Head {
            return Poll::Ready(Ok(()));
        }
        let head = ready!(self.client.with(|it| it.poll_response(self.stream, cx)));
        let head = self.head.insert(head.map_err(|gone| self.client.error(gone))?);
        // A response without a message can have its status in the headers.
        if head.get("grpc-status").is_some() {
            self.incoming = Incoming::Nothing;
            return Poll::Ready(check_status(Some(head)));
        }
        self.incoming = Incoming::Body;
        Poll::Ready(check_head(head))
    }

    fn poll_chunk(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<Bytes>, Error>> {
        loop {
            match self.incoming {
                Incoming::Head => ready!(self.poll_head(cx))?,
                Incoming::Body => {
                    let data = ready!(self.client.with(|it| it.poll_data(self.stream, cx)));
                    match data.map_err(|gone| self.client.error(gone))? {
                        Some(data) => return Poll::Ready(Ok(Some(data))),
                        None => {
                            self.incoming = Incoming::Nothing;
                            let trailers = self.client.with(|it| it.take_trailers(self.stream));
                            check_status(trailers.as_deref())?;
                            self.received.finish()?;
                        }
                    }
                }
                Incoming::Nothing => return Poll::Ready(Ok(None)),
            }
        }
    }

    /// Returns the single message of a unary response.
    pub async fn only(&mut self) -> Result<Bytes, Error> {
        let message = self.next().await?;
        // The status follows the message.
        while self.next().await?.is_some() {}
        message.ok_or_else(|| Error::NotGrpc("missing message".to_owned()))
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        self.client.with(|it| it.release(self.stream));
    }
}

/// Builds the request headers for the method `path`. Reuse them for every call to that method.
pub fn head(authority: &str, path: &str, user_agent: &str) -> Head {
    Head::repeated()
        .with(":method", "POST")
        .with(":scheme", "http")
        .with(":path", path)
        .with(":authority", authority)
        .with("content-type", "application/grpc")
        .with("te", "trailers")
        .with("user-agent", user_agent)
}

pub fn put_prefix(out: &mut BytesMut, len: usize) {
    out.put_u8(0);
    out.put_u32(u32::try_from(len).expect("a request is far below 4 GiB"));
}

/// Checks headers that have no gRPC status.
fn check_head(head: &Head) -> Result<(), Error> {
    let status = String::from_utf8_lossy(head.get(":status").unwrap_or_default());
    let is_grpc = head.get("content-type").is_some_and(|it| it.starts_with(b"application/grpc"));
    match status.parse() {
        Ok(200) if is_grpc => Ok(()),
        Ok(200) => Err(Error::NotGrpc("it has another content type".to_owned())),
        Ok(status) => Err(Error::Http(status)),
        Err(_) => Err(Error::NotGrpc(format!("HTTP status {status:?}"))),
    }
}

fn check_status(trailers: Option<&Head>) -> Result<(), Error> {
    let decoded = |value| percent_decode(value).decode_utf8_lossy().into_owned();
    let text = |name: &str| trailers?.get(name).map(decoded);
    match text("grpc-status").as_deref() {
        Some("0") => Ok(()),
        Some(code) => {
            let code = code.parse().unwrap_or(2);
            Err(Error::Status { code, message: text("grpc-message").unwrap_or_default() })
        }
        // A proxy has lost its server during the response.
        None => Err(Error::Lost("the response ends without a status".to_owned())),
    }
}

/// Splits received bytes into messages. A message that arrives in one chunk is not copied. Any other
/// gets an allocation of exactly its size, which is what a caller that accepts it has reserved.
#[derive(Debug)]
pub struct Messages {
    /// What is left of the last chunk.
    pending: Bytes,
    /// The beginning of a message that spans chunks, with its prefix.
    partial: Vec<u8>,
    bytes_max: usize,
}

impl Messages {
    pub fn new(bytes_max: usize) -> Messages {
        Messages { pending: Bytes::new(), partial: Vec::new(), bytes_max }
    }

    /// Adds a chunk.
    ///
    /// # Panics
    ///
    /// Unless [`Messages::take`] has returned `None` since the last one.
    pub fn push(&mut self, chunk: Bytes) {
        assert!(self.pending.is_empty(), "the last chunk was consumed");
        self.pending = chunk;
    }

    /// Returns the next complete message, if any. Fails if it is compressed or too large.
    pub fn take(&mut self) -> Result<Option<Bytes>, Error> {
        if self.partial.is_empty()
            && let Some(len) = self.framed_len(&self.pending)?
            && len <= self.pending.len()
        {
            return Ok(Some(self.pending.split_to(len).split_off(PREFIX_BYTES)));
        }
        self.fill(PREFIX_BYTES);
        let Some(len) = self.framed_len(&self.partial)? else { return Ok(None) };
        self.partial.reserve_exact(len - self.partial.len());
        self.fill(len);
        if self.partial.len() != len {
            return Ok(None);
        }
        let frame = Bytes::from(std::mem::take(&mut self.partial));
        Ok(Some(frame.slice(PREFIX_BYTES..)))
    }

    /// The size of the message at the start of `bytes` with its prefix, if that is complete.
    fn framed_len(&self, bytes: &[u8]) -> Result<Option<usize>, Error> {
        let Some(&[flag, a, b, c, d]) = bytes.first_chunk() else { return Ok(None) };
        let len = u32::from_be_bytes([a, b, c, d]) as usize;
        if flag != 0 {
            return Err(Error::NotGrpc("unexpected compressed message".to_owned()));
        }
        if len > self.bytes_max {
            return Err(Error::TooLarge { len, max: self.bytes_max });
        }
        Ok(Some(PREFIX_BYTES + len))
    }

    /// Moves pending bytes to the partial message until it has `len`.
    fn fill(&mut self, len: usize) {
        let missing = len.saturating_sub(self.partial.len()).min(self.pending.len());
        self.partial.extend_from_slice(&self.pending.split_to(missing));
    }

    fn finish(&self) -> Result<(), Error> {
        if self.pending.is_empty() && self.partial.is_empty() {
            Ok(())
        } else {
            Err(Error::NotGrpc("truncated message".to_owned()))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A stream that nobody reads must not keep more than the message that it was allowed.
    #[test]
    fn a_message_owns_exactly_its_bytes_however_it_is_split() {
        let mut sent = BytesMut::new();
        let lens = [70_000, 0, 3, 40_000];
        for len in lens {
            put_prefix(&mut sent, len);
            sent.put_bytes(len as u8, len);
        }
        for chunk_len in [1, 4, 5, 7, 16_384] {
            let (mut messages, mut received) = (Messages::new(70_000), Vec::new());
            for chunk in sent.chunks(chunk_len) {
                messages.push(Bytes::copy_from_slice(chunk));
                while let Some(message) = messages.take().expect("valid") {
                    received.push(message.to_vec());
                    if message.len() > chunk_len {
                        let owned = message.try_into_mut().expect("the only reference");
                        assert_eq!(owned.capacity(), owned.len());
                    }
                }
            }
            assert_eq!(received, lens.map(|len| vec![len as u8; len]));
            assert!(messages.finish().is_ok());
        }
    }
}
