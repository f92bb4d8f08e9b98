//! Checks client responses against the keys at every revision of the [history](crate::history), at
//! the end of a run:
//!
//! - Every acknowledged write is in the history, unchanged and at its revision. All other revisions
//!   are accounted for (`attribution`).
//! - Every response matches the state at the revision in its header.
//! - A response's revision is at least as high as any that a client saw before the request was
//!   sent, and higher for a write. Together with the previous point, this is linearizability.
//! - Watchers received every event in their range exactly once and in order (`watch_checker`),
//!   and every request on a stream got its response (`stream_checker`).
//!
//! Transactions are re-executed with the production code (`txn`) on the preceding state. So this
//! checks ordering, atomicity and durability, but not the semantics of compares.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use cored_engine::request::{Error, HashReply, Reply, ReplyBody, Request, TimeToLiveReply};
use cored_proto::etcdserverpb as pb;
use cored_store::txn;
use cored_store::types::{LeaseId, Revision};
use pb::response_op::Response;
use prost::Message as _;

use super::attribution::{UnknownOutcome, attribute};
use super::history::History;
use super::leases::{Leases, Moment};
use super::slices;
use super::states::{States, all_leases, digest, keys_of_lease, range};
use super::stream_checker::StreamChecker;
use super::violation::{Violation, expect_equal};

fn leases_of(request: &Request) -> Vec<LeaseId> {
    match request {
        Request::LeaseGrant { id, .. }
        | Request::LeaseRevoke { id, .. }
        | Request::LeaseTimeToLive { id, .. } => vec![*id],
        Request::LeaseKeepAlive { ids } | Request::CheckedKeepAlive { ids, .. } => ids.clone(),
        Request::Put(put) if put.lease != 0 => vec![LeaseId(put.lease)],
        _ => Vec::new(),
    }
}

struct RecordedRequest {
    request: Request,
    when: Moment,
    /// The request's leases, each with the time until which it was guaranteed to live.
    leases: Vec<(LeaseId, Option<u64>)>,
    /// The highest revision any client had seen when the request was sent.
    floor: Revision,
    reply: Option<Reply>,
}

/// Records client requests and their responses.
#[derive(Default)]
pub(super) struct Checker {
    requests: BTreeMap<u64, RecordedRequest>,
    unknown: Vec<UnknownOutcome>,
    /// The last revision that an import, or the cluster before a forced start, may have written.
    imported: Revision,
    streams: BTreeMap<u64, StreamChecker>,
    highest_seen: Revision,
    latest_compaction: Revision,
    pub(super) leases: Leases,
    /// Whether the cluster always has one member.
    is_alone: bool,
    /// Number of requests and responses so far, used to order those within one millisecond.
    order: u64,
}

impl Checker {
    pub(super) fn new(is_alone: bool) -> Checker {
        Checker { is_alone, ..Checker::default() }
    }

    /// A checker for new clients of a single member that has the revisions up to `latest`.
    pub(super) fn resuming(latest: Revision) -> Checker {
        Checker { imported: latest, highest_seen: latest, ..Checker::new(true) }
    }

    pub(super) fn on_request(&mut self, id: u64, request: Request, now_ms: u64) {
        let when = self.moment(now_ms);
        match request {
            Request::Compact { revision, .. } => self.on_compaction(Revision(revision)),
            Request::LeaseRevoke { id, .. } => self.leases.revoke_started(id, when),
            Request::Import(ref import) => {
                let last = Revision(import.first.0 + import.revisions.len() as i64 - 1);
                self.imported = self.imported.max(last);
            }
            _ => {}
        }
        let leases = leases_of(&request).into_iter();
        let leases = leases.map(|lease| (lease, self.leases.until_ms(lease))).collect();
        let floor = self.highest_seen;
        self.requests.insert(id, RecordedRequest { request, when, leases, floor, reply: None });
    }

    /// Records that a client, or a member itself, has requested a compaction.
    pub(super) fn on_compaction(&mut self, at: Revision) {
        self.latest_compaction = self.latest_compaction.max(at);
    }

