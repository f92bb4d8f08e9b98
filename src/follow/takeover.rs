//! Makes this standby cluster take over from its source, or checks whether it could. The steps:
//!
//! ```text
//! check    the source is reachable, has no alarms, has the same users (else they are copied again),
//!          and has the same hash at the same revision
//! fence    raise CORRUPT at the source: it rejects writes but serves reads, watches and keepalives
//! reach    import the source's last revision
//! serve    send the final import, after which this cluster accepts writes
//! ```
//!
//! The alarm (the *fence*) goes through the source's log, so it is ordered with the source's
//! writes, and leases do not expire while it is active. It is raised for a nonexistent member ID.
//! The upper half of that ID comes from this cluster's ID, so any leader of this cluster can
//! recognize the alarm and clear it if the cluster is still a standby. The lower half is random per
//! attempt, so a delayed request to clear one attempt's alarm cannot clear the next one's.

use std::time::Duration;

use cored_engine::request::{ReplyBody, Request};
use cored_net::client::revisions::{self, Revisions};
use cored_proto::etcdserverpb as pb;
use cored_store::types::Revision;
use pb::AlarmType;
use pb::alarm_request::AlarmAction;
use serde_json::{Value, json};
use tokio::time::{Instant, timeout_at};

use super::replicator::Replicator;
use super::{Command, Error};

/// Maximum time that the source stays fenced. After that the alarm is cleared and the source
/// accepts writes again.
const FENCE_TIMEOUT: Duration = Duration::from_secs(10);

/// If the hash comparison took at most this long, it is repeated while the source is fenced.
const QUICK_COMPARISON: Duration = Duration::from_millis(200);

/// The source is considered lost if it does not respond within this time.
const SOURCE_TIMEOUT: Duration = Duration::from_secs(2);

const SOURCE_IS_REACHABLE: &str = "the source is reachable: take over without --without-source";

/// Maximum replication lag, in revisions, at which the source may be fenced.
const LAG_MAX: i64 = 1000;

impl Replicator {
    pub(super) async fn execute(
        &mut self,
        command: Command,
        feed: &mut Revisions,
        is_abandoned: impl Fn() -> bool,
    ) -> Result<Value, Error> {
        match command {
            Command::Status => {
                self.latest = self.source_revision().await?;
                let reasons = self.takeover_blockers().await?;
                Ok(self.report(reasons))
            }
            Command::Check => {
                let reasons = self.check(feed).await?;
                Ok(self.report(reasons))
            }
            Command::TakeOver => self.take_over(feed, is_abandoned).await,
            Command::WithoutSource => Ok(self.report(vec![SOURCE_IS_REACHABLE.to_owned()])),
        }
    }

    /// Builds the operator's status report. `reasons` lists what blocks a takeover.
    pub(super) fn report(&self, reasons: Vec<String>) -> Value {
        let compared = self.last_comparison.map(|(Revision(revision), is_equal, took)| {
            json!({ "revision": revision, "equal": is_equal, "took_ms": took.as_millis() as u64 })
        });
        json!({
            "follows": true,
            "leads": true,
            "source": self.source.settings().endpoints,
            "source_revision": self.latest.0,
            "revision": self.revision.0,
            "heard_ms": self.last_received.map(|at| at.elapsed().as_millis() as u64),
            "leases": self.leases.len(),
            "compared": compared,
            "refusals": reasons,
        })
    }

    /// Reads the source's latest revision, linearizably.
    async fn source_revision(&self) -> Result<Revision, Error> {
        Ok(Revision(revisions::latest_revision(&self.source).await?.revision))
    }

    /// Runs the cheap takeover checks and returns what blocks a takeover.
    async fn takeover_blockers(&mut self) -> Result<Vec<String>, Error> {
        let mut reasons = Vec::new();
        for alarm in self.alarms().await? {
            let kind = AlarmType::try_from(alarm.alarm).map_or("unknown", |it| it.as_str_name());
            reasons.push(format!("the source has the alarm {kind}"));
        }
        if self.has_same_users().await? == Some(false) {
            reasons.push(
                "users or roles of the source have changed, and are being copied again".to_owned(),
            );
        }
        Ok(reasons)
    }

    /// Runs all takeover checks, including catching up and comparing hashes, and returns what
    /// blocks a takeover.
    async fn check(&mut self, feed: &mut Revisions) -> Result<Vec<String>, Error> {
        self.copy_users(true).await?;
        let mut reasons = self.takeover_blockers().await?;
        let latest = self.source_revision().await?;
        self.catch_up_to(feed, latest).await?;
        self.poll_source().await?;
        if !self.compare().await? {
            reasons.push(format!("the hashes differ at revision {}", self.revision.0));
        }
        Ok(reasons)
    }

    /// Compares the hashes of all keys and their history at [`Replicator::revision`].
    async fn compare(&mut self) -> Result<bool, Error> {
        let (revision, began) = (self.revision, Instant::now());
        let theirs =
            self.source.call_without_deadline(&pb::HashKvRequest { revision: revision.0 }).await?;
        if theirs.compact_revision > self.compacted {
            // The hash depends on the last compaction.
            self.poll_source().await?;
        }
        let own = self.request_engine(Request::HashKv { revision: revision.0 }).await?.body;
        let ReplyBody::Hash { hash, compact_revision, .. } = own else { unreachable!("a hash") };
        // At its compaction revision, etcd returns the hash from before the compaction.
        let is_equal = theirs.hash == hash || theirs.compact_revision == revision.0;
        self.last_comparison = Some((revision, is_equal, began.elapsed()));
        if !is_equal {
            let (there, here) = (theirs.compact_revision, compact_revision);
            tracing::warn!(
                revision = revision.0,
                there,
                here,
                "the hashes differ; compacted revisions"
            );
        }
        Ok(is_equal)
    }

