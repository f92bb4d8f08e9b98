//! Uploads the complete files of an archiver's cache. Several archivers may use one bucket, without
//! a lock or a clock:
//!
//! - The name of a change file follows from the last revision of the one before it, also across a
//!   gap (by a [bridge](super::directory::Directory::begin_after_gap)), and an object is created only if
//!   its name is free. Each file thus has one successor, and its archiver has verified that its
//!   source continues that file. The others are *overtaken*, and discard their caches.
//! - A snapshot is uploaded only after its archiver's own changes up to it, so it belongs to that
//!   history, and after the users file that names it.

use std::cell::Cell;
use std::convert::Infallible;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use futures_lite::future::or;
use tokio::time::{Instant, sleep, timeout};

use super::changes::ChangeFile;
use super::directory::{Files, remove_all};
use super::recorder::Schedule;
use super::report::Freshness;
use crate::bucket::Bucket;
use crate::failure::Failure;
use crate::print::{Outcome, Printer};

/// How often the cache is listed, and a failed request is retried.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
const WARNING_INTERVAL: Duration = Duration::from_secs(30);
/// How often the uploader checks that the last snapshot still exists.
const CHECK_INTERVAL: Duration = Duration::from_secs(30);

/// For each page of the listing before an upload. It never grows, so after an outage of any length,
/// a dead connection is replaced within this time.
pub const LIST_TIMEOUT: Duration = Duration::from_secs(6);

/// For creating an object, plus a second for each MiB. It doubles while the bucket responds to the
/// listing, but the upload takes longer.
const FIRST_TIMEOUT: Duration = Duration::from_secs(4);
const TIMEOUT_MAX: Duration = Duration::from_secs(128);

/// Why the uploads have stopped.
pub enum Stop {
    Overtaken,
    /// An object that the archive needs was deleted.
    Incomplete,
    Failed(Failure),
}

impl From<Failure> for Stop {
    fn from(failure: Failure) -> Stop {
        Stop::Failed(failure)
    }
}

/// Several loops share this state, so that changes do not wait for a snapshot.
pub struct Uploader<'a> {
    bucket: &'a Bucket,
    freshness: &'a Freshness,
    cache: PathBuf,
    /// The name of the next change file: the last uploaded revision plus one, or 0.
    next: Cell<i64>,
    /// The name of the one before it.
    previous: Cell<Option<i64>>,
    timeout: Cell<Duration>,
    /// No snapshot before this revision can restore the last one.
    chain_start: Cell<i64>,
    /// The numbers of the last files in the bucket, or 0.
    snapshot: Cell<i64>,
    users: Cell<i64>,
}

