//! `Maintenance.Snapshot`: streams a backup in the same way as etcd, so that `etcdctl snapshot save` works: blobs of
//! at most 32 KiB, each with the number of remaining bytes, and at the end the SHA-256 of all blobs. [`Source`]
//! provides the bytes.

use std::io;
use std::pin::Pin;

use bytes::Bytes;
use cored_proto::etcdserverpb as pb;
use sha2::{Digest, Sha256};

use super::status::{Code, Status};
use super::stream::Responses;
use super::{Api, Caller, ETCD_CLUSTER_VERSION, encode};
use crate::auth::{Permit, Store};
use crate::request::Request;

/// Largest size of a blob. In etcd only the last one may be smaller, here any.
const BLOB_BYTES: usize = 32 << 10;

/// The length of a backup is a multiple of this, with zeros at its end if necessary. `etcdctl` and `etcdutl` expect a
/// checksum at the end of a file if its length is such a multiple plus 32.
pub const LENGTH_BYTES: u64 = 512;

/// A boxed future, for the methods of traits.
pub type Later<'a, T> = Pin<Box<dyn Future<Output = T> + 'a>>;

/// The format of a backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Format {
    /// A bbolt file with etcd's buckets.
    Etcd,
    /// The checkpoint as it is stored. It is faster to send and to restore, but only cored reads it.
    Native,
}

/// Provides backups: from the newest checkpoint of the member, or from memory in tests.
pub trait Source {
    /// Opens the newest backup. It can be read to its end, even if a newer checkpoint replaces it meanwhile.
    ///
    /// # Errors
    /// There is no backup, or too many are being read.
    fn open(&self, format: Format) -> Later<'_, io::Result<Box<dyn Backup>>>;
}

/// A backup that is being read.
pub trait Backup {
    /// The length of the backup: a multiple of [`LENGTH_BYTES`], not 0. It does not change.
    fn len_bytes(&self) -> u64;

    /// Returns the next bytes, at most one block of a checkpoint. Empty only at the end.
    ///
    /// # Errors
    /// Files cannot be read, or are damaged. Then the client gets no checksum.
    fn read(&mut self) -> Later<'_, io::Result<Bytes>>;
}

impl Api {
    /// Makes a checkpoint and streams it, as fast as the client receives it.
    pub(super) async fn snapshot(
        &self,
        caller: &Caller,
        request: pb::SnapshotRequest,
        responses: &Responses,
    ) -> Result<(), Status> {
        self.permit(&self.identify(caller), Store::check_admin)?;
        let source = self.source.as_ref().ok_or_else(|| Status::unimplemented("Snapshot"))?;
        self.queue.ask_any_leader(Permit::MEMBER, Request::Checkpoint).await?;
        let format = if request.cored_native { Format::Native } else { Format::Etcd };
        let mut backup = source.open(format).await.map_err(failed)?;
        // With it, the connection is closed when the client receives nothing for some minutes. Opening may take longer.
        let held = caller.memory.hold(1, 0).await?.sends_backup();
        let mut left_bytes = backup.len_bytes();
        let mut sha = Sha256::new();
        while left_bytes > 0 {
            let mut bytes = backup.read().await.map_err(failed)?;
            if bytes.is_empty() || bytes.len() as u64 > left_bytes {
                return Err(failed(io::ErrorKind::UnexpectedEof.into()));
            }
            while !bytes.is_empty() {
                let blob = bytes.split_to(bytes.len().min(BLOB_BYTES));
                left_bytes -= blob.len() as u64;
                sha.update(&blob);
                if !send(responses, left_bytes, blob).await {
                    return Ok(());
                }
                held.taken();
            }
        }
        send(responses, 0, Bytes::copy_from_slice(&sha.finalize())).await;
        responses.emptied().await;
        Ok(())
    }
}

/// Sends a blob, and waits until another one can be queued. Returns whether the client is still connected.
async fn send(responses: &Responses, remaining_bytes: u64, blob: Bytes) -> bool {
    let version = ETCD_CLUSTER_VERSION.to_owned();
    // As in etcd, without a header.
    let response = pb::SnapshotResponse { header: None, remaining_bytes, blob, version };
    responses.push(encode(&response));
    responses.ready().await
}

/// Converts an error of the operating system. As in etcd, the client gets its text.
fn failed(error: io::Error) -> Status {
    Status { code: Code::Unknown, message: error.to_string().into() }
}

#[cfg(test)]
mod tests;
