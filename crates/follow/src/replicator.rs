//! The replicator: watches the source cluster and imports its revisions into this standby. It runs
//! on every member, but only the leader makes progress, because the engine rejects imports
//! elsewhere. A *fence* is the alarm that stops the source's writes during a takeover (`takeover`).

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use cored_engine::request::{self, Import, Request};
use cored_net::client::revisions::{Changes, Step};
use cored_proto::etcdserverpb as pb;
use cored_proto::mvccpb::event::EventType;
use cored_proto::mvccpb::{Event, KeyValue};
use cored_store::auth::Store;
use cored_store::redo::{Change, Chunks, Write};
use cored_store::txn::TxnError;
use cored_store::types::{LeaseId, Revision};
use futures_channel::mpsc::Receiver;
use futures_lite::StreamExt as _;
use futures_lite::future::{or, poll_once};
use serde_json::json;

use super::monitor::Source;
use super::{
    Command, EngineReply, Environment, Error, Feed, OperatorRequest, Options, PendingUsers, until,
};

/// Limits on one import batch. The byte limit is soft.
const IMPORT_BYTES: usize = 1 << 20;
const IMPORT_REVISIONS: usize = 1000;

/// Interval for polling the source's leases and compaction, and for retrying after an error.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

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
    /// The source's members, as last seen.
    pub(super) source_members: Vec<pb::Member>,
    /// Whether this cluster is still a standby, and its users and roles.
    follows: bool,
    pub(super) users: Arc<Store>,
    /// The copy of the source's users and roles that is in progress, if any.
    pub(super) copying: Option<PendingUsers>,
    /// The fence that this member has last tried to raise, until it knows that it is lifted.
    pub(super) fence: Option<u64>,
    pub(super) sent_final_import: bool,
    pub(super) leases: BTreeSet<LeaseId>,
    pub(super) compacted: i64,
    /// The last hash comparison: its revision, whether the hashes matched, and its duration.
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
            source_members: Vec::new(),
            follows: true,
            users: Arc::default(),
            copying: None,
            fence: None,
            sent_final_import: false,
            leases: BTreeSet::new(),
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
            let (text, delay) = match &error {
                Error::Own(request::Error::NoLeader) => (String::new(), LEADER_POLL_INTERVAL),
                error => (error.to_string(), POLL_INTERVAL),
            };
            if text != last && !text.is_empty() {
                tracing::warn!(error = text, "cannot follow the source now; retrying");
            }
            last = text;
            self.wait(commands, &error, self.environment.now() + delay).await;
        }
        tracing::info!("this cluster is no longer a standby; --follow has no effect");
    }

    pub(super) async fn report_until_exit(&self, commands: &mut Receiver<OperatorRequest>) {
        while let Some((_, response)) = commands.next().await {
            let _ = response.send(json!({ "follows": false, "revision": self.revision.0 }));
        }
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
            (_, Error::Own(request::Error::NoLeader)) => json!({ "follows": true, "leads": false }),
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
        let (environment, source) = (self.environment, self.source);
        let mut feed = environment.feed(self.revision);
        self.poll_source().await?;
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
                LoopEvent::Revision(next) => self.import(&mut feed, next?).await?,
                LoopEvent::Poll => {
                    self.poll_source().await?;
                    self.copy_users(false).await?;
                    self.list_source_members().await?;
                    // A fence requested by a former leader may have reached the source only now.
                    self.unfence().await?;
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
        self.source_members = self.source.call(&pb::MemberListRequest::default()).await?.members;
        Ok(())
    }

    /// Checks that this member leads a standby cluster, and loads its revision and leases.
    async fn begin(&mut self) -> Result<(), Error> {
        self.read_position().await?;
        // Send an empty import as a probe: it is rejected unless this member is the leader and no
        // earlier import is in flight.
        self.write(Vec::new(), false).await?;
        let request::ReplyBody::Leases(leases) =
            self.request_engine(Request::LeaseLeases).await?.body
        else {
            unreachable!("a list of leases")
        };
        self.leases = leases.into_iter().collect();
        self.sent_final_import = false;
        // An interrupted takeover may have left the source fenced.
        self.unfence().await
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
        let EngineReply { reply, follows, epoch, users } =
            replied.ok_or(request::Error::Stopped)?;
        (self.follows, self.reported_epoch, self.users) = (follows, epoch, users);
        Ok(reply?)
    }

    /// Imports the next revisions. If `is_last`, this cluster then leaves standby mode.
    pub(super) async fn write(
        &mut self,
        revisions: Vec<Chunks>,
        is_last: bool,
    ) -> Result<(), Error> {
        let (first, count) = (self.revision.next(), revisions.len() as i64);
        self.send(Import { epoch: self.epoch, first, revisions, users: None, is_last }).await?;
        self.revision = Revision(self.revision.0 + count);
        Ok(())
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
        let (mut revisions, mut bytes, mut next) = (Vec::new(), 0, Some(first));
        while let Some(step) = next.take() {
            if let Step::Changes(Changes { events, .. }) = step {
                let writes =
                    Chunks::of(events.into_iter().filter_map(change), &self.options.limits);
                bytes += writes.len_bytes();
                revisions.push(writes);
            }
            if bytes < IMPORT_BYTES && revisions.len() < IMPORT_REVISIONS {
                next = poll_once(feed.next()).await.transpose()?;
            }
        }
        if !revisions.is_empty() {
            self.grant_new(&revisions).await?;
            self.write(revisions, false).await?;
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
    let change = match is_delete {
        true => Change::Delete,
        false => Change::Put { value, create, version, lease: LeaseId(lease) },
    };
    Some(Write { key, change })
}
