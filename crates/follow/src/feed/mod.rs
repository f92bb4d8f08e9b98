//! The *feed*: everything that happens in a source, for whatever keeps a copy of it. Its *sinks* are a
//! standby and an archive.
//!
//! ```text
//! open    watch from the sink's last revisions ─▶ the sink verifies that the source has its history
//! apply   revisions, each with the TTLs of its leases
//! poll    every second, what a watch does not report: leases, compactions, users and limits
//! close   once the source is gone, apply what has been received from it
//! ```
//!
//! **Invariants.** A feed has one connection, so all that a sink gets comes from the server that it
//! has verified. (A proxy chooses a server for each call, so its connection may be replaced.) After any error, the caller opens a new feed. A feed drops nothing: it waits for the
//! source and for its sink.
//!
//! Two errors are verdicts, which a new feed would repeat: [`Error::Compacted`] and
//! [`Error::Diverged`].

mod clearance;
mod leases;
#[cfg(test)]
mod tests;
mod users;

use std::collections::BTreeSet;
use std::mem;
use std::time::Duration;

use cored_proto::call::ClusterIdentity;
use cored_proto::coredpb::Limit;
use cored_proto::etcdserverpb::HashKvResponse;
use cored_proto::history::{self, Changes};
use cored_store::auth::Store;
use cored_store::types::{LeaseId, Revision};
use futures_lite::future::{or, poll_once};
use prost::Message;

use super::{Clock, Error, Remote};
use clearance::Clearance;
pub use leases::LeaseTtl;
use leases::lease_ids;
pub(crate) use leases::{LEASES_PER_BATCH, RECHECKED_PER_POLL};
use users::PendingDownload;
pub(crate) use users::has_users;
pub use users::{Download, Snapshot, UsersCheck, check_users};

/// Limits on one batch of revisions. The byte limit is soft.
const BATCH_BYTES: usize = 1 << 20;
const BATCH_REVISIONS: usize = 1000;

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// One connection to the source. Once it is lost, all calls fail.
#[expect(async_fn_in_trait, reason = "everything runs in one task")]
pub trait Session: Remote + Clock {
    /// What a sink can keep of a snapshot.
    type File;

    fn identity(&self) -> ClusterIdentity;

    /// Calls `HashKV`, which may take minutes.
    async fn hash(&self, at: Revision) -> Result<HashKvResponse, Error>;

    /// Starts watching the revisions after `last`, in place of any earlier watch.
    async fn watch(&mut self, last: Revision) -> Result<(), Error>;

    /// The next revision of that watch. Must be cancel safe.
    async fn next(&mut self) -> Result<Changes, history::Error>;

    /// The source's compaction revision, or 0 if that is unknown.
    async fn compacted(&self) -> Result<i64, Error>;

    /// Starts downloading a snapshot, while the other calls continue.
    fn download(&self) -> Download<Self::File>;
}

/// A copy of the source. Its own failures are [`Error::Own`] or [`Error::Sink`].
#[expect(async_fn_in_trait, reason = "everything runs in one task")]
pub trait Sink<File> {
    /// How many of its last revisions a new feed reads again, for [`Sink::verify_revision`].
    const RECENT_REVISIONS: i64 = 0;

    /// Whether it serves its copy to its [users](Sink::users), and so must know them before it gets a
    /// revision. Such a sink passes each [`Work::Apply`] through [`Feed::clear`].
    const NEEDS_USERS_FIRST: bool = false;

    /// The last revision that it has.
    fn revision(&self) -> Revision;

    /// Fails with [`Error::Diverged`] unless `source` has the same data at that revision, and with
    /// [`Error::Overtaken`] if it has compacted the revision. It must not change the copy.
    async fn verify(&mut self, source: &impl Session) -> Result<(), Error>;

    /// Fails with [`Error::Diverged`] if the source's revision differs from the one that it has under
    /// the same number. It must not change the copy.
    async fn verify_revision(&mut self, _: Changes) -> Result<(), Error> {
        Ok(())
    }

    async fn lease_ids(&mut self) -> Result<Vec<LeaseId>, Error>;

    /// Adds the next revisions. `leases` has all those to which they attach keys, sorted by ID, except
    /// that [`Feed::close`] omits those that the sink has.
    async fn apply(&mut self, revisions: Vec<Changes>, leases: Vec<LeaseTtl>) -> Result<(), Error>;

