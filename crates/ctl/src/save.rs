//! `snapshot save`: downloads a backup from a running cored or etcd member.
//!
//! The file gets its final name only once it is complete, verified and durable.
//!
//! etcd and cored 0.8 send whatever the member has applied, even if it lags or has no quorum. So a
//! linearizable read precedes the download, and the backup must have the revision of that read.

use std::fs::File;
use std::path::Path;
use std::time::Duration;

use cored_client::revisions::latest_revision;
use cored_client::snapshot::{self, Error};
use cored_proto::backup::MAY_BE_STALE;
use cored_proto::coredpb::ReportBackupRequest;
use cored_proto::etcdserverpb::{SnapshotRequest, SnapshotResponse};
use cored_store::types::Revision;
use tokio::time::timeout;

use super::bucket::{Bucket, Cache};
use super::client::{Call as _, Client, Error as CallError};
use super::failure::{Code, Failure};
use super::file::BackupFile;
use super::print::Outcome;
use super::progress::Progress;
use super::{file, process};

/// A cored waits seven seconds for a leader before it rejects a call.
const REJECTION_WAIT: Duration = Duration::from_secs(10);

/// Returns a revision that includes every write that was acknowledged before this call. The member of
/// `client` has applied those writes then, also the changes of users and leases, which have no revision.
pub async fn acknowledged(client: &Client, request: SnapshotRequest) -> Result<Revision, Failure> {
    let error = match latest_revision(client).await {
        Ok(header) => return Ok(Revision(header.revision)),
        Err(error) => error,
    };
    let endpoint = client.settings().endpoints.join(",");
    if !matches!(error, CallError::Status { .. } | CallError::Deadline { last: None }) {
        return Err(Failure::Server { endpoint, source: error });
    }
    // If the member rejects the backup too, its own error says better what to do.
    let first_response = async {
        let mut stream = client.open(SnapshotRequest::PATH).await?;
        stream.send(&request, true);
        stream.next::<SnapshotResponse>().await
    };
    match timeout(REJECTION_WAIT, first_response).await {
        Ok(Err(source)) if source.is_rejection() => Err(Failure::Server { endpoint, source }),
        _ => Err(Failure::Stale(format!("{endpoint}: {error}: {MAY_BE_STALE}"))),
    }
}

/// Downloads a backup to `path`, replacing any existing file. Fails if it lacks the revision
/// `acknowledged`. Returns the server's storage version, which is empty for older servers.
pub async fn save(
    client: &Client,
    request: SnapshotRequest,
    acknowledged: Option<Revision>,
    path: &Path,
) -> Result<String, Failure> {
    let (part, file) = file::begin(path)?;
    let mut progress = Progress::new("Receiving a snapshot".to_owned());
    let received =
        snapshot::download(client, request, &file, |done, all| progress.bytes(done, all));
    let version = received.await.map_err(|error| match error {
        Error::Server(source) => {
            Failure::Server { endpoint: client.settings().endpoints.join(","), source }
        }
        Error::File(error) => Failure::file(&part.path)(error),
        Error::Corrupt(why) => Failure::Corrupt { path: path.to_owned(), why },
    })?;
    if let Some(acknowledged) = acknowledged {
        check_revision(&part.path, acknowledged)?;
    }
    part.finish()?;
    Ok(version)
}

fn check_revision(path: &Path, acknowledged: Revision) -> Outcome {
    let revision = BackupFile::open(path)?.backup()?.revision;
    if revision >= acknowledged {
        return Ok(());
    }
    Err(Failure::Stale(format!(
        "the backup has revision {revision}, but {acknowledged} was acknowledged before it began. Try \
         another member, or accept that with --allow-stale"
    )))
}

/// Like [`save`], for the object `name`. The backup is verified before its upload begins.
pub async fn save_to_bucket(
    client: &Client,
    request: SnapshotRequest,
    acknowledged: Option<Revision>,
    bucket: &Bucket,
    name: &str,
) -> Result<String, Failure> {
    let cache = Cache::create()?;
    let path = cache.path().join(name);
    let saved = async {
        // The member counts a complete download in etcd's format as a backup.
        bucket.check_access(name).await?;
        let version = save(client, request, acknowledged, &path).await?;
        bucket.upload(name, &File::open(&path).map_err(Failure::file(&path))?).await?;
        Ok(version)
    };
    // The default action of these signals would leave the cache behind.
    let interrupted = async {
        process::stopped().await?;
        Err(Failure::new(Code::Interrupted, "interrupted"))
    };
    futures_lite::future::or(interrupted, saved).await
}

/// Tells the member that its native backup is complete. etcd has no such method, and the backup is good
/// without it, so errors are ignored.
pub async fn report_backup(client: &Client) {
    let _ = client.call(&ReportBackupRequest::default()).await;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_backup_must_have_the_acknowledged_revision() {
        let path = Path::new(env!("CARGO_MANIFEST_DIR"));
        let path = path.join("../disk/src/backup/fixtures/etcd-3.7.snap");
        let saved = BackupFile::open(&path).and_then(|it| it.backup()).expect("a backup").revision;
        assert!(check_revision(&path, saved).is_ok());
        assert!(matches!(check_revision(&path, Revision(saved.0 + 1)), Err(Failure::Stale(_))));
    }
}
