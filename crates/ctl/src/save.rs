//! `snapshot save`: downloads a backup from a running cored or etcd member.
//!
//! The file gets its final name only once it is complete, verified and durable.

use std::fs::File;
use std::path::Path;

use cored_client::snapshot::{self, Error};
use cored_proto::coredpb::ReportBackupRequest;
use cored_proto::etcdserverpb::SnapshotRequest;

use super::bucket::{Bucket, Cache};
use super::client::Client;
use super::failure::{Code, Failure};
use super::progress::Progress;
use super::{file, process};

/// Downloads a backup to `path`, replacing any existing file. Returns the server's storage version,
/// which is empty for older servers.
pub async fn save(
    client: &Client,
    request: SnapshotRequest,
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
    part.finish()?;
    Ok(version)
}

/// Like [`save`], for the object `name`. The backup is verified before its upload begins.
pub async fn save_to_bucket(
    client: &Client,
    request: SnapshotRequest,
    bucket: &Bucket,
    name: &str,
) -> Result<String, Failure> {
    let cache = Cache::create()?;
    let path = cache.path().join(name);
    let saved = async {
        // The member counts a complete download in etcd's format as a backup.
        bucket.check_access(name).await?;
        let version = save(client, request, &path).await?;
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
