//! Tails the source into a directory, and saves snapshots there.
//!
//! Changes are written while their base snapshot is still downloading, because a large snapshot
//! takes minutes and the source may compact in the meantime. A write error exits the process, since
//! the state of the disk is unknown; the next run resumes after the last valid record.

use std::collections::{HashSet, VecDeque};
use std::convert::Infallible;
use std::path::Path;
use std::pin::Pin;
use std::rc::Rc;
use std::time::Duration;

use cored_client::revisions::{Changes, Error, KnownRevision, Revisions, Step, latest_revision};
use cored_client::snapshot::Format;
use cored_follow::Error as FollowError;
use cored_proto::etcdserverpb::LeaseTimeToLiveRequest;
use futures_lite::future::or;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};

use super::changes::Writer;
use super::directory::{Directory, remove_all};
use super::merge;
use super::restore_point::RestorePoint;
use super::target::RestoreTarget;
use super::users::{Moment, Users, UsersChange};
use crate::bucket::PART_BYTES;
use crate::client::Client;
use crate::failure::Failure;
use crate::file::BackupFile;
use crate::mirror::Remote;
use crate::print::{Outcome, Printer};
use crate::restore::DEFAULT_BUMP;
use crate::save;

/// Changes are synced at this interval.
const TICK: Duration = Duration::from_secs(1);
/// While the source is idle, its latest revision is recorded at this interval.
const IDLE_RECORD_INTERVAL: Duration = Duration::from_secs(10);
/// A new snapshot is taken once the changes since the last snapshot are larger than both that
/// snapshot and this limit. A restore, which sorts the changes, therefore never handles many more
/// changes than there are keys.
const CHANGES_BYTES: u64 = 1 << 30;
/// Likewise for the number of files. A restore maps them all, and Linux allows 65,530 mappings.
const CHANGE_FILES_MAX: usize = 20_000;
pub const REPORT_INTERVAL: Duration = Duration::from_secs(60);
const SNAPSHOT_RETRY_DELAY: Duration = Duration::from_secs(60);
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Maximum queued lease TTL lookups. On restore, a lease whose TTL was not recorded gets the
/// fallback TTL in [`super::restore_point`].
const LEASE_LOOKUPS_MAX: usize = 1000;
/// Maximum size of the set that prevents repeated lease lookups.
const LEASES_KNOWN_MAX: usize = 100_000;

/// `--keep` and `--snapshot-every`.
#[derive(Clone, Copy)]
pub struct Schedule {
    pub keep: Option<Duration>,
    pub snapshot_every: Duration,
}

/// What the directory is.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Storage {
    Archive,
    /// Its complete files are uploaded. The uploader then also reports and removes them.
    Cache,
}

impl Storage {
    /// The age at which a change file is completed. That of a cache leaves half of the ten seconds
    /// that an archive may be behind for the next tick and the upload.
    fn file_age_max(self) -> Duration {
        Duration::from_secs(if self == Storage::Cache { 5 } else { 60 })
    }