    /// Grants or updates leases, as the source had them by its revision `at`. Returns those that it has
    /// revoked, which it does with one that has ended, unless that would delete keys.
    async fn set_leases(
        &mut self,
        leases: Vec<LeaseTtl>,
        at: Revision,
    ) -> Result<Vec<LeaseId>, Error>;

    /// The source has compacted `revision`, which the sink has.
    async fn compact(&mut self, revision: i64) -> Result<(), Error>;

    /// Its users and roles. Without them, it gets no limits and no snapshots either.
    fn users(&self) -> Option<&Store>;

    /// All limits of a cored. It is not called for an etcd.
    async fn set_limits(&mut self, limits: Vec<Limit>) -> Result<(), Error>;

    /// Whether to download a snapshot, which is the only place that has the password hashes. Each poll
    /// asks, and says whether the source has the sink's users, if that can be determined.
    fn wants_snapshot(&mut self, has_users: Option<bool>) -> Result<bool, Error> {
        Ok(has_users == Some(false))
    }

    /// `began_ms` is the Unix time at which its download began.
    async fn take_snapshot(&mut self, snapshot: Snapshot<File>, began_ms: u64)
    -> Result<(), Error>;
}

/// What a feed does next; see [`Feed::wait`].
#[derive(Debug)]
pub enum Work {
    Apply(Changes),
    Poll,
}

/// What a poll has found.
#[derive(Clone, Copy, Debug)]
pub struct Polled {
    /// The source's revision at the Unix time `began_ms`, or later.
    pub latest: Revision,
    pub began_ms: u64,
    /// The latest Unix time at which the source had no revision that the sink lacks, if this poll has
    /// found one.
    pub caught_up_ms: Option<u64>,
}

/// What [`Feed::prepare`] has found out about the received revisions.
pub struct Batch {
    /// The last of them.
    pub last: Revision,
    leases: Vec<LeaseTtl>,
    /// Whether the watch has failed after them.
    filled: Result<(), Error>,
}

pub struct Feed<S: Session> {
    session: S,
    download: Option<PendingDownload<S::File>>,
    /// Users that change all the time must not keep the source busy with snapshots.
    next_download: Duration,
    /// The source's revision when this feed was opened.
    pub opened_at: Revision,
    next_poll: Duration,
    /// The revisions that the watch has returned, and that the sink has not been given yet.
    received: Vec<Changes>,
    /// Whether the watch has failed, after which it must not be read again.
    has_failed: bool,
    clearance: Clearance,
    /// A revision that the source had at a Unix time, and that the sink lacked then.
    awaited: Option<(Revision, u64)>,
    /// The sink's leases.
    leases: BTreeSet<LeaseId>,
    /// The leases that were found to have ended, since the last poll began.
    ended: BTreeSet<LeaseId>,
    /// The lease whose TTL was last checked in turn.
    rechecked: LeaseId,
    /// The last compaction that the sink was told about.
    compacted: i64,
}

impl<S: Session> Feed<S> {
    /// Fails unless the source continues the history of `sink`.
    pub async fn open<K: Sink<S::File>>(mut session: S, sink: &mut K) -> Result<Feed<S>, Error> {
        let opened_at = latest(&session, sink.revision()).await?;
        // The watch comes first, because the source may compact during a long verification.
        start_watch(&mut session, sink).await?;
        match sink.verify(&session).await {
            // Nothing unverified may be applied, so there is no later revision to compare.
            Err(Error::Overtaken(at)) => {
                return Err(Error::Compacted(format!(
                    "the source has compacted past revision {at}"
                )));
            }
            verified => verified?,
        }
        // An old copy of the source may differ only in its users.
        if let Some(users) = sink.users() {
            has_users(&session, users).await?;
        }
        Ok(Feed {
            next_poll: session.now(),
            received: Vec::new(),
            has_failed: false,
            clearance: Clearance::up_to(if K::NEEDS_USERS_FIRST {
                sink.revision()
            } else {
                Revision(i64::MAX)
            }),
            session,
            download: None,
            next_download: Duration::ZERO,
            opened_at,
            awaited: None,
            leases: sink.lease_ids().await?.into_iter().collect(),
            ended: BTreeSet::new(),
            rechecked: LeaseId::NONE,
            compacted: 0,
        })
    }

