//! The archive as the sink of a feed: turns revisions, leases, users and snapshots into complete files.
//!
//! Changes are recorded while their snapshot is still downloading, because a large one takes minutes
//! and the source may compact in the meantime. The first files of a run are uploaded only with that
//! snapshot, because they restore nothing without it.

use std::collections::{BTreeMap, VecDeque};
use std::fs::File;
use std::time::Duration;

use cored_client::ClusterIdentity;
use cored_client::revisions::Changes;
use cored_follow::Error;
use cored_follow::feed::{LeaseTtl, Polled, Session, Sink, Snapshot};
use cored_proto::coredpb::Limit;
use cored_store::auth::Store;
use cored_store::types::{LeaseId, Revision};
use tokio::time::Instant;

use super::changes::{ChangeFile, Moment, Reference, SnapshotName, Writer};
use super::merge;
use super::restore_point::RestorePoint;
use super::upload::{Queue, Upload};
use super::users::{Doubt, Users};
use crate::bucket::PART_BYTES;
use crate::failure::Failure;
use crate::print::Outcome;
use crate::source::SavedSnapshot;

/// The age at which a change file is completed. It leaves half of the ten seconds that an archive may
/// be behind for the next poll and the upload.
const FILE_AGE_MAX: Duration = Duration::from_secs(5);
/// Likewise for a file that only says that the source is idle, so that a recent time can be restored.
const IDLE_FILE_AGE_MAX: Duration = Duration::from_secs(60);

/// Polls are a second apart. After a longer time, the archiver or its connection has been stalled.
const STALL_MS: i64 = 2000;

/// A new snapshot is taken once the changes since the last snapshot are larger than both that
/// snapshot and this limit. A restore, which sorts the changes, therefore never handles many more
/// changes than there are keys.
const CHANGES_BYTES: usize = 1 << 30;
/// Likewise for the number of files. A restore maps them all, and Linux allows 65,530 mappings.
const CHANGE_FILES_MAX: usize = 20_000;

/// What restores the last complete file.
struct Base {
    point: RestorePoint,
    /// When the next snapshot is due. That time is monotonic, because each snapshot expires an old one.
    next_due: Instant,
    /// The users that the files end with.
    users: Users,
    /// The last moment at which the source is known to have had them. Its revision may not have
    /// arrived yet.
    users_confirmed: Moment,
    /// Whether the files say that the source has others now.
    have_users_changed: bool,
}

impl Base {
    /// What the files may say about `users_confirmed`.
    fn recorded_confirmation(&self, writer: &Writer) -> Moment {
        Moment { revision: self.users_confirmed.revision.min(writer.last), ..self.users_confirmed }
    }
}

/// A snapshot that is wanted, from the start of its download until it is recorded.
#[derive(Default)]
struct Download {
    /// The files that were completed meanwhile.
    changes: Vec<ChangeFile>,
    /// The result, with the time at which its download began. It waits for the changes up to it.
    result: Option<(SavedSnapshot, i64)>,
}

/// Records one run of a chain. Until it has a base, all its files are in its download.
pub struct Recorder<'a> {
    queue: &'a Queue,
    snapshot_every: Duration,
    /// No snapshot with a lower number belongs to this run.
    first_number: i64,
    base: Option<Base>,
    download: Option<Download>,
    file: OpenFile,
    /// When the current poll began.
    polled_ms: i64,
    /// When the last completed poll began, a revision was recorded, or the feed was opened.
    heard_ms: i64,
    /// The last poll, if it has found no revision that is not recorded.
    idle: Option<Moment>,
    /// The TTLs of the source's leases, as far as they are recorded or in `lease_changes`.
    leases: BTreeMap<LeaseId, i64>,
    /// What polls have found, each with the revision after which it is recorded.
    lease_changes: VecDeque<(i64, LeaseTtl)>,
    /// What a sink without recorded users shows its feed.
    no_users: Store,
    writer: Writer,
}

/// What belongs to the change file that is being written.
struct OpenFile {
    created: Instant,
    /// Its TTLs. A restore may begin with any file, so each has those of its keys.
    leases: BTreeMap<LeaseId, i64>,
    /// Whether it has the result of a download. It is then completed after the next poll, which notices
    /// if the users have changed again meanwhile.
    has_download: bool,
    /// The snapshot to which it refers.
    snapshot: Option<(SnapshotName, File)>,
}

impl OpenFile {
    fn new() -> OpenFile {
        let created = Instant::now();
        OpenFile { created, leases: BTreeMap::new(), has_download: false, snapshot: None }
    }
}

