//! Why a connection could not be established.

use std::io;

use cored_handshake::Rejection;
use cored_net::tls;

/// What a disconnection proves.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Cause {
    /// Nothing: a proxy may have closed the connection, or the network may be down.
    Unknown,
    /// The member's address has rejected a connection, or the member has restarted.
    Exit,
}

#[derive(Debug, thiserror::Error)]
pub(super) enum Error {
    #[error(transparent)]
    Rejected(#[from] Rejection),
    /// The peer accepted us, but we rejected it.
    #[error("rejected the member at this address as if it had connected: {0}")]
    Rejects(Rejection),
    #[error("the other side is not a member of a cored cluster")]
    NotAHello,
    #[error(
        "an HTTP server responds at this address, such as a proxy, an ingress or a service mesh. \
         Members do not speak HTTP to each other, so a proxy between them must forward plain TCP"
    )]
    Http,
    #[error(
        "the other side accepted the connection, but timed out before it identified itself; it may \
         be stalled, or be an HTTP proxy that waits for a request"
    )]
    Silent,
    #[error(
        "the other side closed the connection before it identified itself; its log may have the \
         reason, for example a URL with http:// for a member that expects https://"
    )]
    Closed,
    #[error(transparent)]
    Certificates(#[from] tls::Error),
    #[error(transparent)]
    Io(#[from] io::Error),
}

impl Error {
    /// Whether the other side was reached, and TLS or the handshake rejected the connection.
    pub(super) fn is_rejection(&self) -> bool {
        match self {
            // Members learn of a change of the membership one after the other.
            Error::Rejected(Rejection::UnknownMember | Rejection::Unlisted)
            | Error::Rejects(Rejection::UnknownMember | Rejection::Unlisted) => false,
            Error::Rejected(Rejection::Applicant) => false,
            Error::Rejected(_) | Error::Rejects(_) | Error::Certificates(_) => true,
            Error::NotAHello | Error::Http => true,
            Error::Io(error) => error.kind() == io::ErrorKind::InvalidData,
            Error::Closed | Error::Silent => false,
        }
    }

    /// A proxy in front of an exited member accepts a connection and then closes it, and so does
    /// the kernel for a moment. Silence and local errors prove nothing.
    pub(super) fn cause(&self) -> Cause {
        match self {
            Error::Io(error) if error.kind() != io::ErrorKind::ConnectionRefused => Cause::Unknown,
            Error::Certificates(_) | Error::Silent => Cause::Unknown,
            _ => Cause::Exit,
        }
    }
}
