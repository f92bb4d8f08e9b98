//! The KV service. Put, Range and Txn are the hot path, so they do the minimum: decode, validate, call
//! the engine, and encode the response into an exactly sized buffer. The engine returns a range's
//! rows already encoded.

use bytes::{BufMut, Bytes, BytesMut};
use cored_engine::request::{RangeReply, RangeResult, ReadLimits, Reply, Request};
use cored_proto::etcdserverpb as pb;
use cored_store::auth::Permit;
use cored_store::tenants::Kind;
use cored_store::txn::cost;
use cored_store::types::Revision;
use prost::Message;
use prost::encoding::{WireType, encode_varint, encoded_len_varint};

use crate::admission::Call;
use crate::auth::authorize::Credential;
use crate::ranges::large::{RangeSummary, Response, Rows};
use crate::ranges::read_txn::is_pinned_read;
use crate::shares::response_memory::Reservation;
use crate::status::Status;
use crate::stream::Responses;
use crate::{Api, Caller, decode, encode, validate};

/// If a range's encoded rows total at least this many bytes, the response header is appended to
/// them instead of prepended. That avoids copying the rows, which would dominate the cost of a
/// large response. Protobuf allows any field order.
const APPEND_BYTES: usize = 16 << 10;

/// The memory of a decoded operation of a transaction, without its key and value.
const OPERATION_BYTES: usize = size_of::<pb::RequestOp>();

/// A transaction with more operations is authorized before it is analyzed. A smaller one is validated
/// first, so that its error is the same as etcd's.
const ANALYZED_UNCHECKED_MAX: usize = 512;

/// Protobuf field keys: field number and wire type in one byte.
const HEADER: u8 = 1 << 3 | WireType::LengthDelimited as u8;
const MORE: u8 = 3 << 3 | WireType::Varint as u8;
const COUNT: u8 = 4 << 3 | WireType::Varint as u8;
const RANGE_RESPONSE: u8 = 1 << 3 | WireType::LengthDelimited as u8;

impl Api {
    pub(crate) async fn put(&self, call: &Call, request: Bytes) -> Result<Response, Status> {
        let (who, memory, len_bytes) = (&call.who, &call.memory, request.len());
        let put: pb::PutRequest = decode(request)?;
        if !self.has_space_for_keys(cost::put(&put)) {
            // Boxed to keep the put future small.
            return Err(Box::pin(self.out_of_space(who, Request::Put(put), len_bytes)).await);
        }
        validate::put(&put)?;
        // An invalid token takes precedence over an oversized request.
        who.principal()?;
        validate::size(len_bytes, self.settings.max_request_bytes)?;
        let bytes = cost::put_response(&put)
            + cost::write_reservation(len_bytes)
            + cost::kept_reservation(put.ignore_value.into());
        let held = memory.reserve(bytes).await;
        let put = Request::Put(put);
        let permit = self.permit_write(who, &put).await?;
        let (reply, held) = self.call_write(who, permit, put, held).await?;
        let Reply { revision, body: mut response } = reply.typed::<pb::PutResponse>();
        response.header = Some(self.queue.header(revision.0));
        Ok(Response::whole(encode(&response), held))
    }

    pub(crate) async fn range(&self, call: &Call, request: Bytes) -> Result<Response, Status> {
        let (who, memory) = (&call.who, &call.memory);
        let range: pb::RangeRequest = decode(request)?;
        validate::range(&range)?;
        let held = memory.reserve(ReadLimits::of(&range).bytes).await;
        let permit = self.permit_latest(who, |auth, by| auth.check_range(by, &range)).await?;
        let (reply, held) = self.queue.call_with_reservation(permit, range, held).await?;
        let header = Some(self.queue.header(reply.revision.0));
        match reply.body {
            RangeResult::Whole(reply) => Ok(Response::whole(range_response(header, reply), held)),
            RangeResult::Large(range) => {
                drop(held);
                let head = move |reply| range_response(header, reply);
                Box::pin(async { Rows::new(&self.queue, range, memory).await?.respond(head).await })
                    .await
            }
        }
    }

