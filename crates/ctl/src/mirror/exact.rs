//! `make-mirror --exact`: replays every revision of one cluster (the *source*) on another that
//! started from its backup (the *copy*). This lets an operator roll back to etcd, or move to
//! another cluster, without downtime. To *fence* the source is to block its writes by raising the
//! CORRUPT alarm.
//!
//! Applying the same changes in the same order, in one transaction, yields the same revision as
//! long as nothing else writes. The mirror checks the revision of every response and stops at the
//! first mismatch. Leases keep their IDs. The mirror renews them on the copy, because clients renew
//! them only on the source.
//!
//! ```text
//! take over   the copy has caught up ─▶ fence: the source rejects writes, and no lease expires
//!             ─▶ copy the last revisions, leases and compactions ─▶ the hashes match ─▶ the copy can be used
//!             on any failure or timeout ─▶ the fence is lifted, and the source continues
//! ```

use std::collections::{BTreeSet, HashSet};
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use cored_client::revisions::{ALL, Changes, latest_revision};
use cored_follow::feed::{self, Feed, LeaseTtl, RECHECKED_AT_TAKEOVER, Sink, Snapshot};
use cored_follow::verify::{Replica, verify};
use cored_follow::{Error as FollowError, Remote as _, fence};
use cored_proto::coredpb::Limit;
use cored_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use cored_proto::etcdserverpb::request_op::Request;
use cored_proto::etcdserverpb::{
    AuthStatusRequest, CompactionRequest, Compare, DeleteRangeRequest, HashKvRequest,
    LeaseGrantRequest, LeaseLeasesRequest, LeaseRevokeRequest, LeaseTimeToLiveRequest, PutRequest,
    RangeRequest, RequestOp, StatusRequest, TxnRequest,
};
use cored_proto::mvccpb::{Event, KeyValue};
use cored_store::auth::Store;
use cored_store::types::{LeaseId, Revision};
use futures_lite::future::or;
use tokio::time::{sleep, timeout};

use super::leases::Leases;
use crate::client::{Call, Client};
use crate::event::is_delete;
use crate::failure::{Code, Failure};
use crate::print::{Outcome, Printer};
use crate::process;
use crate::source::{RETRY_DELAY, Remote, SavedSnapshot, Session, Source, is_transient, retry};

/// Maximum time the source stays fenced during a takeover.
const FENCE_TIMEOUT: Duration = Duration::from_secs(60);
/// The page size when keys are compared.
const PAGE_KEYS: i64 = 500;
/// TTL on the copy for a lease that is gone from the source but still has keys to replay.
const FALLBACK_TTL_S: i64 = 60;

/// The configuration of an exact mirror.
pub struct ExactMirror {
    /// The cluster that clients write to.
    pub source: Rc<Client>,
    pub copy: Rc<Client>,
    /// Maximum operations per transaction on the copy.
    pub max_txn_ops: usize,
    /// Whether the copy takes over as soon as it has caught up.
    pub takes_over: bool,
    pub out: Printer,
}

struct Mirror {
    options: ExactMirror,
    source: Source,
    /// `None` while it is in use, and after it has failed.
    feed: Option<Feed<Session>>,
    leases: Rc<Leases>,
    revision: i64,
    /// The member ID of the alarm with which it would fence the source.
    fence: u64,
    /// Whether the first checks have passed. Until then the other cluster may not be a copy at all,
    /// so a compaction is only noted.
    is_copy: bool,
    /// The revision at which the mirror last compacted the copy.
    compacted: i64,
}

impl ExactMirror {
    /// Mirrors until the copy takes over or the process is interrupted. Fails if the clusters
    /// diverge or either rejects a request.
    ///
    /// A copy from which the source once took over is fenced. It accepts writes only while this runs,
    /// unless it takes over again.
    pub async fn run(self) -> Outcome {
        let copy = Rc::clone(&self.copy);
        let mut lifted = Vec::new();
        let outcome = self.mirror(&mut lifted).await;
        for id in lifted {
            if let Err(error) = fence::raise(&Remote::Once(&copy), id).await {
                eprintln!(
                    "Warning: the other cluster still accepts writes: {}",
                    Failure::from(error)
                );
            }
        }
        outcome
    }

