//! `make-mirror --exact`: repeats every revision of a source in another cluster, which is a copy of it. So an operator can
//! go back to an etcd, or move to another cluster, without a stop.
//!
//! The same changes in the same order, in one transaction, give the same revision if nothing else writes. So the revision
//! of every answer is compared, and the first difference ends the mirror. Leases get the same IDs. The mirror keeps those of
//! the copy alive, because clients only renew them at the source.
//!
//! ```text
//! take over   the copy is up to date ─▶ fence: the source refuses all writes, and no lease ends
//!             ─▶ the last revisions, leases and compactions ─▶ both have the same hash ─▶ the copy can be used
//!             anything fails or takes too long ─▶ the fence ends, and the source goes on
//! ```

use std::cmp::Ordering;
use std::collections::{BTreeSet, HashSet};
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use cored::client::revisions::{ALL, Changes, Error, Known, Revisions, Step, compacted, newest};
use cored_proto::etcdserverpb::alarm_request::AlarmAction;
use cored_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use cored_proto::etcdserverpb::request_op::Request;
use cored_proto::etcdserverpb::{
    AlarmRequest, AlarmType, AuthStatusRequest, CompactionRequest, Compare, DeleteRangeRequest,
    HashKvRequest, LeaseGrantRequest, LeaseLeasesRequest, LeaseRevokeRequest,
    LeaseTimeToLiveRequest, PutRequest, RangeRequest, RequestOp, StatusRequest, TxnRequest,
};
use cored_proto::mvccpb::{Event, KeyValue};
use futures_lite::future::or;
use tokio::time::{Instant, sleep, timeout};

use super::leases::Leases;
use crate::client::{Call, Client};
use crate::failure::{Code, Failure};
use crate::print::{Printed, Printer};
use crate::process;
use crate::watch::is_delete;

/// Time between two comparisons of leases and compactions.
const TICK: Duration = Duration::from_secs(10);
/// Pause after a cluster did not answer.
const PAUSE: Duration = Duration::from_millis(200);
/// Longest time in which the source refuses writes before the copy has taken over.
const FENCE_MAX: Duration = Duration::from_secs(60);
/// The source may be compacted between the two hashes of a comparison.
const COMPARISONS_MAX: usize = 5;
/// Time to live of a lease that has ended at the source, until its keys are deleted.
const TTL_S: i64 = 60;

/// Two clusters with the same revisions.
pub struct Exact {
    /// The cluster that clients write to.
    pub source: Rc<Client>,
    /// The copy.
    pub copy: Rc<Client>,
    /// Most operations in a transaction of the copy.
    pub max_txn_ops: usize,
    /// Whether the copy takes over as soon as it is up to date.
    pub takes_over: bool,
    /// Prints progress.
    pub out: Printer,
}

/// A mirror that is under way.
struct Mirror {
    options: Exact,
    leases: Rc<Leases>,
    /// The revision of the copy.
    revision: i64,
    /// The compacted revision of the copy, if the mirror has compacted it.
    compacted: i64,
}

impl Exact {
    /// Mirrors until the copy has taken over, or for ever.
    ///
    /// # Errors
    /// The clusters differ, or one of them refuses a request.
    pub async fn run(self) -> Printed {
        let mut stopped = pin!(process::stopped());
        let follow = async {
            let mut mirror = Mirror::begin(self).await?;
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
        mirror.take_over(stop).await
    }

    fn say(&self, text: &str) -> Printed {
        self.out.line(format_args!("{text}"))?;
        self.out.flush()
    }
}

impl Mirror {
    /// Waits for the copy, and compares it with the source.
    async fn begin(options: Exact) -> Result<Mirror, Failure> {
        let header = loop {
            match newest(&options.copy).await {
                Err(error) if !error.is_refusal() => {
                    options.say(&format!("Waiting for the other cluster: {error}"))?;
                    sleep(PAUSE).await;
                }
                header => break header?,
            }
        };
        let leases = Leases::of(Rc::clone(&options.copy)).await?;
        // A fence of an earlier take-over.
        fence(&options.copy, AlarmAction::Deactivate).await?;
        let revision = header.revision;
        let mut mirror = Mirror { options, leases, revision, compacted: 0 };
        let newest = newest(&mirror.options.source).await?.revision;
        if newest < revision {
            return Err(Failure::Refused(format!(
                "the other cluster is at revision {revision}, this one at {newest}: it is no copy"
            )));
        }
        mirror.compare(newest).await?;
        mirror.compare_users().await?;
        mirror.copy_leases().await?;
        mirror.options.say(&format!("Both clusters are the same at revision {revision}"))?;
        Ok(mirror)
    }

