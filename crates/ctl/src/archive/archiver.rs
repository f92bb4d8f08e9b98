//! Chooses the cluster to archive, and keeps a [feed](cored_follow::feed) from it running into its chain.
//!
//! One process archives one incarnation. It exits when it cannot go on, and its supervisor starts the
//! next one, which chooses again.

use std::convert::Infallible;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use cored_client::ClusterIdentity;
use cored_client::revisions::{self, latest_revision};
use cored_follow::feed::{self, Feed, Session as _, Sink as _, Work};
use cored_follow::{Error, Remote as _, all};
use cored_proto::etcdserverpb::StatusRequest;
use cored_store::types::Revision;
use futures_lite::future::or;
use tokio::time::{Instant, sleep, sleep_until};

use super::chain::{self, Chain};
use super::changes::Moment;
use super::recorder::{Recorder, now_ms};
use super::report::Freshness;
use super::restore_point::RestorePoint;
use super::target::RestoreTarget;
use super::upload::{self, Queue, Schedule};
use super::{backlog, merge, search};
use crate::bucket::{Bucket, Cache};
use crate::client::{Client, Error as CallError};
use crate::failure::Failure;
use crate::print::{Outcome, Printer};
use crate::process;
use crate::reconnect::Reconnect;
use crate::source::{Session, Source, is_transient};

/// The pause between two searches for the cluster to archive.
const SEARCH_INTERVAL: Duration = Duration::from_secs(1);

/// An etcd writes a Raft entry for each check of its users, so its revisions are collected for this long.
const ETCD_CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// How long a stopping archiver keeps uploading. Kubernetes kills it after 30 s.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(20);

/// Archives until the process is interrupted. Fails if it then cannot upload everything.
pub async fn run(
    bucket: &Bucket,
    schedule: Schedule,
    client: &Rc<Client>,
    freshness: &Freshness,
    out: &Printer,
) -> Outcome {
    let mut stopped = pin!(process::stopped());
    let interrupted = async { stopped.as_mut().await.map(|()| None) };
    let opened = async {
        backlog::upload(bucket, out).await?;
        open_chain(bucket, client).await.map(Some)
    };
    let Some(chain) = or(interrupted, opened).await? else { return Ok(()) };
    client.pin().set(chain.source);

    let cache = Cache::create()?;
    let (queue, uploads) = upload::start(chain.clone(), schedule, out.clone())?;
    let mut uploads = pin!(uploads);
    let mut archiver = Archiver {
        source: Source::new(Rc::clone(client), Some(cache.path().join("new.snapshot"))),
        chain,
        schedule,
        queue: &queue,
        recorder: None,
        before_gap: None,
        freshness,
        out,
        is_connected: false,
    };
    // The uploads are polled first, because a busy source could starve them.
    let failed = async { Err(uploads.as_mut().await.expect_err("the queue is open")) };
    let archived = or(stopped, async { match archiver.archive().await? {} });
    let outcome = or(failed, async { Ok(archived.await) }).await?;
    archiver.disconnect()?;
    if outcome.is_ok() && archiver.recorder.is_none() {
        eprintln!(
            "Warning: the latest changes are not archived, because they have no snapshot yet"
        );
    }
    drop(archiver);
    drop(queue);

    let timed_out = async {
        if let Err(failure) = &outcome {
            // The queue may have the only copy of the last writes.
            sleep(FLUSH_TIMEOUT).await;
            eprintln!("Warning: {failure}; exiting once the last files are uploaded");
            process::stopped().await?;
        }
        sleep(FLUSH_TIMEOUT).await;
        let text = "the last files were not uploaded. Those for a bucket stay in the queue";
        Err(Failure::Rejected(text.into()))
    };
    or(uploads, timed_out).await?;
    outcome
}

/// Checks the store, and returns the chain of the cluster to archive.
async fn open_chain<'a>(bucket: &'a Bucket, client: &Client) -> Result<Chain<'a>, Failure> {
    let chains = chain::list(bucket).await?;
    chain::check_key(&chains).await?;
    let probe = b"An archive of coredctl.\n";
    if bucket.create("probe", probe).await? && bucket.create("probe", probe).await? {
        let why = "ignores If-None-Match, so two archivers could corrupt the archive";
        return Err(Failure::Rejected(format!("the store of {} {why}", bucket.url)));
    }
    // Tests the permission to read.
    bucket.has("probe").await?;

    let source = choose_source(client, &chains).await?;
    let known = chains.into_iter().find(|chain| chain.source == source);
    Ok(known.unwrap_or_else(|| Chain::new(bucket, source)))
}

