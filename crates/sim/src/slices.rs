//! Generates and checks slices: the requests that read a large range at a pinned revision.
//!
//! The clients' ranges are never that large, so the clients pin revisions and send slices by
//! themselves. A pin lasts across compactions, checkpoints, range moves and changes of role.

use std::sync::Arc;

use cored_engine::request::{Request, Slice, SliceOutput, SliceReply, SortBounds};
use cored_proto::etcdserverpb as pb;
use cored_proto::mvccpb::KeyValue;
use cored_store::txn;
use cored_store::types::{KeyRange, Revision};
use prost::Message as _;

use crate::Random;
use crate::states::{self, Rows, to_kv};
use crate::violation::{Violation, expect_equal};

/// A slice of `range` at revision `at`, whose keys are `rows`. The range must not be empty.
pub(super) fn request(
    random: &mut Random,
    range: pb::RangeRequest,
    at: Revision,
    rows: &Rows,
) -> Request {
    let output = if txn::is_sorted(&range) {
        let mut bound = || {
            let (key, row) = rows.iter().nth(random.index(2 * rows.len() + 1))?;
            Some(to_kv(key, row))
        };
        SliceOutput::Sorted(SortBounds { after: bound(), before: bound() })
    } else if random.coin() {
        SliceOutput::Length
    } else {
        SliceOutput::Encoded
    };
    Request::Slice(Box::new(Slice {
        keys: KeyRange::from_request(&range.key, &range.range_end),
        request: Arc::new(range),
        at,
        rows_max: [1, 2, usize::MAX][random.index(3)],
        bytes_max: [30, usize::MAX][random.index(2)],
        output,
        allows_large_rows: random.coin(),
    }))
}

/// Checks the reply against `rows`, the keys at the slice's revision. The shard decides where a
/// slice ends, but must make progress.
pub(super) fn check(slice: &Slice, reply: &SliceReply, rows: &Rows) -> Result<(), Violation> {
    let read = KeyRange { start: slice.keys.start.clone(), end: reply.next.clone() };
    if read.is_empty() || !slice.keys.covers(&read) || reply.has_large_row {
        return Err(Violation::new(format!("a slice has read {read:?}")));
    }
    let inside = rows.iter().filter(|(key, _)| read.contains(key));
    let mut kvs: Vec<KeyValue> = inside.map(|(key, row)| to_kv(key, row)).collect();
    expect_equal("keys of a slice", &reply.keys, &kvs.len())?;
    let request = &*slice.request;
    kvs.retain(|kv| states::passes_filters(request, kv));
    let compare = |a: &KeyValue, b: &KeyValue| states::compare(request, a, b);
    if let SliceOutput::Sorted(SortBounds { after: Some(after), .. }) = &slice.output {
        kvs.retain(|kv| compare(after, kv).is_lt());
    }
    expect_equal("rows of a slice", &reply.rows, &kvs.len())?;
    if let SliceOutput::Sorted(SortBounds { before, .. }) = &slice.output {
        expect_equal("length of a slice", &reply.bytes, &(encode(request, &kvs).len() as u64))?;
        kvs.retain(|kv| before.as_ref().is_none_or(|before| compare(kv, before).is_lt()));
        kvs.sort_by(compare);
        kvs.truncate(slice.rows_max);
        let mut found = reply.sorted.clone();
        found.sort_by(compare);
        return expect_equal("sorted slice", &encode(request, &found), &encode(request, &kvs));
    }
    let expected = encode(request, &kvs[..kvs.len().min(slice.rows_max)]);
    expect_equal("length of a slice", &reply.bytes, &(expected.len() as u64))?;
    if slice.output == SliceOutput::Encoded {
        expect_equal("slice", &&reply.kvs[..], &&encode(request, &kvs)[..])?;
    }
    Ok(())
}

/// The `kvs` fields of the response to `request`.
fn encode(request: &pb::RangeRequest, kvs: &[KeyValue]) -> Vec<u8> {
    let mut kvs = kvs.to_vec();
    if request.keys_only {
        kvs.iter_mut().for_each(|kv| kv.value.clear());
    }
    pb::RangeResponse { kvs, ..Default::default() }.encode_to_vec()
}