    /// Repeats all revisions. Ends when the copy is up to date and shall take over.
    async fn follow(&mut self) -> Printed {
        let source = Rc::clone(&self.options.source);
        let mut revisions = Revisions::after(source, Known::number(self.revision));
        let (mut tick, mut newest) = (Instant::now() + TICK, i64::MAX);
        while !self.options.takes_over || self.revision < newest {
            let due = (&mut tick, TICK);
            match revisions.next_ticking(due, async || self.tick().await).await? {
                Ok(Step::Opened { newest: now }) => newest = now,
                Ok(Step::Changes(changes)) => self.apply(&changes).await?,
                Err(Error::Call(error)) if !error.is_refusal() => sleep(PAUSE).await,
                Err(Error::Call(error)) => return Err(error.into()),
                Err(error) => return Err(Failure::Refused(error.to_string())),
            }
        }
        Ok(())
    }

    /// Fences the source, and ends the fence if the copy cannot take over.
    async fn take_over(&mut self, stop: impl Future<Output = Printed>) -> Printed {
        self.compare_users().await?;
        let source = Rc::clone(&self.options.source);
        let done = timeout(FENCE_MAX, or(stop, self.complete())).await.unwrap_or_else(|_| {
            Err(Failure::Refused(format!("the other cluster was not ready after {FENCE_MAX:?}")))
        });
        let Err(failure) = done else { return Ok(()) };
        let text = match timeout(FENCE_MAX, fence(&source, AlarmAction::Deactivate)).await {
            Ok(Ok(())) => "This cluster accepts writes again",
            _ => "This cluster may still refuse writes: run `alarm disarm`",
        };
        Err(Failure::Refused(format!("{failure}. {text}")))
    }

    async fn complete(&mut self) -> Printed {
        let source = Rc::clone(&self.options.source);
        fence(&source, AlarmAction::Activate).await?;
        // This counts all keys, so the answer waits for all writes that were accepted before.
        let (key, range_end) = (ALL.into(), ALL.into());
        let count = RangeRequest { key, range_end, count_only: true, ..<_>::default() };
        let last = ask(&source, &count).await?.header.unwrap_or_default().revision;
        let mut revisions = Revisions::after(source, Known::number(self.revision));
        while self.revision < last {
            match revisions.next().await {
                Ok(Step::Changes(changes)) => self.apply(&changes).await?,
                Ok(Step::Opened { .. }) => {}
                Err(error) => return Err(Failure::Refused(error.to_string())),
            }
        }
        self.copy_leases().await?;
        let hash = self.compare(last).await?;
        self.leases.renew_all().await?;
        self.options.say(&format!(
            "The other cluster has everything up to revision {last}, with HashKV {hash}. Clients can use it now. This cluster \
             refuses all writes until `alarm disarm`"
        ))
    }

    /// Repeats a revision.
    async fn apply(&mut self, changes: &Changes) -> Printed {
        for event in &changes.events {
            let lease = event.kv.as_ref().map_or(0, |kv| kv.lease);
            if lease != 0 && !self.leases.has(lease) {
                self.copy_lease(lease).await?;
            }
        }
        let write = if changes.events.len() <= self.options.max_txn_ops {
            Write::Txn(changes.events.iter().map(operation).collect())
        } else {
            self.deletion(changes).await?
        };
        let found = self.write(&write, changes.revision).await?;
        if found != changes.revision {
            return Err(Failure::Refused(format!(
                "the other cluster is at revision {found}, expected {}: something else writes to it",
                changes.revision
            )));
        }
        if let Write::Revoke(id) = write {
            self.leases.forget(id);
        }
        self.revision = found;
        Ok(())
    }

    /// Sends a write that makes `revision`. Returns the revision of the copy then. If the connection breaks, this tells
    /// whether the write was executed. If it is executed only later, the second one changes nothing, unless the key is gone
    /// again. Then the next revision differs, and the mirror ends.
    async fn write(&self, write: &Write, revision: i64) -> Result<i64, Failure> {
        let copy = &self.options.copy;
        loop {
            let header = match write {
                Write::Txn(operations) => {
                    let (compare, success) = (older(operations, revision), operations.clone());
                    let request = TxnRequest { compare, success, ..<_>::default() };
                    copy.call(&request).await.map(|answer| answer.header)
                }
                Write::Revoke(id) => {
                    copy.call(&LeaseRevokeRequest { id: *id }).await.map(|answer| answer.header)
                }
            };
            let found = match header {
                Err(error) if !error.is_refusal() => {
                    let read = RangeRequest { key: ALL.into(), ..<_>::default() };
                    ask(copy, &read).await?.header.unwrap_or_default().revision
                }
                header => return Ok(header?.unwrap_or_default().revision),
            };
            if found >= revision {
                return Ok(found);
            }
        }
    }

