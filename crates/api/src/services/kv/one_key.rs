//! The memory for the read of one key, whose size is not known until its shard has looked it up.
//!
//! Most rows are small, so such a read reserves nothing. The engine then returns only a row that
//! fits in what is counted with every stream. For a larger one, it pins the revision and returns the
//! row's size:
//!
//! ```text
//! step                                  needs a quorum    holds
//! the shard finds a row of 60 KiB       yes               a pin
//! the call waits for 60 KiB of memory   no                the pin
//! it reads the row as one slice         no                the pin, and 60 KiB
//! ```
//!
//! So a client can have as many reads in flight as it has streams, and one that receives nothing
//! still holds no more than its share.

use bytes::Bytes;
use cored_engine::request::{Error, LargeRange, RangeReply, ReadLimits};
use cored_proto::etcdserverpb as pb;
use cored_store::txn::{Allowance, TxnError};
use cored_store::types::{KeyRange, Revision};

use crate::Api;
use crate::call::Call;
use crate::ranges::large::{Response, range_response};
use crate::request_queue::IN_FLIGHT_MAX;
use crate::shares::memory::{Reservation, UNCHARGED_BYTES};
use crate::status::Status;

/// More than a response adds to its only row: the header, the count, and the framing of gzip.
const ENVELOPE_BYTES: usize = 128;

const _: () = assert!(ReadLimits::SMALL_KEY.bytes + ENVELOPE_BYTES <= UNCHARGED_BYTES);

impl Api {
    /// Returns an empty reservation if `range` may start without memory.
    ///
    /// Such reads get only half of a core's requests in flight. Further ones reserve memory, and so
    /// wait for their share. Otherwise one client could get the calls of all others rejected.
    #[inline]
    pub(super) fn admit_unreserved(
        &self,
        call: &Call,
        range: &pb::RangeRequest,
    ) -> Option<Reservation> {
        if !range.range_end.is_empty() || self.queue.in_flight() >= IN_FLIGHT_MAX / 2 {
            return None;
        }
        call.memory.admit_unreserved(range.serializable)
    }

    /// Reads the only row of `range`, once there is memory for its `row_bytes`.
    pub(super) async fn row_response(
        &self,
        call: &Call,
        message: &Bytes,
        revision: Revision,
        range: LargeRange,
        row_bytes: usize,
    ) -> Result<Response, Status> {
        call.memory.expect_large_rows();
        let header = Some(self.queue.header(revision.0));
        // Slices need no quorum.
        let held = call.memory.reserve_for(true, row_bytes + ENVELOPE_BYTES).await;
        let slice = range.slice(KeyRange::from_request(&range.request.key, &[]));
        let sliced = self.queue.slice(Box::new(slice), &held, 1).await;
        drop(range);
        match sliced {
            Ok(sliced) => {
                let rows = RangeReply { kvs: sliced.body.kvs, more: false, count: 1 };
                Ok(Response::whole(range_response(header, rows), held))
            }
            // The pin was revoked. Nothing has been sent, so the read can start again with memory.
            Err(Error::Rejected(TxnError::Compacted)) => {
                drop(held);
                Box::pin(self.attempt_kv(call, message, Some(Allowance::NONE))).await
            }
            Err(error) => Err(error.into()),
        }
    }
}

/// The size of the only row of `range`, if that is sent whole. Larger rows are sent in parts, and so
/// are those that the connection has no memory for.
pub(super) fn whole_row_bytes(call: &Call, range: &LargeRange) -> Option<usize> {
    let bytes_max = ReadLimits::KEY.bytes.min(call.memory.chunk_bytes_max());
    range.row_bytes.filter(|bytes| *bytes <= bytes_max)
}
