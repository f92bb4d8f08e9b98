//! The calls on a single connection to a member. It knows nothing about message types or other endpoints.
//!
//! Every response is checked against the client's [`ClusterPin`], because a proxy can send each call
//! to another server. A cored states its identity in the metadata, and etcd its cluster ID in the
//! header of each message.

use std::fmt;
use std::rc::Rc;
use std::task::{Context, Poll};

use bytes::{Bytes, BytesMut};
use cored_http2::Head;
use cored_http2::client::{self, Call, PREFIX_BYTES, put_prefix};
use cored_proto::call::CLUSTER_METADATA;
use cored_proto::etcdserverpb::ResponseHeader;
use prost::Message;
use tokio::task::JoinHandle;

use super::fields::{Fields, Piece};
use super::transport::{Dialer, REFUSED_STREAM, SENDS_MAX, Transport, call_error};
use super::{ClusterIdentity, ClusterPin, Error, RANGE_STREAM};

/// The metadata with which an administrator asks a standby itself, instead of its source.
pub(crate) const ASKS_STANDBY: (&str, &str) = ("cored-local", "true");

/// A call that sends more than this before its response begins is not sent again. The first message
/// does not count towards the bytes.
const RESENT_MESSAGES_MAX: usize = 64;
const RESENT_BYTES_MAX: usize = 64 << 10;

/// An open connection. When it closes, all its calls fail.
#[derive(Clone)]
pub struct Connection {
    transport: Rc<Transport>,
    pin: ClusterPin,
    /// Whether the server states its identity in the metadata of its responses.
    pub(crate) states_identity: bool,
    /// Whether the cluster ID in the header of each message is checked instead.
    pub(crate) checks_headers: bool,
}

impl Connection {
    pub(crate) async fn open(dialer: Dialer, pin: &ClusterPin) -> Result<Connection, Error> {
        Ok(Connection {
            transport: Rc::new(Transport::open(dialer).await?),
            pin: pin.clone(),
            states_identity: false,
            checks_headers: false,
        })
    }

    pub(crate) fn has(&self, stream: &Stream) -> bool {
        Rc::ptr_eq(&self.transport, &stream.transport)
    }

    pub(crate) fn accepts_calls(&self) -> bool {
        self.transport.accepts_calls()
    }

    pub async fn start(&self, path: &str, token: Option<&str>) -> Result<Stream, Error> {
        // With `hasleader`, a member that loses its leader cancels the watch, so the client can
        // resume it on another member.
        let is_watch = path.ends_with("/Watch") || path.ends_with("/Observe");
        let leader = is_watch.then_some(("hasleader", "true"));
        let token = token.map(|token| ("token", token));
        self.start_with(path, token.into_iter().chain(leader)).await
    }

    pub async fn start_with<'a>(
        &self,
        path: &str,
        metadata: impl Iterator<Item = (&'a str, &'a str)>,
    ) -> Result<Stream, Error> {
        let head = client::head(self.transport.address(), path, "coredctl");
        let head = metadata.fold(head.extended(), |head, (name, value)| head.with(name, value));
        let head = Rc::new(head.with(CLUSTER_METADATA, self.pin.get().to_metadata()));
        let call = self.transport.start(&head).await?;
        let request = Request { head, messages: Vec::new(), bytes_max: None, sends: 1 };
        Ok(Stream {
            call,
            transport: Rc::clone(&self.transport),
            request: self.transport.is_proxied().then_some(request),
            restart: None,
            is_unprocessed: false,
            pin: self.pin.clone(),
            has_checked_metadata: false,
            // Its messages begin with another field.
            checks_headers: self.checks_headers && path != RANGE_STREAM,
        })
    }
}

/// A bidirectional call.
pub struct Stream {
    call: Call,
    transport: Rc<Transport>,
    /// `Some` while a proxy may still turn out not to have processed the call.
    request: Option<Request>,
    /// Starts the call that replaces `call`. It is a task, so that reading stays cancel safe.
    restart: Option<JoinHandle<Result<Call, Error>>>,
    /// Whether the call has failed, and the server is known not to have begun it.
    pub(crate) is_unprocessed: bool,
    pin: ClusterPin,
    has_checked_metadata: bool,
    checks_headers: bool,
}

/// What is needed to send a call again.
struct Request {
    head: Rc<Head>,
    /// Each with whether it is the last.
    messages: Vec<(Bytes, bool)>,
    /// The argument of the last [`Stream::accept`].
    bytes_max: Option<usize>,
    sends: usize,
}

/// The field with which all responses that have a header begin.
#[derive(Message)]
struct AnyResponse {
    #[prost(message, optional, tag = "1")]
    header: Option<ResponseHeader>,
}

impl fmt::Debug for Stream {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.call.fmt(f)
    }
}

impl Stream {
    /// Sends a message. `is_last` closes the sending side.
    pub fn send(&mut self, message: &impl Message, is_last: bool) {
        self.send_framed(frame(message), is_last);
    }

    pub fn send_encoded(&mut self, message: &[u8], is_last: bool) {
        let mut framed = BytesMut::with_capacity(PREFIX_BYTES + message.len());
        put_prefix(&mut framed, message.len());
        framed.extend_from_slice(message);
        self.send_framed(framed.freeze(), is_last);
    }

