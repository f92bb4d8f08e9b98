//! Archives to a bucket. A *session* lasts until the process stops or another archiver overtakes it:
//!
//! ```text
//! download the archive's end ─▶ archive into that cache, and upload ─▶ overtaken ─▶ stand by ─┐
//!             ▲───────────────────────────────────────────────── the other one has stopped ───┘
//! ```
//!
//! While the bucket is unreachable, the cache grows, so it does not matter what the source compacts.

use std::fs;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::time::Duration;

use cored_client::revisions::latest_revision;
use futures_lite::future::or;
use object_store::Error;
use tokio::time::{sleep, timeout};

use super::archiver::Archiver;
use super::directory::{Directory, Files, remove_all};
use super::download;
use super::recorder::{Schedule, Storage};
use super::report::Freshness;
use super::target::RestoreTarget;
use super::upload::{LIST_TIMEOUT, Stop, Uploader, retry};
use super::users::Users;
use crate::bucket::{Bucket, Cache};
use crate::client::Client;
use crate::failure::Failure;
use crate::file::BackupFile;
use crate::print::{Outcome, Printer};
use crate::process;

/// How long a stopping archiver keeps uploading. Kubernetes kills it after 30 s.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(20);

/// A running archiver uploads a new revision within this time, even if it must first replace a
/// connection that died in an outage.
const TAKEOVER_DELAY: Duration = LIST_TIMEOUT.saturating_mul(2);

pub struct Sessions<'a> {
    pub bucket: Bucket,
    pub schedule: Schedule,
    pub client: Rc<Client>,
    pub out: Printer,
    pub freshness: &'a Freshness,
}

/// What an archiver that stands by has seen in the bucket.
#[derive(Default)]
struct ArchiveEnd {
    /// The name of the next change file, or 0.
    next: i64,
    /// The last revision that is known to be restorable, or 0.
    restorable: i64,
    /// The revision of the last snapshot, or 0 until it has been listed.
    snapshot: i64,
    /// The latest users, once they have been read.
    users: Option<Users>,
    /// Whether it lacked a snapshot or the current users when the source was last found idle.
    is_incomplete: bool,
}

