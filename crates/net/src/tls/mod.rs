//! TLS for incoming and outgoing connections, independent of HTTP. Certificates are read from
//! files. Dedicated threads perform the server-side handshakes, after which the cores encrypt and
//! decrypt.

mod algorithms;
mod certificate;
mod chain;
mod client;
mod client_verifier;
mod der;
mod error;
mod fault;
mod files;
mod handshake;
mod hosts;
mod issuers;
mod names;
pub mod pem;
mod policies;
mod reader;
mod revocation;
mod self_signed;
mod server;
mod session;
mod source_address;

#[cfg(test)]
mod tests;

pub use chain::Purpose;
pub use client::{Files, Trust, client, connect, member};
pub use error::Error;
pub use fault::{CertificateFault, Check};
pub use files::{Validity, bundle_validity, chain_validity, share_authority};
pub use handshake::{HandshakeCallback, Handshakes, Priority};
pub use issuers::AcceptedIssuers;
pub use reader::Reader;
pub use revocation::reload_revocations;
pub use self_signed::{Authority, make_self_signed, replace_file};
pub use server::{Server, may_be_http1};
pub use session::Session;
