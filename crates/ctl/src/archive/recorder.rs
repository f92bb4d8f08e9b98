//! The archive as the sink of a feed: appends to its change files, and keeps snapshots and users.
//!
//! Changes are written while their base snapshot is still downloading, because a large snapshot takes
//! minutes and the source may compact in the meantime.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use cored_client::ClusterIdentity;
use cored_client::revisions::Changes;
use cored_follow::Error;
use cored_follow::feed::{LeaseTtl, Polled, Session, Sink, Snapshot, leases_in};
use cored_proto::coredpb::Limit;
use cored_store::auth::Store;
use cored_store::types::{LeaseId, Revision};
use tokio::time::Instant;

use super::changes::Writer;
use super::directory::{Directory, remove_all};
use super::link::{Clusters, NO_HASH, Reference};
use super::merge;
use super::restore_point::RestorePoint;
use super::target::RestoreTarget;
use super::users::{Moment, Users, UsersFile};
use crate::bucket::PART_BYTES;
use crate::failure::Failure;
use crate::file::BackupFile;
use crate::print::{Outcome, Printer};
use crate::source::SavedSnapshot;

/// While the source is idle, its latest revision is recorded at this interval.
const IDLE_RECORD_INTERVAL: Duration = Duration::from_secs(10);
/// A new snapshot is taken once the changes since the last snapshot are larger than both that
/// snapshot and this limit. A restore, which sorts the changes, therefore never handles many more
/// changes than there are keys.
const CHANGES_BYTES: u64 = 1 << 30;
/// Likewise for the number of files. A restore maps them all, and Linux allows 65,530 mappings.
const CHANGE_FILES_MAX: usize = 20_000;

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

/// The snapshot from which the latest revision can be restored, and the changes since.
struct Base {
    snapshot_bytes: u64,
    /// When the next snapshot is due. That time is monotonic, because each snapshot expires an old one.
    next_due: Instant,
    changes_bytes: u64,
    change_files: usize,
}

pub struct Recorder {
    schedule: Schedule,
    storage: Storage,
    directory: Directory,
    out: Printer,
    clusters: Clusters,
    writer: Writer,
    file_created: Instant,
    /// When a revision, or the absence of one, was last recorded.
    written: Instant,
    base: Option<Base>,
    /// The TTLs of the source's leases, as far as they are archived or in `lease_changes`.
    leases: BTreeMap<LeaseId, i64>,
    /// What polls have found, each with the revision after which it is archived.
    lease_changes: VecDeque<(i64, LeaseTtl)>,
    /// The TTLs in the current file. A restore may begin with any file, so each has those of its keys.
    leases_in_file: BTreeMap<LeaseId, i64>,
    /// The latest archived users, or `None` if there are none of this source.
    users: Option<Users>,
    /// The last moment at which the source is known to have had them.
    users_confirmed: Moment,
    /// Whether the archive says that the source has others now.
    have_users_changed: bool,
    /// What a sink without archived users shows its feed.
    no_users: Store,
}

impl Recorder {
    /// Begins an archive after the revision `latest` of `source`.
    pub fn create(
        directory: Directory,
        storage: Storage,
        schedule: Schedule,
        out: Printer,
        source: ClusterIdentity,
        latest: i64,
    ) -> Result<Recorder, Failure> {
        let clusters = Clusters { source, first: source };
        let writer = directory.begin_after_gap(clusters, latest + 1, now_ms())?;
        Ok(Recorder::new(directory, storage, schedule, out, clusters, writer))
    }

    /// Continues after the last change file, which must exist.
    pub fn resume(
        directory: Directory,
        storage: Storage,
        schedule: Schedule,
        out: Printer,
    ) -> Result<Recorder, Failure> {
        let files = directory.files()?;
        let last = files.last_changes()?.expect("the archive has a change file");
        let mut clusters = last.clusters();
        // An idle source that was upgraded has stated its incarnation ID only to a users file.
        if let Some(number) = files.users.last() {
            let source = files.open_users(*number)?.clusters().source;
            if clusters.source.admits(source) {
                clusters.source = clusters.source.or(source);
            }
        }
        let end =
            Moment { revision: last.extent.last, time_ms: last.extent.latest_ms.min(now_ms()) };
        if last.link.is_none() {
            // The chain begins here, and vouches for the snapshots that 0.5 has saved.
            let unknown = |revision: &i64| Reference { number: *revision, hash: NO_HASH };
            let snapshots: Vec<Reference> =
                directory.inherited_snapshots()?.iter().map(unknown).collect();
            if !snapshots.is_empty() {
                directory.add_users(
                    &UsersFile { after: end, before: end, users: None, snapshots },
                    clusters,
                )?;
            }
        }
        let mut writer = None;
        if files.open.is_some() {
            let mut resumed = Writer::resume(&last)?;
            if last.link.is_some() {
                writer = Some(resumed);
            } else {
                directory.end(&mut resumed)?;
            }
        }
        let writer = match writer {
            Some(writer) => writer,
            None => directory.begin(clusters, end.revision + 1, end.time_ms)?,
        };
        let mut recorder = Recorder::new(directory, storage, schedule, out, clusters, writer);
        recorder.resume_users()?;
        // If no usable snapshot exists (say, the first never completed), a new one is taken.
        if let Ok(point) = RestorePoint::find(recorder.directory.path(), RestoreTarget::End) {
            recorder.resume_base(&point)?;
        }
        Ok(recorder)
    }