    pub(crate) async fn serve_txn(&self, call: &Call, request: Bytes) -> Result<Response, Status> {
        let (who, memory, len_bytes) = (&call.who, &call.memory, request.len());
        let operations = validate::encoded_txn(&request, self.settings.max_txn_ops)?;
        let _decoded = memory.hold_request(operations * OPERATION_BYTES)?;
        let txn: pb::TxnRequest = decode(request.clone())?;
        if !self.has_space_for_keys(cost::txn(&txn)) {
            return Err(Box::pin(self.out_of_space(who, Request::Txn(txn), len_bytes)).await);
        }
        if operations > ANALYZED_UNCHECKED_MAX {
            Box::pin(self.permit_latest(who, |auth, by| auth.check_txn(by, &txn))).await?;
        }
        validate::txn(&txn, self.settings.max_txn_ops)?;
        // An invalid token takes precedence over an oversized request.
        who.principal()?;
        if !cost::is_read_only(&txn) {
            validate::size(len_bytes, self.settings.max_request_bytes)?;
        }
        let bytes = cost::txn_response(&txn);
        if is_pinned_read(&txn) {
            let held = memory.reserve(bytes.max(ReadLimits::RANGE.bytes)).await;
            let permit = self.permit_latest(who, |auth, by| auth.check_txn(by, &txn)).await?;
            return Box::pin(self.read_txn(permit, &txn, held)).await;
        }
        let bytes = bytes
            + cost::write_reservation(len_bytes)
            + cost::kept_reservation(cost::kept_puts(&txn).len());
        match self.txn(who, txn, memory.reserve(bytes).await).await {
            Ok((response, held)) => Ok(Response::whole(encode(&response), held)),
            Err(status) if status == Status::RESPONSE_TOO_LARGE => {
                let held = memory.reserve(bytes.max(ReadLimits::RANGE.bytes)).await;
                Box::pin(self.txn_deferred(who, decode(request)?, held)).await.map_err(after_write)
            }
            Err(status) => Err(status),
        }
    }

    pub(crate) async fn serve_delete(
        &self,
        call: &Call,
        request: Bytes,
    ) -> Result<Response, Status> {
        let (who, memory, len_bytes) = (&call.who, &call.memory, request.len());
        let delete: pb::DeleteRangeRequest = decode(request.clone())?;
        validate::delete_range(&delete)?;
        // An invalid token takes precedence over an oversized request.
        who.principal()?;
        validate::size(len_bytes, self.settings.max_request_bytes)?;
        let bytes = cost::delete_response(&delete) + cost::write_reservation(len_bytes);
        match self.delete_range(who, delete, memory.reserve(bytes).await).await {
            Ok((response, held)) => Ok(Response::whole(encode(&response), held)),
            Err(status) if status == Status::RESPONSE_TOO_LARGE => {
                let held = memory.reserve(bytes.max(ReadLimits::RANGE.bytes)).await;
                Box::pin(self.delete_range_deferred(who, decode(request)?, held))
                    .await
                    .map_err(after_write)
            }
            Err(status) => Err(status),
        }
    }

    pub(crate) async fn compact(
        &self,
        _: &Call,
        request: pb::CompactionRequest,
    ) -> Result<pb::CompactionResponse, Status> {
        let compact = Request::Compact { revision: request.revision, physical: request.physical };
        Ok(pb::CompactionResponse {
            header: Some(self.call_for_header(Permit::MEMBER, compact).await?),
        })
    }

