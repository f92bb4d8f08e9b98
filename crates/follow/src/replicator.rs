//! The replicator: runs a feed from the source cluster into this standby. It runs
//! on every member, but only the leader makes progress, because the engine rejects imports
//! elsewhere. Whatever must outlive an attempt is in the replicated [`SourceRecord`].

use std::sync::Arc;
use std::time::Duration;

use cored_engine::request::{self, Import, Request};
use cored_proto::call::Outage;
use cored_proto::coredpb::StandbyReport;
use cored_proto::history;
use cored_store::auth::Store;
use cored_store::standby::{Progress, SourceRecord, State};
use cored_store::txn::TxnError;
use cored_store::types::Revision;
use futures_channel::mpsc::Receiver;
use futures_lite::StreamExt as _;
use futures_lite::future::{or, poll_once};

use super::feed::{self, Feed, Polled, Work};
use super::monitor::Source;
use super::{Command, EngineReply, Environment, Error, OperatorRequest, Options, Remote, until};

/// The pause between a non-leader's checks whether it has become the leader.
const LEADER_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The pause while this cluster has no room. Each attempt has the source hash its data, and send the
/// rejected revision again.
const NO_ROOM_RETRY_DELAY: Duration = Duration::from_secs(5);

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
    /// The attempts that have failed since the last complete poll.
    outage: Outage,
    /// The last [`Error::NoRoom`], until the standby has moved on. Its polls succeed meanwhile.
    pub(super) no_room: Option<String>,
    /// Whether this cluster is still a standby, and its users and roles.
    follows: bool,
    pub(super) users: Arc<Store>,
    /// The fence that this member has last tried to raise, until it knows that it is lifted.
    pub(super) fence: Option<u64>,
    pub(super) sent_final_import: bool,
    pub(super) lease_count: usize,
    /// The last verification: its revision, whether the data matched, and its duration.
    pub(super) last_comparison: Option<(Revision, bool, Duration)>,
}

enum LoopEvent {
    Feed(Result<Work, Error>),
    Command(OperatorRequest),
}