    fn file_bytes(self) -> u64 {
        if self == Storage::Cache { PART_BYTES } else { 64 << 20 }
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

impl Drop for Download {
    fn drop(&mut self) {
        self.task.abort();
    }
}

pub struct Archiver {
    schedule: Schedule,
    storage: Storage,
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
    new_leases: VecDeque<i64>,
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
    /// The changes since that snapshot.
    changes_bytes: u64,
    change_files: usize,
    /// When the current change file was created.
    file_created: Instant,
    /// When a record was last written.
    written: Instant,
}

impl Chain {
    fn new(writer: Writer, cluster: u64) -> Chain {
        let now = Instant::now();
        Chain {
            first: writer.first,
            writer,
            cluster,
            snapshot: None,
            changes_bytes: 0,
            change_files: 0,
            file_created: now,
            written: now,
        }
    }

    fn now(&self) -> Moment {
        Moment { revision: self.writer.extent.last, time_ms: now_ms() }
    }
}

impl Archiver {
    pub fn new(
        directory: Directory,
        storage: Storage,
        schedule: Schedule,
        client: Rc<Client>,
        out: Printer,
    ) -> Result<Archiver, Failure> {
        let files = directory.files()?;
        let last_change = files.users.last().map(|it| UsersChange::read(&files.users_file(*it)));
        Ok(Archiver {
            schedule,
            storage,
            directory,
            client,
            out,
            saving: None,
            save_after: Instant::now(),
            report_after: Instant::now(),
            reported: 0,
            is_connected: false,
            leases: HashSet::new(),
            new_leases: VecDeque::new(),
            users: last_change.transpose()?.map(|change| change.users),
            users_confirmed: None,
            have_users_changed: false,
        })
    }

    /// Archives until `stopped` completes.
    pub async fn run(&mut self, mut stopped: Pin<&mut impl Future<Output = Outcome>>) -> Outcome {
        let mut found = self.resume()?;
        loop {
            let (mut chain, last) = match found.take() {
                Some(found) => found,
                None => self.begin().await?,
            };
            // An earlier run has polled the users before it began its last file.
            self.users_confirmed.get_or_insert(Moment {
                revision: chain.writer.first - 1,
                time_ms: chain.writer.extent.earliest_ms,
            });
            let revisions = Revisions::after(Rc::clone(&self.client), last);
            let revisions = revisions.of_cluster(chain.cluster);
            let follow = async { self.follow(&mut chain, revisions).await.map(Some) };
            let stop = async {
                stopped.as_mut().await?;
                Ok(None)
            };
            let outcome: Result<Option<Infallible>, StopReason> = or(stop, follow).await;
            // The last tick has not seen the latest leases. The next run looks up any that remain.
            // A record also says that the archive was current at its time, so it needs a source
            // that continues the archive.
            if outcome.is_ok()
                && self.is_connected
                && let Ok(recorded) = timeout(TICK, self.record_lease_ttls(&mut chain)).await
            {
                recorded?;
            }
            // Persist what was received, whatever the reason for stopping.
            self.persist(&mut chain)?;
            match outcome {
                Ok(_) => return Ok(()),
                Err(StopReason::Gap(error)) => {
                    eprintln!("Warning: {error}. The archive has a gap there");
                    self.directory.end(&mut chain.writer)?;
                }
                Err(StopReason::Diverged(error)) => {
                    if !self.was_source_restored().await? {
                        let text = format!("the archive needs a new directory or prefix: {error}");
                        return Err(Failure::Rejected(text));
                    }
                    eprintln!("Warning: the source was restored. The archive has a gap there");
                    self.directory.end(&mut chain.writer)?;
                }
                Err(StopReason::Failed(failure)) => return Err(failure),
            }
        }
    }

    /// Whether the source was restored from the end of this archive in a bucket: it has those keys
    /// at the revision to which a restore raises them. It may then continue the archive. A copy of
    /// a running cluster may not, because the archive has gone on since.
    async fn was_source_restored(&self) -> Result<bool, Failure> {
        if self.storage == Storage::Archive {
            return Ok(false);
        }
        let Ok(end) = RestorePoint::find(self.directory.path(), RestoreTarget::End) else {
            return Ok(false);
        };
        let raised = end.revision + DEFAULT_BUMP;
        if latest_revision(&self.client).await?.revision < raised {
            return Ok(false);
        }
        match merge::compare(&Remote::Retrying(&self.client), &end, raised).await? {
            Ok(()) => Ok(true),
            Err(FollowError::Overtaken(_) | FollowError::Diverged(_)) => Ok(false),
            Err(error) => Err(error.into()),
        }
    }

    /// Syncs the changes so far, and lets those of a cache be uploaded.
    fn persist(&self, chain: &mut Chain) -> Outcome {
        chain.writer.sync()?;
        if self.storage == Storage::Cache { self.rotate(chain) } else { Ok(()) }
    }

    /// Completes the change file and begins the next, unless it has no revision.
    fn rotate(&self, chain: &mut Chain) -> Outcome {
        let next = chain.writer.extent.last + 1;
        if next == chain.writer.first {
            return Ok(());
        }
        // If the process crashes after `end` and before `begin`, the next run creates the new file.
        self.directory.end(&mut chain.writer)?;
        // The times leave no gap, so that a restore by time sees when the source was unreachable.
        let time_ms = chain.writer.extent.latest_ms.min(now_ms());
        chain.writer = self.directory.begin(chain.cluster, next, time_ms)?;
        chain.file_created = Instant::now();
        chain.change_files += 1;
        Ok(())
    }

    /// Resumes from an earlier run's files, if any.
    fn resume(&mut self) -> Result<Option<(Chain, KnownRevision)>, Failure> {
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
            None => {
                let time_ms = latest.extent.latest_ms.min(now_ms());
                self.directory.begin(latest.cluster, latest.extent.last + 1, time_ms)?
            }
        };
        let mut chain = Chain::new(writer, latest.cluster);
        // If no usable snapshot exists (say, the first never completed), a new one is taken.
        if let Ok(moment) = RestorePoint::find(self.directory.path(), RestoreTarget::End) {
            chain.first = 0;
            let saved = moment.snapshot.metadata().map_err(Failure::file(&moment.snapshot))?;
            // `elapsed` fails if the clock was set back.
            let age = saved.modified()?.elapsed().unwrap_or(Duration::MAX);
            let due = Instant::now() + self.schedule.snapshot_every.saturating_sub(age);
            chain.snapshot = Some((saved.len(), due));
            chain.changes_bytes = moment.changes_bytes();
            chain.change_files = moment.change_files();
            // If the changes are corrupt, the comparison with the source reports that.
            if let Ok(later) = moment.later() {
                self.new_leases.extend(later.leases_without_ttl.iter().take(LEASE_LOOKUPS_MAX));
            }
        }
        Ok(Some((chain, last)))
    }

    /// Starts a new chain at the source's latest revision.
    async fn begin(&self) -> Result<(Chain, KnownRevision), Failure> {
        let header = latest_revision(&self.client).await?;
        if self.storage == Storage::Cache {
            self.directory.link(header.cluster_id, header.revision + 1, now_ms())?;
        }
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
            match revisions.next_ticking(&mut tick, TICK, async || self.tick(chain).await).await? {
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
        self.persist(chain)?;
        let last = chain.writer.extent.last;
        // A snapshot can be ahead of the changes.
        let ahead = self.directory.files()?.snapshots.into_iter().filter(|it| *it > last);
        for target in ahead.chain([last]).map(RestoreTarget::Revision) {
            // No change can be restored on top of a revision that cannot be restored itself.
            let Ok(point) = RestorePoint::find(self.directory.path(), target) else { continue };
            let compared =
                merge::compare(&Remote::Retrying(&self.client), &point, point.revision).await?;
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
                self.new_leases.push_back(lease);
            }
        }
        if chain.writer.bytes >= self.storage.file_bytes() {
            self.rotate(chain)?;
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
                let time_ms = now_ms();
                let last = chain.writer.extent.last;
                if latest_revision(&self.client).await.is_ok_and(|header| header.revision == last) {
                    chain.writer.latest(last, time_ms)?;
                }
                chain.written = Instant::now();
            }
        }
        let can_restore = self.storage == Storage::Archive && chain.snapshot.is_some();
        if self.is_connected && can_restore && Instant::now() >= self.report_after {
            self.report_after = Instant::now() + REPORT_INTERVAL;
            self.report(chain.writer.extent.last);
        }
        if chain.file_created.elapsed() >= self.storage.file_age_max() {
            self.rotate(chain)?;
        }
        self.save_snapshot(chain).await
    }