    fn new(
        directory: Directory,
        storage: Storage,
        schedule: Schedule,
        out: Printer,
        clusters: Clusters,
        writer: Writer,
    ) -> Recorder {
        Recorder {
            schedule,
            storage,
            directory,
            out,
            clusters,
            // An earlier run has polled the users before it began its last file.
            users_confirmed: Moment {
                revision: writer.first - 1,
                time_ms: writer.extent.earliest_ms,
            },
            writer,
            file_created: Instant::now(),
            written: Instant::now(),
            base: None,
            leases: BTreeMap::new(),
            lease_changes: VecDeque::new(),
            leases_in_file: BTreeMap::new(),
            users: None,
            have_users_changed: false,
            no_users: Store::default(),
        }
    }

    fn resume_users(&mut self) -> Outcome {
        let files = self.directory.files()?;
        for number in files.users.iter().rev() {
            let file = files.open_users(*number)?;
            // The same auth revision means nothing in another history.
            if file.clusters().source != self.clusters.source {
                break;
            }
            let file = UsersFile::decode(&file)?;
            if file.is_notice() {
                self.have_users_changed = true;
                self.users_confirmed = file.after;
            }
            if let Some(users) = file.users {
                self.users = Some(users);
                break;
            }
        }
        // A crash may have come between a users file and its mention in the change file.
        self.directory.mention_users(&mut self.writer)
    }

    fn resume_base(&mut self, point: &RestorePoint) -> Outcome {
        let saved = point.snapshot.metadata().map_err(Failure::file(&point.snapshot))?;
        // `elapsed` fails if the clock was set back.
        let age = saved.modified()?.elapsed().unwrap_or(Duration::MAX);
        self.base = Some(Base {
            snapshot_bytes: saved.len(),
            next_due: Instant::now() + self.schedule.snapshot_every.saturating_sub(age),
            changes_bytes: point.changes_bytes(),
            change_files: point.change_files(),
        });
        let snapshot = BackupFile::open(&point.snapshot)?;
        let leases = point.later(&snapshot)?.leases(&snapshot, &snapshot.backup()?)?;
        self.leases = leases.iter().map(|(id, lease)| (id, lease.ttl_s)).collect();
        Ok(())
    }

    pub fn clusters(&self) -> Clusters {
        self.clusters
    }

    /// The last archived revision.
    pub fn last(&self) -> i64 {
        self.writer.extent.last
    }

    /// The last revision, if this directory is the archive and has a snapshot to restore it from.
    pub fn restorable(&self) -> Option<i64> {
        let can_restore = self.storage == Storage::Archive && self.base.is_some();
        if can_restore { Some(self.last()) } else { None }
    }

    /// Leaves a gap, and continues after the revision `latest` of `source`.
    pub fn skip_to(&mut self, source: ClusterIdentity, latest: i64) -> Outcome {
        if latest < self.last() {
            return Err(Failure::Rejected(format!("the source is back at revision {latest}")));
        }
        self.directory.end(&mut self.writer)?;
        self.clusters.source = source;
        self.writer = self.directory.begin_after_gap(self.clusters, latest + 1, now_ms())?;
        self.file_created = Instant::now();
        self.base = None;
        self.leases.clear();
        self.lease_changes.clear();
        self.leases_in_file.clear();
        // The same auth revision means nothing in another history.
        self.users = None;
        self.users_confirmed = self.now();
        Ok(())
    }

    /// Notes that a feed from `source` was opened at its revision `latest`.
    pub fn note_source(&mut self, source: ClusterIdentity, latest: i64) -> Outcome {
        if source != self.clusters.source {
            // It has the same keys, but its users and leases may be others.
            self.skip_to(source, self.last())?;
        }
        self.writer.latest(latest, now_ms())
    }

