//! The replicator: watches the source cluster and imports its revisions into this standby. It runs
//! on every member, but only the leader makes progress, because the engine rejects imports
//! elsewhere. Whatever must outlive an attempt is in the replicated [`SourceRecord`].

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use cored_engine::request::{self, HashReply, Import, Request};
use cored_proto::coredpb::StandbyReport;
use cored_proto::etcdserverpb as pb;
use cored_proto::history::{self, Changes, Step};
use cored_proto::mvccpb::event::EventType;
use cored_proto::mvccpb::{Event, KeyValue};
use cored_store::auth::Store;
use cored_store::redo::{Change, Chunks, Write};
use cored_store::standby::{Progress, SourceRecord, State};
use cored_store::txn::TxnError;
use cored_store::types::{LeaseId, Revision};
use futures_channel::mpsc::Receiver;
use futures_lite::StreamExt as _;
use futures_lite::future::{or, poll_once};

use super::monitor::Source;
use super::verify::{Replica, verify};
use super::{
    Command, EngineReply, Environment, Error, Feed, OperatorRequest, Options, PendingUsers,
    Remote as _, lineage, until,
};

/// Limits on one import batch. The byte limit is soft.
const IMPORT_BYTES: usize = 1 << 20;
const IMPORT_REVISIONS: usize = 1000;

/// Interval for polling the source's leases and compaction, and for retrying after an error.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// A lease without keys can be revoked and granted again under its ID without a trace. Each poll
/// therefore checks this many of the known leases in turn.
pub(super) const RECHECKED_PER_POLL: usize = 64;

/// Interval at which a non-leader checks whether it has become the leader.
const LEADER_POLL_INTERVAL: Duration = Duration::from_millis(100);

pub(super) struct Replicator<'a, E> {
    pub(super) environment: &'a E,
    pub(super) source: &'a Source<'a, E>,
    pub(super) options: &'a Options,
    /// `reported_epoch` is from the engine's last reply; `epoch` is the one in which this member
    /// started replicating. If they differ, another leader may have let the source accept writes
    /// again, so this member must start over.
    reported_epoch: u64,
    pub(super) epoch: u64,
    /// The last imported revision.
    pub(super) revision: Revision,
    /// As of the engine's last reply.
    pub(super) record: Arc<SourceRecord>,
    /// The source's cluster ID and members, as last seen.
    source_id: u64,
    pub(super) source_members: Vec<pb::Member>,
    /// A revision that the source had at a Unix time, and that is not imported yet.
    awaited: Option<(Revision, u64)>,
    /// The attempts that have failed since the last complete poll.
    failures: u32,
    /// Whether this cluster is still a standby, and its users and roles.
    follows: bool,
    pub(super) users: Arc<Store>,
    /// The copy of the source's users and roles that is in progress, if any.
    pub(super) copying: Option<PendingUsers>,
    /// The fence that this member has last tried to raise, until it knows that it is lifted.
    pub(super) fence: Option<u64>,
    pub(super) sent_final_import: bool,
    pub(super) leases: BTreeSet<LeaseId>,
    /// The lease whose TTL was last checked in turn.
    pub(super) rechecked: LeaseId,
    pub(super) compacted: i64,
    /// The last verification: its revision, whether the data matched, and its duration.
    pub(super) last_comparison: Option<(Revision, bool, Duration)>,
}

enum LoopEvent {
    Revision(Result<Step, Error>),
    Command(OperatorRequest),
    Poll,
}