    /// The verified connection.
    pub fn source(&self) -> &S {
        &self.session
    }

    pub fn lease_count(&self) -> usize {
        self.leases.len()
    }

    /// Waits until there is something to pass to [`Feed::perform`]. Cancel safe.
    pub async fn wait(&mut self) -> Result<Work, Error> {
        // A source that is never idle must not starve the polls.
        if self.session.now() >= self.next_poll {
            return Ok(Work::Poll);
        }
        let due = self.session.sleep_until(self.next_poll);
        let poll = async {
            due.await;
            Ok(Work::Poll)
        };
        if self.clearance.awaits_poll {
            return poll.await;
        }
        or(poll, async { Ok(Work::Apply(self.next().await?)) }).await
    }

    pub async fn perform(
        &mut self,
        work: Work,
        sink: &mut impl Sink<S::File>,
    ) -> Result<Option<Polled>, Error> {
        match work {
            Work::Apply(first) => self.apply(first, sink).await.map(|()| None),
            Work::Poll => self.poll(sink).await.map(Some),
        }
    }

    /// Polls now if the sink has just caught up, so that this need not wait for the next poll.
    pub fn hurry_poll(&mut self, applied: Revision) {
        if self.awaited.is_some_and(|(revision, _)| applied >= revision) {
            self.next_poll = self.session.now();
        }
    }

    /// Applies revisions until the sink is at most `lag_max` revisions behind. Returns the source's
    /// revision.
    pub async fn catch_up(
        &mut self,
        sink: &mut impl Sink<S::File>,
        lag_max: i64,
    ) -> Result<Revision, Error> {
        loop {
            let latest = latest(&self.session, sink.revision()).await?;
            if latest.0 <= sink.revision().0 + lag_max {
                return Ok(latest);
            }
            self.catch_up_to(sink, latest).await?;
        }
    }

    pub async fn catch_up_to(
        &mut self,
        sink: &mut impl Sink<S::File>,
        revision: Revision,
    ) -> Result<(), Error> {
        while sink.revision() < revision {
            let first = self.next().await?;
            self.apply(first, sink).await?;
        }
        Ok(())
    }

    /// Passes on leases, limits and the compaction. `rechecked` is the number of known leases whose
    /// TTL is checked too.
    pub async fn poll_state(
        &mut self,
        sink: &mut impl Sink<S::File>,
        rechecked: usize,
    ) -> Result<(), Error> {
        self.poll_leases(sink, rechecked).await?;
        self.poll_limits(sink).await?;
        match self.session.call(&history::read_at(self.compacted.max(1))).await {
            Err(Error::Source(error)) if error.is_compacted() => {}
            response => return response.map(drop),
        }
        // The source may have compacted revisions that are received but not yet applied.
        let revision = self.session.compacted().await?.min(sink.revision().0);
        if revision > self.compacted {
            sink.compact(revision).await?;
            self.compacted = revision;
        }
        Ok(())
    }

    /// Applies the cleared revisions that have arrived, without asking the source anything. A new lease
    /// counts as ended, because its TTL is unknown.
    pub async fn close(mut self, sink: &mut impl Sink<S::File>) -> Result<(), Error> {
        loop {
            // The caller already has an error to report.
            let _ = self.fill_batch().await;
            if self.received.is_empty() {
                return Ok(());
            }
            let mut ids = lease_ids(&self.received);
            ids.retain(|id| self.leases.insert(*id));
            let leases = ids.into_iter().map(|id| LeaseTtl { id, ttl_s: 0 }).collect();
            sink.apply(mem::take(&mut self.received), leases).await?;
        }
    }

    /// Applies `first` in one batch with any revisions that have already arrived after it.
    async fn apply(&mut self, first: Changes, sink: &mut impl Sink<S::File>) -> Result<(), Error> {
        self.clear_now(Revision(first.revision), sink).await?;
        let batch = self.prepare(first).await?;
        self.deliver(batch, sink).await
    }

