//! Transactions that only read, if they have key ranges or are serializable. All compares and ranges are read at one
//! revision. That gives the same answer as an evaluation in one step, but it needs no latches, and long ranges are read
//! in slices. So even the longest answer needs little memory, and other clients are served in between. And a member
//! without a leader can answer serializable transactions.
//!
//! This file only fetches the rows. [`txn`] evaluates the compares and chooses the branch, as for all transactions.

use std::collections::VecDeque;
use std::rc::Rc;
use std::sync::Arc;

use bytes::{BufMut, Bytes, BytesMut};
use cored_proto::etcdserverpb as pb;
use futures_lite::stream;
use pb::request_op::Request as Op;
use prost::Message;
use prost::encoding::{WireType, encode_varint, encoded_len_varint};

use super::kv::range_response;
use super::long::{LongResponse, MESSAGE_BYTES_MAX, Measured, Response, Rows};
use super::memory::Held;
use super::request_queue::RequestQueue;
use super::status::Status;
use super::{Api, encode};
use crate::auth::Permit;
use crate::keys::Revision;
use crate::order::Pin;
use crate::request::{Error, LongRange, RangeReply, Reply, Request};
use crate::txn::{self, Refusal, Verdict, Verdicts, cost};

/// Short ranges are kept in memory until the answer is sent, up to this size together. The others are read twice, like
/// long ones.
const KEPT_BYTES_MAX: usize = 4 << 20;

/// Protobuf field keys: `TxnResponse.responses` and `ResponseOp.response_range`.
const RESPONSES: u8 = 3 << 3 | WireType::LengthDelimited as u8;
const RESPONSE_RANGE: u8 = 1 << 3 | WireType::LengthDelimited as u8;

/// Whether a transaction is evaluated here: it only reads, and is serializable or names a range of several keys.
/// Transactions with a negative revision are refused elsewhere.
pub(super) fn is_read_here(txn: &pb::TxnRequest) -> bool {
    let ops = || txn.success.iter().chain(&txn.failure);
    let ranges = || ops().filter_map(|op| as_range(op.request.as_ref()?));
    cost::only_reads(txn)
        && ranges().all(|range| range.revision >= 0)
        && (cost::is_serializable(txn)
            || ranges().any(|range| !range.range_end.is_empty())
            || txn.compare.iter().any(|compare| !compare.range_end.is_empty()))
}

fn as_range(op: &Op) -> Option<&pb::RangeRequest> {
    match op {
        Op::RequestRange(range) => Some(range),
        _ => None,
    }
}

/// The revision of a transaction, which stays readable.
struct At {
    revision: Revision,
    pin: Pin,
}

/// An encoded answer, in the order in which it is sent.
#[derive(Default)]
struct Parts {
    parts: VecDeque<Part>,
    len_bytes: u64,
    /// Bytes of rows in memory.
    kept_bytes: usize,
}

enum Part {
    Bytes(Bytes),
    /// The rows of a range, which are read again when they are sent.
    Rows(LongRange),
}

impl Api {
    /// Answers a transaction that only reads and was checked.
    ///
    /// # Errors
    /// Those of the engine; [`Status::RESPONSE_TOO_LARGE`].
    pub(super) async fn read_txn(
        &self,
        permit: Permit,
        txn: &pb::TxnRequest,
        mut held: Held,
    ) -> Result<Response, Status> {
        let serializable = cost::is_serializable(txn);
        let parts = loop {
            let current = if serializable { Request::Watermark } else { Request::ReadIndex };
            let revision = self.queue.ask(permit, current).await?.revision;
            if let Some(pin) = self.settings.pins.pin(revision)
                && let Some(parts) = self.read_at(&At { revision, pin }, txn, &mut held).await?
            {
                break parts;
            }
            // A compaction has overtaken the transaction.
        };
        let len_bytes = parts.len_bytes as usize;
        let mut sending =
            Sending { queue: Rc::clone(&self.queue), parts: parts.parts, rows: None, held };
        if len_bytes > KEPT_BYTES_MAX {
            let pieces = stream::try_unfold(sending, |mut sending| async move {
                Ok::<_, Status>(sending.next().await?.map(|piece| (piece, sending)))
            });
            let len_bytes = len_bytes as u32;
            return Ok(Response::Long(LongResponse { len_bytes, pieces: Box::pin(pieces) }));
        }
        let mut message = BytesMut::with_capacity(len_bytes);
        while let Some(piece) = sending.next().await? {
            message.extend_from_slice(&piece);
        }
        Ok(Response::whole(message.freeze(), sending.held))
    }

    /// Evaluates the transaction; `None` if its revision was compacted meanwhile.
    async fn read_at(
        &self,
        at: &At,
        txn: &pb::TxnRequest,
        held: &mut Held,
    ) -> Result<Option<Parts>, Status> {
        let mut verdicts = Verdicts::default();
        for compare in &txn.compare {
            let Some(verdict) = self.compare_at(at, compare, held).await? else { return Ok(None) };
            *verdicts.of(compare) = verdict;
            if !verdict.holds(compare) {
                break;
            }
        }
        let plan = verdicts.choose(txn);
        let succeeded = plan.succeeded();
        let header = Some(self.queue.header(at.revision.0));
        let mut parts = Parts::default();
        parts.bytes(encode(&pb::TxnResponse { header, succeeded, responses: Vec::new() }));
        for range in plan.operations(txn).into_iter().filter_map(as_range) {
            if range.revision > at.revision.0 {
                return Err(Error::from(Refusal::FutureRevision).into());
            }
            let Some(reply) = self.range_at(at, range).await? else { return Ok(None) };
            let pin = match range.revision {
                0 => Some(Arc::clone(&at.pin)),
                revision => self.settings.pins.pin(Revision(revision)),
            };
            let pin = pin.ok_or_else(|| Error::from(Refusal::Compacted))?;
            self.add_range(at, range, pin, reply, &mut parts, held).await?;
        }
        Ok(Some(parts))
    }