    /// Leaves in `lifted` the fences of the copy that must be raised again.
    async fn mirror(self, lifted: &mut Vec<u64>) -> Outcome {
        let mut stopped = pin!(process::stopped());
        let follow = async {
            let mut mirror = Mirror::begin(self, lifted).await?;
            mirror.follow().await?;
            Ok(Some(mirror))
        };
        let stop = async {
            stopped.as_mut().await?;
            Ok::<_, Failure>(None)
        };
        let Some(mut mirror) = or(stop, follow).await? else { return Ok(()) };
        let stop = async {
            stopped.await?;
            Err(Failure::new(Code::Interrupted, "interrupted"))
        };
        mirror.take_over(stop).await.inspect(|()| lifted.clear())
    }
}

impl Mirror {
    /// Waits for the copy to be reachable and verifies it against the source.
    async fn begin(options: ExactMirror, lifted: &mut Vec<u64>) -> Result<Mirror, Failure> {
        let header = loop {
            match latest_revision(&options.copy).await {
                Err(error) if !error.is_rejection() => {
                    options.out.line_now(format_args!("Waiting for the other cluster: {error}"))?;
                    sleep(RETRY_DELAY).await;
                }
                header => break header?,
            }
        };
        // An earlier takeover from the copy has left a fence. Its leases do not expire meanwhile.
        let fences = fence::find(&Remote::Retrying(&options.copy), None).await?;
        let leases = Leases::new(Rc::clone(&options.copy));
        if fences.is_empty() {
            leases.start().await?;
        } else if fences == fence::find(&Remote::Retrying(&options.source), None).await? {
            let text =
                "both clusters have the same fence. --endpoints must name the one that took over";
            return Err(Failure::Rejected(text.into()));
        }
        let attempt = getrandom::u32().expect("the operating system has random numbers") as u16;
        let revision = header.revision;
        let mut mirror = Mirror {
            source: Source::new(Rc::clone(&options.source), None),
            feed: None,
            options,
            leases,
            revision,
            fence: fence::id(header.cluster_id, attempt),
            is_copy: false,
            compacted: 0,
        };
        let latest = latest_revision(&mirror.options.source).await?.revision;
        if latest < revision {
            return Err(Failure::Rejected(format!(
                "the other cluster is at revision {revision}, this one at {latest}: it is not a \
                 copy"
            )));
        }
        mirror.with_feed(async |_, _| Ok(())).await?;
        mirror.compare_users().await?;
        mirror.is_copy = true;
        if !fences.is_empty() {
            for id in fences {
                lifted.push(id);
                fence::lift(&Remote::Retrying(&mirror.options.copy), id).await?;
            }
            mirror
                .options
                .out
                .line_now("Lifted the other cluster's fence. No client may write to it")?;
            mirror.leases.start().await?;
        }
        if mirror.compacted > 0 {
            let compacted = mirror.compacted;
            Replica::compact(&mut mirror, compacted).await?;
        }
        mirror.with_feed(async |feed, mirror| feed.poll_state(mirror, 0).await).await?;
        mirror
            .options
            .out
            .line_now(format_args!("Both clusters are the same at revision {revision}"))?;
        Ok(mirror)
    }

    /// Runs `work` with a feed, and again with a new one whenever the source was unreachable.
    async fn with_feed(
        &mut self,
        mut work: impl AsyncFnMut(&mut Feed<Session>, &mut Mirror) -> Result<(), FollowError>,
    ) -> Outcome {
        loop {
            let attempt = async {
                let mut feed = match self.feed.take() {
                    Some(feed) => feed,
                    None => Feed::open(self.source.connect().await?, Rc::default(), self).await?,
                };
                work(&mut feed, self).await?;
                self.feed = Some(feed);
                Ok(())
            };
            match attempt.await {
                Err(error) if is_transient(&error) => sleep(RETRY_DELAY).await,
                outcome => return Ok(outcome?),
            }
        }
    }

    /// Replays revisions. Returns once the copy has caught up, if it is to take over.
    async fn follow(&mut self) -> Outcome {
        self.with_feed(async |feed, mirror| {
            loop {
                let work = feed.wait().await?;
                feed.perform(work, mirror).await?;
                if mirror.options.takes_over && mirror.revision >= feed.opened_at.0 {
                    return Ok(());
                }
            }
        })
        .await
    }

    /// Fences the source, and lifts the fence if the takeover fails.
    async fn take_over(&mut self, stop: impl Future<Output = Outcome>) -> Outcome {
        self.compare_users().await?;
        let source = Rc::clone(&self.options.source);
        let done = timeout(FENCE_TIMEOUT, or(stop, self.complete())).await.unwrap_or_else(|_| {
            Err(Failure::Rejected(format!(
                "the other cluster was not ready after {FENCE_TIMEOUT:?}"
            )))
        });
        let Err(failure) = done else { return Ok(()) };
        let text = match timeout(FENCE_TIMEOUT, fence::lift(&Remote::Retrying(&source), self.fence))
            .await
        {
            Ok(Ok(())) => "This cluster accepts writes again",
            _ => "This cluster may still reject writes: run `alarm disarm`",
        };
        Err(Failure::Rejected(format!("{failure}. {text}")))
    }