    /// Repeats a revision with more changes than a transaction may have: it has deleted ranges, or revoked a lease.
    async fn deletion(&self, changes: &Changes) -> Result<Write, Failure> {
        let (copy, events) = (&self.options.copy, &changes.events);
        if let Some(operations) = self.with_ranges(events, 1).await? {
            return Ok(Write::Txn(operations));
        }
        let first = ask(copy, &RangeRequest { key: key(&events[0]), ..<_>::default() }).await?;
        let id = first.kvs.first().map_or(0, |kv| kv.lease);
        if id != 0 && events.iter().all(is_delete) {
            let of_lease = ask(copy, &LeaseTimeToLiveRequest { id, keys: true }).await?.keys;
            let of_lease: HashSet<Bytes> = of_lease.into_iter().collect();
            if of_lease == events.iter().map(key).collect::<HashSet<_>>() {
                return Ok(Write::Revoke(id));
            }
        }
        let operations = self.with_ranges(events, self.options.max_txn_ops).await?;
        operations.map(Write::Txn).ok_or_else(|| {
            Failure::Refused(format!(
                "revision {} has {} changes. --max-txn-ops must be as high, here and at the other cluster",
                changes.revision,
                events.len()
            ))
        })
    }

    /// The operations for `events`, with one for each run of deleted keys that are adjacent in the copy. `None` if more
    /// than `operations_max` are needed.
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

    /// How many of the first keys of `run`, which ascend, have no other key of the copy between them. At least one.
    async fn count_adjacent(&self, run: &[Event]) -> Result<usize, Failure> {
        // A binary search that tries the whole run first.
        let (mut low, mut high, mut tried) = (1, run.len(), run.len());
        while low < high {
            let DeleteRangeRequest { key, range_end, .. } = span(&run[..tried]);
            let count = RangeRequest { key, range_end, count_only: true, ..<_>::default() };
            match ask(&self.options.copy, &count).await?.count == tried as i64 {
                true => low = tried,
                false => high = tried - 1,
            }
            tried = (low + high).div_ceil(2);
        }
        Ok(low)
    }

    /// Copies what a watch does not bring.
    async fn tick(&mut self) -> Printed {
        self.copy_leases().await?;
        match compacted(&self.options.source).await {
            Ok(revision) if revision > self.compacted && revision <= self.revision => {
                self.compact(revision).await
            }
            _ => Ok(()),
        }
    }

    async fn compact(&mut self, revision: i64) -> Printed {
        let request = CompactionRequest { revision, physical: true };
        ask_unless(&self.options.copy, &request, "has been compacted").await?;
        self.compacted = revision;
        Ok(())
    }

    /// Grants the leases that the copy lacks, and revokes those that have ended. A lease with keys ends with these.
    async fn copy_leases(&mut self) -> Printed {
        let answer = ask(&self.options.source, &LeaseLeasesRequest {}).await?;
        let of_source: HashSet<i64> = answer.leases.iter().map(|lease| lease.id).collect();
        for id in of_source.iter().filter(|id| !self.leases.has(**id)) {
            self.copy_lease(*id).await?;
        }
        let copy = &self.options.copy;
        for id in self.leases.ids().into_iter().filter(|id| !of_source.contains(id)) {
            if ask(copy, &LeaseTimeToLiveRequest { id, keys: true }).await?.keys.is_empty() {
                self.leases.forget(id);
                ask_unless(copy, &LeaseRevokeRequest { id }, "not found").await?;
            }
        }
        Ok(())
    }

    async fn copy_lease(&self, id: i64) -> Printed {
        let request = LeaseTimeToLiveRequest { id, keys: false };
        let answer = ask(&self.options.source, &request).await?;
        let ttl = if answer.granted_ttl > 0 { answer.granted_ttl } else { TTL_S };
        let request = LeaseGrantRequest { id, ttl };
        ask_unless(&self.options.copy, &request, "already exists").await?;
        self.leases.add(id);
        Ok(())
    }

