//! A fake engine: a simple map with full history, which uses the real transaction code.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use cored_engine::control_state::Alarms;
use cored_engine::request::validate;
use cored_engine::request::{
    DefragmentResult, Error, HashReply, LargeRange, RangeReply, ReadLimits, Reply, ReplyBody,
    Request, StatusReply, TimeToLiveReply,
};
use cored_engine::shard::{Coverage, OutgoingEvents, RangeTooLarge, Shard};
use cored_proto::etcdserverpb as pb;
use cored_proto::mvccpb::{Event, KeyValue, event::EventType};
use cored_store::auth::Store;
use cored_store::limits::Limits;
use cored_store::redo::{Change, ChangeRef};
use cored_store::txn;
use cored_store::txn::gathered_state::GatheredState;
use cored_store::types::{KeyRange, LeaseId, Revision};
use cored_store::watch::{StreamId, WatchInput};

use super::double::{IDENTITY, TERM};

/// A fake engine: a map with history.
pub struct Model {
    state: GatheredState,
    history: Vec<Event>,
    leases: BTreeMap<LeaseId, i64>,
    pub alarms: Alarms,
    pub is_disk_full: bool,
    pub auth: Arc<Store>,
    watches: Vec<Watch>,
    pub(super) responses: Vec<(StreamId, pb::WatchResponse)>,
    /// All requests, in order.
    pub requests: Vec<Request>,
    /// That of the current request.
    pub(super) allowance: txn::Allowance,
    /// If set, all requests fail with this error.
    pub rejects: Option<Error>,
    /// How many more requests are exempt from `rejects`.
    pub accepts: usize,
    /// The other voters.
    pub peers: Vec<u64>,
    /// If set, all slices fail with this error.
    pub rejects_slices: Option<Error>,
    /// Whether the status reports a leader.
    pub serves: bool,
    /// While set, no requests are processed.
    pub is_paused: bool,
    /// Bytes that streams reported as sent.
    pub sent_bytes: usize,
    /// Number of watch streams closed.
    pub closed: usize,
}

struct Watch {
    stream: StreamId,
    id: i64,
    range: KeyRange,
    start: i64,
    only_deletes: bool,
}

impl Model {
    pub(super) fn new() -> Model {
        let mut state = GatheredState {
            current: Revision::FIRST,
            // The model evaluates each transaction in one turn, whose work must exceed a response.
            limits: Limits { turn_work_keys: 20_000, ..Limits::SMALL },
            ..GatheredState::default()
        };
        state.past.insert(Revision::FIRST, BTreeMap::new());
        Model {
            state,
            history: Vec::new(),
            leases: BTreeMap::new(),
            alarms: Alarms::default(),
            is_disk_full: false,
            auth: Arc::default(),
            watches: Vec::new(),
            responses: Vec::new(),
            requests: Vec::new(),
            allowance: txn::Allowance::NONE,
            rejects: None,
            accepts: 0,
            peers: Vec::new(),
            rejects_slices: None,
            serves: true,
            is_paused: false,
            sent_bytes: 0,
            closed: 0,
        }
    }

    pub fn revision(&self) -> i64 {
        self.state.current.0
    }

    pub fn keys(&self) -> Vec<String> {
        let text = |key: &Bytes| String::from_utf8_lossy(key).into_owned();
        self.state.latest.keys().map(text).collect()
    }