impl<'a, E: Environment> Replicator<'a, E> {
    pub(super) fn new(source: &'a Source<'a, E>, options: &'a Options) -> Replicator<'a, E> {
        Replicator {
            environment: source.environment,
            source,
            options,
            reported_epoch: 0,
            epoch: 0,
            revision: Revision::ZERO,
            record: Arc::default(),
            source_id: 0,
            source_members: Vec::new(),
            awaited: None,
            failures: 0,
            follows: true,
            users: Arc::default(),
            copying: None,
            fence: None,
            sent_final_import: false,
            leases: BTreeSet::new(),
            rechecked: LeaseId::NONE,
            compacted: 0,
            last_comparison: None,
        }
    }

    /// Replicates until this cluster has taken over.
    pub(super) async fn run(&mut self, commands: &mut Receiver<OperatorRequest>) {
        let mut last = String::new();
        while self.follows {
            let Err(error) = self.follow(commands).await else { continue };
            if !self.follows {
                break;
            }
            let error = self.classify(error).await;
            let (text, delay) = match &error {
                Error::Own(request::Error::NoLeader) => (String::new(), LEADER_POLL_INTERVAL),
                error => (error.to_string(), POLL_INTERVAL),
            };
            if text != last && !text.is_empty() {
                tracing::warn!(error = text, "cannot follow the source now; retrying");
            }
            last = text;
            self.record_failure(&error).await;
            self.wait(commands, &error, self.environment.now() + delay).await;
        }
        tracing::info!("this cluster is no longer a standby; --follow has no effect");
    }

    pub(super) fn state(&self) -> State {
        self.record.state(self.follows, self.environment.unix_ms())
    }

    /// Finds out whether a source that has compacted past this standby is only further ahead.
    async fn classify(&mut self, error: Error) -> Error {
        let Error::Compacted(text) = error else { return error };
        let source = self.source;
        let at = self.revision;
        let record = Arc::clone(&self.record);
        // This runs every second. The member that copies the source compares the keys again.
        let checked = if record.is_outrun() {
            lineage::check_identity(source, &record, at).await
        } else {
            lineage::check(source, &record, at, async |it| self.request_engine(it).await).await
        };
        match checked {
            Ok(()) => Error::Outrun,
            Err(Error::Diverged(why)) => Error::Diverged(format!("{text}, and {why}")),
            Err(error) => error,
        }
    }

    /// Tells all members that replication has diverged, or has failed more than once.
    async fn record_failure(&mut self, error: &Error) {
        self.failures += 1;
        let progress = match error {
            Error::Diverged(reason) => Progress::Diverged(reason.clone()),
            Error::Own(_) => return self.failures = 0,
            Error::Outrun => Progress::Failing(error.to_string()),
            _ if self.failures == 1 => return,
            error => Progress::Failing(error.to_string()),
        };
        if !self.record.has_diverged() && self.record.progress != progress {
            // It is rejected if this attempt's revision is outdated. The next attempt then finds the
            // failure again, if it is real.
            let _ = self.write_record(SourceRecord { progress, ..(*self.record).clone() }).await;
        }
    }

    pub(super) async fn write_record(&mut self, record: SourceRecord) -> Result<(), Error> {
        self.send(Import { source: Some(record.into()), ..self.next_import() }).await
    }

    /// Replicates what a watch does not report, and records when this cluster was last caught up.
    async fn poll(&mut self) -> Result<(), Error> {
        let now_ms = self.environment.unix_ms();
        let latest = self.source_revision().await?;
        self.poll_source(RECHECKED_PER_POLL).await?;
        self.copy_users(false).await?;
        self.list_source_members().await?;
        // A fence requested by a former leader may have reached the source only now.
        self.unfence().await?;
        let mut caught_up_ms = self.record.caught_up_ms;
        for (revision, at_ms) in self.awaited.take().into_iter().chain([(latest, now_ms)]) {
            if self.revision >= revision {
                caught_up_ms = at_ms;
            } else if self.awaited.is_none() {
                self.awaited = Some((revision, at_ms));
            }
        }
        let cluster_id = self.source_id;
        let members = self.source_members.clone();
        let progress = Progress::Replicating;
        self.failures = 0;
        self.write_record(SourceRecord { cluster_id, caught_up_ms, progress, members }).await
    }

    /// Reads the source's latest revision, which cannot be below an imported one.
    pub(super) async fn source_revision(&self) -> Result<Revision, Error> {
        let last = self.revision.0;
        let latest = self.source.latest().await?.revision;
        if latest < last {
            return Err(history::Error::WentBack { last, latest }.into());
        }
        Ok(Revision(latest))
    }

    /// Fails with [`Error::Diverged`] unless the source has the same data at [`Replicator::revision`].
    pub(super) async fn verify(&mut self) -> Result<(), Error> {
        let source = self.source;
        let revision = self.revision;
        let began = self.environment.now();
        let verified = verify(source, self, revision).await;
        if let Ok(()) | Err(Error::Diverged(_)) = verified {
            let took = self.environment.now() - began;
            self.last_comparison = Some((revision, verified.is_ok(), took));
        }
        verified
    }

    /// Waits for the retry deadline or one operator command, after replication has failed with
    /// `error`.
    async fn wait(
        &mut self,
        commands: &mut Receiver<OperatorRequest>,
        error: &Error,
        deadline: Duration,
    ) {
        let Some((command, response)) = until(self.environment, deadline, next(commands)).await
        else {
            return;
        };
        let report = match (command, error) {
            (Command::Status, Error::Own(request::Error::NoLeader)) => {
                let mut reasons = Vec::new();
                let checked = self.check_status(&mut reasons).await;
                reasons.extend(checked.err().as_ref().map(Error::to_string));
                StandbyReport { leads: false, ..self.report(reasons) }
            }
            (_, Error::Own(request::Error::NoLeader)) => {
                StandbyReport { follows: true, ..StandbyReport::default() }
            }
            (Command::WithoutSource, _) => {
                let served = self.serve_without(|| response.is_canceled()).await;
                served.unwrap_or_else(|error| self.report(vec![error.to_string()]))
            }
            (Command::Check, _) => {
                let mut reasons = vec![error.to_string()];
                self.rehearse(&mut reasons).await;
                self.report(reasons)
            }
            (Command::Status | Command::TakeOver, _) => self.report(vec![error.to_string()]),
        };
        let _ = response.send(report);
    }

    /// Replicates until an error occurs or this cluster has taken over.
    async fn follow(&mut self, commands: &mut Receiver<OperatorRequest>) -> Result<(), Error> {
        self.begin().await?;
        let environment = self.environment;
        let source = self.source;
        self.source_id = source.latest().await?.cluster_id;
        let mut feed = environment.feed(self.source_id, self.revision);
        let opened = source.unless_lost(feed.next()).await?;
        self.import(&mut feed, opened).await?;
        self.poll().await?;
        let mut next_poll = environment.now() + POLL_INTERVAL;
        tracing::info!(revision = self.revision.0, "following the source");
        while self.follows {
            let revision = async { LoopEvent::Revision(source.unless_lost(feed.next()).await) };
            let command = async { LoopEvent::Command(next(commands).await) };
            let later = async {
                environment.sleep_until(next_poll).await;
                LoopEvent::Poll
            };
            match or(or(later, command), revision).await {
                LoopEvent::Revision(next) => {
                    self.import(&mut feed, next?).await?;
                    let has_caught_up = self.awaited.is_some_and(|(at, _)| self.revision >= at);
                    if has_caught_up && !self.state().is_healthy() {
                        next_poll = environment.now();
                    }
                }
                LoopEvent::Poll => {
                    self.poll().await?;
                    next_poll = environment.now() + POLL_INTERVAL;
                }
                LoopEvent::Command((command, response)) => {
                    let mut reasons = Vec::new();
                    let done = self
                        .execute(command, &mut feed, &mut reasons, || response.is_canceled())
                        .await;
                    reasons.extend(done.as_ref().err().map(Error::to_string));
                    let report = done.as_ref().ok().cloned().flatten();
                    // The operator may have disconnected.
                    let _ = response.send(report.unwrap_or_else(|| self.report(reasons)));
                    // The failed command may have interrupted an import, so restart replication.
                    done?;
                }
            }
        }
        Ok(())
    }

    pub(super) async fn list_source_members(&mut self) -> Result<(), Error> {
        let urls = |pb::Member { id, peer_ur_ls, client_ur_ls, .. }| pb::Member {
            id,
            peer_ur_ls,
            client_ur_ls,
            ..<_>::default()
        };
        let members = self.source.call(&pb::MemberListRequest::default()).await?.members;
        self.source_members = members.into_iter().map(urls).collect();
        Ok(())
    }

    /// Checks that this member leads a standby cluster, and loads its revision and leases.
    async fn begin(&mut self) -> Result<(), Error> {
        self.read_position().await?;
        // Send an empty import as a probe: it is rejected unless this member is the leader and no
        // earlier import is in flight.
        self.send(self.next_import()).await?;
        self.leases = self.own_leases().await?.into_iter().collect();
        self.sent_final_import = false;
        self.awaited = None;
        // An interrupted takeover may have left the source fenced.
        let unfenced = self.unfence().await;
        match &self.record.progress {
            Progress::Diverged(reason) => Err(Error::Diverged(reason.clone())),
            _ => unfenced,
        }
    }

    pub(super) async fn read_position(&mut self) -> Result<(), Error> {
        self.revision = self.request_engine(Request::ReadIndex).await?.revision;
        self.epoch = self.reported_epoch;
        Ok(())
    }

    pub(super) async fn request_engine(
        &mut self,
        request: Request,
    ) -> Result<request::Reply, Error> {
        let replied = self.environment.request(request).await;
        let EngineReply { reply, follows, epoch, users, source } =
            replied.ok_or(request::Error::Stopped)?;
        self.follows = follows;
        self.reported_epoch = epoch;
        if let Some(users) = users {
            self.users = users;
        }
        self.source.cluster_id.set(source.cluster_id);
        self.record = source;
        Ok(reply?)
    }

    /// An empty import that is valid now.
    pub(super) fn next_import(&self) -> Import {
        Import { epoch: self.epoch, first: self.revision.next(), ..Import::default() }
    }

    pub(super) async fn send(&mut self, import: Import) -> Result<(), Error> {
        let first = import.first;
        match self.request_engine(Request::Import(Box::new(import))).await {
            Err(Error::Own(request::Error::Rejected(TxnError::FutureRevision))) if self.follows => {
                Err(Error::Rejected(format!("revision {} is not the next one here", first.0)))
            }
            done => done.map(drop),
        }
    }

    /// Imports `first` in one batch with any revisions that have already arrived after it.
    async fn import(&mut self, feed: &mut E::Feed, first: Step) -> Result<(), Error> {
        let mut revisions = Vec::new();
        let mut bytes = 0;
        let mut next = Some(first);
        let mut has_reconnected = false;
        while let Some(step) = next.take() {
            let Step::Changes(Changes { events, .. }) = step else {
                has_reconnected = true;
                break;
            };
            let writes = Chunks::of(events.into_iter().filter_map(change), &self.options.limits);
            bytes += writes.len_bytes();
            revisions.push(writes);
            if bytes < IMPORT_BYTES && revisions.len() < IMPORT_REVISIONS {
                next = poll_once(feed.next()).await.transpose()?;
            }
        }
        if !revisions.is_empty() {
            let leases = self.leases_of(&revisions).await?;
            let count = revisions.len() as i64;
            self.leases.extend(leases.iter().map(|(lease, _)| lease));
            self.send(Import { revisions, leases, ..self.next_import() }).await?;
            self.revision = Revision(self.revision.0 + count);
        }
        if has_reconnected {
            // Only now that the watch is open: a source that is restored later breaks it again.
            self.verify().await.map_err(|error| match error {
                // Nothing unverified may be imported, so there is no later revision to compare.
                Error::Overtaken(at) => {
                    Error::Compacted(format!("the source has compacted past revision {at}"))
                }
                error => error,
            })?;
        }
        Ok(())
    }

    /// Imports until this cluster has reached `revision`.
    pub(super) async fn catch_up_to(
        &mut self,
        feed: &mut E::Feed,
        revision: Revision,
    ) -> Result<(), Error> {
        while self.revision < revision {
            let next = self.source.unless_lost(feed.next()).await?;
            self.import(feed, next).await?;
        }
        Ok(())
    }
}

impl<E: Environment> Replica for Replicator<'_, E> {
    async fn compact(&mut self, revision: i64) -> Result<(), Error> {
        if revision > self.compacted {
            // After a restart `self.compacted` is unknown, so the revision may already be compacted.
            match self.request_engine(Request::Compact { revision, physical: false }).await {
                Ok(_) | Err(Error::Own(request::Error::Rejected(TxnError::Compacted))) => {}
                Err(error) => return Err(error),
            }
            self.compacted = revision;
        }
        Ok(())
    }