    fn moment(&mut self, now_ms: u64) -> Moment {
        self.order += 1;
        Moment { now_ms, order: self.order }
    }

    pub(super) fn request(&self, id: u64) -> Option<&Request> {
        self.requests.get(&id).map(|recorded| &recorded.request)
    }

    /// Discards a request whose client has disconnected. In a cluster, it may still be on its way
    /// to the leader.
    pub(super) fn disconnected(&mut self, id: u64, now_ms: u64) {
        self.record_unknown_outcome(id);
        if self.is_alone { self.lost(id, now_ms) } else { drop(self.requests.remove(&id)) }
    }

    fn record_unknown_outcome(&mut self, id: u64) {
        let RecordedRequest { request, floor, .. } = &self.requests[&id];
        self.unknown.extend(as_txn(request).map(|txn| UnknownOutcome { txn, floor: *floor }));
    }

    /// Discards a request that will never execute.
    pub(super) fn lost(&mut self, id: u64, now_ms: u64) {
        let now = self.moment(now_ms);
        if let Some(RecordedRequest { request: Request::LeaseRevoke { id, .. }, .. }) =
            self.requests.remove(&id)
        {
            self.leases.revoke_finished(id, now);
        }
    }

    /// Whether the request has succeeded.
    pub(super) fn is_replied(&self, id: u64) -> bool {
        self.requests.get(&id).is_some_and(|recorded| recorded.reply.is_some())
    }

    pub(super) fn highest_seen(&self) -> Revision {
        self.highest_seen
    }

    pub(super) fn on_reply(
        &mut self,
        id: u64,
        reply: Result<Reply, Error>,
        now_ms: u64,
    ) -> Result<(), Violation> {
        self.check_lease_response(id, &reply, now_ms)?;
        match reply {
            Ok(reply) => {
                let recorded = self.requests.get_mut(&id).expect("asked before");
                let is_fresh = match &recorded.request {
                    Request::Range(range) => !range.serializable,
                    // Each member serves these from its own state, at its own revision.
                    Request::HashKv { .. } | Request::Status => self.is_alone,
                    Request::HashContent { .. } | Request::PeerHash { .. } => self.is_alone,
                    Request::Checkpoint | Request::Defragment => self.is_alone,
                    // It reads at a revision that its caller has chosen, and needs no confirmation.
                    Request::Slice(_) => false,
                    // The leader confirms, but the member does not wait for its entries.
                    Request::ConfirmPermit => self.is_alone,
                    // As in etcd, the leader renews, but the header is the member's own.
                    request if request.is_renewal() => self.is_alone,
                    _ => true,
                };
                if is_fresh && reply.revision < recorded.floor {
                    return Err(Violation::new(format!(
                        "{:?} returned revision {}, but {} was seen earlier",
                        recorded.request, reply.revision, recorded.floor
                    )));
                }
                // No client sees the revision of a confirmed permit.
                if recorded.request != Request::ConfirmPermit {
                    self.highest_seen = self.highest_seen.max(reply.revision);
                }
                recorded.reply = Some(reply);
            }
            Err(
                Error::Rejected(_)
                | Error::Auth(_)
                | Error::LeaseExists
                | Error::NoLeader
                | Error::Stopped
                | Error::Member(_),
            ) => {
                self.lost(id, now_ms);
            }
            // The request may have executed, or may still do so. A revocation therefore stays
            // unfinished, and its lease is no longer guaranteed to live.
            Err(Error::LeaderChanged | Error::Timeout) => {
                self.record_unknown_outcome(id);
                self.requests.remove(&id);
            }
            Err(error) => return Err(Violation::new(format!("unexpected error: {error}"))),
        }
        Ok(())
    }