    /// Tells the source's metrics that the archive is alive, provided that it has advanced to `last`
    /// since the previous time or has everything.
    fn report(&mut self, last: i64) {
        let client = Rc::clone(&self.client);
        let has_advanced = self.reported < last;
        self.reported = last;
        tokio::task::spawn_local(async move {
            if has_advanced || latest_revision(&client).await.is_ok_and(|it| it.revision == last) {
                save::report_backup(&client, 0).await;
            }
        });
    }

    async fn record_lease_ttls(&mut self, chain: &mut Chain) -> Outcome {
        // A distant or silent source must not hold up the changes that have arrived.
        let deadline = Instant::now() + TICK;
        while Instant::now() < deadline
            && let Some(&id) = self.new_leases.front()
        {
            let request = LeaseTimeToLiveRequest { id, keys: false };
            // An expired or revoked lease has no TTL.
            if let Ok(response) = self.client.call(&request).await
                && response.granted_ttl > 0
            {
                chain.writer.lease(id, response.granted_ttl, now_ms())?;
            }
            // Only now, because a stop cancels the call.
            self.new_leases.pop_front();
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
            chain.changes_bytes > bytes.max(CHANGES_BYTES)
                || chain.change_files > CHANGE_FILES_MAX
                || Instant::now() >= due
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

    async fn finish_download(&mut self, chain: &mut Chain, mut download: Download) -> Outcome {
        let saved = match (&mut download.task).await.expect("the snapshot task does not panic") {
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
        let interval = self.schedule.snapshot_every;
        self.directory.name_snapshot(*revision)?;
        chain.snapshot = Some((*bytes, Instant::now() + interval));
        chain.changes_bytes = 0;
        chain.change_files = 0;
        chain.first = 0;
        if self.storage == Storage::Cache {
            // Its upload waits for the changes up to it.
            return self.rotate(chain);
        }
        self.out.line_now(format_args!("Snapshot saved at revision {revision}"))?;
        match self.schedule.keep {
            Some(keep) => remove_all(&self.directory.files()?.expired(keep, interval)?),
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