    async fn complete(&mut self) -> Outcome {
        self.with_feed(async |feed, mirror| {
            fence::raise(feed.source(), mirror.fence).await?;
            // Counting all keys waits for the writes that were accepted before the fence.
            let count = RangeRequest {
                key: ALL.into(),
                range_end: ALL.into(),
                count_only: true,
                ..<_>::default()
            };
            feed.source().call(&count).await?;
            feed.catch_up(mirror, 0).await?;
            feed.poll_state(mirror, RECHECKED_AT_TAKEOVER).await?;
            mirror.verify(feed.source()).await
        })
        .await?;
        let last = self.revision;
        let (hash, _) = self.hash().await?;
        self.leases.renew_all().await?;
        self.options.out.line_now(format_args!(
            "The other cluster has everything up to revision {last}, with HashKV {hash}. Clients \
             can use it now. This cluster rejects all writes until `alarm disarm`"
        ))
    }

    async fn replay(&mut self, changes: &Changes) -> Outcome {
        let write = if changes.events.len() <= self.options.max_txn_ops {
            Write::Txn(changes.events.iter().map(operation).collect())
        } else {
            self.deletion(changes).await?
        };
        let found = self.write(&write, changes.revision).await?;
        if found != changes.revision {
            return Err(Failure::Rejected(format!(
                "the other cluster is at revision {found}, expected {}: another client is writing \
                 to it",
                changes.revision
            )));
        }
        if let Write::Revoke(id) = write {
            self.leases.forget(id);
        }
        self.revision = found;
        Ok(())
    }

    /// Sends the write that should create `revision`, and returns the copy's resulting revision.
    ///
    /// If the connection breaks, the copy's current revision shows whether the write was executed,
    /// and it is retried if not. The first attempt may still be executed after that check. The
    /// comparison from `older` then makes the retry a no-op, unless the compared key has been
    /// deleted. If the retry does create a revision, the mirror detects the mismatch and stops.
    async fn write(&self, write: &Write, revision: i64) -> Result<i64, Failure> {
        let copy = &self.options.copy;
        loop {
            let header = match write {
                Write::Txn(operations) => {
                    let request = TxnRequest {
                        compare: older(operations, revision),
                        success: operations.clone(),
                        ..<_>::default()
                    };
                    copy.call(&request).await.map(|response| response.header)
                }
                Write::Revoke(id) => {
                    copy.call(&LeaseRevokeRequest { id: *id }).await.map(|response| response.header)
                }
            };
            let found = match header {
                Err(error) if !error.is_rejection() => {
                    let read = RangeRequest { key: ALL.into(), ..<_>::default() };
                    retry(copy, &read).await?.header.unwrap_or_default().revision
                }
                header => return Ok(header?.unwrap_or_default().revision),
            };
            if found >= revision {
                return Ok(found);
            }
        }
    }

    /// Builds the write for a revision with more changes than fit in one transaction. On the
    /// source, such a revision must have deleted key ranges or revoked a lease, so the write does
    /// the same.
    async fn deletion(&self, changes: &Changes) -> Result<Write, Failure> {
        let copy = &self.options.copy;
        let events = &changes.events;
        if let Some(operations) = self.with_ranges(events, 1).await? {
            return Ok(Write::Txn(operations));
        }
        let first = retry(copy, &RangeRequest { key: key(&events[0]), ..<_>::default() }).await?;
        let id = first.kvs.first().map_or(0, |kv| kv.lease);
        if id != 0 && events.iter().all(is_delete) {
            let lease_keys = retry(copy, &LeaseTimeToLiveRequest { id, keys: true }).await?.keys;
            let lease_keys: HashSet<Bytes> = lease_keys.into_iter().collect();
            if lease_keys == events.iter().map(key).collect::<HashSet<_>>() {
                return Ok(Write::Revoke(id));
            }
        }
        let operations = self.with_ranges(events, self.options.max_txn_ops).await?;
        operations.map(Write::Txn).ok_or_else(|| {
            Failure::Rejected(format!(
                "revision {} has {} changes. --max-txn-ops must be at least that, here and on the \
                 other cluster",
                changes.revision,
                events.len()
            ))
        })
    }

