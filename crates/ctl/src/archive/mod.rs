//! `archive`: continuous backup for point-in-time recovery. It stores a cluster's snapshots and
//! every change between them, so that any revision can be restored. It uses only the client API, so
//! the source can be cored or etcd.
//!
//! - `archiver`: runs a feed, and decides which cluster may continue the archive
//! - `recorder`: writes what the feed delivers
//! - `chain`, `link`: what makes the files one history
//! - `changes`: the change file format
//! - `directory`: file names and the lock
//! - `inspect`: `archive list` and `archive verify`
//! - `merge`: the keys that a restore would have
//! - `report`: tells the source how current the archive is
//! - `restore_point`: finds the files needed for a restore
//! - `target`: the revision or time to restore
//! - `users`, `restored_users`: the history of users, roles and limits, and which ones to restore
//! - `session`, `upload`, `download`: an archive in a bucket

mod archiver;
mod chain;
mod changes;
mod directory;
mod download;
mod inspect;
mod link;
mod merge;
mod recorder;
mod report;
mod restore_point;
mod restored_users;
mod session;
mod target;
#[cfg(test)]
mod tests;
mod upload;
mod users;

use std::path::{Path, PathBuf};
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use clap::Args;
use futures_lite::future::or;

use crate::bucket::{BucketFlags, Cache};
use crate::failure::Failure;
use crate::flags::Context;
use crate::print::Outcome;
use crate::{go, process};
use archiver::Archiver;
use directory::Directory;
pub use merge::MergedKeys;
use recorder::{Schedule, Storage};
use report::Freshness;
pub use restore_point::{LaterChanges, RestorePoint};
use session::Sessions;
pub use target::RestoreTarget;

/// Archives a cluster's snapshots and all changes, for `snapshot restore --archive`.
///
/// Runs until stopped, and resumes where it left off when restarted. Files ending in .snapshot,
/// .changes or .users are immutable, so they can be copied elsewhere at any time. Requires the root role if
/// authentication is enabled.
#[derive(Args, Debug)]
#[command(subcommand_negates_reqs = true)]
pub struct Archive {
    #[command(subcommand)]
    inspect: Option<inspect::Inspect>,
    /// The archive: a directory, or s3://BUCKET/PREFIX with the AWS_* variables.
    #[arg(value_name = "DIR", required = true)]
    path: Option<PathBuf>,
    /// How far back restores must remain possible, such as 7d or 12h [default: keep everything].
    #[arg(long, value_parser = days, value_name = "DURATION")]
    keep: Option<Duration>,
    /// Interval between snapshots. Heavy write load triggers additional ones.
    #[arg(long, value_parser = days, default_value = "1d", value_name = "DURATION")]
    snapshot_every: Duration,
    #[command(flatten)]
    bucket: BucketFlags,
}

/// Parses a Go duration or a number of days, such as `7d`.
fn days(text: &str) -> Result<Duration, String> {
    match text.strip_suffix('d').and_then(|days| days.parse::<u32>().ok()) {
        Some(days) => Ok(Duration::from_secs(86_400) * days),
        None => go::parse_duration(text),
    }
}

impl Archive {
    /// Archives until the process is interrupted. Fails if the source denies access or has another
    /// history, or if a file cannot be written.
    pub async fn run(self, context: Context) -> Outcome {
        if let Some(inspect) = self.inspect {
            return inspect.run(&self.bucket, &context.out).await;
        }
        let path = self.path.expect("clap requires it");
        let schedule = Schedule { keep: self.keep, snapshot_every: self.snapshot_every };
        let client = Rc::new(context.client()?);
        let out = context.out;
        let freshness = &Freshness::new();
        let archive = async {
            let client = Rc::clone(&client);
            if let Some(bucket) = self.bucket.bucket(&path)? {
                let outcome = Sessions { bucket, schedule, client, out, freshness }.run().await;
                return outcome.map_err(|failure| Cache::name_object(failure, &path));
            }
            let directory = Directory::open(&path)?;
            let mut archiver =
                Archiver::open(directory, Storage::Archive, schedule, client, freshness, out)
                    .await?;
            archiver.run(pin!(process::stopped())).await
        };
        or(async { match freshness.report(&client).await {} }, archive).await
    }
}

/// Finds `target` in the archive at a path or URL. The cache, if any, holds the point's files.
pub async fn find(
    archive: &Path,
    flags: &BucketFlags,
    target: RestoreTarget,
) -> Result<(RestorePoint, Option<Cache>), Failure> {
    let Some(bucket) = flags.bucket(archive)? else {
        return Ok((RestorePoint::find(archive, target)?, None));
    };
    let cache = Cache::create()?;
    let objects = download::index(&bucket, cache.path()).await?;
    Ok((download::restore_point(&bucket, &objects, target).await?, Some(cache)))
}
