//! Why the TLS configuration is unusable.

use std::io;
use std::path::PathBuf;

/// The messages match Go's, as etcd shows them.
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