    pub(super) fn request(&mut self, request: Request) -> Result<Reply, Error> {
        use pb::request_op::Request as Op;
        use pb::response_op::Response as OpResponse;
        validate::request(&request, validate::Sender::ThisMember)?;
        if self.accepts > 0 {
            self.accepts -= 1;
        } else if let Some(error) = self.rejects {
            if matches!((&request, error), (Request::Status, Error::NoLeader | Error::Corrupt)) {
                return Ok(self.reply(ReplyBody::Status(self.status())));
            }
            return Err(error);
        }
        if let Some(error) = self.alarms.rejection(&request) {
            return Err(error);
        }
        let body = match request {
            Request::Range(range) => {
                txn::check_revision(&self.state, range.revision)?;
                self.range(range)
            }
            Request::Slice(slice) => match self.rejects_slices {
                Some(error) => return Err(error),
                None => ReplyBody::Slice(self.shard_at(slice.at).slice(&slice)),
            },
            Request::Put(put) => match self.one(Op::RequestPut(put))? {
                Some(OpResponse::ResponsePut(response)) => {
                    ReplyBody::Put(pb::PutResponse { header: None, ..response })
                }
                _ => unreachable!(),
            },
            Request::DeleteRange(delete) => match self.one(Op::RequestDeleteRange(delete))? {
                Some(OpResponse::ResponseDeleteRange(response)) => {
                    ReplyBody::DeleteRange(pb::DeleteRangeResponse { header: None, ..response })
                }
                _ => unreachable!(),
            },
            Request::Txn(txn) => ReplyBody::Txn(self.txn(&txn)?),
            Request::Compact { revision, .. } => {
                if revision <= self.state.compacted.0 {
                    return Err(txn::TxnError::Compacted.into());
                }
                txn::check_revision(&self.state, revision)?;
                self.state.compacted = Revision(revision);
                ReplyBody::Done
            }
            Request::LeaseGrant { id, ttl_s, .. } => {
                if self.leases.contains_key(&id) {
                    return Err(Error::LeaseExists);
                }
                self.leases.insert(id, ttl_s);
                self.state.leases.insert(id);
                ReplyBody::Ttl(ttl_s)
            }
            Request::LeaseRevoke { id, forbidden } => {
                forbidden.check(&self.keys_of(id))?;
                self.leases.remove(&id).ok_or(txn::TxnError::LeaseNotFound)?;
                self.state.leases.remove(&id);
                self.delete_keys_of(id);
                ReplyBody::Done
            }
            Request::LeaseKeepAlive { ids } => {
                let ttls = ids.iter().map(|id| self.leases.get(id).copied().unwrap_or(0));
                ReplyBody::Ttls(ttls.collect())
            }
            Request::LeaseTimeToLive { id, keys } => {
                let granted_s = self.leases.get(&id).copied().unwrap_or(0);
                let keys = if keys && granted_s > 0 { self.keys_of(id) } else { Vec::new() };
                ReplyBody::TimeToLive(TimeToLiveReply { ttl_s: granted_s - 1, granted_s, keys })
            }
            Request::LeaseLeases => ReplyBody::Leases(self.leases.keys().copied().collect()),
            Request::Limits(_) => ReplyBody::Done,
            Request::Defragment => ReplyBody::Defragmented(DefragmentResult::Done),
            Request::HashKv { revision } => {
                txn::check_revision(&self.state, revision)?;
                let hash_revision = if revision == 0 { self.state.current.0 } else { revision };
                ReplyBody::Hash(HashReply { hash: 7, compact_revision: -1, hash_revision })
            }
            Request::Hash => {
                ReplyBody::Hash(HashReply { hash: 8, compact_revision: -1, hash_revision: 0 })
            }
            Request::Alarm(pb::AlarmRequest { action, member_id, alarm }) => {
                let alarms = match action {
                    0 => self.alarms.of(alarm).collect(),
                    action => {
                        self.alarms.set(alarm, member_id, action == 1);
                        vec![pb::AlarmMember { member_id, alarm }]
                    }
                };
                ReplyBody::Alarms(alarms)
            }
            Request::CheckLeaseKeys { leases, forbidden } => {
                let leases = leases.unwrap_or_else(|| self.leases.keys().copied().collect());
                let held: Vec<Bytes> = leases.iter().flat_map(|id| self.keys_of(*id)).collect();
                forbidden.check(&held)?;
                ReplyBody::Done
            }
            Request::CheckedKeepAlive { ids, forbidden } => {
                self.request(Request::CheckLeaseKeys { leases: Some(ids.clone()), forbidden })?;
                return self.request(Request::LeaseKeepAlive { ids });
            }
            Request::Auth { by, command } => {
                self.auth.check_admin(by.as_ref())?;
                if let Some(change) = self.auth.change(&command)? {
                    Arc::make_mut(&mut self.auth).apply(&change);
                }
                ReplyBody::Done
            }
            Request::Status => ReplyBody::Status(self.status()),
            Request::Checkpoint
            | Request::Publish(_)
            | Request::Archiver(_)
            | Request::Downgrade { .. }
            | Request::ReadIndex
            | Request::ConfirmPermit
            | Request::Watermark => ReplyBody::Done,
            Request::Members(_) => ReplyBody::Members(Vec::new()),
            Request::Roster => ReplyBody::Roster(Vec::new()),
            Request::PeerHash { .. } | Request::HashContent { .. } => {
                unreachable!("there is one member")
            }
            Request::Import(_) => unreachable!("not a standby"),
        };
        Ok(self.reply(body))
    }