    pub fn note_poll(&mut self, polled: &Polled) -> Outcome {
        if polled.latest.0 == self.last() && self.written.elapsed() >= IDLE_RECORD_INTERVAL {
            self.writer.latest(self.last(), polled.began_ms.cast_signed())?;
            self.written = Instant::now();
        }
        self.writer.sync()
    }

    /// Records that the source's users are no longer the archived ones. Copying the new ones needs a
    /// snapshot, which can take long or be denied.
    pub fn note_users_changed(&mut self) -> Outcome {
        if self.users.is_none() || std::mem::replace(&mut self.have_users_changed, true) {
            return Ok(());
        }
        let after = self.users_confirmed;
        self.add_users(&UsersFile { after, before: self.now(), users: None, snapshots: Vec::new() })
    }

    /// Syncs the changes, and completes a file that is old enough. It must be called every second.
    pub fn tick(&mut self) -> Outcome {
        self.writer.sync()?;
        if self.file_created.elapsed() >= self.storage.file_age_max() {
            self.rotate()?;
        }
        Ok(())
    }

    /// Syncs the changes so far, and lets those of a cache be uploaded.
    pub fn persist(&mut self) -> Outcome {
        self.writer.sync()?;
        if self.storage == Storage::Cache { self.rotate() } else { Ok(()) }
    }

    /// Completes the change file and begins the next, unless it has no revision.
    fn rotate(&mut self) -> Outcome {
        let next = self.last() + 1;
        if next == self.writer.first {
            return Ok(());
        }
        // If the process crashes after `end` and before `begin`, the next run creates the new file.
        self.directory.end(&mut self.writer)?;
        // The times leave no gap, so that a restore by time sees when the source was unreachable.
        let time_ms = self.writer.extent.latest_ms.min(now_ms());
        self.writer = self.directory.begin(self.clusters, next, time_ms)?;
        self.file_created = Instant::now();
        self.leases_in_file.clear();
        if let Some(base) = &mut self.base {
            base.change_files += 1;
        }
        Ok(())
    }

    fn now(&self) -> Moment {
        Moment { revision: self.last(), time_ms: now_ms() }
    }

    fn add(&mut self, changes: &Changes, leases: &[LeaseTtl]) -> Outcome {
        let before = self.writer.bytes;
        for LeaseTtl { id, ttl_s } in leases_in(changes, leases) {
            // The lease may have ended before this revision has arrived.
            let known_s = self.leases.entry(id).or_insert(ttl_s);
            if ttl_s > 0 {
                *known_s = ttl_s;
            }
            let lease = LeaseTtl { id, ttl_s: *known_s };
            if lease.ttl_s > 0 && self.leases_in_file.insert(id, lease.ttl_s) != Some(lease.ttl_s) {
                self.writer.lease(lease, changes.revision, now_ms())?;
            }
        }
        self.writer.changes(changes, now_ms())?;
        self.add_lease_changes()?;
        self.written = Instant::now();
        if let Some(base) = &mut self.base {
            base.changes_bytes += self.writer.bytes - before;
        }
        if self.writer.bytes >= self.storage.file_bytes() {
            self.rotate()?;
        }
        Ok(())
    }

    /// Writes what polls have found by the last archived revision.
    fn add_lease_changes(&mut self) -> Outcome {
        let last = self.last();
        while let Some((_, lease)) = self.lease_changes.pop_front_if(|(at, _)| *at <= last) {
            self.leases_in_file.insert(lease.id, lease.ttl_s);
            self.writer.lease(lease, last, now_ms())?;
        }
        Ok(())
    }

    fn add_users(&mut self, file: &UsersFile) -> Outcome {
        self.directory.add_users(file, self.clusters)?;
        self.directory.mention_users(&mut self.writer)
    }

    fn is_snapshot_due(&self) -> bool {
        self.base.as_ref().is_none_or(|base| {
            base.changes_bytes > base.snapshot_bytes.max(CHANGES_BYTES)
                || base.change_files > CHANGE_FILES_MAX
                || Instant::now() >= base.next_due
        })
    }