    /// Converts `events` to operations, merging deleted keys that are adjacent in the copy into
    /// range deletes. `None` if that takes more than `operations_max`.
    async fn with_ranges(
        &self,
        events: &[Event],
        operations_max: usize,
    ) -> Result<Option<Vec<RequestOp>>, Failure> {
        let puts: BTreeSet<Bytes> = events.iter().filter(|it| !is_delete(it)).map(key).collect();
        let can_join = |a: &Event, b: &Event| {
            let keys = key(a)..key(b);
            is_delete(a) && is_delete(b) && !keys.is_empty() && puts.range(keys).next().is_none()
        };
        let mut operations = Vec::new();
        for mut run in events.chunk_by(can_join) {
            while !run.is_empty() {
                if operations.len() == operations_max {
                    return Ok(None);
                }
                let (adjacent, rest) = run.split_at(self.count_adjacent(run).await?);
                operations.push(match adjacent {
                    [single] => operation(single),
                    all => RequestOp { request: Some(Request::RequestDeleteRange(span(all))) },
                });
                run = rest;
            }
        }
        Ok(Some(operations))
    }

    /// Counts the leading keys of `run` (sorted) that are consecutive in the copy. At least 1.
    async fn count_adjacent(&self, run: &[Event]) -> Result<usize, Failure> {
        // A binary search that tries the whole run first.
        let mut low = 1;
        let mut high = run.len();
        let mut tried = run.len();
        while low < high {
            let DeleteRangeRequest { key, range_end, .. } = span(&run[..tried]);
            let count = RangeRequest { key, range_end, count_only: true, ..<_>::default() };
            if retry(&self.options.copy, &count).await?.count == tried as i64 {
                low = tried;
            } else {
                high = tried - 1;
            }
            tried = (low + high).div_ceil(2);
        }
        Ok(low)
    }

    /// Grants a lease on the copy. One that the source has granted again with another TTL is replaced,
    /// which takes no revision while it has no keys.
    async fn copy_lease(&self, LeaseTtl { id: LeaseId(id), ttl_s }: LeaseTtl) -> Outcome {
        if self.leases.has(id) {
            let copy = &self.options.copy;
            let with_keys = LeaseTimeToLiveRequest { id, keys: true };
            let request = LeaseTimeToLiveRequest { id, keys: false };
            let is_current = ttl_s == 0 || ttl_s == retry(copy, &request).await?.granted_ttl;
            if is_current || !retry(copy, &with_keys).await?.keys.is_empty() {
                return Ok(());
            }
            call_unless_done(copy, &LeaseRevokeRequest { id }, "not found").await?;
        }
        let ttl = if ttl_s > 0 { ttl_s } else { FALLBACK_TTL_S };
        let request = LeaseGrantRequest { id, ttl };
        call_unless_done(&self.options.copy, &request, "already exists").await?;
        self.leases.add(id);
        Ok(())
    }

    /// Checks that users and roles are unchanged since the copy was made. They are not mirrored.
    async fn compare_users(&self) -> Outcome {
        let here = retry(&self.options.source, &AuthStatusRequest {}).await?;
        let there = retry(&self.options.copy, &AuthStatusRequest {}).await?;
        if (here.enabled, here.auth_revision) == (there.enabled, there.auth_revision) {
            return Ok(());
        }
        let text =
            "users or roles have changed since the copy was made; make the same changes there";
        Err(Failure::Rejected(text.into()))
    }
}

impl Sink<SavedSnapshot> for Mirror {
    fn revision(&self) -> Revision {
        Revision(self.revision)
    }

    async fn verify(&mut self, source: &impl feed::Session) -> Result<(), FollowError> {
        let revision = Revision(self.revision);
        verify(source, self, revision).await
    }

    async fn lease_ids(&mut self) -> Result<Vec<LeaseId>, FollowError> {
        let leases = retry(&self.options.copy, &LeaseLeasesRequest {}).await?.leases;
        Ok(leases.iter().map(|lease| LeaseId(lease.id)).collect())
    }

    async fn apply(
        &mut self,
        revisions: Vec<Changes>,
        leases: Vec<LeaseTtl>,
    ) -> Result<(), FollowError> {
        for changes in &revisions {
            // Not before, because an earlier revision may revoke a lease with the same ID.
            for lease in feed::leases_in(changes, &leases) {
                self.copy_lease(lease).await?;
            }
            self.replay(changes).await?;
        }
        Ok(())
    }

