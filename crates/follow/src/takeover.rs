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

use std::collections::BTreeSet;
use std::time::Duration;

use cored_engine::request::{ReplyBody, Request};
use cored_proto::etcdserverpb as pb;
use cored_store::types::Revision;
use pb::AlarmType;
use pb::alarm_request::AlarmAction;
use serde_json::{Value, json};

use super::replicator::Replicator;
use super::{Command, Environment, Error, until};

/// Maximum time that the source stays fenced. After that the alarm is cleared and the source
/// accepts writes again.
const FENCE_TIMEOUT: Duration = Duration::from_secs(10);

/// If the hash comparison took at most this long, it is repeated while the source is fenced.
const QUICK_COMPARISON: Duration = Duration::from_millis(200);

/// A takeover without the source first tries for this long to reach it, which outlasts an election
/// there, even with a split vote.
const SOURCE_TIMEOUT: Duration = Duration::from_secs(5);

/// How long each endpoint may take to list the source's members before that.
const LIST_TIMEOUT: Duration = Duration::from_millis(500);

/// Maximum replication lag, in revisions, at which the source may be fenced.
const LAG_MAX: i64 = 1000;

impl<E: Environment> Replicator<'_, E> {
    /// Adds to `reasons` what blocks a takeover. Returns the report if there was one.
    pub(super) async fn execute(
        &mut self,
        command: Command,
        feed: &mut E::Feed,
        reasons: &mut Vec<String>,
        is_abandoned: impl Fn() -> bool,
    ) -> Result<Option<Value>, Error> {
        match command {
            Command::Status => {
                self.source_revision().await?;
                self.check_source(reasons).await;
            }
            Command::Check => self.check(feed, reasons).await?,
            Command::TakeOver => {
                self.check(feed, reasons).await?;
                if reasons.is_empty() {
                    return self.take_over(feed, is_abandoned).await.map(Some);
                }
            }
            Command::WithoutSource => return self.serve_without(is_abandoned).await.map(Some),
        }
        Ok(None)
    }

    /// Builds the operator's status report. `reasons` lists what blocks a takeover.
    pub(super) fn report(&self, mut reasons: Vec<String>) -> Value {
        let compared = self.last_comparison.map(|(Revision(revision), is_equal, took)| {
            json!({ "revision": revision, "equal": is_equal, "took_ms": took.as_millis() as u64 })
        });
        let (state, now) = (self.source.state(), self.environment.now());
        let endpoints = &self.options.endpoints;
        // Once the final import is sent, only this cluster can tell whether the fence may be lifted.
        let fence = self.fence.filter(|_| !self.sent_final_import);
        if fence.is_some() {
            reasons.push(format!(
                "the source may still reject writes. This cluster retries lifting its fence every \
                 second. To lift it from elsewhere: etcdctl --endpoints {} alarm disarm",
                endpoints.join(",")
            ));
        }
        let mut seen = BTreeSet::new();
        reasons.retain(|reason| seen.insert(reason.clone()));
        json!({
            "follows": true,
            "leads": true,
            "source": endpoints,
            "source_revision": state.revision(now),
            "revision": self.revision.0,
            "heard_ms": state.confirmed.map(|(at, _)| (now - at).as_millis() as u64),
            "leases": self.leases.len(),
            "compared": compared,
            "refusals": reasons,
            "warnings": self.warnings(),
            "fence": fence.map(|id| id.to_string()),
        })
    }

    /// What makes a takeover less reliable, without blocking it.
    fn warnings(&self) -> Vec<String> {
        let failing = self.source.failing_endpoints().into_iter();
        let mut warnings: Vec<_> =
            failing.map(|url| format!("{url} is unreachable or has no quorum")).collect();
        let (given, members) = (self.options.endpoints.len(), self.source_members.len());
        if given < members {
            warnings.push(format!("--follow names {given} of the source's {members} members"));
        }
        warnings
    }

    async fn source_revision(&self) -> Result<Revision, Error> {
        self.source.revision().await.map(Revision)
    }

    /// Runs the cheap checks of the source.
    async fn check_source(&self, reasons: &mut Vec<String>) {
        match self.alarms().await {
            Ok(alarms) => reasons.extend(
                alarms
                    .iter()
                    .map(|it| format!("the source has the alarm {}", it.alarm().as_str_name())),
            ),
            Err(error) => reasons.push(error.to_string()),
        }
        match self.has_same_users().await {
            Ok(Some(false)) => reasons.push(
                "users or roles of the source have changed, and are being copied again".to_owned(),
            ),
            result => reasons.extend(result.err().as_ref().map(Error::to_string)),
        }
    }

    /// Runs every check that needs no replication, whether or not the others pass.
    pub(super) async fn rehearse(&mut self, reasons: &mut Vec<String>) {
        self.check_source(reasons).await;
        // Clearing an alarm that does not exist needs the same permission as the fence.
        match self.change_fence(AlarmAction::Deactivate, self.new_fence()).await {
            Err(Error::Source(error)) => {
                reasons.push(format!("cannot stop the source's writes: {error}"))
            }
            result => reasons.extend(result.err().as_ref().map(Error::to_string)),
        }
        match self.request_engine(Request::Status).await.map(|reply| reply.body) {
            Ok(ReplyBody::Status(status)) => {
                let alarms = status.alarms.iter().map(|it| it.alarm().as_str_name());
                reasons.extend(alarms.map(|kind| format!("this cluster has the alarm {kind}")));
                let (bytes, quota) = (status.db_in_use_bytes, self.options.quota_bytes);
                if (0..=bytes).contains(&quota) {
                    reasons.push(format!("the data has {bytes} bytes, and --quota-backend-bytes is {quota}: this cluster would reject writes"));
                }
            }
            result => reasons.extend(result.err().as_ref().map(Error::to_string)),
        }
    }

    /// Runs all takeover checks, including catching up and comparing hashes.
    async fn check(&mut self, feed: &mut E::Feed, reasons: &mut Vec<String>) -> Result<(), Error> {
        let copied = self.copy_users(true).await;
        self.rehearse(reasons).await;
        copied?;
        self.list_source_members().await?;
        let latest = self.source_revision().await?;
        self.catch_up_to(feed, latest).await?;
        self.poll_source().await?;
        if !self.compare().await? {
            reasons.push(format!("the hashes differ at revision {}", self.revision.0));
        }
        Ok(())
    }

    /// Compares the hashes of all keys and their history at [`Replicator::revision`].
    async fn compare(&mut self) -> Result<bool, Error> {
        let (revision, began) = (self.revision, self.environment.now());
        let theirs = self.source.unless_lost(self.environment.hash(revision)).await?;
        if theirs.compact_revision > self.compacted {
            // The hash depends on the last compaction.
            self.poll_source().await?;
        }
        let own = self.request_engine(Request::HashKv { revision: revision.0 }).await?.body;
        let ReplyBody::Hash { hash, compact_revision, .. } = own else { unreachable!("a hash") };
        // At its compaction revision, etcd returns the hash from before the compaction.
        let is_equal = theirs.hash == hash || theirs.compact_revision == revision.0;
        self.last_comparison = Some((revision, is_equal, self.environment.now() - began));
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
        feed: &mut E::Feed,
        is_abandoned: impl Fn() -> bool,
    ) -> Result<Value, Error> {
        // The source has advanced during the check. Catch up first, so that the fence is brief.
        loop {
            let latest = self.source_revision().await?;
            if latest.0 <= self.revision.0 + LAG_MAX {
                break;
            }
            self.catch_up_to(feed, latest).await?;
        }
        if is_abandoned() {
            return Err(abandoned());
        }
        let began = self.environment.now();
        let served = until(self.environment, began + FENCE_TIMEOUT, self.finish(feed)).await;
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
    async fn finish(&mut self, feed: &mut E::Feed) -> Result<(), Error> {
        let fence = *self.fence.insert(self.new_fence());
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

    fn new_fence(&self) -> u64 {
        self.options.cluster_id >> 32 << 32 | u64::from(self.environment.random())
    }

    /// Clears any fence that this cluster has raised at the source.
    pub(super) async fn unfence(&mut self) -> Result<(), Error> {
        let mut fences = self.alarms().await?;
        fences.retain(|alarm| alarm.member_id >> 32 == self.options.cluster_id >> 32);
        if fences.is_empty() {
            self.fence = None;
            return Ok(());
        }
        // Confirm leadership with an empty import first: the fence may belong to a newer leader.
        self.write(Vec::new(), false).await?;
        for alarm in fences {
            self.change_fence(AlarmAction::Deactivate, alarm.member_id).await?;
        }
        self.fence = None;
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

    /// Takes over with the data replicated so far, unless the source may still accept writes at
    /// any of its endpoints or members.
    pub(super) async fn serve_without(
        &mut self,
        is_abandoned: impl Fn() -> bool,
    ) -> Result<Value, Error> {
        let (environment, mut urls) = (self.environment, self.options.endpoints.clone());
        let mut members = self.source_members.clone();
        for endpoint in &self.options.endpoints {
            // A member without a quorum still knows the others.
            let request = pb::MemberListRequest::default();
            let listed = until(
                environment,
                environment.now() + LIST_TIMEOUT,
                environment.call_at(endpoint, &request),
            );
            members.extend(listed.await.and_then(Result::ok).into_iter().flat_map(|it| it.members));
        }
        urls.extend(members.into_iter().flat_map(|member| member.client_ur_ls));
        urls.sort_unstable();
        urls.dedup();
        if let Some(url) = self.source.find_serving(&urls, environment.now() + SOURCE_TIMEOUT).await
        {
            return Ok(self.report(vec![format!(
                "the source still serves at {url}: take over without --without-source, or stop its \
                 members first"
            )]));
        }
        if is_abandoned() {
            return Err(abandoned());
        }
        self.read_position().await?;
        self.sent_final_import = true;
        self.write(Vec::new(), true).await?;
        tracing::warn!(revision = self.revision.0, "serving without the source");
        let mut report = self.report(Vec::new());
        report["follows"] = false.into();
        Ok(report)
    }
}

fn abandoned() -> Error {
    Error::Rejected("the operator disconnected before the takeover".into())
}