    /// Archives the users of a snapshot whose download began at `began_ms`, and the snapshot itself if
    /// one is due.
    fn keep(&mut self, saved: SavedSnapshot, began_ms: i64) -> Outcome {
        let SavedSnapshot { file, backup } = saved;
        let revision = backup.revision.0;
        let is_due = self.is_snapshot_due();
        // The files of an archive are immutable.
        let is_new = is_due && !self.directory.files()?.snapshots.contains(&revision);
        let users = Users::of(&backup);
        let have_changed = self.users.as_ref() != Some(&users);
        if is_new || have_changed || self.have_users_changed {
            let hash = file.checksum().expect("the download has verified it");
            let snapshots =
                if is_new { vec![Reference { number: revision, hash }] } else { Vec::new() };
            // The archive may be far behind the snapshot.
            let before = Moment { revision, time_ms: began_ms };
            let after = std::mem::replace(&mut self.users_confirmed, before);
            self.add_users(&UsersFile { after, before, users: Some(users.clone()), snapshots })?;
        }
        self.users = Some(users);
        self.have_users_changed = false;
        if have_changed {
            self.out.line_now(format_args!("Users saved at revision {revision}"))?;
        }
        if is_new {
            self.directory.name_snapshot(revision)?;
        } else {
            remove_all(std::slice::from_ref(&file.path))?;
        }
        if !is_due {
            return Ok(());
        }
        let interval = self.schedule.snapshot_every;
        self.base = Some(Base {
            snapshot_bytes: file.bytes().len() as u64,
            next_due: Instant::now() + interval,
            changes_bytes: 0,
            change_files: 0,
        });
        if self.storage == Storage::Cache {
            // Its upload waits for the changes up to it.
            return self.rotate();
        }
        self.out.line_now(format_args!("Snapshot saved at revision {revision}"))?;
        match self.schedule.keep {
            Some(keep) => remove_all(&self.directory.files()?.expired(keep, interval)?),
            None => Ok(()),
        }
    }
}

impl Sink<SavedSnapshot> for Recorder {
    fn revision(&self) -> Revision {
        Revision(self.last())
    }

    /// An archive has no `HashKV` without being restored, so this compares all keys.
    async fn verify(&mut self, source: &impl Session) -> Result<(), Error> {
        self.persist()?;
        let last = self.last();
        // A snapshot can be ahead of the changes.
        let ahead = self.directory.files()?.snapshots.into_iter().filter(|it| *it > last);
        for target in ahead.chain([last]).map(RestoreTarget::Revision) {
            // No change can be restored on top of a revision that cannot be restored itself.
            let Ok(point) = RestorePoint::find(self.directory.path(), target) else { continue };
            merge::compare(source, &point).await?;
        }
        Ok(())
    }

    async fn lease_ids(&mut self) -> Result<Vec<LeaseId>, Error> {
        Ok(self.leases.keys().copied().collect())
    }

    async fn apply(&mut self, revisions: Vec<Changes>, leases: Vec<LeaseTtl>) -> Result<(), Error> {
        for changes in &revisions {
            self.add(changes, &leases)?;
        }
        Ok(())
    }

    async fn set_leases(
        &mut self,
        leases: Vec<LeaseTtl>,
        at: Revision,
    ) -> Result<Vec<LeaseId>, Error> {
        let mut revoked = Vec::new();
        for lease in leases {
            if lease.ttl_s == 0 {
                self.leases.remove(&lease.id);
                revoked.push(lease.id);
            } else if self.leases.insert(lease.id, lease.ttl_s) == Some(lease.ttl_s) {
                continue;
            }
            self.lease_changes.push_back((at.0, lease));
        }
        self.add_lease_changes()?;
        Ok(revoked)
    }

    /// An archive keeps the history that its source gives up.
    async fn compact(&mut self, _: i64) -> Result<(), Error> {
        Ok(())
    }

    fn users(&self) -> Option<&Store> {
        Some(self.users.as_ref().map_or(&self.no_users, Users::auth))
    }

    async fn set_limits(&mut self, limits: Vec<Limit>) -> Result<(), Error> {
        if self.users.as_ref().is_some_and(|users| !users.has_limits(limits)) {
            self.note_users_changed()?;
        }
        Ok(())
    }

    fn wants_snapshot(&mut self, has_users: Option<bool>) -> Result<bool, Error> {
        match has_users {
            Some(false) => self.note_users_changed()?,
            Some(true) if self.users.is_some() && !self.have_users_changed => {
                self.users_confirmed = self.now();
            }
            _ => {}
        }
        Ok(self.users.is_none() || self.have_users_changed || self.is_snapshot_due())
    }

    async fn take_snapshot(
        &mut self,
        snapshot: Snapshot<SavedSnapshot>,
        began_ms: u64,
    ) -> Result<(), Error> {
        Ok(self.keep(snapshot.file, began_ms.cast_signed())?)
    }
}

/// Wall-clock time in milliseconds since the Unix epoch.
fn now_ms() -> i64 {
    cored_os::unix_ms().cast_signed()
}
