//! `archive`: continuous backup for point-in-time recovery. It stores a cluster's snapshots and
//! every change between them, so that any revision can be restored. It uses only the client API, so
//! the source can be cored or etcd.
//!
//! - this module: tails the source, saves snapshots and applies retention
//! - `changes`: the change file format
//! - `directory`: file names and the lock
//! - `inspect`: `archive list` and `archive verify`
//! - `merge`: the keys that a restore would have
//! - `restore_point`: finds the files needed for a restore
//! - `users`: users, roles and limits
//!
//! Changes are written while their base snapshot is still downloading, because a large snapshot
//! takes minutes and the source may compact in the meantime. A write error exits the process, since
//! the state of the disk is unknown; the next run resumes after the last valid record.

mod changes;
mod directory;
mod inspect;
mod merge;
mod restore_point;
#[cfg(test)]
mod tests;
mod users;

use std::collections::HashSet;
use std::convert::Infallible;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use clap::Args;
use cored_client::revisions::{Changes, Error, KnownRevision, Revisions, Step, latest_revision};
use cored_client::snapshot::Format;
use cored_follow::Error as FollowError;
use cored_proto::etcdserverpb::LeaseTimeToLiveRequest;
use futures_lite::future::or;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

use crate::client::Client;
use crate::failure::Failure;
use crate::file::BackupFile;
use crate::flags::Context;
use crate::mirror::Remote;
use crate::print::{Outcome, Printer};
use crate::{go, process, save};
use changes::Writer;
use directory::Directory;
pub use merge::MergedKeys;
pub use restore_point::{LaterChanges, RestorePoint, RestoreTarget};
use users::{Moment, Users, UsersChange};

/// Changes are synced at this interval.
const TICK: Duration = Duration::from_secs(1);
/// While the source is idle, its latest revision is recorded at this interval.
const IDLE_RECORD_INTERVAL: Duration = Duration::from_secs(10);
/// A change file is rotated at this age or size.
const FILE_AGE_MAX: Duration = Duration::from_secs(60);
const FILE_BYTES: u64 = 64 << 20;
/// A new snapshot is taken once the changes since the last snapshot are larger than both that
/// snapshot and this limit. A restore, which sorts the changes, therefore never handles many more
/// changes than there are keys.
const CHANGES_BYTES: u64 = 1 << 30;
const REPORT_INTERVAL: Duration = Duration::from_secs(60);
const SNAPSHOT_RETRY_DELAY: Duration = Duration::from_secs(60);
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Maximum lease TTL lookups per tick. On restore, a lease whose TTL was not recorded gets the
/// fallback TTL in [`restore_point`].
const LEASE_LOOKUPS_MAX: usize = 1000;
/// Maximum size of the set that prevents repeated lease lookups.
const LEASES_KNOWN_MAX: usize = 100_000;

/// Archives a cluster's snapshots and all changes to a directory, for `snapshot restore --archive`.
///
/// Runs until stopped, and resumes where it left off when restarted. Files ending in .snapshot,
/// .changes or .users are immutable, so they can be copied elsewhere at any time. Requires the root role if
/// authentication is enabled.
#[derive(Args, Debug)]
#[command(subcommand_negates_reqs = true)]
pub struct Archive {
    #[command(subcommand)]
    inspect: Option<inspect::Inspect>,
    /// The archive directory.
    #[arg(value_name = "DIR", required = true)]
    path: Option<PathBuf>,
    /// How far back restores must remain possible, such as 7d or 12h [default: keep everything].
    #[arg(long, value_parser = days, value_name = "DURATION")]
    keep: Option<Duration>,
    /// Interval between snapshots. Heavy write load triggers additional ones.
    #[arg(long, value_parser = days, default_value = "1d", value_name = "DURATION")]
    snapshot_every: Duration,
}

/// Parses a Go duration or a number of days, such as `7d`.
fn days(text: &str) -> Result<Duration, String> {
    match text.strip_suffix('d').and_then(|days| days.parse::<u32>().ok()) {
        Some(days) => Ok(Duration::from_secs(86_400) * days),
        None => go::parse_duration(text),
    }
}

