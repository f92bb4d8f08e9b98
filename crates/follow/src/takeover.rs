//! Makes this standby cluster take over from its source, or checks whether it could. The steps:
//!
//! ```text
//! check    the source is reachable, has no alarms, has the same users (else they are copied again),
//!          and has the same hash at the same revision. Then the TTLs of all leases are read again
//! begin    log a random ID. From then on, all members hold back the changes that no fence stops
//! fence    make the source reject writes under that ID. It still serves reads and watches
//! reach    import the source's last revision
//! serve    if the source has this fence and no other, send the final import, after which this
//!          cluster accepts writes
//! ```

use std::collections::BTreeSet;
use std::time::Duration;

use cored_engine::request::{Import, ReplyBody, Request};
use cored_proto::coredpb::StandbyReport;
use cored_proto::coredpb::standby_report::Comparison;
use cored_proto::etcdserverpb as pb;
use cored_store::standby::{Progress, SourceRecord, fence_id, is_fence};
use cored_store::types::Revision;

use super::feed::{LEASES_PER_BATCH, RECHECKED_PER_POLL, Sink as _, Work, has_users};
use super::replicator::{Replicator, SourceFeed};
use super::{Command, Environment, Error, Remote as _, fence, until};

/// Maximum time that the source stays fenced. After that the alarm is cleared and the source
/// accepts writes again.
const FENCE_TIMEOUT: Duration = Duration::from_secs(10);

/// Attempts to compare the data, each of which a compaction of the source can overtake.
const COMPARISONS_MAX: usize = 5;

/// How many of its latest fences a standby remembers. An earlier one that is raised only then must be
/// lifted by an operator.
const FENCES_MAX: usize = 256;

/// Maximum replication lag, in revisions, at which the source may be fenced.
const LAG_MAX: i64 = 1000;