impl<'a> Recorder<'a> {
    /// Begins a run after the revision `latest` of `source`.
    pub fn begin(
        queue: &'a Queue,
        snapshot_every: Duration,
        source: ClusterIdentity,
        latest: Revision,
    ) -> Recorder<'a> {
        let first_number = queue.last_number.get() + 1;
        let start = Moment { revision: latest.0, time_ms: now_ms() };
        let writer = Writer::begin_run(source, first_number, start);
        let download = Some(Download::default());
        Recorder { download, ..Recorder::new(queue, snapshot_every, first_number, writer) }
    }

    /// Continues the run of `point`, which is the end of the chain. Its snapshot has this `age`.
    pub fn resume(
        queue: &'a Queue,
        snapshot_every: Duration,
        point: RestorePoint,
        age: Duration,
    ) -> Result<Recorder<'a>, Failure> {
        let last = point.changes.last().expect("a file refers to the snapshot");
        let mut recorder =
            Recorder::new(queue, snapshot_every, point.name.number, Writer::after(last));
        let backup = point.snapshot.backup()?;
        let leases = point.later().leases(&point.snapshot, &backup)?;
        recorder.leases = leases.iter().map(|(id, lease)| (id, lease.ttl_s)).collect();
        let restored = point.users(&backup)?;
        queue.stored.revision.set(point.revision);
        queue.stored.snapshot.set(Some(point.name));
        // The last archiver may have exited because that snapshot fails.
        queue.stored.lacks_snapshot.set(age >= snapshot_every);
        recorder.base = Some(Base {
            next_due: Instant::now() + snapshot_every.saturating_sub(age),
            users: restored.users,
            users_confirmed: restored.confirmed,
            have_users_changed: restored.doubt == Some(Doubt::NotCopied),
            point,
        });
        Ok(recorder)
    }

    fn new(
        queue: &'a Queue,
        snapshot_every: Duration,
        first_number: i64,
        writer: Writer,
    ) -> Recorder<'a> {
        Recorder {
            queue,
            snapshot_every,
            first_number,
            base: None,
            download: None,
            file: OpenFile::new(),
            polled_ms: 0,
            heard_ms: now_ms(),
            idle: None,
            leases: BTreeMap::new(),
            lease_changes: VecDeque::new(),
            no_users: Store::default(),
            writer,
        }
    }

    /// The last revision that the archive can restore. `None` while it lacks a snapshot of this run, one
    /// that has failed, or the source's new users: it is not up to date then, whatever changes it has.
    pub fn restorable(&self) -> Option<i64> {
        let stored = &self.queue.stored;
        if stored.snapshot.get()?.number < self.first_number
            || stored.lacks_snapshot.get()
            || self.base.as_ref()?.have_users_changed
        {
            return None;
        }
        Some(stored.revision.get())
    }

    /// The recorded users, if it is not known whether the source still had them after `revision`.
    pub fn users_to_check(&self, revision: Revision) -> Option<&Store> {
        let base = self.base.as_ref()?;
        if base.have_users_changed || base.users_confirmed.revision >= revision.0 {
            return None;
        }
        Some(base.users.auth())
    }

    /// Notes whether the source had the recorded users at some moment after `since`, if that is known.
    pub fn note_users(&mut self, has_users: Option<bool>, since: Moment) {
        match (has_users, &mut self.base) {
            (Some(false), _) => self.note_users_changed(),
            (Some(true), Some(base)) if !base.have_users_changed => {
                let revision = base.users_confirmed.revision.max(since.revision);
                base.users_confirmed = Moment { revision, ..since };
            }
            _ => {}
        }
    }

    /// Notes that a feed was opened at the source's revision `latest`.
    pub fn note_connected(&mut self, latest: Revision) {
        self.writer.latest(Moment { revision: latest.0, time_ms: now_ms() });
        self.heard_ms = now_ms();
    }

    /// Notes that the source, an etcd, had applied the Raft entry `index` before it had `revision`.
    pub fn note_raft_index(&mut self, index: u64, revision: Revision) {
        self.writer.spare_entries = Some(index.cast_signed().saturating_sub(revision.0));
    }

    /// What the archive restores, once this run has a snapshot.
    pub fn into_end(self) -> Option<RestorePoint> {
        self.base.map(|base| base.point)
    }

    /// Completes the file, and returns this recorder if another feed may continue its run. That needs a
    /// base, with which the feed's source is compared. A download is dropped, because it can be ahead
    /// of that comparison.
    pub fn disconnect(mut self) -> Result<Option<Recorder<'a>>, Failure> {
        let Some(base) = &mut self.base else { return Ok(None) };
        // The next source may have another history after the recorded revisions.
        base.users_confirmed = base.recorded_confirmation(&self.writer);
        self.complete()?;
        if self.download.take().is_some() && self.is_snapshot_due() {
            self.queue.stored.lacks_snapshot.set(true);
        }
        Ok(Some(self))
    }

    /// Completes a file that is old enough, because the poll may wait for a source that is silent.
    pub fn before_poll(&mut self) -> Outcome {
        self.polled_ms = now_ms();
        let age_max = if self.writer.is_empty { IDLE_FILE_AGE_MAX } else { FILE_AGE_MAX };
        if self.file.created.elapsed() >= age_max && !self.file.has_download {
            self.complete()?;
        }
        Ok(())
    }

    pub fn after_poll(&mut self, polled: &Polled) -> Outcome {
        let last = self.writer.last;
        let known = Moment { revision: polled.latest.0, time_ms: now_ms() };
        if polled.latest.0 == last {
            self.idle = Some(Moment { revision: last, time_ms: self.polled_ms });
        } else {
            // The source's latest revision must be on record, or a restore would miss it silently.
            if let Some(idle) = self.idle.take() {
                self.writer.latest(idle);
            }
            self.writer.behind(known, self.stalled_since_ms());
        }
        self.heard_ms = self.polled_ms;
        if self.file.has_download {
            return self.complete();
        }
        let is_reached = |it: &mut Download| {
            it.result.as_ref().is_some_and(|(saved, _)| saved.backup.revision.0 <= last)
        };
        match self.download.take_if(is_reached) {
            Some(Download { changes, result: Some((saved, began_ms)) }) => {
                self.add_download(saved, began_ms, changes)
            }
            _ => Ok(()),
        }
    }

    /// Records that the source's users are no longer the recorded ones. Copying the new ones needs a
    /// snapshot, which can take long or be denied.
    pub fn note_users_changed(&mut self) {
        if let Some(base) = &mut self.base
            && !base.have_users_changed
        {
            base.have_users_changed = true;
            let after = base.recorded_confirmation(&self.writer);
            self.writer.users_changed(after, now_ms());
        }
    }

    /// Completes the change file, unless it says nothing, and begins the next.
    fn complete(&mut self) -> Outcome {
        if let Some(idle) = self.idle.take() {
            self.writer.latest(idle);
        }
        if self.writer.is_empty {
            return Ok(());
        }
        if let Some(base) = &self.base
            && !base.have_users_changed
        {
            let until = base.recorded_confirmation(&self.writer);
            self.writer.users_confirmed(until);
        }
        let changes = self.writer.complete()?;
        let OpenFile { snapshot, .. } = std::mem::replace(&mut self.file, OpenFile::new());
        if let Some(download) = &mut self.download {
            download.changes.push(changes.clone());
        }
        let Some(Base { point, .. }) = &mut self.base else { return Ok(()) };
        point.revision = changes.last;
        point.changes.push(changes.clone());
        self.queue.push(Upload { changes, snapshot })
    }

    fn add(&mut self, changes: &Changes, leases: &[LeaseTtl]) -> Outcome {
        let now = Moment { revision: changes.revision, time_ms: now_ms() };
        if let Some(since_ms) = self.stalled_since_ms() {
            self.writer.behind(now, Some(since_ms));
        }
        self.heard_ms = now.time_ms;
        let keys = changes.events.iter().flat_map(|event| &event.kv);
        for id in keys.map(|kv| LeaseId(kv.lease)).filter(|id| id.is_some()) {
            // The lease may have ended, or its source be gone, before this revision has arrived.
            let known_s = self.leases.entry(id).or_insert(0);
            if let Ok(index) = leases.binary_search_by_key(&id, |lease| lease.id)
                && leases[index].ttl_s > 0
                && leases[index].ttl_s != *known_s
            {
                *known_s = leases[index].ttl_s;
                // What earlier polls have found is outdated, and must not be recorded after this.
                self.lease_changes.retain(|(_, polled)| polled.id != id);
            }
            let ttl_s = *known_s;
            if ttl_s > 0 && self.file.leases.insert(id, ttl_s) != Some(ttl_s) {
                self.writer.lease(LeaseTtl { id, ttl_s }, now);
            }
        }
        self.writer.changes(changes, now.time_ms);
        self.idle = None;
        self.add_lease_changes();
        if self.writer.len_bytes() >= PART_BYTES {
            self.complete()?;
        }
        Ok(())
    }

    fn stalled_since_ms(&self) -> Option<i64> {
        (now_ms() - self.heard_ms > STALL_MS).then_some(self.heard_ms)
    }

    /// Records what polls have found by the last recorded revision.
    fn add_lease_changes(&mut self) {
        let now = Moment { revision: self.writer.last, time_ms: now_ms() };
        while let Some((_, lease)) = self.lease_changes.pop_front_if(|(at, _)| *at <= now.revision)
        {
            self.file.leases.insert(lease.id, lease.ttl_s);
            self.writer.lease(lease, now);
        }
    }

    fn is_snapshot_due(&self) -> bool {
        let Some(Base { point, next_due, .. }) = &self.base else { return true };
        // Snapshots must not pile up while a bucket is unreachable.
        if self.queue.stored.snapshot.get() != Some(point.name) {
            return false;
        }
        let changes_bytes: usize = point.changes.iter().map(|file| file.bytes.len()).sum();
        changes_bytes > point.snapshot.bytes().len().max(CHANGES_BYTES)
            || point.changes.len() > CHANGE_FILES_MAX
            || Instant::now() >= *next_due
    }

    /// Records the users of a snapshot, and the snapshot itself if one is due. Its download began at
    /// `began_ms`, and `changes` were completed since.
    fn add_download(
        &mut self,
        saved: SavedSnapshot,
        began_ms: i64,
        changes: Vec<ChangeFile>,
    ) -> Outcome {
        let revision = saved.backup.revision.0;
        let taken = Moment { revision, time_ms: now_ms() };
        let users = Users::of(&saved.backup);
        let mut users_confirmed = Moment { revision, time_ms: began_ms };
        if self.base.as_ref().is_some_and(|base| base.users != users) {
            self.note_users_changed();
        }
        match &self.base {
            Some(base) if !base.have_users_changed => {
                users_confirmed = users_confirmed.max(base.users_confirmed);
            }
            _ => self.writer.users(&users.encode(), taken),
        }
        self.file.has_download = true;

        let is_due = self.is_snapshot_due();
        let path = saved.file.path.clone();
        let file = File::open(&path).map_err(Failure::file(&path))?;
        match &self.queue.spool {
            Some(spool) if self.base.is_none() => spool.add_snapshot(revision, &path)?,
            _ => std::fs::remove_file(&path).map_err(Failure::file(&path))?,
        }
        match &mut self.base {
            Some(base) if !is_due => {
                base.users = users;
                base.users_confirmed = users_confirmed;
                base.have_users_changed = false;
                return Ok(());
            }
            Some(_) => {}
            None => {
                for changes in changes.iter().cloned() {
                    self.queue.push(Upload { changes, snapshot: None })?;
                }
            }
        }
        let number = changes.first().map_or(self.writer.number, |file| file.number);
        let name = SnapshotName { number, revision };
        let checksum = saved.file.checksum().expect("the download has verified it");
        self.writer.reference(&Reference { name, taken, checksum });
        self.file.snapshot = Some((name, file));
        self.base = Some(Base {
            point: RestorePoint::at_end(saved.file, name, changes),
            next_due: Instant::now() + self.snapshot_every,
            users,
            users_confirmed,
            have_users_changed: false,
        });
        Ok(())
    }
}