/// Waits for the cluster that responds at most of the endpoints. Fewer suffice for one that is in the
/// archive already, or if that is empty.
async fn choose_source(client: &Client, chains: &[Chain<'_>]) -> Result<ClusterIdentity, Failure> {
    let mut attempts = 0u64;
    loop {
        let found = identify(client).await;
        let known = chains.iter().map(|chain| chain.source).rfind(|it| found.contains(it));
        let first = if chains.is_empty() { found.first().copied() } else { None };
        if let Some(source) = majority(client, &found).or(known).or(first) {
            return Ok(source);
        }
        // This waits for a member that is starting, and tells why none responds.
        if let Err(error) = latest_revision(&Client::new(client.settings().clone())).await
            && (!error.is_outage() || chains.is_empty())
        {
            return Err(error.into());
        }
        // A cluster that has just started is no reason for a warning.
        if attempts == 1 {
            eprintln!("Warning: waiting for one incarnation to respond at most of the endpoints");
        }
        attempts += 1;
        sleep(SEARCH_INTERVAL).await;
    }
}

/// The cluster at each endpoint that responds. A starting cored does not know its incarnation yet.
async fn identify(client: &Client) -> Vec<ClusterIdentity> {
    let ask = async |endpoint: &String| {
        let member = client.only(endpoint);
        let is_etcd = member.probe(&StatusRequest {}).await.ok()?.cored_version.is_empty();
        let identity = member.pin().get();
        if is_etcd || identity.incarnation != 0 { Some(identity) } else { None }
    };
    all(client.settings().endpoints.iter().map(&ask)).await.into_iter().flatten().collect()
}

fn majority(client: &Client, found: &[ClusterIdentity]) -> Option<ClusterIdentity> {
    let count = |it: &ClusterIdentity| found.iter().filter(|other| *other == it).count();
    found.iter().copied().find(|it| 2 * count(it) > client.settings().endpoints.len())
}

struct Archiver<'a> {
    source: Source,
    /// As it was at the start.
    chain: Chain<'a>,
    schedule: Schedule,
    queue: &'a Queue,
    /// `None` if the next feed must begin a run.
    recorder: Option<Recorder<'a>>,
    /// The end of the previous run, until the current one has a snapshot.
    before_gap: Option<RestorePoint>,
    freshness: &'a Freshness,
    out: &'a Printer,
    /// Whether the last feed has completed a poll.
    is_connected: bool,
}

