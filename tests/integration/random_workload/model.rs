//! A sequential model of the keys, against which responses and events are checked. It shares no code
//! with the server, and knows only the kinds of requests that the workload sends.
//!
//! A watch supplies the order of the writes. Each revision must be exactly what its acknowledged
//! request writes there, or else what one of the requests with an unknown outcome would.

use std::collections::BTreeMap;
use std::ops::Bound;

use bytes::Bytes;
use cored_proto::etcdserverpb as pb;
use cored_proto::mvccpb::{Event, KeyValue, event::EventType};
use pb::compare::TargetUnion;
use pb::request_op::Request as Op;
use pb::response_op::Response;

/// A request and its outcome. A put, range or deletion is a transaction of one operation.
pub struct Call {
    pub request: pb::TxnRequest,
    /// The lowest revision at which it may be evaluated.
    pub floor: i64,
    /// `None` if the outcome is unknown.
    pub response: Option<pb::TxnResponse>,
}

impl Call {
    /// The revision in the response's header.
    pub fn revision(&self) -> Option<i64> {
        Some(self.response.as_ref()?.header.as_ref().expect("a header").revision)
    }

    fn has_written(&self) -> bool {
        let mut operations = self.response.iter().flat_map(|it| &it.responses);
        operations.any(|it| match &it.response {
            Some(Response::ResponsePut(_)) => true,
            Some(Response::ResponseDeleteRange(delete)) => delete.deleted > 0,
            _ => false,
        })
    }
}

pub struct Model {
    pub revision: i64,
    /// Each key's versions by revision. `None` is a deletion.
    versions: BTreeMap<Bytes, BTreeMap<i64, Option<KeyValue>>>,
    /// Requests that got no response, and may still take effect.
    unknown: Vec<Call>,
}

impl Model {
    pub fn new() -> Model {
        Model { revision: 1, versions: BTreeMap::new(), unknown: Vec::new() }
    }

    /// Appends the revisions in `events`, and panics unless they and `calls` agree with the model.
    /// The calls began after the model's revision, and the events reach up to the last of them.
    pub fn check(&mut self, calls: Vec<Call>, events: &[Event]) {
        let mut writes = BTreeMap::new();
        let mut reads = Vec::new();
        for call in calls {
            match call.revision() {
                None => self.unknown.push(call),
                Some(at) if call.has_written() => {
                    assert!(writes.insert(at, call).is_none(), "two writes at revision {at}");
                }
                Some(at) => reads.push((at, call)),
            }
        }
        for events in events.chunk_by(|a, b| revision_of(a) == revision_of(b)) {
            let at = revision_of(&events[0]);
            assert_eq!(at, self.revision + 1, "the watch skips or repeats a revision");
            match writes.remove(&at) {
                Some(call) => self.check_call(call, self.revision, events),
                None => self.attribute(events),
            }
            for event in events {
                let kv = event.kv.clone().expect("a key");
                let versions = self.versions.entry(kv.key.clone()).or_default();
                versions.insert(at, (event.r#type() == EventType::Put).then_some(kv));
            }
            self.revision = at;
        }
        assert_eq!(writes.keys().next(), None, "the watch lacks an acknowledged revision");
        reads.into_iter().for_each(|(at, call)| self.check_call(call, at, &[]));
    }

    /// Forgets the versions that no read at `revision` or later needs.
    pub fn compact(&mut self, revision: i64) {
        for versions in self.versions.values_mut() {
            if let Some((&current, _)) = versions.range(..=revision).next_back() {
                *versions = versions.split_off(&current);
            }
        }
    }

    /// Checks a call that was evaluated on revision `at`, and has caused `events`.
    fn check_call(&self, call: Call, at: i64, events: &[Event]) {
        let Call { request, floor, response } = call;
        assert!(at >= floor, "{request:?} is evaluated at {at}, after {floor} was acknowledged");
        let mut execution = Execution { model: self, at, events: Vec::new() };
        let expected = execution.txn(&request);
        let response = without_headers(response.expect("it has a revision"));
        assert_eq!(response, expected, "the response at {at} to {request:?}");
        assert_eq!(events, execution.events, "the events after {at} of {request:?}");
    }

    /// Removes the request with an unknown outcome that has written the next revision.
    fn attribute(&mut self, events: &[Event]) {
        let has_caused = |call: &Call| {
            let mut execution = Execution { model: self, at: self.revision, events: Vec::new() };
            execution.txn(&call.request);
            call.floor <= self.revision && execution.events == events
        };
        let Some(index) = self.unknown.iter().rposition(has_caused) else {
            panic!("no request has caused {events:?}");
        };
        self.unknown.remove(index);
    }
}

pub fn revision_of(event: &Event) -> i64 {
    event.kv.as_ref().expect("a key").mod_revision
}

fn without_headers(mut response: pb::TxnResponse) -> pb::TxnResponse {
    response.header = None;
    for operation in &mut response.responses {
        match &mut operation.response {
            Some(Response::ResponseRange(range)) => range.header = None,
            Some(Response::ResponsePut(put)) => put.header = None,
            Some(Response::ResponseDeleteRange(delete)) => delete.header = None,
            other => panic!("no request asks for {other:?}"),
        }
    }
    response
}

/// The store at revision `at`, with the writes of one request on top.
struct Execution<'a> {
    model: &'a Model,
    at: i64,
    events: Vec<Event>,
}

impl Execution<'_> {
    fn txn(&mut self, txn: &pb::TxnRequest) -> pb::TxnResponse {
        let succeeded = txn.compare.iter().all(|compare| self.is_equal(compare));
        let mut responses = Vec::new();
        for operation in if succeeded { &txn.success } else { &txn.failure } {
            let response = match &operation.request {
                Some(Op::RequestRange(range)) => Response::ResponseRange(self.range(range)),
                Some(Op::RequestPut(put)) => Response::ResponsePut(self.put(put)),
                Some(Op::RequestDeleteRange(it)) => Response::ResponseDeleteRange(self.delete(it)),
                other => panic!("the model does not know {other:?}"),
            };
            responses.push(pb::ResponseOp { response: Some(response) });
        }
        pb::TxnResponse { header: None, succeeded, responses }
    }

