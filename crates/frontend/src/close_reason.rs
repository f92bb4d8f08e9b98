//! Why a connection is closed abnormally, and how that is logged.

use std::io;

use super::ConnectionInfo;
use super::eviction::Cause;

#[derive(Debug, thiserror::Error)]
pub(super) enum CloseReason {
    #[error("the member is shutting down")]
    Shutdown,
    #[error("the client receives responses too slowly")]
    Stalled,
    #[error(transparent)]
    Evicted(Cause),
    #[error("keepalive ping timed out")]
    PingTimeout,
    #[error("HTTP/1.1 protocol error or client disconnect")]
    Http1(#[source] hyper::Error),
    #[error("this address only accepts gRPC")]
    NoGrpc,
    #[error("HTTP/2 error: {0}")]
    Http2(cored_http2::ConnectionError),
    #[error("the socket failed")]
    Socket(#[source] io::Error),
}

impl CloseReason {
    /// Warns of each connection that a limit or a violation of HTTP/2 has closed.
    pub(super) fn log(&self, origin: &ConnectionInfo) {
        use CloseReason::*;
        let remote_addr = origin.client.map(|client| client.to_string());
        match self {
            Stalled | Evicted(_) | PingTimeout | Http2(_) => {
                let held_bytes = origin.footprint.bytes();
                tracing::warn!(remote_addr, held_bytes, reason = %self, "closing a connection");
            }
            Shutdown | Http1(_) | NoGrpc | Socket(_) => {
                tracing::debug!(remote_addr, error = %self, "connection closed abnormally");
            }
        }
    }
}
