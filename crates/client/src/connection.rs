//! A single connection to a member. It knows nothing about message types or other endpoints.
//!
//! Every response is checked against the client's [`ClusterPin`], because a proxy can send each call
//! to another server. A cored states its identity in the metadata, and etcd its cluster ID in the
//! header of each message.

use std::io;
use std::rc::Rc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use cored_http2::client::{self, Call, PREFIX_BYTES, WeakChannel, put_prefix};
use cored_proto::call::CLUSTER_METADATA;
use cored_proto::etcdserverpb::ResponseHeader;
use futures_lite::future::or;
use prost::Message;
use tokio::time::{sleep, timeout};

use super::fields::{Fields, Piece};
use super::{ClusterIdentity, ClusterPin, Endpoint, Error, RANGE_STREAM, Settings};

/// Minimum interval between keepalive pings, as in etcd's clients. Members disconnect clients that
/// ping too often, or that ping with no call open.
const PING_INTERVAL_MIN: Duration = Duration::from_secs(10);

/// The metadata with which an administrator asks a standby itself, instead of its source.
pub(crate) const ASKS_STANDBY: (&str, &str) = ("cored-local", "true");

/// The close reason used when a keepalive ping times out.
const SILENT: &str = "silent";

fn call_error(error: client::Error) -> Error {
    match error {
        client::Error::Status { code, message } => Error::Status { code, message },
        client::Error::NotGrpc(why) => Error::NotGrpc(why),
        client::Error::TooLarge { len, max } => Error::TooLarge { len, max },
        client::Error::Lost(why) if why == SILENT => Error::Silent,
        broken => Error::Broken(broken.to_string()),
    }
}

/// An open connection. When it closes, all its calls fail.
#[derive(Clone, Debug)]
pub struct Connection {
    client: client::Channel,
    address: String,
    pin: ClusterPin,
    /// Whether the server states its identity in the metadata of its responses.
    pub(crate) states_identity: bool,
    /// Whether the cluster ID in the header of each message is checked instead.
    pub(crate) checks_headers: bool,
}

impl Connection {
    /// Connects, waiting at most `dial_timeout`. The connection closes when `avoided` completes.
    pub async fn open(
        endpoint: Endpoint,
        settings: &Settings,
        window_bytes: u32,
        pin: &ClusterPin,
        avoided: impl Future<Output = ()> + 'static,
    ) -> Result<Connection, Error> {
        let socket = timeout(settings.dial_timeout, endpoint.dial()).await.map_err(timed_out)??;
        let (client, served) =
            client::Channel::new(socket, window_bytes, settings.receive_bytes_max);
        let (ping_interval, ping_timeout) = settings.keepalive;
        let weak = client.downgrade();
        let silence = async move {
            or(keepalive(&weak, ping_interval, ping_timeout), avoided).await;
            weak.upgrade().inspect(|client| client.close(SILENT));
        };
        // Drives the connection until it breaks or a ping times out.
        tokio::task::spawn_local(or(served, silence));
        Ok(Connection {
            client,
            address: endpoint.address,
            pin: pin.clone(),
            states_identity: false,
            checks_headers: false,
        })
    }

    pub(crate) fn has(&self, stream: &Stream) -> bool {
        stream.call.belongs_to(&self.client)
    }

    pub async fn start(&self, path: &str, token: Option<&str>) -> Result<Stream, Error> {
        // With `hasleader`, a member that loses its leader cancels the watch, so the client can
        // resume it on another member.
        let leader = path.ends_with("/Watch").then_some(("hasleader", "true"));
        let token = token.map(|token| ("token", token));
        self.start_with(path, token.into_iter().chain(leader)).await
    }

    pub async fn start_with<'a>(
        &self,
        path: &str,
        metadata: impl Iterator<Item = (&'a str, &'a str)>,
    ) -> Result<Stream, Error> {
        let head = client::head(&self.address, path, "coredctl");
        let head = metadata.fold(head.extended(), |head, (name, value)| head.with(name, value));
        let head = head.with(CLUSTER_METADATA, self.pin.get().to_metadata());
        let call = self.client.start(&Rc::new(head), Bytes::new(), false).await;
        Ok(Stream {
            call: call.map_err(call_error)?,
            pin: self.pin.clone(),
            has_checked_metadata: false,
            // Its messages begin with another field.
            checks_headers: self.checks_headers && path != RANGE_STREAM,
        })
    }
}

/// A bidirectional call.
#[derive(Debug)]
pub struct Stream {
    call: Call,
    pin: ClusterPin,
    has_checked_metadata: bool,
    checks_headers: bool,
}

impl Stream {
    /// Sends a message. `is_last` closes the sending side.
    pub fn send(&mut self, message: &impl Message, is_last: bool) {
        self.call.send(frame(message), is_last);
    }