    /// Evaluates a comparison of one key, whose `result` is `EQUAL` or `NOT_EQUAL`.
    fn is_equal(&self, compare: &pb::Compare) -> bool {
        let Some(TargetUnion::Value(value)) = &compare.target_union else {
            panic!("the model does not know {compare:?}");
        };
        let wants_equal = compare.result() == pb::compare::CompareResult::Equal;
        self.get(&compare.key).is_some_and(|kv| (kv.value == value) == wants_equal)
    }

    fn range(&self, range: &pb::RangeRequest) -> pb::RangeResponse {
        let mut kvs = match range.revision {
            0 => self.rows(&range.key, &range.range_end),
            at => Execution { model: self.model, at, events: Vec::new() }
                .rows(&range.key, &range.range_end),
        };
        let count = kvs.len() as i64;
        let more = range.limit > 0 && count > range.limit;
        if more {
            kvs.truncate(range.limit as usize);
        }
        pb::RangeResponse { header: None, kvs, more, count }
    }

    fn put(&mut self, put: &pb::PutRequest) -> pb::PutResponse {
        let previous = self.get(&put.key);
        let revision = self.at + 1;
        let mut kv = previous.clone().unwrap_or_else(|| KeyValue {
            key: put.key.clone(),
            create_revision: revision,
            ..KeyValue::default()
        });
        kv.mod_revision = revision;
        kv.version += 1;
        if !put.ignore_value {
            kv.value = put.value.clone();
        }
        let r#type = EventType::Put.into();
        self.events.push(Event { r#type, kv: Some(kv), prev_kv: previous.clone() });
        pb::PutResponse { header: None, prev_kv: previous.filter(|_| put.prev_kv) }
    }

    fn delete(&mut self, delete: &pb::DeleteRangeRequest) -> pb::DeleteRangeResponse {
        let rows = self.rows(&delete.key, &delete.range_end);
        for row in &rows {
            let kv = KeyValue { key: row.key.clone(), mod_revision: self.at + 1, ..<_>::default() };
            let r#type = EventType::Delete.into();
            self.events.push(Event { r#type, kv: Some(kv), prev_kv: Some(row.clone()) });
        }
        let deleted = rows.len() as i64;
        let prev_kvs = if delete.prev_kv { rows } else { Vec::new() };
        pb::DeleteRangeResponse { header: None, deleted, prev_kvs }
    }

    fn get(&self, key: &[u8]) -> Option<KeyValue> {
        self.rows(key, &[]).pop()
    }

    /// The keys from `key` to below `end`, or only `key` if `end` is empty.
    fn rows(&self, key: &[u8], end: &[u8]) -> Vec<KeyValue> {
        let end = if end.is_empty() { Bound::Included(key) } else { Bound::Excluded(end) };
        let bounds = (Bound::Included(key), end);
        let mut rows = BTreeMap::new();
        for (key, versions) in self.model.versions.range::<[u8], _>(bounds) {
            if let Some((_, Some(kv))) = versions.range(..=self.at).next_back() {
                rows.insert(&key[..], kv);
            }
        }
        for event in &self.events {
            let kv = event.kv.as_ref().expect("a key");
            match event.r#type() {
                EventType::Put => rows.insert(&kv.key[..], kv),
                EventType::Delete => rows.remove(&kv.key[..]),
            };
        }
        rows.range::<[u8], _>(bounds).map(|(_, kv)| (*kv).clone()).collect()
    }
}