    /// Reads a range at the revision of the transaction, or at its own; `None` if the former was compacted.
    async fn range_at(&self, at: &At, range: &pb::RangeRequest) -> Result<Option<Reply>, Status> {
        let revision = if range.revision == 0 { at.revision.0 } else { range.revision };
        // The revision is confirmed already.
        let request = pb::RangeRequest { revision, serializable: true, ..range.clone() };
        match self.queue.ask(Permit::MEMBER, Request::Range(request)).await {
            Err(Error::Refused(Refusal::Compacted)) if range.revision == 0 => Ok(None),
            answer => Ok(Some(answer?.reply)),
        }
    }

    /// Reads the rows of a compare; `None` if the revision was compacted.
    async fn compare_at(
        &self,
        at: &At,
        compare: &pb::Compare,
        held: &mut Held,
    ) -> Result<Option<Verdict>, Status> {
        let (key, range_end) = (compare.key.clone(), compare.range_end.clone());
        let range = pb::RangeRequest { key, range_end, ..Default::default() };
        let mut verdict = Verdict::default();
        let mut add = |kvs: &[u8]| {
            let rows = pb::RangeResponse::decode(kvs).expect("encoded by a shard of this member");
            rows.kvs.iter().all(|kv| verdict.add(compare, &txn::version_of(kv)))
        };
        match self.range_at(at, &range).await? {
            None => return Ok(None),
            Some(Reply::Range(reply)) => _ = add(&reply.kvs),
            Some(Reply::LongRange(range)) => {
                let mut rows = Rows::with(&self.queue, range, std::mem::take(held));
                while rows.next().await?.is_some_and(|kvs| add(&kvs)) {}
                *held = rows.into_held();
            }
            Some(other) => unreachable!("{other:?} answers no range"),
        }
        Ok(Some(verdict))
    }

    async fn add_range(
        &self,
        at: &At,
        range: &pb::RangeRequest,
        pin: Pin,
        reply: Reply,
        parts: &mut Parts,
        held: &mut Held,
    ) -> Result<(), Status> {
        let (more, count, rows_bytes, rows) = match reply {
            Reply::Range(RangeReply { kvs, more, count }) => {
                let len_bytes = kvs.len();
                let rows = if parts.kept_bytes + len_bytes <= KEPT_BYTES_MAX {
                    parts.kept_bytes += len_bytes;
                    Part::Bytes(kvs.freeze())
                } else {
                    let request = Arc::new(range.clone());
                    Part::Rows(LongRange { request, pin, count: Some(count) })
                };
                (more, count, len_bytes as u64, rows)
            }
            Reply::LongRange(long) => {
                let mut rows = Rows::with(&self.queue, long.clone(), std::mem::take(held));
                let Measured { count, more, rows_bytes } = rows.measure(true).await?;
                *held = rows.into_held();
                (more, count, rows_bytes, Part::Rows(long))
            }
            other => unreachable!("{other:?} answers no range"),
        };
        // As in etcd, the headers of operations have only a revision.
        let header = Some(pb::ResponseHeader { revision: at.revision.0, ..Default::default() });
        let head = range_response(header, RangeReply { kvs: BytesMut::new(), more, count });
        parts.range(&head, rows_bytes, rows);
        if parts.len_bytes > MESSAGE_BYTES_MAX {
            return Err(Status::RESPONSE_TOO_LARGE);
        }
        Ok(())
    }
}

impl Parts {
    fn bytes(&mut self, bytes: Bytes) {
        self.len_bytes += bytes.len() as u64;
        self.parts.push_back(Part::Bytes(bytes));
    }

    /// Adds the answer to one range: `head` has all fields but the rows.
    fn range(&mut self, head: &Bytes, rows_bytes: u64, rows: Part) {
        let range_bytes = head.len() as u64 + rows_bytes;
        let op_bytes = 1 + encoded_len_varint(range_bytes) as u64 + range_bytes;
        let mut prefix = BytesMut::with_capacity(22 + head.len());
        prefix.put_u8(RESPONSES);
        encode_varint(op_bytes, &mut prefix);
        prefix.put_u8(RESPONSE_RANGE);
        encode_varint(range_bytes, &mut prefix);
        prefix.extend_from_slice(head);
        self.bytes(prefix.freeze());
        self.len_bytes += rows_bytes;
        self.parts.push_back(rows);
    }
}

/// An answer that is being sent.
struct Sending {
    queue: Rc<RequestQueue>,
    parts: VecDeque<Part>,
    /// The range whose rows are being sent. It has the reserved memory meanwhile.
    rows: Option<Rows>,
    held: Held,
}

impl Sending {
    /// Returns the next bytes of the answer; `None` at its end.
    async fn next(&mut self) -> Result<Option<Bytes>, Status> {
        loop {
            if let Some(rows) = &mut self.rows {
                if let Some(piece) = rows.next().await? {
                    return Ok(Some(piece));
                }
                self.held = self.rows.take().expect("just seen").into_held();
            }
            match self.parts.pop_front() {
                Some(Part::Bytes(bytes)) => {
                    self.held.taken();
                    return Ok(Some(bytes));
                }
                Some(Part::Rows(range)) => {
                    let held = std::mem::take(&mut self.held);
                    self.rows = Some(Rows::with(&self.queue, range, held));
                }
                None => return Ok(None),
            }
        }
    }
}
