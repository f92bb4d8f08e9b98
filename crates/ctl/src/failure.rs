//! `coredctl`'s errors and exit codes. Commands shared with etcdctl use its codes and texts. The
//! others use the code that `cored` has for the same error.

use std::io;
use std::path::{Path, PathBuf};

use cored_engine::checkpoint_format::ManifestError;

use super::client::flags::FlagError;
use super::client::{self, Error};
use super::{bbolt, etcd, native};

/// etcdctl's exit codes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Code {
    Error = 1,
    BadConnection = 2,
    InvalidInput = 3,
    BadFeature = 4,
    Interrupted = 5,
    BadArgs = 128,
}

/// Why a command failed.
#[derive(Debug, thiserror::Error)]
pub enum Failure {
    /// An etcdctl-compatible command failed.
    #[error("{text}")]
    Command { code: u8, text: String, advice: Option<String> },
    /// An etcdctl-compatible command partly failed and has already printed the error.
    #[error("")]
    AlreadyPrinted,
    #[error(transparent)]
    Io(#[from] io::Error),
    /// The server was unreachable or returned an error.
    #[error("{endpoint}: {source}")]
    Server { endpoint: String, source: client::Error },
    /// A backup may lack acknowledged writes.
    #[error("{0}")]
    Stale(String),
    #[error("{path}: {source}")]
    File { path: PathBuf, source: io::Error },
    /// The object store was unreachable or returned an error.
    #[error("{url}: {}", with_cause(source))]
    Bucket { url: String, source: Box<object_store::Error> },
    /// The target already exists or is in use.
    #[error("{0}")]
    Occupied(String),
    #[error("{path}: {why}")]
    NotABackup { path: PathBuf, why: String },
    /// The backup is valid but cannot be used as requested.
    #[error("{0}")]
    Rejected(String),
    /// The file has the format of a newer release, or is an archive that cannot be continued.
    #[error("{path}: {why}")]
    Newer { path: PathBuf, why: String },
    /// An error that would also stop a member.
    #[error(transparent)]
    Node(#[from] cored_disk::Error),
    #[error("{path}: {why}")]
    Corrupt { path: PathBuf, why: String },
}

impl From<Error> for Failure {
    fn from(error: Error) -> Failure {
        Failure::call(Code::Error, &error)
    }
}

impl From<FlagError> for Failure {
    fn from(error: FlagError) -> Failure {
        match error {
            FlagError::Invalid(text) => Failure::bad_args(text),
            FlagError::Lookup(text) => Failure::new(Code::Error, text),
        }
    }
}

impl From<cored_follow::Error> for Failure {
    fn from(error: cored_follow::Error) -> Failure {
        match error {
            cored_follow::Error::Source(error) => error.into(),
            cored_follow::Error::Sink(error) => match error.downcast() {
                Ok(failure) => *failure,
                Err(error) => Failure::Rejected(error.to_string()),
            },
            error => Failure::Rejected(error.to_string()),
        }
    }
}

impl From<Failure> for cored_follow::Error {
    fn from(failure: Failure) -> cored_follow::Error {
        cored_follow::Error::Sink(Box::new(failure))
    }
}

impl Failure {
    pub fn corrupt(path: impl Into<PathBuf>, why: impl Into<String>) -> Failure {
        Failure::Corrupt { path: path.into(), why: why.into() }
    }

    pub fn new(code: Code, text: impl Into<String>) -> Failure {
        Failure::Command { code: code as u8, text: text.into(), advice: None }
    }

    pub fn bad_args(text: impl Into<String>) -> Failure {
        Failure::new(Code::BadArgs, text)
    }

    pub fn call(code: Code, error: &Error) -> Failure {
        let code = if let Error::Authentication(_) = error { Code::BadConnection } else { code };
        Failure::Command { code: code as u8, text: error.to_string(), advice: advice(error) }
    }

    /// Wraps the error text in `before` and `after`.
    pub fn within(mut self, before: &str, after: &str) -> Failure {
        if let Failure::Command { text, .. } = &mut self {
            *text = format!("{before}{text}{after}");
        }
        self
    }

    pub fn advice(&self) -> Option<String> {
        match self {
            Failure::Command { advice, .. } => advice.clone(),
            Failure::Server { source, .. } => advice(source),
            _ => None,
        }
    }

    pub fn file(path: &Path) -> impl Fn(io::Error) -> Failure + use<'_> {
        move |source| Failure::File { path: path.to_owned(), source }
    }

    /// Returns a converter for errors in the etcd backup at `path`.
    pub fn etcd(path: &Path) -> impl Fn(etcd::Error) -> Failure + use<'_> {
        move |error| {
            let path = path.to_owned();
            let why = error.to_string();
            match error {
                etcd::Error::NoBucket(_) | etcd::Error::File(bbolt::Error::NoMetaPage) => {
                    Failure::NotABackup { path, why }
                }
                etcd::Error::Entry { .. } | etcd::Error::File(_) | etcd::Error::Impossible(_) => {
                    Failure::Corrupt { path, why }
                }
            }
        }
    }