impl Archive {
    /// Archives until the process is interrupted. Fails if the source denies access or was restored
    /// from a backup, or if a file cannot be written.
    pub async fn run(mut self, context: Context) -> Outcome {
        if let Some(inspect) = self.inspect.take() {
            return inspect.run(&context.out);
        }
        let directory = Directory::open(self.path.as_ref().expect("clap requires it"))?;
        let files = directory.files()?;
        let last_change = files.users.last().map(|it| UsersChange::read(&files.users_file(*it)));
        let client = Rc::new(context.client()?);
        let mut archiver = Archiver {
            options: self,
            directory,
            client,
            out: context.out,
            saving: None,
            save_after: Instant::now(),
            report_after: Instant::now(),
            reported: 0,
            is_connected: false,
            leases: HashSet::new(),
            new_leases: Vec::new(),
            users: last_change.transpose()?.map(|change| change.users),
            users_confirmed: None,
            have_users_changed: false,
        };
        archiver.run().await
    }
}

struct SavedSnapshot {
    revision: i64,
    bytes: u64,
    users: Users,
}

/// A snapshot that is being saved.
struct Download {
    task: JoinHandle<Result<SavedSnapshot, Failure>>,
    began: Instant,
    /// The same since the Unix epoch.
    began_ms: i64,
    /// Otherwise only its users are kept.
    is_kept: bool,
}

struct Archiver {
    options: Archive,
    directory: Directory,
    client: Rc<Client>,
    out: Printer,
    saving: Option<Download>,
    /// No snapshot starts before this time.
    save_after: Instant,
    /// When the source is next told that the archive is alive, and the last revision then archived.
    report_after: Instant,
    reported: i64,
    /// Whether the last attempt to reach the source succeeded.
    is_connected: bool,
    /// Leases whose TTL has been looked up or is queued in `new_leases`.
    leases: HashSet<i64>,
    new_leases: Vec<i64>,
    /// The latest archived users, and the last moment at which the source is known to have had them.
    users: Option<Users>,
    users_confirmed: Option<Moment>,
    /// Whether the source has others now.
    have_users_changed: bool,
}

/// A gapless run of archived revisions, up to the latest one.
struct Chain {
    writer: Writer,
    cluster: u64,
    first: i64,
    /// The size of the snapshot from which the latest revision can be restored, if any, and when the
    /// next one is due. That time is monotonic, because each snapshot expires an old one.
    snapshot: Option<(u64, Instant)>,
    /// Bytes of changes since that snapshot.
    changes_bytes: u64,
    /// When the current change file was created.
    file_created: Instant,
    /// When a record was last written.
    written: Instant,
}

impl Chain {
    fn new(writer: Writer, cluster: u64) -> Chain {
        let (now, first) = (Instant::now(), writer.first);
        let (snapshot, changes_bytes) = (None, 0);
        Chain { writer, cluster, first, snapshot, changes_bytes, file_created: now, written: now }
    }

    fn now(&self) -> Moment {
        Moment { revision: self.writer.extent.last, time_ms: now_ms() }
    }
}

impl Archiver {
    async fn run(&mut self) -> Outcome {
        let mut stopped = pin!(process::stopped());
        let mut found = self.resume()?;
        loop {
            let (mut chain, last) = match found.take() {
                Some(found) => found,
                None => self.begin().await?,
            };
            // An earlier run has polled the users before it began its last file.
            let (revision, time_ms) = (chain.writer.first - 1, chain.writer.extent.earliest_ms);
            self.users_confirmed.get_or_insert(Moment { revision, time_ms });
            let revisions = Revisions::after(Rc::clone(&self.client), last);
            let revisions = revisions.of_cluster(chain.cluster);
            let follow = async { self.follow(&mut chain, revisions).await.map(Some) };
            let stop = async {
                stopped.as_mut().await?;
                Ok(None)
            };
            let outcome: Result<Option<Infallible>, StopReason> = or(stop, follow).await;
            // Persist what was received, whatever the reason for stopping.
            chain.writer.sync()?;
            match outcome {
                Ok(_) => return Ok(()),
                Err(StopReason::Gap(error)) => {
                    eprintln!("Warning: {error}. The archive has a gap there");
                    self.directory.end(&mut chain.writer)?;
                }
                Err(StopReason::Diverged(error)) => {
                    let text = format!("the archive needs a new directory: {error}");
                    return Err(Failure::Rejected(text));
                }
                Err(StopReason::Failed(failure)) => return Err(failure),
            }
        }
    }

