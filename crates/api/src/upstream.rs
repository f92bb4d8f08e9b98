//! The API's interface to a standby's source, the cluster that it replicates. Client calls are
//! proxied there until the standby takes over. Also defines the operator commands for the takeover.

use std::fmt::Debug;

use bytes::Bytes;
use cored_proto::Method;
use serde_json::Value;
use tokio::sync::mpsc;

use super::Caller;
use super::backup::BoxFuture;
use super::status::Status;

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
    /// receiver of responses, whose last item is the error, if any. Dropping the receiver cancels
    /// the call.
    fn stream(
        &self,
        method: Method,
        caller: &Caller,
    ) -> (mpsc::Sender<Bytes>, mpsc::Receiver<Result<Bytes, Status>>);

    /// Runs an operator's command. Returns `None` if too many are queued.
    fn command(&self, command: Command) -> BoxFuture<'_, Option<Value>>;
}

/// An operator command. The response is JSON.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Command {
    /// Report replication progress and anything that would block a takeover.
    Status,
    /// Run all takeover checks without changing anything.
    Check,
    TakeOver,
    /// Take over with the data replicated so far, because the source is lost.
    WithoutSource,
}
