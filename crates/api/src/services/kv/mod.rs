//! The KV service. Put, Range, DeleteRange and Txn are the hot path, so they do the minimum: decode,
//! validate, submit one engine request, and encode its reply into an exactly sized buffer. The engine
//! returns a range's rows already encoded.

mod one_key;

use std::sync::Arc;

use bytes::{BufMut, Bytes, BytesMut};
use cored_engine::request::{
    LargeRange, RangeReply, RangeResult, ReadLimits, Reply, ReplyBody, Request,
};
use cored_proto::{Method, etcdserverpb as pb};
use cored_store::auth::Permit;
use cored_store::tenants::Kind;
use cored_store::txn::{Allowance, cost};
use cored_store::types::Revision;
use prost::encoding::{WireType, encode_varint, encoded_len_varint};

use crate::auth::authorize::Credential;
use crate::call::Call;
use crate::ranges::large::{Response, Rows, needs_sorting, range_response};
use crate::ranges::lazy_response::respond_with_rows;
use crate::ranges::read_txn::is_pinned_read;
use crate::ranges::reader::RangeSummary;
use crate::request_queue::{InFlight, Replied};
use crate::services::{attempts, ttl};
use crate::shares::Charge;
use crate::shares::memory::Reservation;
use crate::status::Status;
use crate::stream::{MessagePart, MessageRun, Responses};
use crate::{Api, Caller, decode, validate};

/// The memory of a decoded operation of a transaction, without its key and value.
const OPERATION_BYTES: usize = size_of::<pb::RequestOp>();

/// A transaction with more operations is authorized before it is analyzed. A smaller one is validated
/// first, so that its error is the same as etcd's.
const ANALYZED_UNCHECKED_MAX: usize = 512;

/// The key of the only field of a `RangeStreamResponse`.
const RANGE_RESPONSE: u8 = 1 << 3 | WireType::LengthDelimited as u8;

/// How far a call has come without waiting for the engine.
pub(crate) enum Step {
    Submitted(InFlight),
    /// It has taken several engine requests, which it has waited for.
    Done(Response),
}

/// How much a request can add to the store.
fn growth_bytes(request: &Request) -> u64 {
    match request {
        Request::Put(put) => cost::put(put),
        Request::Txn(txn) => cost::txn(txn),
        _ => 0,
    }
}

impl Api {
    /// Checks a Put, Range, DeleteRange or Txn in etcd's order, and submits it to the engine. Its
    /// reply goes to [`Api::finish_kv`]. `retry` is set once an earlier attempt has exceeded its allowance.
    /// `decoded` receives the charge for a transaction's operations.
    ///
    /// The rare paths are boxed, to keep this future small.
    pub(crate) async fn start_kv(
        &self,
        call: &Call,
        message: &Bytes,
        retry: Option<Allowance>,
        decoded: &mut Option<Charge>,
    ) -> Result<Step, Status> {
        let who = &call.who;
        let operations = self.count_operations(call, message)?;
        if call.method == Method::Txn && retry.is_none() {
            *decoded = call.memory.hold_request(operations * OPERATION_BYTES)?;
        }
        let mut request = decode_kv(call.method, message)?;
        let growth_bytes = growth_bytes(&request);
        if !self.has_space(growth_bytes) {
            Box::pin(self.out_of_space(who, &request, message.len(), growth_bytes)).await?;
        }
        if let Request::Txn(txn) = &request
            && operations > ANALYZED_UNCHECKED_MAX
        {
            Box::pin(self.permit_latest(who, |auth, by| auth.check_txn(by, txn))).await?;
        }
        self.validate_kv(who, &request, message.len())?;
        if let Request::Txn(txn) = &request
            && is_pinned_read(txn)
        {
            return Box::pin(self.serve_pinned_read(call, txn)).await.map(Step::Done);
        }
        let held = self.reserve_kv(call, &request, message.len(), retry).await;
        let permit = self.authorize_kv(who, &request).await?;
        if call.is_raw {
            ttl::read_replaced_lease(&mut request);
        }
        let allowance = held.allowance;
        if growth_bytes > 0 && self.limit_of(who, Kind::WriteBytes).is_some() {
            let limited = self.call_limited(who, permit, request, held, retry.is_some());
            let replied = Box::pin(limited).await?;
            let finished = Box::pin(self.finish_kv(call, message, allowance, replied));
            return finished.await.map(Step::Done);
        }
        let ticket = held.enter(|| request.work(allowance)).await;
        Ok(Step::Submitted(self.queue.submit(permit, request, held, ticket)?))
    }