    fn check_lease_response(
        &mut self,
        id: u64,
        reply: &Result<Reply, Error>,
        now_ms: u64,
    ) -> Result<(), Violation> {
        let now = self.moment(now_ms);
        let RecordedRequest { request, when, leases, .. } = &self.requests[&id];
        for (at, &(lease, until_ms)) in leases.iter().enumerate() {
            let left_s = match (request, reply.as_ref().map(|reply| &reply.body)) {
                (Request::LeaseRevoke { .. }, Ok(_)) => {
                    self.leases.revoke_finished(lease, now);
                    continue;
                }
                (Request::LeaseGrant { .. }, Ok(ReplyBody::Ttl(ttl_s))) => {
                    self.leases.lives(lease, *ttl_s, *when);
                    continue;
                }
                (_, Ok(ReplyBody::Ttls(ttls_s))) => {
                    if ttls_s[at] > 0 {
                        self.leases.lives(lease, ttls_s[at], *when);
                        continue;
                    }
                    None
                }
                (
                    Request::LeaseTimeToLive { .. },
                    Ok(ReplyBody::TimeToLive(TimeToLiveReply { ttl_s, .. })),
                ) => (*ttl_s >= 0).then_some(*ttl_s),
                (Request::Put(_), Err(Error::Rejected(txn::TxnError::LeaseNotFound))) => None,
                _ => continue,
            };
            self.leases.on_reply(lease, left_s, until_ms, *when, now)?;
        }
        Ok(())
    }

    /// The checker of a watch stream, which starts with the first call.
    pub(super) fn stream(&mut self, id: u64) -> &mut StreamChecker {
        self.streams.entry(id).or_default()
    }

    pub(super) fn watched(
        &mut self,
        stream: u64,
        response: pb::WatchResponse,
    ) -> Result<(), Violation> {
        // Unknown streams are ignored.
        let Some(checker) = self.streams.get_mut(&stream) else { return Ok(()) };
        if let Some(header) = &response.header {
            self.highest_seen = self.highest_seen.max(Revision(header.revision));
        }
        checker.on_response(response, self.latest_compaction)
    }

    /// Called once the cluster is idle. Watchers must have received all events up to `watermark`.
    pub(super) fn at_rest(&mut self, watermark: Revision) -> Result<(), Violation> {
        self.highest_seen = self.highest_seen.max(watermark);
        self.streams.values_mut().try_for_each(|stream| stream.at_rest(watermark))
    }

    /// Checks all responses and events against the history.
    pub(super) fn finish(&self, history: &History) -> Result<(), Violation> {
        let states = history.states();
        states.at(self.highest_seen)?;
        let mut taken = BTreeSet::new();
        for recorded in self.requests.values() {
            if let Some(reply) = &recorded.reply {
                check(recorded, reply, states, &mut taken).map_err(|violation| {
                    Violation::new(format!("{:?}: {violation}\n{reply:?}", recorded.request))
                })?;
            }
        }
        let others = states.writes.keys().filter(|at| **at > self.imported && !taken.contains(at));
        attribute(others.copied(), &self.unknown, history)?;
        self.streams.values().try_for_each(|stream| stream.finish(states))
    }
}

/// The request as a transaction, if it is a write or a transaction.
pub(super) fn as_txn(request: &Request) -> Option<pb::TxnRequest> {
    use pb::request_op::Request as Op;
    let op = match request {
        Request::Txn(txn) => return Some(txn.clone()),
        Request::Put(put) => Op::RequestPut(put.clone()),
        Request::DeleteRange(delete) => Op::RequestDeleteRange(delete.clone()),
        _ => return None,
    };
    let success = vec![pb::RequestOp { request: Some(op) }];
    Some(pb::TxnRequest { success, ..Default::default() })
}

fn as_response(body: &ReplyBody) -> Option<pb::TxnResponse> {
    let response = match body {
        ReplyBody::Txn(txn) => return Some(txn.clone()),
        ReplyBody::Put(put) => Response::ResponsePut(put.clone()),
        ReplyBody::DeleteRange(delete) => Response::ResponseDeleteRange(delete.clone()),
        _ => return None,
    };
    let responses = vec![pb::ResponseOp { response: Some(response) }];
    Some(pb::TxnResponse { succeeded: true, responses, ..Default::default() })
}