    pub fn send_encoded(&mut self, message: &[u8], is_last: bool) {
        let mut framed = BytesMut::with_capacity(PREFIX_BYTES + message.len());
        put_prefix(&mut framed, message.len());
        framed.extend_from_slice(message);
        self.call.send(framed.freeze(), is_last);
    }

    pub fn accept(&mut self, bytes_max: usize) {
        self.call.accept(bytes_max);
    }

    /// Ready once flow control has let all messages pass.
    pub fn poll_flushed(&mut self, cx: &mut std::task::Context<'_>) -> std::task::Poll<()> {
        self.call.poll_flushed(cx)
    }

    /// Closes the sending side.
    pub fn end(&mut self) {
        self.call.send(Bytes::new(), true);
    }

    /// Makes a unary call with encoded messages. The response may be at most `bytes_max` bytes.
    pub async fn only_encoded(&mut self, message: &[u8], bytes_max: usize) -> Result<Bytes, Error> {
        self.send_encoded(message, true);
        self.resume_only(bytes_max).await
    }

    /// Resumes [`Stream::only_encoded`] with a higher limit after it returned [`Error::TooLarge`].
    pub async fn resume_only(&mut self, bytes_max: usize) -> Result<Bytes, Error> {
        self.call.accept(bytes_max);
        let message = self.call.only().await;
        self.check_cluster(message.as_deref().ok())?;
        message.map_err(call_error)
    }

    /// Like [`Stream::next`], without decoding the message.
    pub async fn next_encoded(&mut self) -> Result<Option<Bytes>, Error> {
        let next = self.call.next().await;
        self.check_cluster(next.as_ref().ok().and_then(Option::as_deref))?;
        next.map_err(call_error)
    }

    /// Like [`Stream::next_encoded`], for one field of a message. `fields` keeps what has arrived of the
    /// next ones.
    pub(crate) async fn next_piece(&mut self, fields: &mut Fields) -> Result<Option<Piece>, Error> {
        loop {
            if let Some(piece) = fields.take()? {
                if let Piece::Field(field) = &piece {
                    self.check_cluster(Some(field))?;
                }
                return Ok(Some(piece));
            }
            let chunk = self.call.next_chunk().await;
            self.check_cluster(None)?;
            let Some(chunk) = chunk.map_err(call_error)? else { return Ok(None) };
            fields.push(&chunk);
        }
    }

    pub(crate) fn has_stated_identity(&self) -> bool {
        self.call.head().is_some_and(|head| head.get(CLUSTER_METADATA).is_some())
    }

    /// Fails if the response so far, whose latest part is `message`, may be another cluster's. That
    /// includes its errors.
    fn check_cluster(&mut self, message: Option<&[u8]>) -> Result<(), Error> {
        /// The tag of field 1, with which all responses that have a header begin.
        const HEADER_TAG: u8 = 1 << 3 | 2;
        if !self.has_checked_metadata
            && let Some(head) = self.call.head()
        {
            let stated = head.get(CLUSTER_METADATA).and_then(ClusterIdentity::from_metadata);
            self.pin.check(stated.unwrap_or_else(|| self.pin.get().unstated(0)))?;
            self.has_checked_metadata = true;
        }
        if self.checks_headers
            && let Some([HEADER_TAG, header @ ..]) = message
            && let Ok(ResponseHeader { cluster_id, .. }) =
                ResponseHeader::decode_length_delimited(header)
        {
            self.pin.check(self.pin.get().unstated(cluster_id))?;
        }
        Ok(())
    }

    /// Receives the next message, or `None` at the end of the stream. Cancel safe.
    pub async fn next<M: Message + Default>(&mut self) -> Result<Option<M>, Error> {
        let Some(message) = self.next_encoded().await? else { return Ok(None) };
        M::decode(message).map(Some).map_err(|error| Error::NotGrpc(error.to_string()))
    }
}

pub fn timed_out<E>(_: E) -> Error {
    Error::Connect(io::ErrorKind::TimedOut.into())
}

/// Sends keepalive pings, and completes when one times out.
async fn keepalive(client: &WeakChannel, every: Duration, ping_timeout: Duration) {
    let mut pinged_at = None;
    loop {
        sleep(if pinged_at.is_some() { ping_timeout } else { every.max(PING_INTERVAL_MIN) }).await;
        // All handles are gone, so the connection is closing anyway.
        let Some(client) = client.upgrade() else { return std::future::pending().await };
        let heard = client.last_received();
        if pinged_at.take() == Some(heard) {
            return;
        }
        if client.open_calls() > 0 {
            client.ping();
            pinged_at = Some(heard);
        }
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
