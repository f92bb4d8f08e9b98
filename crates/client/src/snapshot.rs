//! Downloads a backup from a cored or etcd member. Its last 32 bytes are the SHA-256 of the rest.

use std::fs::File;
use std::io::{self, Write as _};

use cored_proto::etcdserverpb::{SnapshotRequest, SnapshotResponse};
use sha2::{Digest as _, Sha256};

use super::{Call as _, Client};

/// Length of the trailing checksum.
pub const SHA256_BYTES: usize = 32;

/// The file is synced each time this many bytes have been written. A single large sync at the end
/// would stall all other syncs on that disk for a second, including those of a member's WAL.
const SYNC_BYTES: u64 = 1 << 20;

/// Why a download failed.
#[derive(Debug)]
pub enum Error {
    /// The transfer failed.
    Server(super::Error),
    File(io::Error),
    /// The checksum is missing or wrong.
    Corrupt(String),
}

/// Requests a current backup in the format that is fastest to send and to restore.
pub const NATIVE: SnapshotRequest =
    SnapshotRequest { cored_native: true, cored_allow_stale: false };

/// Whether a backup of this length ends with a checksum. The content before the checksum is always
/// a multiple of 512 bytes.
pub fn has_checksum(bytes: u64) -> bool {
    bytes % 512 == SHA256_BYTES as u64
}

/// Writes a backup to `file` and verifies its checksum. Returns the server's storage version, which
/// is empty for older servers. On error, `file` may hold a partial backup.
///
/// etcd ignores the `request`'s fields, and always sends its own format.
/// `progress` gets the bytes received so far, and the expected total.
pub async fn download(
    client: &Client,
    request: SnapshotRequest,
    mut file: &File,
    mut progress: impl FnMut(u64, u64),
) -> Result<String, Error> {
    let mut stream = client.open(SnapshotRequest::PATH).await.map_err(Error::Server)?;
    stream.send(&request, true);
    let mut sum = Sha256::new();
    let mut tail = Vec::new();
    let mut storage_version = String::new();
    let mut bytes = 0;
    let mut synced_bytes = 0;
    while let Some(SnapshotResponse { blob, version, remaining_bytes, .. }) =
        stream.next().await.map_err(Error::Server)?
    {
        file.write_all(&blob).map_err(Error::File)?;
        bytes += blob.len() as u64;
        progress(bytes, bytes.saturating_add(remaining_bytes));
        if bytes >= synced_bytes + SYNC_BYTES {
            // The thread's other calls continue meanwhile.
            let copy = file.try_clone().map_err(Error::File)?;
            let synced = tokio::task::spawn_blocking(move || copy.sync_data()).await;
            synced.map_err(io::Error::from).flatten().map_err(Error::File)?;
            synced_bytes = bytes;
        }
        // Hold back the last bytes, which may turn out to be the checksum.
        tail.extend_from_slice(&blob);
        let done = tail.len().saturating_sub(SHA256_BYTES);
        sum.update(&tail[..done]);
        tail.drain(..done);
        if !version.is_empty() {
            storage_version = version;
        }
    }
    if !has_checksum(bytes) {
        return Err(Error::Corrupt(format!("sha256 checksum not found [bytes: {bytes}]")));
    }
    if sum.finalize()[..] != tail[..] {
        let why = "the received data does not match its sha256 checksum";
        return Err(Error::Corrupt(why.into()));
    }
    Ok(storage_version)
}
