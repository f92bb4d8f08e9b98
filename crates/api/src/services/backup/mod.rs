//! `Maintenance.Snapshot`: streams a backup the way etcd does, so that `etcdctl snapshot save`
//! works. Each response carries a blob of at most 32 KiB and the number of remaining bytes. A final
//! blob holds the SHA-256 of all earlier ones. The bytes come from a [`BackupProvider`].

mod archiver;

use std::io;

use bytes::Bytes;
use cored_conditions::Kind;
use cored_engine::request::{self, CheckpointResult, Request};
use cored_proto::backup::{Format, MAY_BE_STALE, ONLY_A_COPY};
use cored_proto::etcdserverpb as pb;
use sha2::{Digest, Sha256};

use crate::call::Call;
use crate::status::{Code, Status};
use crate::stream::Responses;
use crate::{Api, BoxFuture, ETCD_CLUSTER_VERSION, encode};
pub use archiver::ArchiveReports;

/// Maximum blob size. In etcd only the last blob may be smaller; here any may.
const BLOB_BYTES: usize = 32 << 10;

/// Provides backups from the member's latest checkpoint, or from memory in tests.
pub trait BackupProvider {
    /// Opens the latest backup. It stays readable even if a newer checkpoint replaces it. In
    /// etcd's format, that needs a pin on the history, taken before the checkpoint.
    ///
    /// Fails if there is no backup, or too many are open.
    fn open(&self, format: Format) -> BoxFuture<'_, io::Result<Box<dyn Backup>>>;
}

pub trait Backup {
    /// A constant, nonzero multiple of 512: `etcdctl` and `etcdutl` look for a trailing checksum
    /// only if the file size is such a multiple plus 32.
    fn len_bytes(&self) -> u64;

    /// Returns the next chunk, at most one checkpoint block. Empty only at EOF.
    ///
    /// Fails if the files are unreadable or corrupt, in which case the client gets no checksum.
    fn read(&mut self) -> BoxFuture<'_, io::Result<Bytes>>;
}

impl Api {
    /// Notes that a backup or an archive has all data up to now.
    fn note_backup(&self) {
        self.metrics.backup_s.set(cored_os::unix_ms() / 1000);
    }

    /// Waits until this member has applied every write that was acknowledged before the call.
    async fn catch_up_for_backup(&self, call: &Call) -> Result<(), Status> {
        match self.maintain(call, request::ReadIndex).await {
            Ok(_) if self.queue.view().follows => {
                Err(Status::fixed(Code::FailedPrecondition, ONLY_A_COPY))
            }
            Ok(_) => Ok(()),
            // Unlike `Unavailable`, this code keeps etcdctl from retrying indefinitely.
            Err(status)
                if status.code == Code::Unavailable && self.settings.leader.id().is_none() =>
            {
                Err(Status::fixed(Code::FailedPrecondition, MAY_BE_STALE))
            }
            Err(status) => Err(status),
        }
    }

    /// Takes a checkpoint and streams it at the client's pace.
    pub(crate) async fn snapshot(
        &self,
        call: &Call,
        request: pb::SnapshotRequest,
        responses: &Responses,
    ) -> Result<(), Status> {
        let backups = self.backups.as_ref().ok_or_else(|| Status::unimplemented("Snapshot"))?;
        let format = if request.cored_native { Format::Native } else { Format::Etcd };
        if !request.cored_allow_stale {
            self.catch_up_for_backup(call).await?;
        }
        let _pin = (format == Format::Etcd).then(|| self.settings.pins.pin_history());
        if self.maintain(call, request::Checkpoint).await?.body == CheckpointResult::Failed {
            let cause = match self.settings.conditions.get(Kind::CheckpointsFail) {
                Some(condition) => condition.cause.into(),
                None => Kind::CheckpointsFail.summary().into(),
            };
            return Err(Status { code: Code::Internal, message: cause });
        }
        let mut backup = backups.open(format).await.map_err(io_status)?;
        // The backup may be of a later position than the request, at which the caller has no access.
        self.maintain(call, Request::Watermark).await?;
        // From here on, the connection is closed if the client stops receiving for minutes. Start
        // this stall timer only now, because opening the backup can take longer than the timeout.
        let held = call.memory.reserve(0).await.start_sending_backup();
        let mut left_bytes = backup.len_bytes();
        let mut sha = Sha256::new();
        while left_bytes > 0 {
            let mut bytes = backup.read().await.map_err(io_status)?;
            if bytes.is_empty() || bytes.len() as u64 > left_bytes {
                return Err(io_status(io::ErrorKind::UnexpectedEof.into()));
            }
            while !bytes.is_empty() {
                let blob = bytes.split_to(bytes.len().min(BLOB_BYTES));
                left_bytes -= blob.len() as u64;
                sha.update(&blob);
                if !send(responses, left_bytes, blob).await {
                    return Ok(());
                }
                held.received(BLOB_BYTES);
            }
        }
        send(responses, 0, Bytes::copy_from_slice(&sha.finalize())).await;
        responses.drained().await;
        // A standby is seeded in the native format too, so `coredctl` reports such a backup itself.
        if !request.cored_native {
            self.note_backup();
        }
        Ok(())
    }
}

/// Sends a blob and waits for room in the queue. Returns false if the client has disconnected.
async fn send(responses: &Responses, remaining_bytes: u64, blob: Bytes) -> bool {
    let version = ETCD_CLUSTER_VERSION.to_owned();
    // Like etcd, send no header.
    let response = pb::SnapshotResponse { header: None, remaining_bytes, blob, version };
    responses.push(encode(&response));
    responses.ready().await
}

/// Passes the I/O error's text to the client, as etcd does.
fn io_status(error: io::Error) -> Status {
    Status { code: Code::Unknown, message: error.to_string().into() }
}

#[cfg(test)]
mod tests;