impl Archiver<'_> {
    async fn archive(&mut self) -> Result<Infallible, Failure> {
        self.resume().await?;
        let reconnect = Reconnect::new(&self.source.client, "cannot read from the source");
        loop {
            let Err(error) = self.follow().await;
            let was_connected = std::mem::take(&mut self.is_connected);
            // A watch is canceled when its token is outdated. If the user has lost its permissions, the
            // next feed finds that out.
            let is_canceled = matches!(error, Error::Revisions(revisions::Error::Ended(_)));
            let is_foreign = matches!(error, Error::Source(CallError::OtherCluster { .. }));
            if let Error::Compacted(text) = &error {
                eprintln!("Warning: {text}. The archive has a gap there");
                self.disconnect()?;
                if let Some(recorder) = self.recorder.take() {
                    self.before_gap = recorder.into_end();
                }
            } else if is_transient(&error) || is_foreign || is_canceled {
                self.disconnect()?;
                let client = &self.source.client;
                if was_connected {
                    reconnect.note_success();
                } else if let Some(found) = majority(client, &identify(client).await) {
                    self.check_is_source(found)?;
                }
                reconnect.pause(&error.into()).await;
            } else if let Error::Diverged(_) = error {
                let text = format!("the archive needs a new directory or prefix: {error}");
                return Err(Failure::Rejected(text));
            } else {
                if let Error::Source(_) = error
                    && let Some(recorder) = &mut self.recorder
                {
                    // Authentication was enabled, or the archiver's user has lost its role.
                    recorder.note_users_changed();
                }
                return Err(error.into());
            }
        }
    }

    /// Continues the last run, if its end can be restored.
    async fn resume(&mut self) -> Outcome {
        let Archiver { chain, queue, schedule, .. } = self;
        if let Some(number) = chain.changes.last()
            && let Ok(last) = chain.read(*number).await
        {
            queue.last_revision.set(last.known());
        }
        let Some((latest, saved)) = chain.snapshots.last_key_value() else { return Ok(()) };
        match search::find(chain, RestoreTarget::End, false).await {
            Ok(point) => {
                // A snapshot is due if the clock was set back, or if the latest one is corrupt.
                let age = match saved.elapsed() {
                    Ok(age) if point.name == *latest => age,
                    _ => Duration::MAX,
                };
                self.recorder = Some(Recorder::resume(queue, schedule.snapshot_every, point, age)?);
            }
            Err(
                failure @ (Failure::Bucket { .. } | Failure::File { .. } | Failure::Newer { .. }),
            ) => {
                return Err(failure);
            }
            Err(failure) => eprintln!("Warning: {failure}. Saving a new snapshot"),
        }
        Ok(())
    }

    /// Runs one feed until it fails.
    async fn follow(&mut self) -> Result<Infallible, Error> {
        let Archiver { queue, schedule, .. } = *self;
        let session = self.source.connect().await?;
        let latest = feed::latest(&session, Revision(queue.last_revision.get())).await?;
        // The pin of an etcd also admits a cored with its cluster ID.
        self.check_is_source(session.identity())?;
        if self.recorder.is_none()
            && let Some(end) = &self.before_gap
        {
            merge::compare_across_gap(&session, end).await?;
        }
        let begin = || Recorder::begin(queue, schedule.snapshot_every, self.chain.source, latest);
        let recorder = self.recorder.get_or_insert_with(begin);
        let mut feed = Feed::open(session, recorder).await?;
        recorder.note_connected(feed.opened_at);
        let is_etcd = self.chain.source.incarnation == 0;
        let mut next_check = Instant::now();
        loop {
            if let Work::Apply(first) = feed.wait().await? {
                if is_etcd && recorder.users_to_check(Revision(first.revision)).is_some() {
                    sleep_until(next_check).await;
                    next_check = Instant::now() + ETCD_CHECK_INTERVAL;
                }
                let batch = feed.prepare(first).await?;
                // If this fails, the archive ends before the batch, with users that are known.
                check_users(feed.source(), recorder, batch.last).await?;
                feed.deliver(batch, recorder).await?;
                continue;
            }
            recorder.before_poll()?;
            let status =
                if is_etcd { Some(feed.source().call(&StatusRequest {}).await?) } else { None };
            let began = Instant::now();
            let polled = feed.poll(recorder).await?;
            if !std::mem::replace(&mut self.is_connected, true) {
                let next = recorder.revision().0 + 1;
                self.out.line_now(format_args!("Archiving from revision {next}"))?;
            }
            if let Some(status) = status {
                recorder.note_raft_index(status.raft_applied_index, polled.latest);
            }
            recorder.after_poll(&polled)?;
            self.freshness.note_source(polled.latest.0, began);
            if let Some(revision) = recorder.restorable() {
                self.freshness.note_restorable(revision);
                self.before_gap = None;
            }
            // The poll may have delivered a snapshot, whose users are older than the last revision.
            let last = recorder.revision();
            check_users(feed.source(), recorder, last).await?;
        }
    }

    /// Queues what was received, whatever the reason for the end of the feed.
    fn disconnect(&mut self) -> Outcome {
        if let Some(recorder) = self.recorder.take() {
            self.recorder = recorder.disconnect()?;
        }
        Ok(())
    }

    fn check_is_source(&self, found: ClusterIdentity) -> Outcome {
        let source = self.chain.source;
        if found == source {
            return Ok(());
        }
        Err(Failure::Rejected(format!(
            "another cluster has taken the place of {source}: {found}. The next archiver gives it \
             its own subdirectory"
        )))
    }
}

/// Finds out whether the source still has the recorded users now that it has written `revision`, unless
/// that is known. One check covers all revisions that the source has by then, and so a whole backlog.
async fn check_users(
    source: &Session,
    recorder: &mut Recorder<'_>,
    revision: Revision,
) -> Result<(), Error> {
    let Some(users) = recorder.users_to_check(revision) else { return Ok(()) };
    let time_ms = now_ms();
    let check = feed::check_users(source, users).await?;
    let revision = revision.max(check.after).0;
    recorder.note_users(check.has_users, Moment { revision, time_ms });
    Ok(())
}