    fn range(&self, range: pb::RangeRequest) -> ReplyBody {
        let at = if range.revision > 0 { Revision(range.revision) } else { self.state.current };
        let keys = KeyRange::from_request(&range.key, &range.range_end);
        let limits = ReadLimits::within(&range, self.allowance);
        let mut shard = self.shard_at(at);
        match shard.range(&range, &keys, at, Coverage::Whole, limits) {
            Ok(rows) => {
                ReplyBody::Range(RangeReply { kvs: rows.kvs, more: rows.more, count: rows.count })
            }
            Err(RangeTooLarge { count }) => ReplyBody::LargeRange(LargeRange {
                row_bytes: shard.row_bytes(&range, at),
                request: Arc::new(range),
                pin: Arc::new(at),
                count,
            }),
        }
    }

    /// Builds a shard with the keys as of revision `at`.
    fn shard_at(&self, at: Revision) -> Shard {
        let mut rows: Vec<_> = self.state.past[&at].iter().collect();
        rows.sort_by_key(|(_, row)| row.modified);
        let mut shard = Shard::new(Limits::SMALL);
        for (sub, (key, row)) in (0..).zip(rows) {
            let (create, version, lease) = (row.create, row.version, row.lease);
            let change = ChangeRef::Put { value: &row.value, create, version, lease };
            shard.apply_ref((row.modified, sub), key, change, &mut OutgoingEvents::default());
        }
        shard
    }

    fn reply(&self, body: ReplyBody) -> Reply {
        Reply { revision: self.state.current, body }
    }

    fn status(&self) -> StatusReply {
        let own = pb::Member {
            id: IDENTITY.member_id,
            name: "default".to_owned(),
            peer_ur_ls: vec!["http://127.0.0.1:2380".to_owned()],
            ..pb::Member::default()
        };
        let peers = self.peers.iter().map(|&id| pb::Member { id, ..pb::Member::default() });
        StatusReply {
            db_bytes: 4096,
            db_in_use_bytes: 1024,
            raft_term: TERM,
            history_end: Default::default(),
            raft_applied_index: 11,
            leader: if self.serves { IDENTITY.member_id } else { 0 },
            has_newer_formats: false,
            is_disk_full: self.is_disk_full,
            alarms: self.alarms.of(0).collect(),
            members: [own].into_iter().chain(peers).collect(),
        }
    }

    fn keys_of(&self, lease: LeaseId) -> Vec<Bytes> {
        let held = self.state.latest.iter().filter(|(_, row)| row.lease == lease);
        held.map(|(key, _)| key.clone()).collect()
    }

    fn delete_keys_of(&mut self, lease: LeaseId) {
        use pb::request_op::Request as Op;
        let success = self
            .keys_of(lease)
            .into_iter()
            .map(|key| {
                let delete = pb::DeleteRangeRequest { key, ..Default::default() };
                pb::RequestOp { request: Some(Op::RequestDeleteRange(delete)) }
            })
            .collect();
        self.txn(&pb::TxnRequest { success, ..Default::default() }).expect("deletes");
    }

    fn one(
        &mut self,
        op: pb::request_op::Request,
    ) -> Result<Option<pb::response_op::Response>, Error> {
        let success = vec![pb::RequestOp { request: Some(op) }];
        let mut response = self.txn(&pb::TxnRequest { success, ..Default::default() })?;
        Ok(response.responses.remove(0).response)
    }

    fn txn(&mut self, txn: &pb::TxnRequest) -> Result<pb::TxnResponse, Error> {
        let plan = txn::plan_within(&self.state, txn, self.allowance, &mut 0)?;
        let next = self.state.current.next();
        let before = self.state.current;
        let mut executed = txn::execute(&mut self.state, txn, &plan, &mut || next);
        txn::fill_headers(&mut executed.response, before);
        if executed.revision.is_some() {
            self.state.current = next;
            self.state.past.insert(next, self.state.latest.clone());
            self.publish(next);
        }
        executed.response.header = Some(Default::default());
        Ok(executed.response)
    }

