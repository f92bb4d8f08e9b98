//! Read-only transactions that contain key ranges or are serializable. All compares and ranges are
//! read at one pinned revision. This is equivalent to evaluating them in one step, but needs no
//! latches, and large ranges are read in slices. Even the largest response thus needs little memory
//! and does not block other clients. It also lets a member serve serializable transactions without
//! a leader.
//!
//! This file only fetches rows. As for all transactions, [`txn`] evaluates the compares and picks
//! the branch.

use std::rc::Rc;
use std::sync::Arc;

use cored_engine::order::Pin;
use cored_engine::request::{Error, LargeRange, RangeReply, RangeResult, Request};
use cored_proto::etcdserverpb as pb;
use cored_store::auth::Permit;
use cored_store::txn::{self, TxnError, Verdict, Verdicts, cost};
use cored_store::types::Revision;
use cored_store::work::Meter;
use pb::request_op::Request as Op;
use prost::Message;

use crate::ranges::large::{Response, Rows, range_response};
use crate::ranges::lazy_response::{LazyMessage, RESPONSE_RANGE, read_meter};
use crate::shares::memory::Reservation;
use crate::status::Status;
use crate::{Api, encode};

/// Whether this module handles the transaction: it is read-only, and is either serializable or
/// contains a multi-key range. Negative revisions are rejected elsewhere.
pub(crate) fn is_pinned_read(txn: &pb::TxnRequest) -> bool {
    let ops = || txn.success.iter().chain(&txn.failure);
    let ranges = || ops().filter_map(|op| as_range(op.request.as_ref()?));
    cost::is_read_only(txn)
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

/// The pinned revision at which a transaction reads.
struct PinnedRevision {
    revision: Revision,
    pin: Pin,
    permit: Permit,
    /// Limits what all compares and ranges read together.
    meter: Rc<Meter>,
}

impl Api {
    /// Serves an already validated read-only transaction.
    pub(crate) async fn read_txn(
        &self,
        permit: Permit,
        txn: &pb::TxnRequest,
        mut held: Reservation,
    ) -> Result<Response, Status> {
        let serializable = cost::is_serializable(txn);
        let parts = loop {
            let current = if serializable { Request::Watermark } else { Request::ReadIndex };
            let revision = self.queue.call(permit, current).await?.revision;
            if let Some(pin) = self.settings.pins.pin(revision)
                && let Some(parts) = self
                    .read_at(
                        &PinnedRevision { revision, pin, permit, meter: read_meter() },
                        txn,
                        &mut held,
                    )
                    .await?
            {
                break parts;
            }
            // The revision was compacted in the meantime. Retry.
        };
        parts.respond(self, held).await
    }

    /// Evaluates the transaction. Returns `None` if its revision was compacted in the meantime.
    async fn read_at(
        &self,
        at: &PinnedRevision,
        txn: &pb::TxnRequest,
        held: &mut Reservation,
    ) -> Result<Option<LazyMessage>, Status> {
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
        let mut parts =
            LazyMessage::of(encode(&pb::TxnResponse { header, succeeded, responses: Vec::new() }));
        for range in plan.operations(txn).into_iter().filter_map(as_range) {
            if range.revision > at.revision.0 {
                return Err(Error::from(TxnError::FutureRevision).into());
            }
            let Some(body) = self.range_at(at, range, held).await? else { return Ok(None) };
            let pin = match range.revision {
                0 => Some(Arc::clone(&at.pin)),
                revision => self.settings.pins.pin(Revision(revision)),
            };
            let pin = pin.ok_or_else(|| Error::from(TxnError::Compacted))?;
            // As in etcd, an operation's header contains only the revision.
            let header = Some(pb::ResponseHeader { revision: at.revision.0, ..Default::default() });
            let response = match body {
                RangeResult::Whole(body) if parts.can_keep(body.kvs.len()) => {
                    LazyMessage::of(range_response(header, body))
                }
                RangeResult::Whole(RangeReply { count, .. }) => {
                    let rows = LargeRange {
                        request: Arc::new(range.clone()),
                        pin,
                        count: Some(count),
                        row_bytes: None,
                    };
                    LazyMessage::range(&self.queue, header, rows, Some(&at.meter), held).await?
                }
                RangeResult::Large(rows) => {
                    LazyMessage::range(&self.queue, header, rows, Some(&at.meter), held).await?
                }
            };
            parts.add_operation(RESPONSE_RANGE, response);
        }
        Ok(Some(parts))
    }

    /// Reads a range at its own revision, or else at the transaction's. Returns `None` if the
    /// latter was compacted.
    async fn range_at(
        &self,
        at: &PinnedRevision,
        range: &pb::RangeRequest,
        held: &Reservation,
    ) -> Result<Option<RangeResult>, Status> {
        let revision = if range.revision == 0 { at.revision.0 } else { range.revision };
        // A local read suffices: `read_txn` already did any read-index check for this revision.
        let request = pb::RangeRequest { revision, serializable: true, ..range.clone() };
        let ticket = held.enter(|| cost::scan_work(&range.range_end)).await;
        match self.queue.call_with_ticket(at.permit, Request::Range(request), ticket).await {
            Err(Error::Rejected(TxnError::Compacted)) if range.revision == 0 => Ok(None),
            reply => Ok(Some(reply?.typed::<RangeResult>().body)),
        }
    }

    /// Evaluates a compare over its rows. Returns `None` if the revision was compacted.
    async fn compare_at(
        &self,
        at: &PinnedRevision,
        compare: &pb::Compare,
        held: &mut Reservation,
    ) -> Result<Option<Verdict>, Status> {
        let range = pb::RangeRequest {
            key: compare.key.clone(),
            range_end: compare.range_end.clone(),
            keys_only: !txn::reads_value(compare),
            ..Default::default()
        };
        let mut verdict = Verdict::default();
        let mut add = |kvs: &[u8]| {
            let rows = pb::RangeResponse::decode(kvs).expect("encoded by a shard of this member");
            at.meter.bytes(kvs.len())
                && rows.kvs.iter().all(|kv| verdict.add(compare, &txn::version_of(kv)))
        };
        match self.range_at(at, &range, held).await? {
            None => return Ok(None),
            Some(RangeResult::Whole(reply)) => _ = add(&reply.kvs),
            Some(RangeResult::Large(range)) => {
                let mut rows = Rows::new(&self.queue, range, std::mem::take(held));
                while rows.next().await?.is_some_and(|kvs| add(&kvs)) {}
                *held = rows.into_held();
            }
        }
        if at.meter.is_exhausted() {
            return Err(Error::from(TxnError::TooMuchWork).into());
        }
        Ok(Some(verdict))
    }
}