    /// Compares the hashes of both clusters at the revision of the copy, which is `newest` if the source has no later one.
    /// Returns the hash.
    async fn compare(&mut self, newest: i64) -> Result<u32, Failure> {
        // At the revision of its last compaction, etcd returns the hash from before, except for 0, the newest revision.
        let at_source = if newest == self.revision { 0 } else { self.revision };
        for _ in 0..COMPARISONS_MAX {
            let request = HashKvRequest { revision: at_source };
            let source = self.options.source.call_patiently(&request).await?;
            let copy = self.options.copy.call_patiently(&HashKvRequest { revision: 0 }).await?;
            match source.compact_revision.cmp(&copy.compact_revision) {
                Ordering::Greater => self.compact(source.compact_revision).await?,
                Ordering::Less => {
                    let at = copy.compact_revision;
                    return Err(Failure::Refused(format!(
                        "the other cluster is compacted at {at}. Run `compaction {at}` here, so that both can be compared"
                    )));
                }
                Ordering::Equal if source.hash == copy.hash => return Ok(source.hash),
                Ordering::Equal => {
                    return Err(Failure::Refused(format!(
                        "the clusters differ at revision {}: HashKV is {} here and {} there",
                        self.revision, source.hash, copy.hash
                    )));
                }
            }
        }
        let text = "this cluster was compacted while both were compared; try again";
        Err(Failure::Refused(text.into()))
    }

    /// Users and roles are in the copy since it was made. Only a new copy can have others.
    async fn compare_users(&self) -> Printed {
        let here = ask(&self.options.source, &AuthStatusRequest {}).await?;
        let there = ask(&self.options.copy, &AuthStatusRequest {}).await?;
        if (here.enabled, here.auth_revision) == (there.enabled, there.auth_revision) {
            return Ok(());
        }
        let text =
            "users or roles have changed since the copy was made; make the same changes there";
        Err(Failure::Refused(text.into()))
    }
}

/// Raises or ends the alarm CORRUPT, which refuses all writes and stops the end of leases.
async fn fence(client: &Client, action: AlarmAction) -> Printed {
    let alarm = AlarmType::Corrupt as i32;
    let request =
        |action: AlarmAction, member_id| AlarmRequest { action: action.into(), member_id, alarm };
    if action == AlarmAction::Activate {
        let member_id = ask(client, &StatusRequest {}).await?.header.unwrap_or_default().member_id;
        return ask(client, &request(action, member_id)).await.map(drop);
    }
    for armed in ask(client, &request(AlarmAction::Get, 0)).await?.alarms {
        if armed.alarm == alarm {
            ask(client, &request(action, armed.member_id)).await?;
        }
    }
    Ok(())
}

/// Sends a request again and again until it is answered. Only for requests that may be executed more than once.
///
/// # Errors
/// The cluster refuses it.
pub async fn ask<C: Call>(client: &Client, request: &C) -> Result<C::Answer, Failure> {
    loop {
        match client.call(request).await {
            Err(error) if !error.is_refusal() => sleep(PAUSE).await,
            answer => return Ok(answer?),
        }
    }
}

/// As [`ask`]. An answer whose text ends like this means that nothing is left to do.
async fn ask_unless<C: Call>(client: &Client, request: &C, text: &str) -> Printed {
    match ask(client, request).await {
        Err(Failure::Command { text: found, .. }) if found.ends_with(text) => Ok(()),
        answer => answer.map(drop),
    }
}

/// A write of the copy.
enum Write {
    Txn(Vec<RequestOp>),
    /// The end of a lease.
    Revoke(i64),
}

fn key(event: &Event) -> Bytes {
    event.kv.as_ref().map(|kv| kv.key.clone()).unwrap_or_default()
}

/// Deletes all keys from that of the first event to that of the last one.
fn span(events: &[Event]) -> DeleteRangeRequest {
    let range_end = [&key(&events[events.len() - 1])[..], &[0]].concat().into();
    DeleteRangeRequest { key: key(&events[0]), range_end, prev_kv: false }
}

/// Whether the first key that is changed is older than `revision`.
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

/// The operation that repeats a change.
fn operation(event: &Event) -> RequestOp {
    let KeyValue { key, value, lease, .. } = event.kv.clone().unwrap_or_default();
    let request = match is_delete(event) {
        true => Request::RequestDeleteRange(DeleteRangeRequest { key, ..<_>::default() }),
        false => Request::RequestPut(PutRequest { key, value, lease, ..<_>::default() }),
    };
    RequestOp { request: Some(request) }
}
