//! Handles writes whose response has too many rows (key-value pairs) for the engine, which builds
//! responses in memory within one turn.
//!
//! The engine rejects such a request without side effects. We resend it without asking for the
//! rows, which *defers* them. Once it has committed at revision R, the deferred rows are read from
//! the history and streamed to the client:
//!
//! ```text
//! prev_kv                                          at R − 1, minus keys already deleted
//! a range that no earlier operation overlaps       at R − 1
//! a range that no later operation overlaps         at R
//! ```
//!
//! Any other operation sees an intermediate state within R that cannot be read later, so the engine
//! still returns its rows.
//!
//! The engine charges the [deferred](txn::deferred) ranges to the transaction's limit of work, and so
//! rejects a transaction that would read too much before it has any effect. It cannot foresee
//! everything: a large sort takes several passes, and a value may turn out to be corrupt. If the rows
//! fail after the write, the error says that the write [was applied](after_write).

use std::rc::Rc;
use std::sync::Arc;

use bytes::Bytes;
use cored_engine::order::Pin;
use cored_engine::request::{LargeRange, Reply, Request};
use cored_proto::etcdserverpb as pb;
use cored_store::auth::Permit;
use cored_store::txn::{self, WriteSet, has_written};
use cored_store::types::{KeyRange, Revision};
use cored_store::work::Meter;
use futures_lite::StreamExt as _;
use pb::request_op::Request as Op;
use pb::response_op::Response as OpResponse;

use crate::auth::authorize::Credential;
use crate::ranges::large::{KVS, LargeResponse, Response};
use crate::ranges::lazy_response::{
    LazyMessage, PREV_KVS, RESPONSE_DELETE, RESPONSE_PUT, RESPONSE_RANGE, RESPONSE_TXN, read_meter,
};
use crate::shares::memory::Reservation;
use crate::status::{Code, PIN_REVOKED, Status};
use crate::{Api, encode};

/// Adds the deferred rows to a write's response.
struct ResponseBuilder<'a> {
    api: &'a Api,
    /// The revisions before and after the write. Equal if it changed nothing.
    before: Pin,
    after: Pin,
    /// Keys written by the operations processed so far.
    written: WriteSet,
    /// Limits the bytes of rows that are read; see [`read_meter`].
    meter: Rc<Meter>,
    held: Reservation,
}

impl Api {
    /// Runs an already validated `DeleteRange` with `prev_kv`.
    pub(crate) async fn delete_range_deferred(
        &self,
        who: &Credential,
        delete: pb::DeleteRangeRequest,
        held: Reservation,
    ) -> Result<Response, Status> {
        let permit = self.permit_write(who, &Request::DeleteRange(delete.clone())).await?;
        let _history = self.pin_history(permit).await?;
        let keys = KeyRange::from_request(&delete.key, &delete.range_end);
        let delete = Request::DeleteRange(pb::DeleteRangeRequest { prev_kv: false, ..delete });
        let (reply, held) = self.queue.call_with_reservation(permit, delete, held).await?;
        let Reply { revision, body: mut response } = reply.typed::<pb::DeleteRangeResponse>();
        response.header = Some(self.queue.header(revision.0));
        let has_written = response.deleted > 0;
        let respond = async {
            let mut builder = ResponseBuilder::new(self, revision, has_written, held)?;
            let message = builder.with_previous(encode(&response), PREV_KVS, &keys).await?;
            message.respond(self, builder.held).await
        };
        with_outcome(respond.await, revision, has_written)
    }

    /// Runs an already validated transaction.
    pub(crate) async fn txn_deferred(
        &self,
        who: &Credential,
        txn: pb::TxnRequest,
        held: Reservation,
    ) -> Result<Response, Status> {
        let permit = self.permit_write(who, &Request::Txn(txn.clone())).await?;
        let mut pins = vec![self.pin_history(permit).await?];
        let mut sent = txn.clone();
        for branch in [&mut sent.success, &mut sent.failure] {
            defer_rows(branch, &mut |at| {
                self.settings.pins.pin(at).map(|it| pins.push(it)).is_some()
            });
        }
        let (response, held) = self.call_txn(who, permit, Request::Txn(sent.clone()), held).await?;
        let revision = Revision(response.header.map_or(0, |header| header.revision));
        let has_written = has_written(&response);
        let respond = async {
            let mut builder = ResponseBuilder::new(self, revision, has_written, held)?;
            builder.written = WriteSet::for_txn(&txn);
            let message = builder.txn(&txn, &sent, response).await?;
            message.respond(self, builder.held).await
        };
        with_outcome(respond.await, revision, has_written)
    }