    async fn hash(&mut self) -> Result<(u32, i64), Error> {
        let reply = self.request_engine(Request::HashKv { revision: 0 }).await?;
        let HashReply { hash, compact_revision, hash_revision } = reply.typed().body;
        // Another leader may have imported more in the meantime.
        if hash_revision != self.revision.0 {
            return Err(request::Error::NoLeader.into());
        }
        Ok((hash, compact_revision))
    }

    async fn is_etcd(&mut self) -> Result<bool, Error> {
        Ok(false)
    }

    async fn page(&mut self, first: Bytes) -> Result<(Vec<KeyValue>, Option<Bytes>), Error> {
        let request = lineage::page_request(first, self.revision);
        Ok(lineage::rows(self.request_engine(request).await?))
    }
}

/// Responds to commands after the takeover, which happened at `revision`.
pub(super) async fn report_until_exit(
    revision: Revision,
    commands: &mut Receiver<OperatorRequest>,
) {
    while let Some((_, response)) = commands.next().await {
        let state = State::Serving.to_proto().into();
        let report = StandbyReport { state, revision: revision.0, ..StandbyReport::default() };
        let _ = response.send(report);
    }
}

/// Waits for a command whose operator is still connected.
async fn next(commands: &mut Receiver<OperatorRequest>) -> OperatorRequest {
    match commands.find(|(_, response)| !response.is_canceled()).await {
        Some(command) => command,
        None => std::future::pending().await,
    }
}

fn change(event: Event) -> Option<Write> {
    let is_delete = event.r#type == EventType::Delete as i32;
    let KeyValue { key, create_revision, version, value, lease, .. } = event.kv?;
    let create = Revision(create_revision);
    let change = if is_delete {
        Change::Delete
    } else {
        Change::Put { value, create, version, lease: LeaseId(lease) }
    };
    Some(Write { key, change })
}