pub(super) type SourceFeed<E> = Feed<<E as Environment>::Session>;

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
            outage: Outage::default(),
            no_room: None,
            follows: true,
            users: Arc::default(),
            fence: None,
            sent_final_import: false,
            lease_count: 0,
            last_comparison: None,
        }
    }

    /// Replicates until this cluster has taken over.
    pub(super) async fn run(&mut self, commands: &mut Receiver<OperatorRequest>) {
        while self.follows {
            let Err(error) = self.follow(commands).await else { continue };
            if !self.follows {
                break;
            }
            let delay = self.note_failure(&error);
            self.record_failure(&error).await;
            if matches!(error, Error::NoRoom(_))
                && self.no_room.replace(error.to_string()).is_none()
            {
                self.free_garbage().await;
            }
            self.wait(commands, &error, self.environment.now() + delay).await;
        }
        tracing::info!("this cluster is no longer a standby; --follow has no effect");
    }

    /// Logs a new reason for a failure. Returns the pause before the next attempt.
    fn note_failure(&mut self, error: &Error) -> Duration {
        if matches!(error, Error::Own(request::Error::NoLeader)) {
            self.outage.note_success();
            return LEADER_POLL_INTERVAL;
        }
        let text = error.to_string();
        let retry = self.outage.note_failure(&text);
        if retry.is_new && self.no_room.as_ref() != Some(&text) {
            tracing::warn!(error = text, "cannot follow the source now; retrying");
        }
        if matches!(error, Error::NoRoom(_)) { NO_ROOM_RETRY_DELAY } else { retry.delay }
    }

    pub(super) fn state(&self) -> State {
        self.record.state(self.follows, self.environment.unix_ms())
    }

    /// Frees the memory of compacted versions, which otherwise waits until there are many.
    pub(super) async fn free_garbage(&mut self) {
        // A checkpoint that fails has its own condition.
        let _ = self.request_engine(Request::Checkpoint).await;
    }

    /// Tells all members that replication has diverged, has no room, or has failed more than once.
    async fn record_failure(&mut self, error: &Error) {
        let progress = match error {
            Error::Diverged(reason) | Error::Compacted(reason) => {
                Progress::Diverged(reason.clone())
            }
            Error::Own(_) => return,
            Error::NoRoom(_) => Progress::Failing(error.to_string()),
            _ if self.outage.failures() == 1 => return,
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

    /// Records when this cluster was last caught up with the source.
    async fn record_poll(&mut self, polled: Polled) -> Result<(), Error> {
        // A fence requested by a former leader may have reached the source only now.
        self.unfence().await?;
        self.outage.note_success();
        if self.revision >= polled.latest {
            self.no_room = None;
        }
        self.write_record(SourceRecord {
            caught_up_ms: polled.caught_up_ms.unwrap_or(self.record.caught_up_ms),
            progress: self.no_room.clone().map_or(Progress::Replicating, Progress::Failing),
            ..(*self.record).clone()
        })
        .await
    }

    /// Reads the source's latest revision, which cannot be below an imported one.
    pub(super) async fn source_revision(&self, source: &impl Remote) -> Result<Revision, Error> {
        let began = self.environment.now();
        let latest = self.source.unless_lost(feed::latest(source, self.revision)).await?;
        self.source.confirm(began, latest.0);
        Ok(latest)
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
        let source = self.source;
        let session = source.unless_lost(self.environment.connect()).await?;
        let mut feed = source.unless_lost(Feed::open(session, self)).await?;
        let ended = self.replicate(&mut feed, commands).await;
        if let Err(Error::Source(_) | Error::SourceLost(_)) = ended {
            feed.close(self).await?;
        }
        ended
    }

    async fn replicate(
        &mut self,
        feed: &mut SourceFeed<E>,
        commands: &mut Receiver<OperatorRequest>,
    ) -> Result<(), Error> {
        let source = self.source;
        // The previous feed may have been closed without some TTLs.
        source.unless_lost(feed.poll_state(self, usize::MAX)).await?;
        // No command may see the state of the previous attempt.
        self.perform(feed, Work::Poll).await?;
        tracing::info!(revision = self.revision.0, "following the source");
        while self.follows {
            let work = async { LoopEvent::Feed(source.unless_lost(feed.wait()).await) };
            let command = async { LoopEvent::Command(next(commands).await) };
            match or(command, work).await {
                LoopEvent::Feed(work) => self.perform(feed, work?).await?,
                LoopEvent::Command((command, response)) => {
                    let mut reasons = Vec::new();
                    let done =
                        self.execute(command, feed, &mut reasons, || response.is_canceled()).await;
                    reasons.extend(done.as_ref().err().map(Error::to_string));
                    let report = done.as_ref().ok().cloned().flatten();
                    // The operator may have disconnected.
                    let _ = response.send(report.unwrap_or_else(|| self.report(reasons)));
                    // The failed command may have interrupted an import, so restart replication.
                    done?;
                    // Commands that never end must not starve the polls.
                    if self.follows
                        && let Some(work) = poll_once(feed.wait()).await
                    {
                        self.perform(feed, work?).await?;
                    }
                }
            }
        }
        Ok(())
    }

    pub(super) async fn perform(
        &mut self,
        feed: &mut SourceFeed<E>,
        work: Work,
    ) -> Result<(), Error> {
        let source = self.source;
        let polled = match work {
            Work::Apply(first) => {
                let Some(first) = source.unless_lost(feed.clear(first, self)).await? else {
                    return Ok(());
                };
                // The loss of the source must not cancel the import itself.
                let batch = source.unless_lost(feed.prepare(first)).await?;
                feed.deliver(batch, self).await?;
                None
            }
            Work::Poll => source.unless_lost(feed.perform(work, self)).await?,
        };
        self.lease_count = feed.lease_count();
        if let Some(polled) = polled {
            self.record_poll(polled).await?;
        } else if !self.state().is_healthy() {
            feed.hurry_poll(self.revision);
        }
        Ok(())
    }

    /// Checks that this member leads a standby cluster, and loads its revision.
    async fn begin(&mut self) -> Result<(), Error> {
        self.revision = self.request_engine(Request::ReadIndex).await?.revision;
        self.epoch = self.reported_epoch;
        // Send an empty import as a probe: it is rejected unless this member is the leader and no
        // earlier import is in flight.
        self.send(self.next_import()).await?;
        self.sent_final_import = false;
        if self.record.progress == Progress::TakingOver {
            // The members hold calls back until they learn that it has failed.
            let progress = Progress::Replicating;
            self.write_record(SourceRecord { progress, ..(*self.record).clone() }).await?;
        }
        // An interrupted takeover may have left the source fenced.
        let unfenced = self.unfence().await;
        match &self.record.progress {
            Progress::Diverged(reason) => Err(Error::Diverged(reason.clone())),
            _ => unfenced,
        }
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
            Err(Error::Own(request::Error::Rejected(TxnError::RecordTooLarge))) => {
                Err(history::Error::TooLarge { next: first.0 }.into())
            }
            Err(Error::Own(request::Error::NoSpace)) => {
                Err(Error::NoRoom("its memory or its disk is full".to_owned()))
            }
            done => done.map(drop),
        }
    }
}

/// Waits for a command whose operator is still connected.
async fn next(commands: &mut Receiver<OperatorRequest>) -> OperatorRequest {
    match commands.find(|(_, response)| !response.is_canceled()).await {
        Some(command) => command,
        None => std::future::pending().await,
    }
}
