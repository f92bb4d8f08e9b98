//! Why a connection could not be established.

use std::io;

use cored_handshake::Rejection;
use cored_net::tls;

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
        "the other side closed the connection before it identified itself; its log may have the \
         reason, for example a URL with http:// for a member that expects https://"
    )]
    Closed,
    #[error(transparent)]
    Certificates(#[from] tls::Error),
    #[error(transparent)]
    Io(#[from] io::Error),
}