    /// Keeps the current revision and all later ones readable.
    async fn pin_history(&self, permit: Permit) -> Result<Pin, Status> {
        loop {
            let revision = self.queue.call(permit, Request::Watermark).await?.revision;
            if let Some(pin) = self.settings.pins.pin(revision) {
                return Ok(pin);
            }
        }
    }
}

/// Applies [`after_write`] to the error of a response, whether that occurs now or while it is sent.
fn with_outcome(
    served: Result<Response, Status>,
    revision: Revision,
    has_written: bool,
) -> Result<Response, Status> {
    let explain = move |status| after_write(status, revision, has_written);
    match served.map_err(explain)? {
        Response::Large(large) => {
            let chunks = Box::pin(large.chunks.map(move |chunk| chunk.map_err(explain)));
            Ok(Response::Large(LargeResponse { chunks, ..large }))
        }
        whole => Ok(whole),
    }
}

/// The error for a request that was executed at `revision`, and whose rows have failed with `status`.
///
/// Most errors tell a client that nothing has changed, so it would repeat or forget a write that was
/// applied. Clients treat `Unknown` as an unknown outcome, and do not retry it. The message does not
/// quote `status`, because they also recognize errors by their text.
fn after_write(status: Status, revision: Revision, has_written: bool) -> Status {
    if !has_written {
        return status;
    }
    let why = if status == Status::RESPONSE_TOO_LARGE {
        "more than 2 GiB would have to be read"
    } else if status == PIN_REVOKED {
        "their history had to be freed"
    } else {
        "this member cannot read them"
    };
    let message = format!(
        "cored: the write was applied at revision {}, but its rows cannot be returned: {why}",
        revision.0
    );
    Status { code: Code::Unknown, message: message.into() }
}

/// Rewrites a branch's operations so that they do not return rows that can be read from the history
/// afterwards. We don't know yet which nested branches will run, so assume all do. `pin` pins the
/// revision of a historical range, or returns false if that revision is compacted.
fn defer_rows(branch: &mut [pb::RequestOp], pin: &mut dyn FnMut(Revision) -> bool) {
    let mut operations = Vec::new();
    flatten(branch, &mut operations);
    let empty = WriteSet::for_operations(operations.iter().map(|operation| &**operation));
    let mut written = empty.clone();
    let mut is_written_later = Vec::new();
    for operation in operations.iter().rev() {
        is_written_later.push(written.overlaps(&keys_of(operation)));
        add_write(&mut written, operation);
    }
    let mut written = empty.clone();
    let mut put_keys = empty;
    for (operation, is_written_later) in
        operations.into_iter().zip(is_written_later.into_iter().rev())
    {
        let keys = keys_of(operation);
        match operation {
            Op::RequestRange(range) if range.count_only => {}
            Op::RequestRange(range) => {
                let is_in_history = if range.revision > 0 {
                    pin(Revision(range.revision))
                } else {
                    !is_written_later || !written.overlaps(&keys)
                };
                if is_in_history {
                    *range = txn::deferred(range);
                }
            }
            Op::RequestPut(put) => {
                put.prev_kv = false;
                put_keys.add(&put.key, b"");
            }
            Op::RequestDeleteRange(delete) => {
                delete.prev_kv &= put_keys.overlaps(&keys);
            }
            Op::RequestTxn(_) => unreachable!("nested txns were flattened"),
        }
        add_write(&mut written, operation);
    }
}

fn flatten<'a>(branch: &'a mut [pb::RequestOp], out: &mut Vec<&'a mut Op>) {
    for operation in branch.iter_mut().filter_map(|op| op.request.as_mut()) {
        if let Op::RequestTxn(nested) = operation {
            flatten(&mut nested.success, out);
            flatten(&mut nested.failure, out);
        } else {
            out.push(operation);
        }
    }
}

fn add_write(written: &mut WriteSet, operation: &Op) {
    match operation {
        Op::RequestPut(put) => written.add(&put.key, b""),
        Op::RequestDeleteRange(delete) => written.add(&delete.key, &delete.range_end),
        Op::RequestRange(_) | Op::RequestTxn(_) => {}
    }
}

fn keys_of(operation: &Op) -> KeyRange {
    match operation {
        Op::RequestRange(range) => KeyRange::from_request(&range.key, &range.range_end),
        Op::RequestPut(put) => KeyRange::single(&put.key),
        Op::RequestDeleteRange(delete) => KeyRange::from_request(&delete.key, &delete.range_end),
        Op::RequestTxn(_) => unreachable!("a txn has no key range of its own"),
    }
}

