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
use cored_client::revisions::{
    ALL, Changes, Error, KnownRevision, Revisions, Step, compacted, latest_revision,
};
use cored_follow::verify::{Replica, verify};
use cored_follow::{Error as FollowError, RECHECKED_AT_TAKEOVER, Remote as _, fence};
use cored_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use cored_proto::etcdserverpb::request_op::Request;
use cored_proto::etcdserverpb::{
    AuthStatusRequest, CompactionRequest, Compare, DeleteRangeRequest, LeaseGrantRequest,
    LeaseLeasesRequest, LeaseRevokeRequest, LeaseTimeToLiveRequest, PutRequest, RangeRequest,
    RequestOp, StatusRequest, TxnRequest,
};
use cored_proto::mvccpb::{Event, KeyValue};
use cored_store::types::Revision;
use futures_lite::future::or;
use tokio::time::{Instant, sleep, timeout};

use super::leases::Leases;
use super::remote::{RETRY_DELAY, Remote, retry};
use crate::client::{Call, Client};
use crate::event::is_delete;
use crate::failure::{Code, Failure};
use crate::print::{Outcome, Printer};
use crate::process;

/// Interval for syncing leases and compactions.
const TICK: Duration = Duration::from_secs(10);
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
        mirror.verify().await?;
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
            mirror.compact(mirror.compacted).await?;
        }
        mirror.copy_leases().await?;
        mirror
            .options
            .out
            .line_now(format_args!("Both clusters are the same at revision {revision}"))?;
        Ok(mirror)
    }

    /// Replays revisions. Returns once the copy has caught up, if it is to take over.
    async fn follow(&mut self) -> Outcome {
        let source = Rc::clone(&self.options.source);
        let mut revisions = Revisions::after(source, KnownRevision::number(self.revision));
        let mut tick = Instant::now() + TICK;
        let mut latest = i64::MAX;
        while !self.options.takes_over || self.revision < latest {
            match revisions.next_ticking(&mut tick, TICK, async || self.tick().await).await? {
                Ok(Step::Opened { latest: now }) => {
                    // After a reconnection, the source may be a restored one.
                    if std::mem::replace(&mut latest, now) != i64::MAX {
                        self.verify().await?;
                    }
                }
                Ok(Step::Changes(changes)) => self.apply(&changes).await?,
                Err(Error::Call(error)) if !error.is_rejection() => sleep(RETRY_DELAY).await,
                Err(Error::Call(error)) => return Err(error.into()),
                Err(error) => return Err(Failure::Rejected(error.to_string())),
            }
        }
        Ok(())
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
        let source = Rc::clone(&self.options.source);
        fence::raise(&Remote::Retrying(&source), self.fence).await?;
        // Get the final revision. Counting all keys waits for writes accepted before the fence.
        let count = RangeRequest {
            key: ALL.into(),
            range_end: ALL.into(),
            count_only: true,
            ..<_>::default()
        };
        let last = retry(&source, &count).await?.header.unwrap_or_default().revision;
        let mut revisions = Revisions::after(source, KnownRevision::number(self.revision));
        while self.revision < last {
            match revisions.next().await {
                Ok(Step::Changes(changes)) => self.apply(&changes).await?,
                Ok(Step::Opened { .. }) => {}
                Err(error) => return Err(Failure::Rejected(error.to_string())),
            }
        }
        self.copy_leases().await?;
        for id in self.leases.ids().into_iter().take(RECHECKED_AT_TAKEOVER) {
            self.copy_lease(id).await?;
        }
        self.verify().await?;
        let (hash, _) = self.hash().await?;
        self.leases.renew_all().await?;
        self.options.out.line_now(format_args!(
            "The other cluster has everything up to revision {last}, with HashKV {hash}. Clients \
             can use it now. This cluster rejects all writes until `alarm disarm`"
        ))
    }

    async fn apply(&mut self, changes: &Changes) -> Outcome {
        let leases: BTreeSet<i64> =
            changes.events.iter().flat_map(|it| &it.kv).map(|kv| kv.lease).collect();
        for lease in leases.into_iter().filter(|lease| *lease != 0) {
            self.copy_lease(lease).await?;
        }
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

    /// Copies what watches do not report: leases and compactions.
    async fn tick(&mut self) -> Outcome {
        self.copy_leases().await?;
        match compacted(&self.options.source).await {
            Ok(revision) if revision > self.compacted && revision <= self.revision => {
                Ok(self.compact(revision).await?)
            }
            _ => Ok(()),
        }
    }

    /// Grants leases missing on the copy, and revokes those gone from the source. A lease that
    /// still has keys is kept until their deletion is replayed.
    async fn copy_leases(&mut self) -> Outcome {
        let response = retry(&self.options.source, &LeaseLeasesRequest {}).await?;
        let source_leases: HashSet<i64> = response.leases.iter().map(|lease| lease.id).collect();
        for id in source_leases.iter().filter(|id| !self.leases.has(**id)) {
            self.copy_lease(*id).await?;
        }
        let copy = &self.options.copy;
        for id in self.leases.ids().into_iter().filter(|id| !source_leases.contains(id)) {
            if retry(copy, &LeaseTimeToLiveRequest { id, keys: true }).await?.keys.is_empty() {
                self.leases.forget(id);
                call_unless_done(copy, &LeaseRevokeRequest { id }, "not found").await?;
            }
        }
        Ok(())
    }

    /// Grants a lease on the copy. One that the source has granted again with another TTL is replaced,
    /// which takes no revision while it has no keys.
    async fn copy_lease(&self, id: i64) -> Outcome {
        let request = LeaseTimeToLiveRequest { id, keys: false };
        let response = retry(&self.options.source, &request).await?;
        if self.leases.has(id) {
            let copy = &self.options.copy;
            let with_keys = LeaseTimeToLiveRequest { id, keys: true };
            let is_current =
                [0, retry(copy, &request).await?.granted_ttl].contains(&response.granted_ttl);
            if is_current || !retry(copy, &with_keys).await?.keys.is_empty() {
                return Ok(());
            }
            call_unless_done(copy, &LeaseRevokeRequest { id }, "not found").await?;
        }
        let ttl = if response.granted_ttl > 0 { response.granted_ttl } else { FALLBACK_TTL_S };
        let request = LeaseGrantRequest { id, ttl };
        call_unless_done(&self.options.copy, &request, "already exists").await?;
        self.leases.add(id);
        Ok(())
    }

    /// Fails unless both clusters have the same data at the copy's revision.
    async fn verify(&mut self) -> Outcome {
        let source = Rc::clone(&self.options.source);
        let revision = Revision(self.revision);
        Ok(verify(&Remote::Retrying(&source), self, revision).await?)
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
        let response = Remote::Retrying(&self.options.copy).hash(Revision::ZERO).await?;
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