    /// The number of operations in a transaction, before it is decoded. 0 for other requests.
    #[inline]
    fn count_operations(&self, call: &Call, message: &Bytes) -> Result<usize, Status> {
        if call.method != Method::Txn {
            return Ok(0);
        }
        validate::encoded_txn(message, self.settings.max_txn_ops)
    }

    async fn serve_pinned_read(
        &self,
        call: &Call,
        txn: &pb::TxnRequest,
    ) -> Result<Response, Status> {
        let bytes = cost::txn_response(txn).max(ReadLimits::RANGE.bytes);
        let held = call.memory.reserve_for(cost::is_serializable(txn), bytes).await;
        let permit = self.permit_latest(&call.who, |auth, by| auth.check_txn(by, txn)).await?;
        self.read_txn(permit, txn, held).await
    }

    /// Waits for the memory of one attempt, and sets that attempt's allowance.
    async fn reserve_kv(
        &self,
        call: &Call,
        request: &Request,
        len_bytes: usize,
        retry: Option<Allowance>,
    ) -> Reservation {
        if let Request::Range(range) = request
            && retry.is_none()
            && let Some(held) = self.admit_unreserved(call, range)
        {
            return held;
        }
        let (bytes, allowance) = match request {
            Request::Range(range) => (ReadLimits::of(range).bytes, Allowance::NONE),
            write => {
                let allowance =
                    retry.unwrap_or_else(|| self.first_allowance(call, write, len_bytes));
                (attempts::reservation_bytes(write, len_bytes, allowance), allowance)
            }
        };
        let is_local = matches!(request, Request::Range(range) if range.serializable);
        let mut held = call.memory.reserve_for(is_local, bytes).await;
        held.allowance = allowance;
        held
    }

    async fn authorize_kv(&self, who: &Credential, request: &Request) -> Result<Permit, Status> {
        // Without authentication everything is permitted, so the keys need no walk.
        if matches!(who, Credential::Anonymous) && self.queue.is_auth_disabled() {
            return Ok(self.queue.auth()?.permit());
        }
        match request {
            Request::Range(range) => {
                self.permit_latest(who, |auth, by| auth.check_range(by, range)).await
            }
            write => self.permit_write(who, write).await,
        }
    }

    /// The checks that need no state. `len_bytes` is the size of the encoded request.
    #[inline]
    pub(crate) fn validate_kv(
        &self,
        who: &Credential,
        request: &Request,
        len_bytes: usize,
    ) -> Result<(), Status> {
        match request {
            Request::Put(put) => validate::put(put)?,
            Request::DeleteRange(delete) => validate::delete_range(delete)?,
            Request::Txn(txn) => validate::txn(txn, self.settings.max_txn_ops)?,
            Request::Range(range) => return Ok(validate::range(range)?),
            _ => {}
        }
        // An invalid token takes precedence over an oversized request.
        who.principal()?;
        let sized = validate::size(len_bytes, self.settings.max_request_bytes);
        sized.or_else(|too_large| match request {
            Request::Txn(txn) if cost::is_read_only(txn) => Ok(()),
            _ => Err(too_large),
        })
    }

    /// Turns the engine's reply to an attempt with `allowance` into the response.
    pub(crate) async fn finish_kv(
        &self,
        call: &Call,
        message: &Bytes,
        allowance: Allowance,
        replied: Replied,
    ) -> Result<Response, Status> {
        let status = match replied {
            Ok((Reply { revision, body: ReplyBody::LargeRange(range) }, held)) => {
                drop(held);
                if let Some(row_bytes) = one_key::whole_row_bytes(call, &range) {
                    return self.row_response(call, message, revision, range, row_bytes).await;
                }
                return self.large_response(call, revision, range).await;
            }
            Ok((Reply { revision, body: ReplyBody::Range(rows) }, held))
                if rows.kvs.len() > call.memory.chunk_bytes_max()
                    && let Some(range) =
                        self.read_again(decode(message.clone())?, revision, &rows) =>
            {
                drop((rows, held));
                return self.large_response(call, revision, range).await;
            }
            Ok((reply, held)) => return Ok(self.whole_response(reply, held)),
            Err(error) => self.write_error(error).await,
        };
        if attempts::has_exceeded(allowance, &status) {
            let larger = self.next_allowance(&decode_kv(call.method, message)?, allowance, &status);
            if larger.is_some() {
                return Box::pin(self.attempt_kv(call, message, larger)).await;
            }
        }
        if status != Status::RESPONSE_TOO_LARGE {
            return Err(status);
        }
        let request = decode_kv(call.method, message)?;
        let bytes = attempts::reservation_bytes(&request, message.len(), allowance);
        let mut held = call.memory.reserve(bytes.max(ReadLimits::RANGE.bytes)).await;
        // It also limits the rows that cannot be deferred.
        held.allowance = allowance;
        match request {
            Request::Txn(txn) => self.txn_deferred(&call.who, txn, held).await,
            Request::DeleteRange(it) => self.delete_range_deferred(&call.who, it, held).await,
            _ => Err(status),
        }
    }

