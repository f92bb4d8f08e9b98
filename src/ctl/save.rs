//! `snapshot save`: downloads a backup from a running member of cored or of etcd.
//!
//! The file gets its name only when it is complete, its checksum is correct, and it is durable.

use std::path::Path;

use cored::client::snapshot::{self, Error, Format};

use super::client::Client;
use super::failure::Failure;
use super::file;

/// Downloads a backup from the member of `client` to the file `path`, which is replaced if it exists.
/// Returns the storage version of the server, which is empty if an older one does not send it.
///
/// # Errors
/// [`Failure`]. An incomplete file is never left at `path`.
pub async fn save(client: &Client, format: Format, path: &Path) -> Result<String, Failure> {
    let (part, file) = file::begin(path)?;
    let version = snapshot::download(client, format, &file).await.map_err(|error| match error {
        Error::Server(source) => {
            Failure::Server { endpoint: client.settings().endpoints.join(","), source }
        }
        Error::File(error) => Failure::file(part.path())(error),
        Error::Damaged(why) => Failure::Damaged { path: path.to_owned(), why },
    })?;
    part.finish()?;
    Ok(version)
}
