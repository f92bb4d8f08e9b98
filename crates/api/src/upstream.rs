//! The API's interface to a standby's source, the cluster that it replicates. Client calls are
//! proxied there until the standby takes over.

use std::fmt::Debug;

use bytes::Bytes;
pub use cored_follow::Command;
use cored_proto::Method;
use cored_proto::coredpb::{ProxiedWrites, StandbyReport};
use cored_proto::etcdserverpb::ResponseHeader;
use prost::Message as _;
use tokio::sync::{mpsc, oneshot};

use crate::status::Status;
use crate::wire::{self, Value};
use crate::{BoxFuture, Caller};

/// How much the source may send on a proxied stream that is not being read.
pub const STREAM_WINDOW_BYTES: u32 = 64 << 10;

/// A larger response on a proxied stream is announced by [`StreamEvent::Large`].
pub const STREAM_MESSAGE_BYTES: usize = 16 << 10;

/// What the source does on a proxied stream.
#[derive(Debug)]
pub enum StreamEvent {
    Message(Bytes),
    /// The next message has this size. It is read from the source only after the receiver has
    /// reserved memory for it, and has signaled `reserved`.
    Large {
        len_bytes: usize,
        reserved: oneshot::Sender<()>,
    },
    Failed(Status),
}

/// The source cluster of `--follow`.
pub trait Upstream: Debug + Send + Sync {
    /// Makes a client's unary call at the source. With `is_read`, the call is idempotent and may be
    /// retried. A response for the client gets this member's `header`; see [`with_header`]. Fails with
    /// the source's status, or with one that lets the client retry.
    fn call(
        &self,
        method: Method,
        caller: &Caller,
        request: Bytes,
        is_read: bool,
        header: Option<ResponseHeader>,
    ) -> BoxFuture<'static, Result<Bytes, Status>>;

    /// Starts a client's streaming call at the source. Returns the sender of requests and the
    /// receiver of responses. Dropping the receiver cancels the call.
    fn stream(
        &self,
        method: Method,
        caller: &Caller,
    ) -> (mpsc::Sender<Bytes>, mpsc::Receiver<StreamEvent>);

    /// Completes once no endpoint of the source has had a quorum for a while.
    fn lost(&self) -> BoxFuture<'static, ()>;

    /// Whether [`Upstream::lost`] would complete immediately.
    fn is_lost(&self) -> bool;

    /// What the writes that this member has proxied recently have done at the source.
    fn proxied_writes(&self) -> ProxiedWrites;

    /// Runs an operator's command. Returns `None` if too many are queued, and after the takeover.
    fn command(&self, command: Command) -> BoxFuture<'_, Option<StandbyReport>>;
}

/// Gives an encoded response of the source the header `own`, except for its revision.
///
/// A client thus sees one cluster ID at a standby's endpoint, before and after the takeover, and only
/// that cluster's terms. Some clients, such as Patroni, drop their state whenever the ID changes. The
/// message is not copied if nothing else refers to it.
pub fn with_header(method: Method, message: Bytes, own: ResponseHeader) -> Bytes {
    let mut rest = &message[..];
    let (start, content) = loop {
        let start = message.len() - rest.len();
        match wire::next(&mut rest) {
            Some((1, Value::Bytes(content))) => break (start, content),
            Some(_) => {}
            None => return message,
        }
    };
    let end = message.len() - rest.len();
    let content = if method == Method::RangeStream {
        // Its first field is a whole `RangeResponse`.
        with_header(Method::Range, message.slice_ref(content), own).into()
    } else {
        let revision = ResponseHeader::decode(content).unwrap_or_default().revision;
        ResponseHeader { revision, ..own }.encode_to_vec()
    };
    let mut field = Vec::new();
    prost::encoding::bytes::encode(1, &content, &mut field);
    let mut message = Vec::from(message);
    message.reserve_exact(field.len().saturating_sub(end - start));
    message.splice(start..end, field);
    message.into()
}