impl Sink<SavedSnapshot> for Recorder<'_> {
    fn revision(&self) -> Revision {
        Revision(self.writer.last)
    }

    /// An archive has no `HashKV` without being restored, so this compares all keys.
    async fn verify(&mut self, source: &impl Session) -> Result<(), Error> {
        let Some(Base { point, .. }) = &self.base else { return Ok(()) };
        assert_eq!(point.revision, self.writer.last, "the last feed has completed its file");
        merge::compare(source, point).await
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
        self.add_lease_changes();
        Ok(revoked)
    }

    /// An archive keeps the history that its source gives up.
    async fn compact(&mut self, _: i64) -> Result<(), Error> {
        Ok(())
    }

    fn users(&self) -> Option<&Store> {
        Some(self.base.as_ref().map_or(&self.no_users, |base| base.users.auth()))
    }

    async fn set_limits(&mut self, limits: Vec<Limit>) -> Result<(), Error> {
        if self.base.as_ref().is_some_and(|base| !base.users.has_limits(limits)) {
            self.note_users_changed();
        }
        Ok(())
    }

    fn wants_snapshot(&mut self, has_users: Option<bool>) -> Result<bool, Error> {
        self.note_users(has_users, Moment { revision: self.writer.last, time_ms: self.polled_ms });
        let is_wanted =
            self.is_snapshot_due() || self.base.as_ref().is_some_and(|it| it.have_users_changed);
        // No two snapshots are named after the same file.
        if !is_wanted || self.file.has_download {
            return Ok(false);
        }
        Ok(self.download.get_or_insert_default().result.is_none())
    }

    async fn take_snapshot(
        &mut self,
        snapshot: Snapshot<SavedSnapshot>,
        began_ms: u64,
    ) -> Result<(), Error> {
        let download = self.download.as_mut().expect("this sink has wanted it");
        download.result = Some((snapshot.file, began_ms.cast_signed()));
        Ok(())
    }
}

/// Wall-clock time in milliseconds since the Unix epoch.
pub fn now_ms() -> i64 {
    cored_os::unix_ms().cast_signed()
}

#[cfg(test)]
mod tests;