    /// Encodes a reply that has all of its rows.
    #[inline]
    pub(crate) fn whole_response(&self, reply: Reply, held: Reservation) -> Response {
        let Reply { revision, body } = reply;
        // The engine may have left an incomplete header, which would be encoded as a second one.
        let header = None;
        let message = match body {
            ReplyBody::Range(rows) => range_response(Some(self.queue.header(revision.0)), rows),
            ReplyBody::Put(put) => {
                self.queue.encode_with_header(revision, &pb::PutResponse { header, ..put })
            }
            ReplyBody::DeleteRange(it) => {
                self.queue.encode_with_header(revision, &pb::DeleteRangeResponse { header, ..it })
            }
            ReplyBody::Txn(txn) => {
                self.queue.encode_with_header(revision, &pb::TxnResponse { header, ..txn })
            }
            other => unreachable!("{other:?} is not a response of the KV service"),
        };
        Response::whole(message, held)
    }

    async fn large_response(
        &self,
        call: &Call,
        revision: Revision,
        range: LargeRange,
    ) -> Result<Response, Status> {
        let header = Some(self.queue.header(revision.0));
        // Slices need no quorum.
        let held = call.memory.reserve_for(true, Rows::reservation_bytes(&range.request)).await;
        respond_with_rows(self, header, Rows::new(&self.queue, range, held)).await
    }

    /// Pins a range that was read at the `current` revision, so that its rows can be dropped and read
    /// again in parts. Returns `None` if they are sorted or compacted.
    fn read_again(
        &self,
        request: pb::RangeRequest,
        current: Revision,
        reply: &RangeReply,
    ) -> Option<LargeRange> {
        if needs_sorting(&request) {
            return None;
        }
        let revision = if request.revision > 0 { Revision(request.revision) } else { current };
        let pin = self.settings.pins.pin(revision)?;
        Some(LargeRange {
            request: Arc::new(request),
            pin,
            count: Some(reply.count),
            row_bytes: None,
        })
    }

    /// [`Api::start_kv`] and [`Api::finish_kv`], for a call that has a task anyway.
    pub(crate) async fn serve_kv(&self, call: &Call, message: &Bytes) -> Result<Response, Status> {
        self.attempt_kv(call, message, None).await
    }

    async fn attempt_kv(
        &self,
        call: &Call,
        message: &Bytes,
        retry: Option<Allowance>,
    ) -> Result<Response, Status> {
        let mut decoded = None;
        match self.start_kv(call, message, retry, &mut decoded).await? {
            Step::Submitted(request) => {
                let allowance = request.allowance();
                self.finish_kv(call, message, allowance, request.reply().await).await
            }
            Step::Done(response) => Ok(response),
        }
    }

    pub(crate) async fn compact(
        &self,
        call: &Call,
        request: pb::CompactionRequest,
    ) -> Result<pb::CompactionResponse, Status> {
        let compact = Request::Compact { revision: request.revision, physical: request.physical };
        let revision = self.call_as_root(call, compact).await?.revision;
        Ok(pb::CompactionResponse { header: Some(self.queue.header(revision.0)) })
    }

