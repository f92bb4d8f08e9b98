//! Downloads a backup from a member of cored or of etcd. Its last 32 bytes are the SHA-256 of all others.

use std::fs::File;
use std::io::{self, Write as _};

use cored_proto::etcdserverpb::{SnapshotRequest, SnapshotResponse};
use sha2::{Digest as _, Sha256};

use super::{Call as _, Client};
pub use crate::api::backup::Format;

/// Bytes of the checksum at the end of a backup.
pub const SHA256_BYTES: usize = 32;

/// The file is synced after each so many bytes. To sync all of it at the end would delay every durable write on that disk
/// for a second, also those of a member.
const SYNC_BYTES: u64 = 1 << 20;

/// Why there is no backup.
#[derive(Debug)]
pub enum Error {
    /// The member does not send all of it.
    Server(super::Error),
    /// The file cannot be written.
    File(io::Error),
    /// The checksum is missing or wrong; the text says which.
    Damaged(String),
}

/// Whether a file of this length has a checksum at its end. Without one its length is a multiple of 512.
#[must_use]
pub fn has_checksum(bytes: u64) -> bool {
    bytes % 512 == SHA256_BYTES as u64
}

/// Writes a backup with its checksum to `file`, and checks that. Returns the storage version of the server, which is empty
/// if an older one does not send it.
///
/// `format` is a preference: etcd always sends its format, and cored 0.2 its native one.
///
/// # Errors
/// [`Error`]. The file may have a part of the backup then.
pub async fn download(client: &Client, format: Format, mut file: &File) -> Result<String, Error> {
    let mut stream = client.open(SnapshotRequest::PATH).await.map_err(Error::Server)?;
    stream.send(&SnapshotRequest { cored_native: format == Format::Native }, true);
    let (mut sum, mut tail, mut storage_version) = (Sha256::new(), Vec::new(), String::new());
    let (mut bytes, mut synced_bytes) = (0, 0);
    while let Some(SnapshotResponse { blob, version, .. }) =
        stream.next().await.map_err(Error::Server)?
    {
        file.write_all(&blob).map_err(Error::File)?;
        bytes += blob.len() as u64;
        if bytes >= synced_bytes + SYNC_BYTES {
            file.sync_data().map_err(Error::File)?;
            synced_bytes = bytes;
        }
        // Only at the end is it known which bytes are the checksum.
        tail.extend_from_slice(&blob);
        let done = tail.len().saturating_sub(SHA256_BYTES);
        sum.update(&tail[..done]);
        tail.drain(..done);
        if !version.is_empty() {
            storage_version = version;
        }
    }
    if !has_checksum(bytes) {
        return Err(Error::Damaged(format!("sha256 checksum not found [bytes: {bytes}]")));
    }
    if sum.finalize()[..] != tail[..] {
        let why = "what arrived does not have the sha256 checksum behind it";
        return Err(Error::Damaged(why.into()));
    }
    Ok(storage_version)
}
