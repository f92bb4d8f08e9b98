//! Why a call failed, and what a failed probe says about a member.

use std::io;

use super::ClusterIdentity;
use crate::CODE_NAMES;

/// Why a call failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("not an endpoint: {0}")]
    Endpoint(String),
    #[error("cannot connect: {0}")]
    Connect(#[from] io::Error),
    /// The connection was lost or the stream was reset.
    #[error("{0}")]
    Broken(String),
    /// A keepalive ping timed out, or the endpoint is avoided.
    #[error("the server stopped responding")]
    Silent,
    /// The server returned an error status.
    #[error("{}", status_text(*.code, .message))]
    Status { code: u32, message: String },
    #[error(transparent)]
    Authentication(Box<Error>),
    /// The server is not known to be the cluster that this client has met before.
    #[error("{}", other_cluster_text(*.expected, *.found))]
    OtherCluster { expected: ClusterIdentity, found: ClusterIdentity },
    #[error("not a gRPC response: {0}")]
    NotGrpc(String),
    #[error("the server sent a message of {len} bytes; at most {max} are accepted")]
    TooLarge { len: usize, max: usize },
    /// The server lacks this HTTP endpoint. The ones `coredctl` uses exist only in cored.
    #[error("the server has no page {path} (HTTP status {status:?}); is it an etcd server?")]
    Page { path: String, status: String },
    /// The command timed out. The text matches etcdctl's.
    #[error("context deadline exceeded")]
    Deadline {
        /// The endpoint and error of the last failed connection attempt.
        last: Option<(String, Box<Error>)>,
    },
}

impl Error {
    /// Whether a retry would fail too. A write may have been applied nevertheless.
    pub fn is_rejection(&self) -> bool {
        match self {
            Error::Status { code, message } => {
                let is_busy = message == "etcdserver: too many requests";
                ![DEADLINE_EXCEEDED, UNAVAILABLE].contains(code) && !is_busy
            }
            Error::Authentication(error) => error.is_rejection(),
            // A member that is starting does not know its incarnation yet.
            Error::OtherCluster { expected, found } => expected.contradicts(*found),
            Error::Endpoint(_)
            | Error::NotGrpc(_)
            | Error::TooLarge { .. }
            | Error::Page { .. } => true,
            _ => false,
        }
    }

    /// Whether the call is known to have changed nothing.
    pub fn had_no_effect(&self) -> bool {
        match self {
            Error::Status { code, .. } => proves_no_effect(*code),
            Error::Authentication(_) => true,
            _ => false,
        }
    }

    /// Whether the call needs a revision that was compacted.
    pub fn is_compacted(&self) -> bool {
        matches!(self, Error::Status { message, .. } if message.contains("compacted"))
    }

    /// Whether the server lacks the method.
    pub fn is_unimplemented(&self) -> bool {
        matches!(self, Error::Status { code: UNIMPLEMENTED, .. })
    }

    /// Whether the call might succeed on another endpoint.
    pub fn is_transient(&self) -> bool {
        matches!(
            self,
            Error::Broken(_)
                | Error::Silent
                | Error::OtherCluster { .. }
                | Error::Status { code: UNAVAILABLE, .. }
        )
    }
}

const DEADLINE_EXCEEDED: u32 = 4;
const UNIMPLEMENTED: u32 = 12;
/// The gRPC status code for a temporarily unavailable server.
pub const UNAVAILABLE: u32 = 14;

/// Whether a call that fails with this gRPC status code has changed nothing. `ResourceExhausted`
/// does not prove that, because it can concern the response to an applied write.
pub fn proves_no_effect(code: u32) -> bool {
    const CODES: [&str; 5] = [
        "InvalidArgument",
        "NotFound",
        "PermissionDenied",
        "FailedPrecondition",
        "Unauthenticated",
    ];
    CODE_NAMES.get(code as usize).is_some_and(|name| CODES.contains(name))
}

fn other_cluster_text(expected: ClusterIdentity, found: ClusterIdentity) -> String {
    if expected.contradicts(found) {
        format!("the server belongs to another cluster, {found}, and not to {expected}")
    } else {
        format!("the server does not confirm that it belongs to cluster {expected}")
    }
}

/// Formats a status as etcd's client does: `etcdserver:` errors appear as the bare message.
fn status_text(code: u32, message: &str) -> String {
    if message.starts_with("etcdserver: ") {
        return message.to_owned();
    }
    match CODE_NAMES.get(code as usize) {
        Some(name) => format!("rpc error: code = {name} desc = {message}"),
        None => format!("rpc error: code = Code({code}) desc = {message}"),
    }
}

/// Why a probe did not find a member serving. No variant proves that the member is gone.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Down {
    /// It responds, but cannot complete a linearizable read.
    #[error("has no quorum")]
    NoQuorum,
    /// Something runs there, but the probe could not ask it.
    #[error("{0}: {1}")]
    Rejected(Reason, String),
    #[error("is not responding: {why}")]
    Silent {
        why: String,
        /// Whether its host says that nothing listens on the port. A firewall can say that too.
        is_closed: bool,
    },
}

/// Why a running server could not be probed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Reason {
    #[error("responds, but TLS fails")]
    Tls,
    #[error("responds, but its certificate is for another name")]
    Name,
    #[error("responds, but rejects the credentials")]
    Credentials,
    #[error("responds, but is not an etcd client port")]
    NotEtcd,
    /// Such as an exceeded limit.
    #[error("responds with an error")]
    Other,
}