    /// The half of [`Work::Apply`] that waits for the source. If it fails or is canceled, its revisions
    /// are left for [`Feed::close`].
    pub async fn prepare(&mut self, first: Changes) -> Result<Batch, Error> {
        self.received.push(first);
        let filled = self.fill_batch().await;
        // Known leases are looked up too, because they may have been granted again.
        let leases = self.granted_ttls(&lease_ids(&self.received)).await?;
        let last = Revision(self.received.last().expect("it has the first").revision);
        Ok(Batch { last, leases, filled })
    }

    /// The half that waits for the sink.
    pub async fn deliver(
        &mut self,
        batch: Batch,
        sink: &mut impl Sink<S::File>,
    ) -> Result<(), Error> {
        self.leases.extend(batch.leases.iter().map(|lease| lease.id));
        sink.apply(mem::take(&mut self.received), batch.leases).await?;
        batch.filled
    }

    /// Moves the cleared revisions that have already arrived to `received`, up to the size of a batch.
    async fn fill_batch(&mut self) -> Result<(), Error> {
        let size =
            |changes: &Changes| changes.events.iter().map(Message::encoded_len).sum::<usize>();
        let mut bytes: usize = self.received.iter().map(size).sum();
        while !self.has_failed && bytes < BATCH_BYTES && self.received.len() < BATCH_REVISIONS {
            let Some(changes) = poll_once(self.next()).await.transpose()? else { break };
            if !self.clearance.covers(Revision(changes.revision)) {
                self.clearance.held = Some(changes);
                break;
            }
            bytes += size(&changes);
            self.received.push(changes);
        }
        Ok(())
    }

    /// Cancel safe.
    async fn next(&mut self) -> Result<Changes, Error> {
        if let Some(held) = self.clearance.held.take() {
            return Ok(held);
        }
        let next = self.session.next().await;
        self.has_failed = next.is_err();
        Ok(next?)
    }

    /// Performs [`Work::Poll`].
    pub async fn poll(&mut self, sink: &mut impl Sink<S::File>) -> Result<Polled, Error> {
        let began_ms = self.session.unix_ms();
        let latest = latest(&self.session, sink.revision()).await?;
        self.poll_state(sink, RECHECKED_PER_POLL).await?;
        self.poll_users(sink, latest).await?;
        self.clearance.awaits_poll = false;
        let mut caught_up_ms = None;
        for (revision, at_ms) in self.awaited.take().into_iter().chain([(latest, began_ms)]) {
            if sink.revision() >= revision {
                caught_up_ms = Some(at_ms);
            } else if self.awaited.is_none() {
                self.awaited = Some((revision, at_ms));
            }
        }
        self.next_poll = self.session.now() + POLL_INTERVAL;
        Ok(Polled { latest, began_ms, caught_up_ms })
    }
}

/// Starts the watch before the sink's recent revisions, and has the sink verify those that the source
/// still has. The watch then continues after the sink's last revision.
async fn start_watch<S: Session, K: Sink<S::File>>(
    session: &mut S,
    sink: &mut K,
) -> Result<(), Error> {
    use history::Error::{Compacted, Gap, TooLarge};
    let last = sink.revision();
    let mut position = Revision(last.0 - K::RECENT_REVISIONS).max(Revision::FIRST).min(last);
    session.watch(position).await?;
    while position < last {
        match session.next().await {
            Ok(changes) => {
                position = Revision(changes.revision);
                sink.verify_revision(changes).await?;
            }
            // The sink has these revisions, so their loss must not end the replication. A compaction
            // during the watch can also show as a gap, if it removes all events of its own revision.
            Err(
                Compacted { compacted: skipped, .. }
                | Gap { found: skipped, .. }
                | TooLarge { next: skipped },
            ) if skipped > position.0 => {
                position = Revision(skipped).min(last);
                session.watch(position).await?;
            }
            Err(error) => return Err(error.into()),
        }
    }
    Ok(())
}

/// Reads the source's latest revision, which cannot be below the `last` one that it has sent.
pub async fn latest(source: &impl Remote, last: Revision) -> Result<Revision, Error> {
    let latest = source.call(&history::read_at(0)).await?.header.unwrap_or_default().revision;
    if latest < last.0 {
        return Err(Error::Diverged(format!(
            "the source's latest revision is {latest}, but it had revision {last} before; was it restored?"
        )));
    }
    Ok(Revision(latest))
}