    /// Streams a range in chunks that merge into the response of [`Api::range`]. The last chunk
    /// carries the header, `more` and `count`.
    pub(crate) async fn range_stream(
        &self,
        caller: &Caller,
        range: pb::RangeRequest,
        responses: &Responses,
    ) -> Result<(), Status> {
        validate::range_stream(&range)?;
        let memory = &caller.memory;
        let held = memory.reserve(ReadLimits::of(&range).bytes).await;
        let who = self.identify(caller);
        let permit = self.permit_latest(&who, |auth, by| auth.check_range(by, &range)).await?;
        let (reply, held) = self.queue.call_with_reservation(permit, range, held).await?;
        let header = Some(self.queue.header(reply.revision.0));
        let (last, held) = match reply.body {
            RangeResult::Whole(reply) => {
                let held = held.start_sending(reply.kvs.len());
                (reply, held)
            }
            RangeResult::Large(range) => {
                drop(held);
                let mut rows = Rows::new(&self.queue, range, memory).await?;
                let RangeSummary { count, more, .. } = rows.measure(false).await?;
                while let Some(kvs) = rows.next().await? {
                    responses.push(stream_response(kvs));
                    if !responses.ready().await {
                        return Ok(());
                    }
                }
                (RangeReply { kvs: BytesMut::new(), more, count }, rows.into_held())
            }
        };
        responses.push(stream_response(range_response(header, last)));
        // Keep the memory reserved until the client has received most of the response.
        responses.drained().await;
        drop(held);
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
                let mut rows = Rows::with(&self.queue, range, Reservation::default());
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

    /// Runs an already validated delete. Returns the memory reservation with the response.
    pub(crate) async fn delete_range(
        &self,
        who: &Credential,
        delete: pb::DeleteRangeRequest,
        held: Reservation,
    ) -> Result<(pb::DeleteRangeResponse, Reservation), Status> {
        let delete = Request::DeleteRange(delete);
        let permit = self.permit_write(who, &delete).await?;
        self.call_delete(permit, delete, held).await
    }

    pub(crate) async fn call_delete(
        &self,
        permit: Permit,
        delete: Request,
        held: Reservation,
    ) -> Result<(pb::DeleteRangeResponse, Reservation), Status> {
        let (reply, held) = self.queue.call_with_reservation(permit, delete, held).await?;
        let Reply { revision, body: mut response } = reply.typed::<pb::DeleteRangeResponse>();
        response.header = Some(self.queue.header(revision.0));
        Ok((response, held))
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

    async fn call_write(
        &self,
        who: &Credential,
        permit: Permit,
        write: Request,
        held: Reservation,
    ) -> Result<(Reply, Reservation), Status> {
        let replied = match self.limit_of(who, Kind::WriteBytes).is_some() {
            true => Box::pin(self.call_limited(who, permit, write, held)).await?,
            false => self.queue.call_with_reservation(permit, write, held).await,
        };
        match replied {
            Ok(replied) => Ok(replied),
            Err(error) => Err(self.write_error(error).await),
        }
    }

    pub(crate) async fn call_txn(
        &self,
        who: &Credential,
        permit: Permit,
        txn: Request,
        held: Reservation,
    ) -> Result<(pb::TxnResponse, Reservation), Status> {
        let (reply, held) = self.call_write(who, permit, txn, held).await?;
        let Reply { revision, body: mut response } = reply.typed::<pb::TxnResponse>();
        response.header = Some(self.queue.header(revision.0));
        Ok((response, held))
    }
}

/// Deferred rows are read after their write, so a corrupt one must not suggest that nothing changed.
fn after_write(status: Status) -> Status {
    if status == Status::CORRUPT { Status::TIMEOUT } else { status }
}

pub(crate) fn range_response(header: Option<pb::ResponseHeader>, reply: RangeReply) -> Bytes {
    let header_len = header.map_or(0, |header| {
        let len = header.encoded_len();
        1 + encoded_len_varint(len as u64) + len
    });
    let more_len = if reply.more { 2 } else { 0 };
    let count = reply.count as u64;
    let count_len = if count == 0 { 0 } else { 1 + encoded_len_varint(count) };
    let overhead = header_len + more_len + count_len;
    let mut buffer = if reply.kvs.len() >= APPEND_BYTES {
        let mut buffer = reply.kvs;
        buffer.reserve(overhead);
        put_header(&mut buffer, header);
        buffer
    } else {
        let mut buffer = BytesMut::with_capacity(overhead + reply.kvs.len());
        put_header(&mut buffer, header);
        buffer.extend_from_slice(&reply.kvs);
        buffer
    };
    if reply.more {
        buffer.extend_from_slice(&[MORE, 1]);
    }
    if count != 0 {
        buffer.put_u8(COUNT);
        encode_varint(count, &mut buffer);
    }
    buffer.freeze()
}

fn put_header(buffer: &mut BytesMut, header: Option<pb::ResponseHeader>) {
    if let Some(header) = header {
        buffer.put_u8(HEADER);
        header.encode_length_delimited(buffer).expect("a BytesMut grows");
    }
}

fn stream_response(chunk: Bytes) -> Bytes {
    let len = chunk.len();
    let mut buffer = BytesMut::with_capacity(1 + encoded_len_varint(len as u64) + len);
    buffer.put_u8(RANGE_RESPONSE);
    encode_varint(len as u64, &mut buffer);
    buffer.extend_from_slice(&chunk);
    buffer.freeze()
}

#[cfg(test)]
mod tests;
