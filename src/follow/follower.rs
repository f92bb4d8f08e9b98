//! The replicator: watches the source and imports its revisions. It runs on every member, but only
//! the leader makes progress, because the engine rejects imports elsewhere.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use cored_engine::order::Epoch;
use cored_engine::request::{self, Import, Request};
use cored_net::client::Client;
use cored_net::client::revisions::{self, Changes, Known, Revisions, Step};
use cored_proto::mvccpb::event::EventType;
use cored_proto::mvccpb::{Event, KeyValue};
use cored_store::auth::Store;
use cored_store::limits::Limits;
use cored_store::redo::{Change, Chunks, Write};
use cored_store::txn::Refusal;
use cored_store::types::{LeaseId, Revision};
use futures_lite::future::{or, poll_once};
use serde_json::{Value, json};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep_until};

use super::users::Copying;
use super::{Ask, Command, Error, Own};

/// Limits on one import batch. The byte limit is soft.
const IMPORT_BYTES: usize = 1 << 20;
const IMPORT_REVISIONS: usize = 1000;

/// Interval for polling the source's leases and compaction, and for retrying after an error.
const LOOK: Duration = Duration::from_secs(1);

/// Interval at which a non-leader checks whether it has become the leader.
const LEADER_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// An operator command and its reply channel.
pub(super) type OperatorRequest = (Command, oneshot::Sender<Value>);

pub(super) struct Follower {
    pub(super) source: Rc<Client>,
    asks: mpsc::Sender<Ask>,
    /// This cluster's ID, which tags the alarms that it raises at the source.
    pub(super) mark: u64,
    /// The epoch in the engine's last reply, and the epoch in which this member started
    /// replicating. If they differ, another leader may have unfenced the source, so this member
    /// must start over.
    told_epoch: Epoch,
    pub(super) epoch: Epoch,
    /// The last imported revision.
    pub(super) revision: Revision,
    /// The source's latest known revision, and when changes were last received.
    pub(super) newest: Revision,
    pub(super) heard: Option<Instant>,
    /// Whether this cluster is still a standby, and its users and roles.
    follows: bool,
    pub(super) users: Arc<Store>,
    /// The copy of the source's users and roles that is in progress, if any.
    pub(super) copying: Option<Copying>,
    /// For temporary files.
    pub(super) directory: PathBuf,
    /// Whether the final import has been sent.
    pub(super) is_ending: bool,
    pub(super) leases: BTreeSet<LeaseId>,
    pub(super) compacted: i64,
    /// The last hash comparison: its revision, whether the hashes matched, and its duration.
    pub(super) compared: Option<(Revision, bool, Duration)>,
}

/// The next event for the replication loop.
enum Next {
    Revision(Result<Step, revisions::Error>),
    Command(Option<OperatorRequest>),
    Look,
}

impl Follower {
    pub(super) fn new(
        source: Rc<Client>,
        asks: mpsc::Sender<Ask>,
        mark: u64,
        directory: PathBuf,
    ) -> Follower {
        Follower {
            source,
            asks,
            mark,
            told_epoch: 0,
            epoch: 0,
            revision: Revision::ZERO,
            newest: Revision::ZERO,
            heard: None,
            follows: true,
            users: Arc::default(),
            copying: None,
            directory,
            is_ending: false,
            leases: BTreeSet::new(),
            compacted: 0,
            compared: None,
        }
    }

    /// Replicates until this cluster has taken over.
    pub(super) async fn run(mut self, mut commands: mpsc::Receiver<OperatorRequest>) {
        let mut last = String::new();
        while self.follows {
            let Err(error) = self.follow(&mut commands).await else { continue };
            if !self.follows {
                break;
            }
            let (text, delay) = match &error {
                Error::Own(request::Error::NoLeader) => (String::new(), LEADER_POLL_INTERVAL),
                error => (error.to_string(), LOOK),
            };
            if text != last && !text.is_empty() {
                tracing::warn!(error = text, "cannot follow the source now; retrying");
            }
            last = text;
            self.wait(&mut commands, &error, Instant::now() + delay).await;
        }
        tracing::info!("this cluster does not follow another one any more; --follow has no effect");
        while let Some((_, answer)) = commands.recv().await {
            let _ = answer.send(json!({ "follows": false, "revision": self.revision.0 }));
        }
    }

    /// Waits for the retry deadline or one operator command, after replication has failed with
    /// `error`.
    async fn wait(
        &mut self,
        commands: &mut mpsc::Receiver<OperatorRequest>,
        error: &Error,
        until: Instant,
    ) {
        let leads = !matches!(error, Error::Own(request::Error::NoLeader));
        let next = async { Some(commands.recv().await) };
        let later = async {
            sleep_until(until).await;
            None
        };
        let Some(Some((command, answer))) = or(next, later).await else { return };
        let done = match command {
            _ if !leads => Ok(json!({ "follows": true, "leads": false })),
            Command::WithoutSource => self.serve_without().await,
            _ => Ok(self.report(vec![error.to_string()])),
        };
        let _ = answer.send(done.unwrap_or_else(|error| self.report(vec![error.to_string()])));
    }

