//! `snapshot save`: downloads a backup from a running cored or etcd member.
//!
//! The file gets its final name only once it is complete, verified and durable.

use std::path::Path;

use cored_client::snapshot::{self, Error, Format};
use cored_proto::coredpb::ReportBackupRequest;

use super::client::Client;
use super::failure::Failure;
use super::file;

/// Downloads a backup to `path`, replacing any existing file. Returns the server's storage version,
/// which is empty for older servers.
pub async fn save(client: &Client, format: Format, path: &Path) -> Result<String, Failure> {
    let (part, file) = file::begin(path)?;
    let version = snapshot::download(client, format, &file).await.map_err(|error| match error {
        Error::Server(source) => {
            Failure::Server { endpoint: client.settings().endpoints.join(","), source }
        }
        Error::File(error) => Failure::file(&part.path)(error),
        Error::Corrupt(why) => Failure::Corrupt { path: path.to_owned(), why },
    })?;
    part.finish()?;
    if matches!(format, Format::Native) {
        report_backup(client).await;
    }
    Ok(version)
}

/// Tells the endpoints' metrics that a backup or an archive is up to date. etcd has no such method,
/// and the backup is good without it, so errors are ignored.
pub async fn report_backup(client: &Client) {
    for endpoint in &client.settings().endpoints {
        let _ = client.only(endpoint).call(&ReportBackupRequest {}).await;
    }
}
