//! Log errors. After a failed write the state of the disk is unknown, so the first error that a log
//! returns is permanent. If an operation fails for lack of space or file descriptors, the log
//! retries instead (see `log/full_disk.rs`). Only the blocking calls and `Log::give_up` turn that
//! into an error.

use std::io;
use std::sync::Arc;

use crate::names::file_name;
use crate::owner::Owner;

/// Why a log could not be opened, or why it stopped.
///
/// Cheap to clone, since a failed log returns the same error from every later call.
#[derive(Clone, Debug, thiserror::Error)]
pub enum Error {
    /// The disk failed or was full. Records already reported durable are safe, and no more are
    /// reported until the log is reopened.
    #[error("{op} {file} at byte {offset_bytes}: {source}")]
    Io {
        op: &'static str,
        /// The file's name or the directory's path. Empty if listing the segments failed.
        file: String,
        offset_bytes: u64,
        source: Arc<io::Error>,
    },
    /// Bytes that were reported durable are corrupt. Recovery stops without modifying any segment.
    #[error("{file}: corrupt at byte {offset_bytes}{}", lane_text(*.lane))]
    Corrupt {
        file: String,
        segment: u64,
        /// The offset of the first corrupt frame or header.
        offset_bytes: u64,
        /// The lane in the corrupt frame's header, if the header was found. Only a hint, since this
        /// field of the header may be corrupt too.
        lane: Option<u16>,
    },
    #[error("{file}: missing, though later segments exist")]
    Missing { file: String },
    /// The log ends before [`Options::known_durable`](crate::Options::known_durable). Recovery stops
    /// without modifying any segment.
    #[error(
        "{file}: the log ends at byte {offset_bytes}, before record {durable}, which was durable. \
         Its end was erased, or the WAL is an older copy"
    )]
    Truncated { file: String, offset_bytes: u64, durable: u64 },
    /// The files belong to another cluster or member.
    #[error("{file}: belongs to {found}, this is {expected}")]
    Foreign { file: String, expected: Owner, found: Owner },
    /// The log ID in the file's header does not match its name.
    #[error("{file}: holds log {found}, not log {expected}")]
    WrongLog { file: String, expected: u16, found: u16 },
    #[error("{file}: format {found}, this release reads up to {supported}")]
    NewerFormat { file: String, found: u32, supported: u32 },
    #[error("{directory}: locked, another process is using it")]
    Locked { directory: String },
    /// The kernel or the file system lacks a feature that the log needs.
    #[error("{what} does not work in {directory}: {source}")]
    Unsupported { what: &'static str, directory: String, source: Arc<io::Error> },
    #[error("log options: {0}")]
    Options(&'static str),
}

impl Error {
    pub(crate) fn corrupt(log: u16, segment: u64, offset_bytes: u64, lane: Option<u16>) -> Error {
        Error::Corrupt { file: file_name(log, segment), segment, offset_bytes, lane }
    }

    pub fn is_full(&self) -> bool {
        matches!(self, Error::Io { source, .. } if is_full(source))
    }

    pub(crate) fn io(
        op: &'static str,
        file: impl Into<String>,
        offset_bytes: u64,
        source: io::Error,
    ) -> Error {
        Error::Io { op, file: file.into(), offset_bytes, source: Arc::new(source) }
    }
}

/// Whether the error means that the disk is full or the user's quota is exhausted.
pub fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

fn lane_text(lane: Option<u16>) -> String {
    match lane {
        Some(lane) => format!(", in a frame of lane {lane}"),
        None => String::new(),
    }
}