    /// Replicates until an error occurs or this cluster has taken over.
    async fn follow(
        &mut self,
        commands: &mut mpsc::Receiver<OperatorRequest>,
    ) -> Result<(), Error> {
        self.begin().await?;
        let last = Known::number(self.revision.0);
        let mut feed = Revisions::after(Rc::clone(&self.source), last);
        self.look().await?;
        let mut look = Instant::now() + LOOK;
        tracing::info!(revision = self.revision.0, "following the source");
        while self.follows {
            let revision = async { Next::Revision(feed.next().await) };
            let command = async { Next::Command(commands.recv().await) };
            let later = async {
                sleep_until(look).await;
                Next::Look
            };
            match or(or(later, command), revision).await {
                Next::Revision(next) => self.import(&mut feed, next?).await?,
                Next::Look => {
                    self.look().await?;
                    self.copy_users(false).await?;
                    // A former leader's fence may have reached the source late.
                    self.unfence().await?;
                    look = Instant::now() + LOOK;
                }
                // The operator has disconnected.
                Next::Command(Some((_, answer))) if answer.is_closed() => {}
                Next::Command(Some((command, answer))) => {
                    let done = self.carry_out(command, &mut feed, || answer.is_closed()).await;
                    let report = match &done {
                        Ok(report) => report.clone(),
                        Err(error) => self.report(vec![error.to_string()]),
                    };
                    // The operator may have disconnected.
                    let _ = answer.send(report);
                    // After an error, an import may have been interrupted.
                    done?;
                }
                Next::Command(None) => return std::future::pending().await,
            }
        }
        Ok(())
    }

    /// Checks that this member leads a standby cluster, and loads its revision and leases.
    async fn begin(&mut self) -> Result<(), Error> {
        self.find().await?;
        // An empty import is rejected unless this member is the leader and no earlier import is in
        // flight.
        self.write(Vec::new(), false).await?;
        let request::Reply::Leases(leases) = self.ask(Request::LeaseLeases).await?.reply else {
            unreachable!("a list of leases")
        };
        self.leases = leases.into_iter().collect();
        self.is_ending = false;
        // An interrupted takeover may have left the source fenced.
        self.unfence().await
    }

    /// Reads this cluster's current revision and epoch.
    pub(super) async fn find(&mut self) -> Result<(), Error> {
        self.revision = self.ask(Request::ReadIndex).await?.revision;
        self.epoch = self.told_epoch;
        Ok(())
    }

    /// Sends a request to the engine.
    pub(super) async fn ask(&mut self, request: Request) -> Result<request::Answer, Error> {
        let (reply, answered) = oneshot::channel();
        let stopped = Error::Own(request::Error::Stopped);
        if self.asks.send((request, reply)).await.is_err() {
            return Err(stopped);
        }
        let Ok(Own { answer, follows, epoch, users }) = answered.await else {
            return Err(stopped);
        };
        (self.follows, self.told_epoch, self.users) = (follows, epoch, users);
        Ok(answer?)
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
        match self.ask(Request::Import(Box::new(import))).await {
            Err(Error::Own(request::Error::Refused(Refusal::FutureRevision))) if self.follows => {
                Err(Error::Refused(format!("revision {} is not the next one here", first.0)))
            }
            done => done.map(drop),
        }
    }

    /// Imports `first` in one batch with any revisions that have already arrived after it.
    async fn import(&mut self, feed: &mut Revisions, first: Step) -> Result<(), Error> {
        let (mut revisions, mut bytes, mut next) = (Vec::new(), 0, Some(first));
        while let Some(step) = next.take() {
            match step {
                Step::Opened { newest } => self.newest = self.newest.max(Revision(newest)),
                Step::Changes(Changes { events, .. }) => {
                    self.heard = Some(Instant::now());
                    let writes = Chunks::of(events.into_iter().filter_map(change), &Limits::SERVER);
                    bytes += writes.len_bytes();
                    revisions.push(writes);
                }
            }
            if bytes < IMPORT_BYTES && revisions.len() < IMPORT_REVISIONS {
                next = poll_once(feed.next()).await.transpose()?;
            }
        }
        if !revisions.is_empty() {
            self.grant_new(&revisions).await?;
            self.write(revisions, false).await?;
            self.newest = self.newest.max(self.revision);
        }
        Ok(())
    }

    /// Imports until this cluster has reached `revision`.
    pub(super) async fn reach(
        &mut self,
        feed: &mut Revisions,
        revision: Revision,
    ) -> Result<(), Error> {
        while self.revision < revision {
            let next = feed.next().await?;
            self.import(feed, next).await?;
        }
        Ok(())
    }
}

/// Converts a watch event to a write.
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