impl<E: Environment> Replicator<'_, E> {
    /// Adds to `reasons` what blocks a takeover. Returns the report, if it has more than those.
    pub(super) async fn execute(
        &mut self,
        command: Command,
        feed: &mut SourceFeed<E>,
        reasons: &mut Vec<String>,
        is_abandoned: impl Fn() -> bool,
    ) -> Result<Option<StandbyReport>, Error> {
        match command {
            Command::Status => self.check_status(reasons).await?,
            Command::Check => {
                let pause = self.check(feed, reasons).await?;
                let expected_pause_ms = Some(pause.as_millis() as u64);
                return Ok(Some(StandbyReport {
                    expected_pause_ms,
                    ..self.report(reasons.clone())
                }));
            }
            Command::TakeOver => {
                self.check(feed, reasons).await?;
                if reasons.is_empty() {
                    return self.take_over(feed, is_abandoned).await.map(Some);
                }
            }
        }
        Ok(None)
    }

    /// Builds the operator's status report. `reasons` lists what blocks a takeover.
    pub(super) fn report(&self, mut reasons: Vec<String>) -> StandbyReport {
        let compared = self.last_comparison.map(|(Revision(revision), is_equal, took)| {
            Comparison { revision, equal: is_equal, took_ms: took.as_millis() as u64 }
        });
        let state = self.source.state();
        let now = self.environment.now();
        let endpoints = &self.options.endpoints;
        // Once the final import is sent, only this cluster can tell whether the fence may be lifted.
        let fence = if self.sent_final_import { None } else { self.fence };
        if fence.is_some() {
            reasons.push(format!(
                "the source may still reject writes. This cluster retries lifting its fence every \
                 second. To lift it from elsewhere, if no other cluster follows the source: \
                 etcdctl --endpoints {} alarm disarm",
                endpoints.join(",")
            ));
        }
        let mut seen = BTreeSet::new();
        reasons.retain(|reason| seen.insert(reason.clone()));
        StandbyReport {
            follows: true,
            leads: true,
            state: self.state().to_proto().into(),
            reason: self.record.reason().map(str::to_owned),
            caught_up_ms: if self.record.caught_up_ms > 0 {
                Some(self.environment.unix_ms().saturating_sub(self.record.caught_up_ms))
            } else {
                None
            },
            source: endpoints.clone(),
            source_revision: state.revision(now),
            revision: self.revision.0,
            heard_ms: state.confirmed.map(|(at, _)| (now - at).as_millis() as u64),
            leases: self.lease_count as u64,
            compared,
            rejections: reasons,
            warnings: self.source.problems(),
            fence,
            waited_ms: None,
            expected_pause_ms: None,
        }
    }

    /// Runs the checks for a status report, which any member can.
    pub(super) async fn check_status(&mut self, reasons: &mut Vec<String>) -> Result<(), Error> {
        if let Some(reason) = self.record.reason()
            && self.record.has_diverged()
        {
            return Err(Error::Diverged(reason.to_owned()));
        }
        self.lease_ids().await?;
        self.source_revision(self.source).await?;
        self.rehearse(reasons).await;
        Ok(())
    }

    /// Runs every check that needs no replication, whether or not the others pass.
    pub(super) async fn rehearse(&mut self, reasons: &mut Vec<String>) {
        let describe = |alarm: &pb::AlarmMember| {
            if is_fence(alarm) {
                "the source is fenced: a cluster is taking over from it, or has".to_owned()
            } else {
                format!("the source has the alarm {}", alarm.alarm().as_str_name())
            }
        };
        match self.source.call(&pb::AlarmRequest::default()).await {
            Ok(listed) => reasons.extend(listed.alarms.iter().map(describe)),
            Err(error) => reasons.push(error.to_string()),
        }
        match has_users(self.source, &self.users).await {
            Ok(Some(false)) => reasons.push(
                "users or roles of the source have changed, and are being copied again".to_owned(),
            ),
            result => reasons.extend(result.err().as_ref().map(Error::to_string)),
        }
        match fence::check_permission(self.source).await {
            Err(Error::Source(error)) => {
                reasons.push(format!("cannot stop the source's writes: {error}"))
            }
            result => reasons.extend(result.err().as_ref().map(Error::to_string)),
        }
        match self.request_engine(Request::Status).await.map(|reply| reply.body) {
            Ok(ReplyBody::Status(status)) => {
                let alarms = status.alarms.iter().map(|it| it.alarm().as_str_name());
                reasons.extend(alarms.map(|kind| format!("this cluster has the alarm {kind}")));
                let bytes = status.db_in_use_bytes;
                let quota = self.options.usage.quota_bytes();
                if (0..=bytes).contains(&quota) {
                    reasons.push(format!("the data has {bytes} bytes, and --quota-backend-bytes is {quota}: this cluster would reject writes"));
                }
            }
            result => reasons.extend(result.err().as_ref().map(Error::to_string)),
        }
    }

    /// Runs all takeover checks, including catching up and comparing hashes. Returns how long those
    /// steps took that a takeover repeats while the source is fenced.
    async fn check(
        &mut self,
        feed: &mut SourceFeed<E>,
        reasons: &mut Vec<String>,
    ) -> Result<Duration, Error> {
        let source = self.source;
        let copied = source.unless_lost(feed.copy_users(self)).await;
        let began = self.environment.now();
        self.rehearse(reasons).await;
        copied?;
        let mut pause = None;
        for _ in 0..COMPARISONS_MAX {
            let latest = self.source_revision(feed.source()).await?;
            source.unless_lost(feed.catch_up_to(self, latest)).await?;
            source.unless_lost(feed.poll_state(self, RECHECKED_PER_POLL)).await?;
            let pause = *pause.get_or_insert(self.environment.now() - began);
            // This must not end the watch, which could not be opened again below the compaction.
            match source.unless_lost(self.verify(feed.source())).await {
                Err(Error::Overtaken(_)) => {}
                verified => return verified.map(|()| pause),
            }
        }
        reasons.push("the source is compacted too often for its data to be compared".to_owned());
        Ok(pause.unwrap_or_default())
    }

    async fn take_over(
        &mut self,
        feed: &mut SourceFeed<E>,
        is_abandoned: impl Fn() -> bool,
    ) -> Result<StandbyReport, Error> {
        // All work that grows with the data comes first, so that the fence is brief.
        let source = self.source;
        for _ in 0..=feed.lease_count() / LEASES_PER_BATCH {
            source.unless_lost(feed.poll_state(self, LEASES_PER_BATCH)).await?;
            source.unless_lost(feed.catch_up(self, LAG_MAX)).await?;
            self.perform(feed, Work::Poll).await?;
        }
        if is_abandoned() {
            return Err(Error::Rejected("the operator disconnected before the takeover".into()));
        }
        // Any later leader must be able to lift the fence, so its ID is durable before it is raised.
        let fence = fence_id(self.environment.random());
        let mut record = SourceRecord { progress: Progress::TakingOver, ..(*self.record).clone() };
        if record.fences.len() == FENCES_MAX {
            record.fences.remove(0);
        }
        record.fences.push(fence);
        self.write_record(record).await?;
        // A member may have acknowledged a change of the users before that record.
        source.unless_lost(feed.copy_users(self)).await?;
        let began = self.environment.now();
        let finished = async {
            source.unless_lost(self.finish(feed, fence)).await?;
            self.sent_final_import = true;
            self.send(Import { is_last: true, ..self.next_import() }).await
        };
        let served = until(source.environment, began + FENCE_TIMEOUT, finished).await;
        let served = served.unwrap_or_else(|| {
            Err(Error::Rejected("this cluster did not catch up with the source within 10 s".into()))
        });
        if let Err(error) = served {
            // If the final import was sent, it may still commit, so the fence must stay.
            // `Replicator::begin` clears it if this cluster turns out to be still a standby.
            if self.sent_final_import {
                return Err(Error::Rejected(format!(
                    "{error}. The takeover may still have succeeded: see `coredctl follow status`. If \
                     it has not, this cluster lets the source accept writes again"
                )));
            }
            // If this fails, the report says so, and `Replicator::begin` retries it.
            let _ = self.unfence().await;
            return Err(error);
        }
        let waited = (self.environment.now() - began).as_millis() as u64;
        tracing::info!(revision = self.revision.0, waited_ms = waited, "took over from the source");
        Ok(StandbyReport { follows: false, waited_ms: Some(waited), ..self.report(Vec::new()) })
    }

    /// Fences the source, and imports its last state.
    async fn finish(&mut self, feed: &mut SourceFeed<E>, fence: u64) -> Result<(), Error> {
        self.fence = Some(fence);
        fence::raise(feed.source(), fence).await?;
        // This reads the revision again after each round, because a lease revocation that was already
        // in progress may still have deleted keys.
        feed.catch_up(self, 0).await?;
        feed.poll_state(self, RECHECKED_PER_POLL).await?;
        if has_users(feed.source(), &self.users).await? == Some(false) {
            let text = "users or roles of the source changed during the takeover; try again";
            return Err(Error::Rejected(text.to_owned()));
        }
        // Of two standbys, the one whose fence is raised second sees both. The winner's fence stays.
        if fence::list(feed.source()).await? != [fence] {
            let text = "the source has another fence, or this cluster's was lifted";
            return Err(Error::Rejected(text.to_owned()));
        }
        Ok(())
    }

    /// Lifts the fences that this cluster has raised at the source.
    pub(super) async fn unfence(&mut self) -> Result<(), Error> {
        if self.record.fences.is_empty() {
            return Ok(());
        }
        let mut fences = fence::list(self.source).await?;
        fences.retain(|id| self.record.fences.contains(id));
        if fences.is_empty() {
            self.fence = None;
            return Ok(());
        }
        // Confirm leadership with an empty import first: the fence may belong to a newer leader.
        self.send(self.next_import()).await?;
        for id in fences {
            fence::lift(self.source, id).await?;
        }
        self.fence = None;
        tracing::warn!("lifted this cluster's fence at the source");
        Ok(())
    }
}