/// Whether the reply is that of a put, deletion or transaction that has taken a revision.
pub(super) fn has_written(reply: &Reply) -> bool {
    as_response(&reply.body).is_some_and(|response| wrote(&response))
}

fn wrote(response: &pb::TxnResponse) -> bool {
    response.responses.iter().any(|op| match &op.response {
        Some(Response::ResponsePut(_)) => true,
        Some(Response::ResponseDeleteRange(delete)) => delete.deleted > 0,
        Some(Response::ResponseTxn(txn)) => wrote(txn),
        _ => false,
    })
}

fn check(
    recorded: &RecordedRequest,
    reply: &Reply,
    states: &States,
    taken: &mut BTreeSet<Revision>,
) -> Result<(), Violation> {
    let at = reply.revision;
    if let (Some(txn), Some(actual)) = (as_txn(&recorded.request), as_response(&reply.body)) {
        return check_txn(recorded, &txn, actual, at, states, taken);
    }
    match (&recorded.request, &reply.body) {
        (Request::Range(request), ReplyBody::Range(reply)) => {
            let read_at = if request.revision > 0 { Revision(request.revision) } else { at };
            let mut actual = pb::RangeResponse::decode(&reply.kvs[..]).expect("well encoded");
            actual.count = reply.count;
            actual.more = reply.more;
            expect_equal("range", &actual, &range(request, states.at(read_at)?))
        }
        (Request::Slice(slice), ReplyBody::Slice(reply)) => {
            slices::check(slice, reply, states.at(slice.at)?)
        }
        (Request::LeaseRevoke { id, .. }, _) => {
            expect_equal("keys of a revoked lease", &keys_of_lease(states.at(at)?, *id).count(), &0)
        }
        (
            Request::LeaseTimeToLive { id, keys: true },
            ReplyBody::TimeToLive(TimeToLiveReply { ttl_s, keys, .. }),
        ) => {
            let held: Vec<Bytes> = keys_of_lease(states.at(at)?, *id).cloned().collect();
            // A nonexistent lease reports no keys, and none may be attached to it.
            let what = if *ttl_s < 0 { "keys of a lease that is gone" } else { "keys of a lease" };
            expect_equal(what, keys, &held)
        }
        (
            Request::HashKv { .. },
            ReplyBody::Hash(HashReply { hash, compact_revision, hash_revision }),
        ) => {
            let at = Revision(*hash_revision);
            let compacted = Revision(*compact_revision);
            expect_equal("digest", hash, &digest(states, at, compacted))
        }
        _ => states.at(at).map(drop),
    }
}

fn check_txn(
    recorded: &RecordedRequest,
    txn: &pb::TxnRequest,
    mut actual: pb::TxnResponse,
    at: Revision,
    states: &States,
    taken: &mut BTreeSet<Revision>,
) -> Result<(), Violation> {
    let wrote = wrote(&actual);
    let before = if wrote { at.prev() } else { at };
    if wrote && at <= recorded.floor {
        return Err(Violation::new(format!("written at {at}, not above {}", recorded.floor)));
    }
    if wrote && !taken.insert(at) {
        return Err(Violation::new(format!("two writes at {at}")));
    }
    let (mut response, writes) = states.execute(txn, before, all_leases())?;
    strip_headers(&mut actual);
    strip_headers(&mut response);
    expect_equal("response", &actual, &response)?;
    if wrote {
        expect_equal("writes", &states.writes.get(&at), &Some(&writes))?;
    }
    Ok(())
}

fn strip_headers(response: &mut pb::TxnResponse) {
    response.header = None;
    for op in &mut response.responses {
        match &mut op.response {
            Some(Response::ResponseRange(range)) => range.header = None,
            Some(Response::ResponsePut(put)) => put.header = None,
            Some(Response::ResponseDeleteRange(delete)) => delete.header = None,
            Some(Response::ResponseTxn(txn)) => strip_headers(txn),
            None => {}
        }
    }
}