impl ResponseBuilder<'_> {
    /// `after` is the revision of the write's response. The history must have been pinned before the
    /// write.
    fn new(
        api: &Api,
        after: Revision,
        has_written: bool,
        held: Reservation,
    ) -> Result<ResponseBuilder<'_>, Status> {
        let before = if has_written { after.prev() } else { after };
        let before = Self::pin(api, before)?;
        let after = Self::pin(api, after)?;
        let meter = read_meter();
        Ok(ResponseBuilder { api, before, after, written: WriteSet::default(), meter, held })
    }

    fn pin(api: &Api, at: Revision) -> Result<Pin, Status> {
        // This or an older revision was pinned.
        api.settings.pins.pin(at).ok_or(PIN_REVOKED)
    }

    /// Builds the response to the client's `original` transaction. `sent` is that transaction as
    /// rewritten by `defer_rows`, and `response` is the engine's response to `sent`.
    async fn txn(
        &mut self,
        original: &pb::TxnRequest,
        sent: &pb::TxnRequest,
        mut response: pb::TxnResponse,
    ) -> Result<LazyMessage, Status> {
        let responses = std::mem::take(&mut response.responses);
        let mut message = LazyMessage::of(encode(&response));
        let operations = if response.succeeded {
            original.success.iter().zip(&sent.success)
        } else {
            original.failure.iter().zip(&sent.failure)
        };
        for ((original, sent), response) in operations.zip(responses) {
            let (Some(original), Some(sent), Some(response)) =
                (&original.request, &sent.request, response.response)
            else {
                unreachable!("an empty operation is rejected")
            };
            let (variant, response) = Box::pin(self.operation(original, sent, response)).await?;
            message.add_operation(variant, response);
        }
        Ok(message)
    }

    /// Like [`ResponseBuilder::txn`], for one operation. Also returns its field key in
    /// `ResponseOp`.
    async fn operation(
        &mut self,
        original: &Op,
        sent: &Op,
        response: OpResponse,
    ) -> Result<(u8, LazyMessage), Status> {
        let (variant, rows_key, head) = match (original, sent, response) {
            (Op::RequestTxn(original), Op::RequestTxn(sent), OpResponse::ResponseTxn(response)) => {
                return Ok((RESPONSE_TXN, self.txn(original, sent, response).await?));
            }
            (Op::RequestRange(range), _, OpResponse::ResponseRange(response)) => {
                let message = if original == sent {
                    LazyMessage::of(encode(&response))
                } else {
                    self.range(range, &response).await?
                };
                return Ok((RESPONSE_RANGE, message));
            }
            (.., OpResponse::ResponsePut(put)) => (RESPONSE_PUT, KVS, encode(&put)),
            (.., OpResponse::ResponseDeleteRange(it)) => (RESPONSE_DELETE, PREV_KVS, encode(&it)),
            _ => unreachable!("response type does not match the operation"),
        };
        let keys = keys_of(original);
        let message = if original == sent {
            LazyMessage::of(head)
        } else {
            self.with_previous(head, rows_key, &keys).await?
        };
        add_write(&mut self.written, original);
        Ok((variant, message))
    }

    async fn range(
        &mut self,
        request: &pb::RangeRequest,
        counted: &pb::RangeResponse,
    ) -> Result<LazyMessage, Status> {
        let keys = KeyRange::from_request(&request.key, &request.range_end);
        let pin = match request.revision {
            ..=0 if self.written.overlaps(&keys) => Arc::clone(&self.after),
            ..=0 => Arc::clone(&self.before),
            at => ResponseBuilder::pin(self.api, Revision(at))?,
        };
        let rows = LargeRange {
            request: Arc::new(request.clone()),
            pin,
            count: Some(counted.count),
            row_bytes: None,
        };
        LazyMessage::range(&self.api.queue, counted.header, rows, Some(&self.meter), &mut self.held)
            .await
    }

    /// Returns `head` followed by the previous versions of `keys`, encoded with field key
    /// `rows_key`.
    async fn with_previous(
        &mut self,
        head: Bytes,
        rows_key: u8,
        keys: &KeyRange,
    ) -> Result<LazyMessage, Status> {
        let mut message = LazyMessage::of(head);
        for KeyRange { start, end } in self.written.outside(keys).collect::<Vec<_>>() {
            let request = Arc::new(pb::RangeRequest {
                key: start.into(),
                range_end: end.unwrap_or_else(|| vec![0]).into(),
                ..Default::default()
            });
            let rows =
                LargeRange { request, pin: Arc::clone(&self.before), count: None, row_bytes: None };
            message
                .add_rows(&self.api.queue, rows_key, rows, Some(&self.meter), &mut self.held)
                .await?;
        }
        Ok(message)
    }
}