    fn publish(&mut self, revision: Revision) {
        let events: Vec<Event> = std::mem::take(&mut self.state.writes)
            .to_vec()
            .into_iter()
            .map(|write| match write.change {
                Change::Put { value, create, version, lease } => Event {
                    r#type: EventType::Put as i32,
                    kv: Some(KeyValue {
                        key: write.key,
                        create_revision: create.0,
                        mod_revision: revision.0,
                        version,
                        value,
                        lease: lease.0,
                    }),
                    prev_kv: None,
                },
                Change::Delete => Event {
                    r#type: EventType::Delete as i32,
                    kv: Some(KeyValue {
                        key: write.key,
                        mod_revision: revision.0,
                        ..Default::default()
                    }),
                    prev_kv: None,
                },
            })
            .collect();
        for watch in &self.watches {
            send_events(&mut self.responses, watch, revision, &events);
        }
        self.history.extend(events);
    }

    pub(super) fn watch(&mut self, stream: StreamId, input: WatchInput) {
        use pb::watch_request::RequestUnion;
        match input {
            WatchInput::Open(_) | WatchInput::Identified(_) | WatchInput::Denied(_) => {}
            WatchInput::Rejected(reason) => {
                let (watch_id, created, canceled, cancel_reason) = (-1, true, true, reason);
                let response = pb::WatchResponse {
                    watch_id,
                    created,
                    canceled,
                    cancel_reason,
                    ..Default::default()
                };
                self.responses.push((stream, response));
            }
            WatchInput::Sent { bytes, .. } => self.sent_bytes += bytes,
            WatchInput::Suspend | WatchInput::Resume { .. } => unreachable!("no connection moves"),
            WatchInput::Close => {
                self.watches.retain(|watch| watch.stream != stream);
                self.closed += 1;
            }
            WatchInput::Request(request) => match request.request_union {
                Some(RequestUnion::CreateRequest(create)) => self.create(stream, &create),
                Some(RequestUnion::CancelRequest(cancel)) => {
                    let id = cancel.watch_id;
                    self.watches.retain(|watch| watch.stream != stream || watch.id != id);
                    let response =
                        pb::WatchResponse { watch_id: id, canceled: true, ..Default::default() };
                    self.responses.push((stream, response));
                }
                Some(RequestUnion::ProgressRequest(_)) => {
                    let response = pb::WatchResponse { watch_id: -1, ..Default::default() };
                    self.responses.push((stream, response));
                }
                None => {}
            },
        }
    }

    fn create(&mut self, stream: StreamId, create: &pb::WatchCreateRequest) {
        let id = self.watches.iter().filter(|watch| watch.stream == stream).count() as i64;
        let created = pb::WatchResponse { watch_id: id, created: true, ..Default::default() };
        self.responses.push((stream, created));
        let current = self.state.current;
        let start = if create.start_revision == 0 { current.0 + 1 } else { create.start_revision };
        if start < self.state.compacted.0 {
            let compact_revision = self.state.compacted.0;
            let canceled = pb::WatchResponse {
                watch_id: id,
                canceled: true,
                compact_revision,
                ..Default::default()
            };
            self.responses.push((stream, canceled));
            return;
        }
        let range = KeyRange::from_request(&create.key, &create.range_end);
        let only_deletes = !create.filters.is_empty();
        let watch = Watch { stream, id, range, start, only_deletes };
        send_events(&mut self.responses, &watch, current, &self.history);
        self.watches.push(watch);
    }
}

fn send_events(
    responses: &mut Vec<(StreamId, pb::WatchResponse)>,
    watch: &Watch,
    revision: Revision,
    events: &[Event],
) {
    let wanted = |event: &&Event| {
        let kv = event.kv.as_ref().expect("an event has a key");
        kv.mod_revision >= watch.start
            && watch.range.contains(&kv.key)
            && (!watch.only_deletes || event.r#type() == EventType::Delete)
    };
    let events: Vec<Event> = events.iter().filter(wanted).cloned().collect();
    if !events.is_empty() {
        let header = Some(pb::ResponseHeader { revision: revision.0, ..Default::default() });
        let response =
            pb::WatchResponse { header, watch_id: watch.id, events, ..Default::default() };
        responses.push((watch.stream, response));
    }
}