impl Sessions<'_> {
    /// Archives until the process is interrupted. Fails if it then cannot upload everything.
    pub async fn run(&self) -> Outcome {
        let mut stopped = pin!(process::stopped());
        let mut overtaken_at = None;
        let url = &self.bucket.url;
        loop {
            match self.run_session(overtaken_at.take(), stopped.as_mut()).await {
                Ok(()) => return Ok(()),
                Err(Stop::Failed(failure)) => return Err(failure),
                Err(Stop::Overtaken) => {
                    overtaken_at = Some(ArchiveEnd::default());
                    eprintln!("Warning: another archiver is writing to {url}; standing by");
                }
                Err(Stop::Incomplete) => {
                    eprintln!("Warning: objects of {url} were deleted; reading it again");
                }
            }
        }
    }

    async fn run_session(
        &self,
        overtaken_at: Option<ArchiveEnd>,
        mut stopped: Pin<&mut impl Future<Output = Outcome>>,
    ) -> Result<(), Stop> {
        let prepared = async {
            if let Some(mut end) = overtaken_at {
                self.freshness.is_standing_by.set(true);
                while retry(async || Ok(self.is_served(&mut end).await?)).await? {}
                self.freshness.is_standing_by.set(false);
            } else {
                retry(async || Ok(self.check_bucket().await?)).await?;
            }
            let (cache, objects, uploader) = retry(async || Ok(self.download_end().await?)).await?;
            retry(async || Ok(self.check_is_not_a_copy(&objects).await?)).await?;
            Ok::<_, Stop>(Some((cache, objects, uploader)))
        };
        let interrupted = async { Ok(stopped.as_mut().await.map(|()| None)?) };
        let Some((cache, objects, uploader)) = or(interrupted, prepared).await? else {
            return Ok(());
        };

        let mut directory = Directory::open(cache.path())?;
        directory.uploaded_snapshots = objects.snapshots;
        let client = Rc::clone(&self.client);
        let out = self.out.clone();
        let mut archiver =
            Archiver::open(directory, Storage::Cache, self.schedule, client, self.freshness, out)
                .await?;
        let mut uploads = pin!(uploader.run(self.schedule, &self.out));
        let archived = async { Ok::<_, Stop>(archiver.run(stopped).await) };
        // The uploads are polled first, because a busy source could starve them.
        let outcome = or(async { match uploads.as_mut().await? {} }, archived).await?;

        let flushed = async { Ok(uploader.flushed().await?) };
        let flushed = timeout(FLUSH_TIMEOUT, or(flushed, async { match uploads.await? {} })).await;
        outcome?;
        if uploader.restorable().is_none() {
            eprintln!("Warning: the archive's end cannot be restored until it has a snapshot");
        }
        match flushed {
            Ok(Ok(()) | Err(Stop::Overtaken)) => Ok(()),
            Ok(Err(failed @ Stop::Failed(_))) => Err(failed),
            _ => Err(Failure::Rejected("the last files were not uploaded".into()).into()),
        }
    }

    /// Fails if the store ignores conditions. Wrong credentials or a wrong bucket are not retried
    /// here, although they are once the cache holds changes.
    async fn check_bucket(&self) -> Outcome {
        let cache = Cache::create()?;
        let probe = cache.path().join("probe");
        fs::write(&probe, "An archive of coredctl.\n").map_err(Failure::file(&probe))?;
        let checked = async {
            if self.bucket.create(&probe).await? && self.bucket.create(&probe).await? {
                let why = "ignores If-None-Match, so two archivers could corrupt the archive";
                return Err(Failure::Rejected(format!("the store of {} {why}", self.bucket.url)));
            }
            // Tests the permission to read. The content may be encrypted with a wrong key of an
            // earlier start.
            self.bucket.has(&probe).await.map(drop)
        };
        checked.await.map_err(|failure| match &failure {
            Failure::Bucket { source, .. } if !matches!(**source, Error::Generic { .. }) => {
                Failure::Rejected(failure.to_string())
            }
            _ => failure,
        })
    }

    /// Fails if the archive's source is another cluster, and is still being archived. A cluster that was
    /// restored from the archive continues it only in that one's place, and not beside it.
    async fn check_is_not_a_copy(&self, objects: &Files) -> Outcome {
        let Some(last) = objects.last_changes()? else { return Ok(()) };
        let source = Client::new(self.client.settings().clone());
        // The archiver reports a source that does not respond.
        let _ = latest_revision(&source).await;
        if !last.clusters().source.contradicts(source.pin().get()) {
            return Ok(());
        }
        sleep(TAKEOVER_DELAY).await;
        let next = last.extent.last + 1;
        if self.next_name(next).await? == next {
            return Ok(());
        }
        let text = "the archive needs a new prefix: another cluster is being archived there";
        Err(Failure::Rejected(text.into()))
    }

    /// Returns a cache with which the archiver can compare the archive's end with its source.
    async fn download_end(&self) -> Result<(Cache, Files, Uploader<'_>), Failure> {
        let cache = Cache::create()?;
        let objects = download::index(&self.bucket, cache.path()).await?;
        let checked = async {
            let end = download::restore_point(&self.bucket, &objects, RestoreTarget::End).await?;
            let snapshot = BackupFile::open(&end.snapshot)?;
            snapshot.digest(true)?;
            end.later(&snapshot).map(drop)
        };
        let can_restore = match checked.await {
            Ok(()) => true,
            Err(
                failure @ (Failure::Bucket { .. } | Failure::File { .. } | Failure::Newer { .. }),
            ) => {
                return Err(failure);
            }
            Err(_) if objects.snapshots.is_empty() => false,
            Err(failure) => {
                let failure = Cache::name_object(failure, self.bucket.url.as_ref());
                eprintln!("Warning: {failure}; saving a new snapshot");
                remove_all(&Files::list(cache.path())?.superseded_by(i64::MAX - 1))?;
                false
            }
        };
        let uploader = Uploader::new(&self.bucket, self.freshness, &objects, can_restore)?;
        Ok((cache, objects, uploader))
    }

    /// Watches for [`TAKEOVER_DELAY`]. Returns false if there was something to archive, and nobody
    /// has uploaded anything. Fails unless the bucket responds promptly before and after: in an
    /// outage, the other archiver holds changes that the source may have compacted, and that a
    /// takeover would lose.
    async fn is_served(&self, end: &mut ArchiveEnd) -> Result<bool, Failure> {
        let before = self.next_name(end.next).await?;
        let source = latest_revision(&self.client).await;
        sleep(TAKEOVER_DELAY).await;
        end.next = self.next_name(before).await?;
        let header = match source {
            Ok(header) => header,
            Err(error) => return Ok(!error.is_rejection()),
        };
        if before > header.revision + 1 {
            // The archive has another history, which the next session reports.
            return Ok(false);
        }
        if end.next > before {
            return Ok(true);
        }
        if end.next != header.revision + 1 {
            return Ok(false);
        }
        // The other archiver may have just begun to save what is missing, so it gets another round.
        let was_incomplete = end.is_incomplete;
        end.is_incomplete = !self.has_snapshot_and_users(end).await?;
        Ok(!(was_incomplete && end.is_incomplete))
    }

    /// Whether the archive has a snapshot after its last gap, and the source's current users.
    /// Neither needs a new revision, so an idle source does not show that they are missing.
    async fn has_snapshot_and_users(&self, end: &mut ArchiveEnd) -> Result<bool, Failure> {
        let are_current = async |users: &Users| !users.are_outdated(&self.client).await;
        let cache = Cache::create()?;
        let names = Files::of(cache.path(), Vec::new());
        if end.snapshot > 0 && !self.bucket.has(&names.snapshot(end.snapshot)).await? {
            end.restorable = 0;
        }
        if let Some(users) = &end.users
            && end.restorable + 1 >= end.next
            && are_current(users).await
        {
            return Ok(true);
        }
        let objects = download::index(&self.bucket, cache.path()).await?;
        let Some(&last) = objects.users.last() else { return Ok(false) };
        let Some(users) = objects.read_users(last)?.users else { return Ok(false) };
        let Some(&snapshot) = objects.snapshots.last() else { return Ok(false) };
        if !download::is_gapless_after(&self.bucket, &objects, snapshot.max(end.restorable)).await?
        {
            return Ok(false);
        }
        end.snapshot = snapshot;
        end.restorable = objects.next_name()? - 1;
        let users = end.users.insert(users);
        Ok(are_current(users).await)
    }

    /// The name of the next change file, which is at least `known`.
    async fn next_name(&self, known: i64) -> Result<i64, Failure> {
        let cache = Cache::create()?;
        let listed = self.bucket.list_within(&format!("{known:019}"), LIST_TIMEOUT).await?;
        let later = Files::of(cache.path(), listed);
        let Some(last) = later.changes.last() else { return Ok(known) };
        Ok(download::extent(&self.bucket, later.complete(*last)).await?.last + 1)
    }
}