    /// Returns a converter for errors in the cored backup at `path`.
    pub fn own<E: Into<native::Error>>(path: &Path) -> impl Fn(E) -> Failure + use<'_, E> {
        move |error| {
            let path = path.to_owned();
            let error = error.into();
            let why = error.to_string();
            match error {
                native::Error::Manifest(ManifestError::Newer { .. }) => {
                    Failure::Newer { path, why }
                }
                _ => Failure::Corrupt { path, why },
            }
        }
    }

    pub fn code(&self) -> u8 {
        match self {
            Failure::Command { code, .. } => *code,
            Failure::Rejected(_) | Failure::AlreadyPrinted | Failure::Io(_) => 1,
            Failure::Server { .. } | Failure::Stale(_) => 3,
            Failure::File { .. } | Failure::Bucket { .. } => 14,
            Failure::Occupied(_) | Failure::NotABackup { .. } => 15,
            Failure::Newer { .. } => 16,
            Failure::Corrupt { .. } => 19,
            Failure::Node(failure) => failure.code(),
        }
    }

    /// The exit code when invoked as etcdctl or etcdutl, which have fewer codes for backups.
    pub fn etcd_code(&self) -> u8 {
        match self {
            Failure::Command { code, .. } => *code,
            Failure::Server { .. } | Failure::Stale(_) => Code::Interrupted as u8,
            _ => Code::Error as u8,
        }
    }
}

/// The text of an HTTP client's error omits its cause, such as an unknown CA.
fn with_cause(error: &object_store::Error) -> String {
    let mut cause: &dyn std::error::Error = error;
    while let Some(source) = cause.source() {
        cause = source;
    }
    let text = error.to_string();
    if text.contains(&cause.to_string()) { text } else { format!("{text}: {cause}") }
}

fn connection_advice(why: &str) -> &'static str {
    let advice = [
        ("UnknownIssuer", "Pass the server's CA certificate with --cacert."),
        ("CertificateRequired", "A client certificate is required: --cert and --key"),
        ("refused", "Is the server running? Specify the members with --endpoints."),
        ("frame with invalid size", "Does its URL begin with https://?"),
    ];
    let found = advice.iter().find(|(part, _)| why.contains(part));
    found.map_or("Specify the members with --endpoints.", |(_, advice)| advice)
}

fn advice(error: &Error) -> Option<String> {
    let message = match error {
        Error::Deadline { last: Some((endpoint, why)) } => {
            return Some(format!("{endpoint}: {why}. {}", connection_advice(&why.to_string())));
        }
        Error::Connect(why) => return Some(connection_advice(&why.to_string()).to_owned()),
        Error::Authentication(error) => return advice(error),
        Error::Status { message, .. } => message.strip_prefix("etcdserver: ")?,
        _ => return None,
    };
    let advice = match message {
        "user name is empty" => "The cluster requires authentication: --user NAME",
        "permission denied" => "`user get NAME --detail` shows a user's permissions.",
        "mvcc: database space exceeded" => {
            "Delete keys, remove their history with `compaction REVISION`, then `alarm disarm`."
        }
        "mvcc: required revision has been compacted" => {
            "The history before the last compaction has been discarded. Omit --rev to read the \
             current data."
        }
        "requested lease not found" => {
            "It has expired or was revoked. `lease list` shows the others."
        }
        "root user does not exist" => "Create it first: `user add root`",
        "not leader" | "no leader" => "`status` shows the leader.",
        _ => return None,
    };
    Some(advice.to_owned())
}
