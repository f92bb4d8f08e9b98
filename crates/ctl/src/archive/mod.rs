//! `archive`: continuous backup for point-in-time recovery. It stores a cluster's snapshots and
//! every change between them, so that any revision can be restored. It uses only the client API, so
//! the source can be cored or etcd.
//!
//! - `changes`: the change file format
//! - `chain`: the names of the objects, what makes them one history, and which ones expire
//! - `archiver`: chooses the source, and runs a feed
//! - `recorder`: turns what the feed delivers into complete files
//! - `upload`: stores those
//! - `spool`, `backlog`: keep them for the next archiver until a bucket has them
//! - `report`: tells the source how current the archive is
//! - `target`: the revision or time to restore
//! - `old_archive`: presents one of 0.6 or earlier as a chain
//! - `search`: finds the objects for it
//! - `restore_point`, `merge`, `users`: the leases, keys and users that they restore
//! - `inspect`: `archive list` and `archive verify`

mod archiver;
mod backlog;
mod chain;
mod changes;
mod inspect;
mod merge;
mod old_archive;
mod recorder;
mod report;
mod restore_point;
mod search;
mod spool;
mod target;
#[cfg(test)]
mod tests;
mod upload;
mod users;

use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::Duration;

use clap::{Args, Subcommand};
use futures_lite::future::or;

use crate::bucket::BucketFlags;
use crate::failure::Failure;
use crate::flags::Context;
use crate::go;
use crate::print::Outcome;
pub use merge::MergedKeys;
use report::Freshness;
pub use restore_point::{LaterChanges, RestorePoint};
pub use target::RestoreTarget;
use upload::Schedule;
pub use users::TakeUsers;

/// Archives a cluster's snapshots and all changes, for `snapshot restore --archive`.
///
/// Runs until stopped, and resumes where it left off when restarted. Its files are immutable, so they
/// can be copied elsewhere at any time. Requires the root role if authentication is enabled.
#[derive(Args, Debug)]
#[command(subcommand_negates_reqs = true)]
pub struct Archive {
    #[command(subcommand)]
    command: Option<Command>,
    /// The archive: a directory, or s3://BUCKET/PREFIX with the AWS_* variables.
    #[arg(value_name = "DIR", required = true)]
    path: Option<PathBuf>,
    /// How far back restores must remain possible, such as 7d or 12h. It deletes no file of
    /// another incarnation [default: keep everything].
    #[arg(long, value_parser = go::parse_duration, value_name = "DURATION")]
    keep: Option<Duration>,
    /// Interval between snapshots. Heavy write load triggers additional ones.
    #[arg(long, value_parser = go::parse_duration, default_value = "1d", value_name = "DURATION")]
    snapshot_every: Duration,
    #[command(flatten)]
    bucket: BucketFlags,
}

#[derive(Subcommand, Debug)]
enum Command {
    #[command(flatten)]
    Inspect(inspect::Inspect),
    /// Tells the cluster to expect no archiver any more, which clears the condition backup_old.
    ///
    /// Stop the archiver first, because the cluster expects any archiver that reports to it. No file is
    /// deleted.
    GiveUp,
}

impl Archive {
    /// Archives until the process is interrupted. Fails if the source denies access, has another history
    /// or was replaced, if another archiver writes, or if a file cannot be written.
    pub async fn run(self, context: Context) -> Outcome {
        match self.command {
            Some(Command::Inspect(inspect)) => {
                return inspect.run(&self.bucket, &context.out).await;
            }
            Some(Command::GiveUp) => return report::give_up(&context).await,
            None => {}
        }
        let schedule = Schedule { keep: self.keep, snapshot_every: self.snapshot_every };
        let client = Rc::new(context.client()?);
        let bucket = self.bucket.create_archive(&self.path.expect("clap requires it"))?;
        let freshness = Freshness::new();
        let archive = archiver::run(&bucket, schedule, &client, &freshness, &context.out);
        or(async { match freshness.report(&client).await {} }, archive).await
    }
}

/// Which point of an archive to restore.
pub struct Choice<'a> {
    pub incarnation: Option<&'a str>,
    pub target: RestoreTarget,
    pub salvage: bool,
}

/// The result of [`find`].
pub struct Found {
    pub point: RestorePoint,
    /// The highest revision that the files of that point know of, and that of a snapshot of any incarnation.
    pub highest_revision: i64,
}

/// Finds a point in the archive at a path or URL, which an archiver may be writing.
pub async fn find(
    archive: &Path,
    flags: &BucketFlags,
    choice: Choice<'_>,
) -> Result<Found, Failure> {
    let (bucket, _) = old_archive::open(flags, archive).await?;
    let chains = chain::list(&bucket).await?;
    let [chain] = inspect::select(&bucket, &chains, choice.incarnation)? else {
        // The latest one may be an empty cluster that has taken the place of the lost one.
        let text = "the archive has several incarnations. Choose one";
        return Err(inspect::offer(text, &chains));
    };
    let point = search::find(chain, choice.target, choice.salvage).await?;
    let known = point.changes.iter().map(changes::ChangeFile::known).fold(point.revision, i64::max);
    if choice.target == RestoreTarget::End && known > point.revision {
        eprintln!(
            "Warning: the source had reached revision {known} before the archiver stopped. The \
             writes after revision {} are missing from this restore.",
            point.revision
        );
    }
    let snapshots = chains.iter().flat_map(|chain| chain.snapshots.keys());
    let highest_revision = snapshots.map(|name| name.revision).fold(known, i64::max);
    Ok(Found { point, highest_revision })
}
