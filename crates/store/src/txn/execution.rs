//! Executes a planned transaction and builds its response. All checks precede this phase, so it
//! cannot fail.

use cored_proto::etcdserverpb as pb;
use cored_proto::mvccpb::KeyValue;
use pb::request_op::Request;
use pb::response_op::Response;

use super::range_request::{keys_of, revision_of};
use super::{Plan, Selection, State, branch};
use crate::mvcc::VersionRef;
use crate::types::{KeyRange, LeaseId, Revision};
use crate::work::Meter;

const ALREADY_READ: &str = "planning has read the value";

#[derive(Debug)]
pub struct TxnOutcome {
    /// Operations before the first write have revision 0 in their headers until [`fill_headers`]
    /// sets it.
    pub response: pb::TxnResponse,
    /// The transaction's revision, if it wrote anything.
    pub revision: Option<Revision>,
}

/// Runs the planned branches. Calls `take_revision` once, before the first write.
pub fn execute(
    state: &mut impl State,
    txn: &pb::TxnRequest,
    plan: &Plan,
    take_revision: &mut dyn FnMut() -> Revision,
) -> TxnOutcome {
    let mut execution = Execution { state, take_revision, revision: None };
    let response = execution.txn(txn, &mut plan.path.iter());
    debug_assert_eq!(has_written(&response), execution.revision.is_some());
    TxnOutcome { response, revision: execution.revision }
}

/// Whether the transaction with this response took a revision.
pub fn has_written(response: &pb::TxnResponse) -> bool {
    response.responses.iter().any(|op| match &op.response {
        Some(Response::ResponsePut(_)) => true,
        Some(Response::ResponseDeleteRange(delete)) => delete.deleted > 0,
        Some(Response::ResponseTxn(nested)) => has_written(nested),
        Some(Response::ResponseRange(_)) | None => false,
    })
}

/// Sets the header revision of operations before the first write to `begin`, the revision before
/// the transaction, as etcd does.
pub fn fill_headers(response: &mut pb::TxnResponse, begin: Revision) {
    for op in &mut response.responses {
        let header = match &mut op.response {
            Some(Response::ResponseRange(range)) => &mut range.header,
            Some(Response::ResponsePut(put)) => &mut put.header,
            Some(Response::ResponseDeleteRange(delete)) => &mut delete.header,
            Some(Response::ResponseTxn(txn)) => {
                fill_headers(txn, begin);
                continue;
            }
            None => continue,
        };
        if let Some(header) = header
            && header.revision == 0
        {
            header.revision = begin.0;
        }
    }
}

/// A transaction that is being executed.
struct Execution<'a, S> {
    state: &'a mut S,
    take_revision: &'a mut dyn FnMut() -> Revision,
    /// `None` until the first write.
    revision: Option<Revision>,
}

impl<S: State> Execution<'_, S> {
    fn txn(
        &mut self,
        txn: &pb::TxnRequest,
        path: &mut std::slice::Iter<'_, bool>,
    ) -> pb::TxnResponse {
        let succeeded = *path.next().expect("one choice for each transaction");
        let ops = branch(txn, succeeded);
        let mut responses = Vec::with_capacity(ops.len());
        for op in ops {
            let response = match &op.request {
                Some(Request::RequestRange(range)) => {
                    Some(Response::ResponseRange(self.range(range)))
                }
                Some(Request::RequestPut(put)) => Some(Response::ResponsePut(self.put(put))),
                Some(Request::RequestDeleteRange(delete)) => {
                    Some(Response::ResponseDeleteRange(self.delete(delete)))
                }
                Some(Request::RequestTxn(nested)) => {
                    Some(Response::ResponseTxn(self.txn(nested, path)))
                }
                None => None,
            };
            responses.push(pb::ResponseOp { response });
        }
        let header = Some(pb::ResponseHeader::default());
        pb::TxnResponse { header, succeeded, responses }
    }

    fn kv(&self, row: VersionRef<'_>) -> KeyValue {
        self.state.read_value(row).expect(ALREADY_READ).to_kv()
    }

    fn header(&self) -> Option<pb::ResponseHeader> {
        let revision = self.revision.map_or(0, |revision| revision.0);
        Some(pb::ResponseHeader { revision, ..Default::default() })
    }

    fn put(&mut self, put: &pb::PutRequest) -> pb::PutResponse {
        let mut response = pb::PutResponse::default();
        let mut value = put.value.clone();
        let mut lease = LeaseId(put.lease);
        let needs_previous = put.prev_kv || put.ignore_value || put.ignore_lease;
        if needs_previous && let Some(previous) = self.state.get(&put.key) {
            if put.ignore_value {
                value = self.kv(previous).value;
            }
            if put.ignore_lease {
                lease = previous.lease;
            }
            if put.prev_kv {
                response.prev_kv = Some(self.kv(previous));
            }
        }
        let at = *self.revision.get_or_insert_with(&mut *self.take_revision);
        self.state.put(at, &put.key, &value, lease);
        response.header = self.header();
        response
    }

    fn delete(&mut self, delete: &pb::DeleteRangeRequest) -> pb::DeleteRangeResponse {
        let range = KeyRange::from_request(&delete.key, &delete.range_end);
        let mut prev_kvs = Vec::new();
        if delete.prev_kv {
            self.state.scan(&range, None, &Meter::unlimited(), &mut |row| {
                prev_kvs.push(self.kv(row));
                true
            });
        }
        let take_once = &mut || *self.revision.get_or_insert_with(&mut *self.take_revision);
        let deleted = self.state.delete(take_once, &range) as i64;
        pb::DeleteRangeResponse { header: self.header(), deleted, prev_kvs }
    }

    fn range(&mut self, request: &pb::RangeRequest) -> pb::RangeResponse {
        let keys = keys_of(request);
        let at = revision_of(request);
        let meter = Meter::unlimited();
        let mut selection = Selection::new(request, usize::MAX, &meter);
        if !request.count_only {
            self.state.scan(&keys, at, &meter, &mut |row| {
                selection.read_and_add(self.state, row).expect(ALREADY_READ)
            });
        }
        let (rows, more) = selection.into_response();
        let kvs = rows.iter().map(|row| self.kv(*row)).collect();
        let count = self.state.count(&keys, at);
        pb::RangeResponse { header: self.header(), kvs, more, count }
    }
}