impl<'a> Uploader<'a> {
    /// Continues after `objects`, whose index is in the cache.
    pub fn new(
        bucket: &'a Bucket,
        freshness: &'a Freshness,
        objects: &Files,
        can_restore_end: bool,
    ) -> Result<Uploader<'a>, Failure> {
        let next = objects.next_name()?;
        let snapshot = if can_restore_end { objects.snapshots.last() } else { None };
        Ok(Uploader {
            bucket,
            freshness,
            cache: objects.path().to_owned(),
            next: Cell::new(next),
            previous: Cell::new(objects.changes.last().copied()),
            timeout: Cell::new(FIRST_TIMEOUT),
            chain_start: Cell::new(1),
            snapshot: Cell::new(snapshot.copied().unwrap_or(0)),
            users: Cell::new(objects.users.last().copied().unwrap_or(0)),
        })
    }

    pub async fn run(&self, schedule: Schedule, out: &Printer) -> Result<Infallible, Stop> {
        let changes = async {
            loop {
                retry(async || self.upload_changes().await).await?;
                if let Some(revision) = self.restorable() {
                    self.freshness.note_restorable(revision);
                }
                sleep(POLL_INTERVAL).await;
            }
        };
        let snapshots = async {
            loop {
                let upload = async || Ok(self.upload_snapshot(schedule, out).await?);
                retry(upload).await?;
                sleep(POLL_INTERVAL).await;
            }
        };
        let checks = async {
            let names = Files::of(&self.cache, Vec::new());
            loop {
                sleep(CHECK_INTERVAL).await;
                let snapshot = self.snapshot.get();
                let found = self.bucket.has(&names.snapshot(snapshot)).await;
                if snapshot > 0 && snapshot == self.snapshot.get() && matches!(found, Ok(false)) {
                    // After a long pause, it may be the successor that has let the snapshot expire.
                    retry(async || self.check_is_last().await).await?;
                    return Err(Stop::Incomplete);
                }
            }
        };
        or(or(changes, snapshots), checks).await
    }

    /// The last uploaded revision, if the bucket has a snapshot from which it can be restored.
    pub fn restorable(&self) -> Option<i64> {
        (self.snapshot.get() >= self.chain_start.get()).then(|| self.next.get() - 1)
    }

    /// Waits until [`Uploader::run`] has uploaded all that it can.
    pub async fn flushed(&self) -> Outcome {
        let files = Files::list(&self.cache)?;
        while files.complete(self.next.get()).exists()
            || self.has_users_to_upload(&files)
            || self.due_snapshot(&files).is_some()
        {
            sleep(POLL_INTERVAL / 10).await;
        }
        Ok(())
    }

    async fn upload_changes(&self) -> Result<(), Stop> {
        let names = Files::of(&self.cache, Vec::new());
        loop {
            let path = names.complete(self.next.get());
            let has_changes = path.exists();
            let has_users = self.next.get() > 0 && self.has_users_to_upload(&names);
            if !has_changes && !has_users {
                return Ok(());
            }
            self.check_is_last().await?;
            // The first bridge decides whose archive this is. After that, users go first, so that no
            // restore has later keys with earlier permissions.
            if self.next.get() > 0 {
                self.upload_users(&names).await?;
            }
            if !has_changes {
                return Ok(());
            }
            let file = ChangeFile::open(&path, true)?;
            self.create(&path).await?;
            self.previous.set(Some(self.next.get()));
            if file.first != self.next.get() {
                self.chain_start.set(file.extent.last);
            }
            self.next.set(file.extent.last + 1);
        }
    }

    /// Checks that the previous change file is still the last. That the next name is free does not
    /// prove it, because another archiver's file with that name may have expired.
    async fn check_is_last(&self) -> Result<(), Stop> {
        let previous = self.previous.get();
        let after = format!("{:019}", previous.unwrap_or(0));
        let listed = self.bucket.list_within(&after, LIST_TIMEOUT).await?;
        let found = Files::of(&self.cache, listed).changes;
        if found.iter().any(|name| *name > self.next.get()) {
            return Err(Stop::Overtaken);
        }
        if found.is_empty() && previous.is_some() {
            return Err(Stop::Incomplete);
        }
        Ok(())
    }

    fn has_users_to_upload(&self, names: &Files) -> bool {
        names.users_file(self.users.get() + 1).exists()
    }

    async fn upload_users(&self, names: &Files) -> Result<(), Stop> {
        while names.users_file(self.users.get() + 1).exists() {
            self.create(&names.users_file(self.users.get() + 1)).await?;
            self.users.update(|number| number + 1);
        }
        Ok(())
    }

    /// Like [`Uploader::create_or_compare`], with a timeout that adapts to the link.
    async fn create(&self, path: &Path) -> Result<(), Stop> {
        let bytes = fs::metadata(path).map_err(Failure::file(path))?.len();
        let limit = self.timeout.get() + Duration::from_secs(bytes >> 20);
        let Ok(outcome) = timeout(limit, self.create_or_compare(path)).await else {
            self.timeout.update(|it| TIMEOUT_MAX.min(2 * it));
            return Err(self.bucket.timed_out(path).into());
        };
        self.timeout.update(|it| FIRST_TIMEOUT.max(it * 7 / 8));
        outcome
    }

    /// Creates an object, or finds that an earlier attempt has, whose response was lost.
    async fn create_or_compare(&self, path: &Path) -> Result<(), Stop> {
        if self.bucket.create(path).await? {
            return Ok(());
        }
        let directory = tempfile::tempdir_in(&self.cache).map_err(Failure::file(&self.cache))?;
        let existing = directory.path().join(path.file_name().expect("it is a file"));
        self.bucket.download(&existing).await?;
        let read = |path| fs::read(path).map_err(Failure::file(path));
        if read(&existing)? == read(path)? { Ok(()) } else { Err(Stop::Overtaken) }
    }

    fn due_snapshot(&self, files: &Files) -> Option<i64> {
        if self.has_users_to_upload(files) {
            return None;
        }
        let due = self.snapshot.get() + 1..self.next.get();
        files.snapshots.iter().copied().find(|revision| due.contains(revision))
    }

    async fn upload_snapshot(&self, schedule: Schedule, out: &Printer) -> Outcome {
        let files = Files::list(&self.cache)?;
        let Some(revision) = self.due_snapshot(&files) else { return Ok(()) };
        self.bucket.upload(&files.snapshot(revision)).await?;
        self.snapshot.set(revision);
        out.line_now(format_args!("Snapshot saved at revision {revision}"))?;
        remove_all(&files.superseded_by(revision))?;
        // If this fails, the next snapshot removes these objects too.
        if let Some(keep) = schedule.keep {
            let mut objects = Files::of(&self.cache, self.bucket.list("0").await?);
            objects.users.retain(|number| *number <= self.users.get());
            self.bucket.delete(&objects.expired(keep, schedule.snapshot_every)?).await?;
        }
        Ok(())
    }
}

/// Runs `attempt` until it has no error of the object store.
pub async fn retry<T>(mut attempt: impl AsyncFnMut() -> Result<T, Stop>) -> Result<T, Stop> {
    let mut warning_due = Instant::now();
    loop {
        let failure = match attempt().await {
            Err(Stop::Failed(failure @ Failure::Bucket { .. })) => failure,
            outcome => return outcome,
        };
        if Instant::now() >= warning_due {
            warning_due = Instant::now() + WARNING_INTERVAL;
            eprintln!("Warning: {failure}; retrying");
        }
        sleep(POLL_INTERVAL).await;
    }
}