    /// Resumes from an earlier run's files, if any.
    fn resume(&self) -> Result<Option<(Chain, KnownRevision)>, Failure> {
        let files = self.directory.files()?;
        let mut found: Vec<_> = files.changes_from(i64::MAX).collect::<Result<_, _>>()?;
        let last = found.iter().rev().find_map(|file| file.last_changes());
        let Some(latest) = found.pop() else { return Ok(None) };
        let last = match last {
            Some(changes) if changes.revision == latest.extent.last => KnownRevision::new(&changes),
            _ => KnownRevision::number(latest.extent.last),
        };
        let writer = match files.open {
            Some(_) => Writer::resume(&latest)?,
            None => self.directory.begin(latest.cluster, latest.extent.last + 1, now_ms())?,
        };
        let mut chain = Chain::new(writer, latest.cluster);
        // If no usable snapshot exists (say, the first never completed), a new one is taken.
        if let Ok(moment) = RestorePoint::find(self.directory.path(), RestoreTarget::End) {
            chain.first = 0;
            let saved = moment.snapshot.metadata().map_err(Failure::file(&moment.snapshot))?;
            // `elapsed` fails if the clock was set back.
            let age = saved.modified()?.elapsed().unwrap_or(Duration::MAX);
            let due = Instant::now() + self.options.snapshot_every.saturating_sub(age);
            chain.snapshot = Some((saved.len(), due));
            chain.changes_bytes = moment.changes_bytes();
        }
        Ok(Some((chain, last)))
    }

    /// Starts a new chain at the source's latest revision.
    async fn begin(&self) -> Result<(Chain, KnownRevision), Failure> {
        let header = latest_revision(&self.client).await?;
        let writer = self.directory.begin(header.cluster_id, header.revision + 1, now_ms())?;
        Ok((Chain::new(writer, header.cluster_id), KnownRevision::number(header.revision)))
    }

    async fn follow(
        &mut self,
        chain: &mut Chain,
        mut revisions: Revisions,
    ) -> Result<Infallible, StopReason> {
        let mut tick = Instant::now();
        loop {
            let due = (&mut tick, TICK);
            match revisions.next_ticking(due, async || self.tick(chain).await).await? {
                Ok(Step::Opened { latest }) => {
                    self.verify(chain).await?;
                    if !self.is_connected {
                        self.out.line_now(format_args!(
                            "Archiving from revision {}",
                            chain.writer.extent.last + 1
                        ))?;
                    }
                    self.is_connected = true;
                    chain.writer.latest(latest, now_ms())?;
                }
                Ok(Step::Changes(changes)) => self.add(chain, &changes)?,
                Err(Error::Call(error)) if !error.is_rejection() => {
                    if std::mem::take(&mut self.is_connected) {
                        eprintln!("Warning: the source is not responding: {error}; retrying");
                    }
                    sleep(RETRY_DELAY).await;
                }
                Err(Error::Call(error)) => return Err(StopReason::Failed(error.into())),
                Err(error @ Error::Ended(_)) => {
                    return Err(Failure::Rejected(error.to_string()).into());
                }
                Err(error @ Error::Compacted { .. }) => {
                    return Err(StopReason::Gap(error.to_string()));
                }
                Err(error) => return Err(StopReason::Diverged(error.to_string())),
            }
        }
    }