    async fn take_over(
        &mut self,
        feed: &mut Revisions,
        is_abandoned: impl Fn() -> bool,
    ) -> Result<Value, Error> {
        let reasons = self.check(feed).await?;
        if !reasons.is_empty() {
            return Ok(self.report(reasons));
        }
        // The source has advanced during the check. Catch up first, so that the fence is brief.
        loop {
            let latest = self.source_revision().await?;
            if latest.0 <= self.revision.0 + LAG_MAX {
                break;
            }
            self.catch_up_to(feed, latest).await?;
        }
        if is_abandoned() {
            return Err(Error::Rejected("the operator disconnected before the takeover".into()));
        }
        let began = Instant::now();
        let served = timeout_at(began + FENCE_TIMEOUT, self.finish(feed)).await;
        let served = served.unwrap_or_else(|_| {
            Err(Error::Rejected("this cluster did not catch up with the source within 10 s".into()))
        });
        if let Err(error) = served {
            // If the final import was sent, it may still commit, so the fence must stay.
            // `Replicator::begin` clears it if this cluster turns out to be still a standby.
            if !self.sent_final_import {
                self.unfence().await?;
            }
            return Err(error);
        }
        let waited = began.elapsed().as_millis() as u64;
        if self.has_same_users().await.is_ok_and(|it| it == Some(false)) {
            tracing::warn!(
                "the source's users or roles changed just before the takeover: apply the same \
                 changes here"
            );
        }
        tracing::info!(revision = self.revision.0, waited_ms = waited, "took over from the source");
        let mut report = self.report(Vec::new());
        report["follows"] = false.into();
        report["waited_ms"] = waited.into();
        Ok(report)
    }

    /// Fences the source, imports its last revision, and leaves standby mode.
    async fn finish(&mut self, feed: &mut Revisions) -> Result<(), Error> {
        let attempt = getrandom::u32().expect("the operating system has random numbers");
        let fence = self.cluster_id >> 32 << 32 | u64::from(attempt);
        self.change_fence(AlarmAction::Activate, fence).await?;
        let mut last = self.source_revision().await?;
        while last > self.revision {
            self.catch_up_to(feed, last).await?;
            // A lease revocation that was already in progress may still have deleted keys.
            last = self.source_revision().await?;
        }
        self.poll_source().await?;
        let is_quick = self.last_comparison.is_some_and(|(_, _, took)| took <= QUICK_COMPARISON);
        if is_quick && !self.compare().await? {
            return Err(Error::Rejected(format!("the hashes differ at revision {}", last.0)));
        }
        if self.has_same_users().await? == Some(false) {
            let text = "users or roles of the source changed during the takeover; try again";
            return Err(Error::Rejected(text.to_owned()));
        }
        self.sent_final_import = true;
        self.write(Vec::new(), true).await
    }

    /// Clears any fence that this cluster has raised at the source.
    pub(super) async fn unfence(&mut self) -> Result<(), Error> {
        let mut fences = self.alarms().await?;
        fences.retain(|alarm| alarm.member_id >> 32 == self.cluster_id >> 32);
        if fences.is_empty() {
            return Ok(());
        }
        // Confirm leadership with an empty import first: the fence may belong to a newer leader.
        self.write(Vec::new(), false).await?;
        for alarm in fences {
            self.change_fence(AlarmAction::Deactivate, alarm.member_id).await?;
        }
        tracing::warn!("the source accepts writes again");
        Ok(())
    }

    async fn alarms(&self) -> Result<Vec<pb::AlarmMember>, Error> {
        Ok(self.source.call(&pb::AlarmRequest::default()).await?.alarms)
    }

    async fn change_fence(&self, action: AlarmAction, member_id: u64) -> Result<(), Error> {
        let (action, alarm) = (action as i32, AlarmType::Corrupt as i32);
        let request = pb::AlarmRequest { action, member_id, alarm };
        self.source.call(&request).await?;
        Ok(())
    }

    /// Takes over with the data replicated so far, unless the source is reachable.
    pub(super) async fn serve_without(&mut self) -> Result<Value, Error> {
        let response =
            timeout_at(Instant::now() + SOURCE_TIMEOUT, revisions::latest_revision(&self.source))
                .await;
        // The source is reachable if it responds or rejects the call. Other errors, such as a lost
        // quorum, mean that it is lost.
        if response
            .is_ok_and(|response| response.map_or_else(|error| error.is_rejection(), |_| true))
        {
            return Ok(self.report(vec![SOURCE_IS_REACHABLE.to_owned()]));
        }
        self.read_position().await?;
        self.write(Vec::new(), true).await?;
        tracing::warn!(revision = self.revision.0, "serving without the source");
        let mut report = self.report(Vec::new());
        report["follows"] = false.into();
        Ok(report)
    }
}
