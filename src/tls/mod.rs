//! TLS for accepted and for outgoing connections. Certificates and rules are read from files.
//! Separate threads do the handshakes of accepted connections. Then the cores encrypt and decrypt.
//! This module does not know HTTP.
//!
//! ```text
//! server           settings of a listening side; reads changed files again
//! client_verifier  checks certificates of clients
//! client           settings of a connecting side; checks certificates of servers
//! certificate      parses a certificate, and checks signatures
//! chain            validates certificate chains by Go's rules
//! names            host names and name constraints
//! policies         certificate policies
//! files            reads certificates, keys and lists of revoked certificates
//! self_signed      makes self-signed certificates
//! handshake        threads that do the handshakes of accepted connections
//! session          encrypts and decrypts the data of one connection
//! reader           receives the data of a connection between members
//! ```

mod certificate;
mod chain;
mod client;
mod client_verifier;
mod files;
mod handshake;
mod names;
mod policies;
mod reader;
mod self_signed;
mod server;
mod session;

#[cfg(test)]
pub(crate) mod tests;

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use rustls::SupportedProtocolVersion;
use rustls::crypto::{CryptoProvider, aws_lc_rs};

use crate::config::tls::{Tls, Version};

pub use client::{Files, Trust, client, connect, member};
pub use handshake::{Done, Handshakes, Priority};
pub use reader::Reader;
pub use self_signed::make_self_signed;
pub use server::Server;
pub use session::Session;

/// Why certificates cannot be used. The texts are those of Go, which etcd shows.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A file cannot be read.
    #[error("open {path}: {source}")]
    Open {
        /// The file.
        path: PathBuf,
        /// The error of the operating system.
        source: io::Error,
    },
    /// The content of a file is invalid.
    #[error("{path}: {why}")]
    File {
        /// The file.
        path: PathBuf,
        /// What is wrong with it.
        why: String,
    },
    /// A certificate cannot be made or written.
    #[error("cannot make a certificate in {path}: {why}")]
    SelfSigned {
        /// The directory.
        path: PathBuf,
        /// The reason.
        why: String,
    },
    /// The files or flags are invalid in another way.
    #[error("tls: {0}")]
    Rules(#[from] rustls::Error),
}

/// The cryptography provider, with the cipher suites that `tls` allows.
fn provider(tls: &Tls) -> Arc<CryptoProvider> {
    let mut provider = aws_lc_rs::default_provider();
    if !tls.cipher_suites.is_empty() {
        // As in Go, the suites of TLS 1.3 are always allowed. Two of Go's names lack the suffix
        // `_SHA256`.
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

/// The versions of TLS that `tls` allows.
fn versions(tls: &Tls) -> Vec<&'static SupportedProtocolVersion> {
    let all =
        [(Version::Tls12, &rustls::version::TLS12), (Version::Tls13, &rustls::version::TLS13)];
    let allowed = all.into_iter().filter(|(version, _)| (tls.min..=tls.max).contains(version));
    allowed.map(|(_, version)| version).collect()
}