    /// Checks that the source continues the archive's history. A source that was restored or
    /// replaced can have the same cluster ID, revision and last change, so this compares all keys.
    async fn verify(&self, chain: &mut Chain) -> Result<(), StopReason> {
        chain.writer.sync()?;
        let last = chain.writer.extent.last;
        // A snapshot can be ahead of the changes.
        let ahead = self.directory.files()?.snapshots.into_iter().filter(|it| *it > last);
        for target in ahead.chain([last]).map(RestoreTarget::Revision) {
            // No change can be restored on top of a revision that cannot be restored itself.
            let Ok(point) = RestorePoint::find(self.directory.path(), target) else { continue };
            let compared = merge::compare(&Remote::Retrying(&self.client), &point).await?;
            compared.map_err(|error| match error {
                FollowError::Overtaken(at) => {
                    StopReason::Gap(format!("the source has compacted revision {at}"))
                }
                FollowError::Diverged(text) => StopReason::Diverged(text),
                error => StopReason::Failed(error.into()),
            })?;
        }
        Ok(())
    }

    fn add(&mut self, chain: &mut Chain, changes: &Changes) -> Outcome {
        let before = chain.writer.bytes;
        chain.writer.changes(changes, now_ms())?;
        chain.changes_bytes += chain.writer.bytes - before;
        chain.written = Instant::now();
        for event in &changes.events {
            let lease = event.kv.as_ref().map_or(0, |kv| kv.lease);
            if lease != 0 && self.new_leases.len() < LEASE_LOOKUPS_MAX && self.leases.insert(lease)
            {
                self.new_leases.push(lease);
            }
        }
        Ok(())
    }

    /// Runs the once-per-second maintenance.
    async fn tick(&mut self, chain: &mut Chain) -> Outcome {
        chain.writer.sync()?;
        if self.is_connected {
            self.record_lease_ttls(chain).await?;
            self.poll_users(chain).await?;
            if chain.written.elapsed() >= IDLE_RECORD_INTERVAL {
                let (time_ms, last) = (now_ms(), chain.writer.extent.last);
                if latest_revision(&self.client).await.is_ok_and(|header| header.revision == last) {
                    chain.writer.latest(last, time_ms)?;
                }
                chain.written = Instant::now();
            }
        }
        if self.is_connected && chain.snapshot.is_some() && Instant::now() >= self.report_after {
            self.report_after = Instant::now() + REPORT_INTERVAL;
            self.report(chain.writer.extent.last);
        }
        let has_changes = chain.writer.extent.last >= chain.writer.first;
        let is_full =
            chain.writer.bytes >= FILE_BYTES || chain.file_created.elapsed() >= FILE_AGE_MAX;
        if has_changes && is_full {
            let next = chain.writer.extent.last + 1;
            // If the process crashes after `end` and before `begin`, the next run creates the new
            // file.
            self.directory.end(&mut chain.writer)?;
            chain.writer = self.directory.begin(chain.cluster, next, now_ms())?;
            chain.file_created = Instant::now();
        }
        self.save_snapshot(chain).await
    }

    /// Tells the source's metrics that the archive is alive, provided that it has advanced to `last`
    /// since the previous time or has everything.
    fn report(&mut self, last: i64) {
        let (client, has_advanced) =
            (Rc::clone(&self.client), std::mem::replace(&mut self.reported, last) < last);
        tokio::task::spawn_local(async move {
            if has_advanced || latest_revision(&client).await.is_ok_and(|it| it.revision == last) {
                save::report_backup(&client).await;
            }
        });
    }

    async fn record_lease_ttls(&mut self, chain: &mut Chain) -> Outcome {
        for id in std::mem::take(&mut self.new_leases) {
            let request = LeaseTimeToLiveRequest { id, keys: false };
            // An expired or revoked lease has no TTL.
            if let Ok(response) = self.client.call(&request).await
                && response.granted_ttl > 0
            {
                chain.writer.lease(id, response.granted_ttl, now_ms())?;
            }
        }
        if self.leases.len() > LEASES_KNOWN_MAX {
            self.leases.clear();
        }
        Ok(())
    }

    async fn poll_users(&mut self, chain: &Chain) -> Outcome {
        if self.have_users_changed {
            return Ok(());
        }
        let now = chain.now();
        let Some(users) = &self.users else {
            self.have_users_changed = true;
            return Ok(());
        };
        match users.are_current(&self.client).await {
            Some(true) => self.users_confirmed = Some(now),
            Some(false) => {
                let after = self.users_confirmed.expect("it is set with the chain");
                let change = UsersChange { after, before: now, users: users.clone() };
                self.directory.note_users_unsaved(&change, chain.cluster)?;
                self.have_users_changed = true;
            }
            None => {}
        }
        Ok(())
    }