    /// Streams a range in chunks that merge into the response of `Range`. The last chunk
    /// carries the header, `more` and `count`.
    pub(crate) async fn range_stream(
        &self,
        caller: &Caller,
        range: pb::RangeRequest,
        responses: &Responses,
    ) -> Result<(), Status> {
        validate::range_stream(&range)?;
        let memory = &caller.memory;
        let held = memory.reserve_for(range.serializable, ReadLimits::of(&range).bytes).await;
        let who = self.identify(caller);
        let permit = self.permit_latest(&who, |auth, by| auth.check_range(by, &range)).await?;
        let request = range.clone();
        let (reply, mut held) = self.queue.call_with_reservation(permit, range, held).await?;
        let header = Some(self.queue.header(reply.revision.0));
        let window = responses.window();
        let range = match reply.body {
            RangeResult::Large(range) => range,
            RangeResult::Whole(rows)
                if rows.kvs.len() > memory.chunk_bytes(window.bytes())
                    && let Some(range) = self.read_again(request, reply.revision, &rows) =>
            {
                range
            }
            RangeResult::Whole(reply) => {
                let response = stream_response(range_response(header, reply), 0);
                held.start_sending_chunk(response.len());
                responses.push(response);
                responses.drained().await;
                return Ok(());
            }
        };
        let mut rows = Rows::new(&self.queue, range, held);
        let RangeSummary { count, more, .. } = rows.measure(false).await?;
        window.allow_partial_rows();
        rows.read_on_demand(&window);
        // How much of the current message has been sent.
        let mut offset = 0;
        while responses.ready().await
            && let Some(mut bytes) = rows.next().await?
        {
            let rest_bytes = rows.unfinished().len();
            if offset == 0 {
                bytes = stream_response(bytes, rest_bytes);
            }
            let end = offset + bytes.len() as u32;
            let is_last = rest_bytes == 0;
            if offset == 0 && is_last {
                responses.push(bytes);
            } else {
                let part = MessagePart { message_bytes: end + rest_bytes as u32, offset, is_last };
                responses.push_run(MessageRun::of_part(bytes, part));
            }
            offset = if is_last { 0 } else { end };
            responses.drained().await;
        }
        let last = RangeReply { kvs: BytesMut::new(), more, count };
        responses.push(stream_response(range_response(header, last), 0));
        Ok(())
    }

    /// Reads an already validated range that is small enough to buffer.
    pub(crate) async fn call_range(
        &self,
        permit: Permit,
        range: pb::RangeRequest,
    ) -> Result<(Revision, RangeReply), Status> {
        let response = self.queue.call(permit, range).await?;
        let reply = match response.body {
            RangeResult::Whole(reply) => reply,
            RangeResult::Large(range) => {
                let mut rows = Rows::new(&self.queue, range, Reservation::default());
                let RangeSummary { count, more, .. } = rows.measure(false).await?;
                let mut kvs = BytesMut::new();
                while let Some(chunk) = rows.next().await? {
                    kvs.extend_from_slice(&chunk);
                }
                RangeReply { kvs, more, count }
            }
        };
        Ok((response.revision, reply))
    }

    /// Runs an already validated transaction. Returns the memory reservation with the response.
    pub(crate) async fn txn(
        &self,
        who: &Credential,
        txn: pb::TxnRequest,
        held: Reservation,
    ) -> Result<(pb::TxnResponse, Reservation), Status> {
        let txn = Request::Txn(txn);
        let permit = self.permit_write(who, &txn).await?;
        self.call_txn(who, permit, txn, held).await
    }

    pub(crate) async fn call_txn(
        &self,
        who: &Credential,
        permit: Permit,
        txn: Request,
        held: Reservation,
    ) -> Result<(pb::TxnResponse, Reservation), Status> {
        let replied = if self.limit_of(who, Kind::WriteBytes).is_some() {
            Box::pin(self.call_limited(who, permit, txn, held, false)).await?
        } else {
            self.queue.call_with_reservation(permit, txn, held).await
        };
        let (reply, held) = match replied {
            Ok(replied) => replied,
            Err(error) => return Err(self.write_error(error).await),
        };
        let Reply { revision, body: mut response } = reply.typed::<pb::TxnResponse>();
        response.header = Some(self.queue.header(revision.0));
        Ok((response, held))
    }
}

#[inline]
pub(crate) fn decode_kv(method: Method, message: &Bytes) -> Result<Request, Status> {
    let message = message.clone();
    match method {
        Method::Range => decode(message).map(Request::Range),
        Method::Put => decode(message).map(Request::Put),
        Method::DeleteRange => decode(message).map(Request::DeleteRange),
        Method::Txn => decode(message).map(Request::Txn),
        other => Err(Status::unimplemented(other.name())),
    }
}

/// A `RangeStreamResponse` of `chunk`, or its start if `rest_bytes` follow.
fn stream_response(chunk: Bytes, rest_bytes: usize) -> Bytes {
    let len = chunk.len() + rest_bytes;
    let mut buffer = BytesMut::with_capacity(1 + encoded_len_varint(len as u64) + chunk.len());
    buffer.put_u8(RANGE_RESPONSE);
    encode_varint(len as u64, &mut buffer);
    buffer.extend_from_slice(&chunk);
    buffer.freeze()
}

#[cfg(test)]
mod tests;