    async fn set_leases(
        &mut self,
        leases: Vec<LeaseTtl>,
        _: Revision,
    ) -> Result<Vec<LeaseId>, FollowError> {
        let copy = &self.options.copy;
        let mut revoked = Vec::new();
        for lease in leases {
            let id = lease.id.0;
            if lease.ttl_s > 0 {
                self.copy_lease(lease).await?;
            } else if retry(copy, &LeaseTimeToLiveRequest { id, keys: true }).await?.keys.is_empty()
            {
                self.leases.forget(id);
                call_unless_done(copy, &LeaseRevokeRequest { id }, "not found").await?;
                revoked.push(lease.id);
            }
        }
        Ok(revoked)
    }

    async fn compact(&mut self, revision: i64) -> Result<(), FollowError> {
        Replica::compact(self, revision).await
    }

    /// The API cannot set a password hash, so users are only [compared](Mirror::compare_users).
    fn users(&self) -> Option<&Store> {
        None
    }

    async fn set_limits(&mut self, _: Vec<Limit>) -> Result<(), FollowError> {
        unreachable!("a sink without users gets no limits")
    }

    async fn take_snapshot(
        &mut self,
        _: Snapshot<SavedSnapshot>,
        _: u64,
    ) -> Result<(), FollowError> {
        unreachable!("a sink without users gets no snapshots")
    }
}

impl Replica for Mirror {
    async fn compact(&mut self, revision: i64) -> Result<(), FollowError> {
        self.compacted = revision;
        if !self.is_copy {
            return Ok(());
        }
        let request = CompactionRequest { revision, physical: true };
        match Remote::Retrying(&self.options.copy).call(&request).await {
            Err(FollowError::Source(error)) if error.is_compacted() => {}
            response => {
                response?;
            }
        }
        Ok(())
    }

    async fn hash(&mut self) -> Result<(u32, i64), FollowError> {
        let response = self.options.copy.call_without_deadline(&HashKvRequest::default()).await?;
        Ok((response.hash, response.compact_revision))
    }

    async fn is_etcd(&mut self) -> Result<bool, FollowError> {
        let status = Remote::Retrying(&self.options.copy).call(&StatusRequest {}).await?;
        Ok(status.cored_version.is_empty())
    }

    async fn page(&mut self, key: Bytes) -> Result<(Vec<KeyValue>, Option<Bytes>), FollowError> {
        let range = RangeRequest { key, range_end: ALL.into(), limit: PAGE_KEYS, ..<_>::default() };
        let mut page = Remote::Retrying(&self.options.copy).call(&range).await?;
        let next = if page.more { page.kvs.pop() } else { None };
        Ok((page.kvs, next.map(|kv| kv.key)))
    }
}

/// Like [`retry`], but treats an error ending in `text` as already done.
async fn call_unless_done<C: Call>(client: &Client, request: &C, text: &str) -> Outcome {
    match retry(client, request).await {
        Err(Failure::Command { text: found, .. }) if found.ends_with(text) => Ok(()),
        response => response.map(drop),
    }
}

enum Write {
    Txn(Vec<RequestOp>),
    Revoke(i64),
}

fn key(event: &Event) -> Bytes {
    event.kv.as_ref().map(|kv| kv.key.clone()).unwrap_or_default()
}

/// A delete covering the first through the last event's key.
fn span(events: &[Event]) -> DeleteRangeRequest {
    let range_end = [&key(&events[events.len() - 1])[..], &[0]].concat().into();
    DeleteRangeRequest { key: key(&events[0]), range_end, prev_kv: false }
}

/// Builds a comparison that holds if the first key in `operations` was last modified before
/// `revision`. It prevents a retried transaction from being applied twice.
fn older(operations: &[RequestOp], revision: i64) -> Vec<Compare> {
    let key = operations.iter().find_map(|operation| match &operation.request {
        Some(Request::RequestPut(put)) => Some(put.key.clone()),
        Some(Request::RequestDeleteRange(delete)) => Some(delete.key.clone()),
        _ => None,
    });
    let older = |key| Compare {
        result: CompareResult::Less.into(),
        target: CompareTarget::Mod.into(),
        key,
        target_union: Some(TargetUnion::ModRevision(revision)),
        ..<_>::default()
    };
    key.map(older).into_iter().collect()
}

/// The operation that replays a change.
pub fn operation(event: &Event) -> RequestOp {
    let KeyValue { key, value, lease, .. } = event.kv.clone().unwrap_or_default();
    let request = if is_delete(event) {
        Request::RequestDeleteRange(DeleteRangeRequest { key, ..<_>::default() })
    } else {
        Request::RequestPut(PutRequest { key, value, lease, ..<_>::default() })
    };
    RequestOp { request: Some(request) }
}