    /// Starts a snapshot if one is due, or registers one that has finished downloading.
    async fn save_snapshot(&mut self, chain: &mut Chain) -> Outcome {
        if let Some(download) = self.saving.take_if(|saving| saving.task.is_finished()) {
            return self.finish_download(chain, download).await;
        }
        let is_due = chain.snapshot.is_none_or(|(bytes, due)| {
            chain.changes_bytes > bytes.max(CHANGES_BYTES) || Instant::now() >= due
        });
        let may_begin =
            self.saving.is_none() && self.is_connected && Instant::now() >= self.save_after;
        if may_begin && (is_due || self.have_users_changed) {
            let client = Client::new(self.client.settings().clone());
            let path = self.directory.new_snapshot();
            let task = tokio::task::spawn_local(async move {
                save::save(&client, Format::Native, &path).await?;
                saved(&path)
            });
            let began = Instant::now();
            self.saving = Some(Download { task, began, began_ms: now_ms(), is_kept: is_due });
        }
        Ok(())
    }

    async fn finish_download(&mut self, chain: &mut Chain, download: Download) -> Outcome {
        let saved = match download.task.await.expect("the snapshot task does not panic") {
            Ok(saved) => saved,
            Err(Failure::Server { source, .. }) if !source.is_rejection() => {
                return self.try_later(&source.to_string());
            }
            Err(failure) => return Err(failure),
        };
        if saved.revision + 1 < chain.first {
            return self.try_later(&format!("its revision {} is too old", saved.revision));
        }
        self.have_users_changed = false;
        // The archive may be far behind the snapshot.
        let before = Moment { revision: saved.revision, time_ms: download.began_ms };
        if self.users.as_ref() != Some(&saved.users) {
            let after = self.users_confirmed.replace(before).expect("it is set with the chain");
            let change = UsersChange { after, before, users: saved.users.clone() };
            self.directory.add_users(&change, chain.cluster)?;
            self.users = Some(change.users);
            self.out.line_now(format_args!("Users saved at revision {}", before.revision))?;
        }
        self.directory.note_users_saved()?;
        if download.is_kept {
            return self.keep(chain, &saved);
        }
        // Users that change all the time must not keep the source busy with snapshots.
        self.save_after = Instant::now() + download.began.elapsed().saturating_sub(TICK);
        let path = self.directory.new_snapshot();
        std::fs::remove_file(&path).map_err(Failure::file(&path))
    }

    fn try_later(&mut self, why: &str) -> Outcome {
        self.save_after = Instant::now() + SNAPSHOT_RETRY_DELAY;
        eprintln!("Warning: no snapshot could be saved: {why}; retrying");
        Ok(())
    }

    fn keep(&mut self, chain: &mut Chain, saved: &SavedSnapshot) -> Outcome {
        let SavedSnapshot { revision, bytes, .. } = saved;
        let interval = self.options.snapshot_every;
        self.directory.name_snapshot(*revision)?;
        chain.snapshot = Some((*bytes, Instant::now() + interval));
        (chain.changes_bytes, chain.first) = (0, 0);
        self.out.line_now(format_args!("Snapshot saved at revision {revision}"))?;
        match self.options.keep {
            Some(keep) => self.directory.remove_expired(keep, interval),
            None => Ok(()),
        }
    }
}

enum StopReason {
    /// The source has compacted revisions that the archive needs to continue.
    Gap(String),
    Diverged(String),
    Failed(Failure),
}

impl From<Failure> for StopReason {
    fn from(failure: Failure) -> StopReason {
        StopReason::Failed(failure)
    }
}

fn saved(path: &Path) -> Result<SavedSnapshot, Failure> {
    let file = BackupFile::open(path)?;
    let backup = file.backup()?;
    let bytes = file.bytes().len() as u64;
    Ok(SavedSnapshot { revision: backup.revision.0, bytes, users: Users::of(&backup) })
}

/// Wall-clock time in milliseconds since the Unix epoch.
fn now_ms() -> i64 {
    cored_os::unix_ms().cast_signed()
}