    fn send_framed(&mut self, framed: Bytes, is_last: bool) {
        if let Some(Request { messages, .. }) = &mut self.request {
            messages.push((framed.clone(), is_last));
            let later_bytes: usize = messages[1..].iter().map(|(it, _)| it.len()).sum();
            if messages.len() > RESENT_MESSAGES_MAX || later_bytes > RESENT_BYTES_MAX {
                self.request = None;
            }
        }
        self.call.send(framed, is_last);
    }

    pub fn accept(&mut self, bytes_max: usize) {
        if let Some(request) = &mut self.request {
            request.bytes_max = Some(bytes_max);
        }
        self.call.accept(bytes_max);
    }

    /// Ready once flow control has let all messages pass. The task must also be reading the stream.
    pub fn poll_flushed(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if self.restart.is_some() { Poll::Pending } else { self.call.poll_flushed(cx) }
    }

    /// Closes the sending side.
    pub fn end(&mut self) {
        self.send_framed(Bytes::new(), true);
    }

    /// Makes a unary call with encoded messages. The response may be at most `bytes_max` bytes.
    pub async fn only_encoded(&mut self, message: &[u8], bytes_max: usize) -> Result<Bytes, Error> {
        self.send_encoded(message, true);
        self.resume_only(bytes_max).await
    }

    /// Resumes [`Stream::only_encoded`] with a higher limit after it returned [`Error::TooLarge`].
    pub async fn resume_only(&mut self, bytes_max: usize) -> Result<Bytes, Error> {
        self.accept(bytes_max);
        self.receive_head().await?;
        let message = self.call.only().await;
        let message = message.map_err(call_error)?;
        self.check_header(&message)?;
        Ok(message)
    }

    /// Like [`Stream::next`], without decoding the message.
    pub async fn next_encoded(&mut self) -> Result<Option<Bytes>, Error> {
        self.receive_head().await?;
        let next = self.call.next().await.map_err(call_error)?;
        if let Some(message) = &next {
            self.check_header(message)?;
        }
        Ok(next)
    }

    /// Like [`Stream::next_encoded`], for one field of a message. `fields` keeps what has arrived of the
    /// next ones.
    pub(crate) async fn next_piece(&mut self, fields: &mut Fields) -> Result<Option<Piece>, Error> {
        self.receive_head().await?;
        loop {
            if let Some(piece) = fields.take()? {
                if let Piece::Field(field) = &piece {
                    self.check_header(field)?;
                }
                return Ok(Some(piece));
            }
            let chunk = self.call.next_chunk().await;
            let Some(chunk) = chunk.map_err(call_error)? else { return Ok(None) };
            fields.push(&chunk);
        }
    }

    pub(crate) fn has_stated_identity(&self) -> bool {
        self.call.head().is_some_and(|head| head.get(CLUSTER_METADATA).is_some())
    }

    /// Waits for the response to begin, and fails if it may be another cluster's. That includes its
    /// errors. Cancel safe.
    async fn receive_head(&mut self) -> Result<(), Error> {
        if self.has_checked_metadata {
            return Ok(());
        }
        let received = self.send_until_processed().await;
        self.request = None;
        let Some(head) = self.call.head() else { return received };
        self.transport.note_response(head);
        if !received.as_ref().is_err_and(Error::is_proxy_failure) {
            let stated = head.get(CLUSTER_METADATA).and_then(ClusterIdentity::from_metadata);
            self.pin.check(stated.unwrap_or_else(|| self.pin.get().unstated(0)))?;
        }
        self.has_checked_metadata = true;
        received
    }

    async fn send_until_processed(&mut self) -> Result<(), Error> {
        loop {
            if let Some(restart) = &mut self.restart {
                let call = restart.await.expect("starting a call does not panic");
                self.restart = None;
                if let Some(request) = &self.request {
                    self.call = call?;
                    if let Some(bytes_max) = request.bytes_max {
                        self.call.accept(bytes_max);
                    }
                    for (framed, is_last) in &request.messages {
                        self.call.send(framed.clone(), *is_last);
                    }
                }
            }
            let received = self.call.receive_head().await;
            self.is_unprocessed = received == Err(REFUSED_STREAM);
            match &mut self.request {
                Some(request) if self.is_unprocessed && request.sends < SENDS_MAX => {
                    request.sends += 1;
                    let transport = Rc::clone(&self.transport);
                    let head = Rc::clone(&request.head);
                    let start = async move { transport.start(&head).await };
                    self.restart = Some(tokio::task::spawn_local(start));
                }
                _ => return received.map_err(call_error),
            }
        }
    }

    /// Fails if `message`, which may also be a single field, has the header of another cluster.
    fn check_header(&self, message: &[u8]) -> Result<(), Error> {
        if self.checks_headers
            && let Ok(AnyResponse { header: Some(header) }) = AnyResponse::decode(message)
        {
            self.pin.check(self.pin.get().unstated(header.cluster_id))?;
        }
        Ok(())
    }

    /// Receives the next message, or `None` at the end of the stream. Cancel safe.
    pub async fn next<M: Message + Default>(&mut self) -> Result<Option<M>, Error> {
        let Some(message) = self.next_encoded().await? else { return Ok(None) };
        M::decode(message).map(Some).map_err(|error| Error::NotGrpc(error.to_string()))
    }
}

/// Encodes a message with its gRPC length prefix, in one allocation.
pub fn frame(message: &impl Message) -> Bytes {
    let len = message.encoded_len();
    let mut framed = BytesMut::with_capacity(PREFIX_BYTES + len);
    put_prefix(&mut framed, len);
    message.encode(&mut framed).expect("the buffer grows as needed");
    framed.freeze()
}
