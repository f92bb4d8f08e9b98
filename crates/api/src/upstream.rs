//! The API's interface to a standby's source, the cluster that it replicates. Client calls are
//! proxied there until the standby takes over.

use std::fmt::Debug;

use bytes::Bytes;
pub use cored_follow::Command;
use cored_proto::Method;
use cored_proto::coredpb::StandbyReport;
use tokio::sync::{mpsc, oneshot};

use crate::BoxFuture;
use crate::Caller;
use crate::status::Status;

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
    /// retried. Fails with the source's status, or with one that lets the client retry.
    fn call(
        &self,
        method: Method,
        caller: &Caller,
        request: Bytes,
        is_read: bool,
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

    /// Runs an operator's command. Returns `None` if too many are queued, and after the takeover.
    fn command(&self, command: Command) -> BoxFuture<'_, Option<StandbyReport>>;
}
