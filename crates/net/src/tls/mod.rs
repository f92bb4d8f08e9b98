//! TLS for incoming and outgoing connections, independent of HTTP. Certificates are read from
//! files. Dedicated threads perform the server-side handshakes, after which the cores encrypt and
//! decrypt.
//!
//! ```text
//! server           server configuration, reloaded when files change
//! client_verifier  verifies client certificates
//! client           client configuration; verifies server certificates
//! certificate      parses a certificate, and checks signatures
//! der              checks a certificate's encoding
//! chain            validates certificate chains by Go's rules
//! names            alternative names and name constraints
//! hosts            matches a certificate against a host
//! policies         certificate policies
//! files            reads certificates, keys and revocation lists
//! self_signed      generates self-signed certificates
//! handshake        threads for server-side handshakes
//! session          encrypts and decrypts the data of one connection
//! reader           reads from a peer connection
//! ```

mod certificate;
mod chain;
mod client;
mod client_verifier;
mod der;
mod files;
mod handshake;
mod hosts;
mod names;
mod policies;
mod reader;
mod self_signed;
mod server;
mod session;

#[cfg(test)]
mod tests;

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use cored_config::tls::{Tls, Version};
use rustls::SupportedProtocolVersion;
use rustls::crypto::{CryptoProvider, aws_lc_rs};

pub use client::{Files, Trust, client, connect, member};
pub use files::{bundle_validity_s, chain_validity_s};
pub use handshake::{HandshakeCallback, Handshakes, Priority};
pub use reader::Reader;
pub use self_signed::make_self_signed;
pub use server::{Server, may_be_http1};
pub use session::Session;

/// Why the TLS configuration is unusable. The messages match Go's, as etcd shows them.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("open {path}: {source}")]
    Open { path: PathBuf, source: io::Error },
    #[error("{path}: {why}")]
    File { path: PathBuf, why: String },
    /// A self-signed certificate cannot be generated or written.
    #[error("cannot generate a certificate in {path}: {why}")]
    SelfSigned { path: PathBuf, why: String },
    /// The files or flags are invalid in another way.
    #[error("tls: {0}")]
    Rules(#[from] rustls::Error),
}

/// The cryptography provider, with the cipher suites that `tls` allows.
fn provider(tls: &Tls) -> Arc<CryptoProvider> {
    let mut provider = aws_lc_rs::default_provider();
    if !tls.cipher_suites.is_empty() {
        // As in Go, TLS 1.3 suites are always allowed. Two of Go's names lack the `_SHA256` suffix.
        let is_named = |suite: &str| {
            let short = suite.strip_suffix("_SHA256").filter(|short| short.ends_with("POLY1305"));
            tls.cipher_suites.iter().any(|name| name == suite || Some(name.as_str()) == short)
        };
        provider.cipher_suites.retain(|suite| {
            suite.tls13().is_some() || suite.suite().as_str().is_some_and(is_named)
        });
    }
    Arc::new(provider)
}

fn versions(tls: &Tls) -> Vec<&'static SupportedProtocolVersion> {
    let all =
        [(Version::Tls12, &rustls::version::TLS12), (Version::Tls13, &rustls::version::TLS13)];
    let allowed = all.into_iter().filter(|(version, _)| (tls.min..=tls.max).contains(version));
    allowed.map(|(_, version)| version).collect()
}
