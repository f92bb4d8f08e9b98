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
    /// The error for a response without a gRPC status, which usually comes from a proxy. The codes are
    /// those of <https://github.com/grpc/grpc/blob/master/doc/http-grpc-status-mapping.md>.
    pub fn from_http_status(status: u16) -> Error {
        let code = match status {
            400 => INTERNAL,
            401 => UNAUTHENTICATED,
            403 => PERMISSION_DENIED,
            404 => UNIMPLEMENTED,
            429 | 502..=504 => UNAVAILABLE,
            _ => UNKNOWN,
        };
        Error::Status { code, message: format!("{HTTP_STATUS_TEXT}{status}") }
    }

    /// The argument of [`Error::from_http_status`].
    fn http_status(&self) -> Option<u16> {
        let Error::Status { message, .. } = self else { return None };
        message.strip_prefix(HTTP_STATUS_TEXT)?.parse().ok()
    }

    /// Whether a proxy has responded in place of a member that it cannot use now.
    pub fn is_proxy_failure(&self) -> bool {
        matches!(self.http_status(), Some(429 | 500..))
    }

    /// Whether the error can go away without a change on the client's side, so that a long-running
    /// command [retries](super::Outage). A write may have been applied nevertheless.
    pub fn is_outage(&self) -> bool {
        match self {
            Error::Authentication(error) => error.is_outage(),
            // An etcd that shuts down cancels its streams.
            Error::Status { code: CANCELED, .. } => true,
            _ => !self.is_rejection() || self.is_proxy_failure(),
        }
    }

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

/// How Go's gRPC client begins the same error.
const HTTP_STATUS_TEXT: &str = "unexpected HTTP status code received from server: ";

const CANCELED: u32 = 1;
const UNKNOWN: u32 = 2;
const DEADLINE_EXCEEDED: u32 = 4;
const PERMISSION_DENIED: u32 = 7;
const UNIMPLEMENTED: u32 = 12;
const INTERNAL: u32 = 13;
const UNAUTHENTICATED: u32 = 16;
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn http_statuses_get_the_codes_of_grpc() {
        for (statuses, name, is_outage) in [
            (&[400][..], "Internal", false),
            (&[401], "Unauthenticated", false),
            (&[403], "PermissionDenied", false),
            (&[404], "Unimplemented", false),
            (&[429, 502, 503, 504], "Unavailable", true),
            (&[500], "Unknown", true),
            (&[301, 413], "Unknown", false),
        ] {
            for error in statuses.iter().map(|status| Error::from_http_status(*status)) {
                assert!(error.to_string().contains(&format!("code = {name} ")), "{error}");
                assert_eq!(error.is_outage(), is_outage, "{error}");
            }
        }
    }
}
