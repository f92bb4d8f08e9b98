//! Remembers which revisions of the source this member's proxied writes have created recently.
//!
//! A revision that no member of the standby remembers comes from a client that still uses the source
//! directly, and that a takeover would cut off. `coredctl follow` makes that comparison.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use cored_proto::coredpb::{ProxiedWrites, proxied_writes::Block};
use cored_proto::etcdserverpb::response_op::Response;
use cored_proto::v3lockpb::LockRequest;
use cored_proto::{Method, etcdserverpb as pb};
use cored_store::standby::{WRITES_WINDOW_MS, lock_hash};
use parking_lot::Mutex;
use prost::Message as _;

const WINDOW: Duration = Duration::from_millis(WRITES_WINDOW_MS);

/// Four million revisions. Only a window that does not move has so many, because the source rejects
/// this member's own reads.
const BLOCKS_MAX: usize = 1 << 16;

#[derive(Clone, Debug, Default)]
pub(super) struct RecentWrites(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    /// The source's revision at some times, in order. The window begins with the first.
    marks: VecDeque<(Duration, i64)>,
    /// A bit for each revision, in blocks of 64.
    blocks: BTreeMap<i64, u64>,
    /// The writes that have no response yet, counted by the last mark's revision at their start.
    pending: BTreeMap<i64, usize>,
    /// When each lock or election was last requested, by the [hash](lock_hash) of its name. Their
    /// responses lack the revision of their key.
    locks: BTreeMap<u32, Duration>,
}

/// A write at the source, until it is dropped.
pub(super) struct PendingWrite<'a> {
    writes: &'a RecentWrites,
    method: Method,
    after: i64,
}

impl RecentWrites {
    /// Notes that the source had `revision` at the time `at`, and forgets what precedes the window.
    pub(super) fn mark(&self, at: Duration, revision: i64) {
        let mut state = self.0.lock();
        if state.marks.back().is_none_or(|(last, _)| at > *last) {
            state.marks.push_back((at, revision));
        }
        while state.marks.get(1).is_some_and(|(second, _)| *second + WINDOW <= at) {
            state.marks.pop_front();
        }
        let (began, after) = state.marks[0];
        // The key is written a little after the request.
        state.locks.retain(|_, at| *at + WINDOW >= began);
        state.blocks = state.blocks.split_off(&(after & !63));
    }

    /// Call before a unary call is sent. Returns `None` unless its response tells what it has written.
    pub(super) fn begin(&self, method: Method, request: &Bytes) -> Option<PendingWrite<'_>> {
        let mut state = self.0.lock();
        let (now, after) = state.marks.back().copied()?;
        if matches!(method, Method::Lock | Method::Campaign) {
            // `CampaignRequest` begins with the same fields.
            let name = LockRequest::decode(request.clone()).ok()?.name;
            state.locks.insert(lock_hash(&name), now);
        }
        if !matches!(method, Method::Put | Method::DeleteRange | Method::Txn | Method::Proclaim) {
            return None;
        }
        *state.pending.entry(after).or_default() += 1;
        Some(PendingWrite { writes: self, method, after })
    }

    pub(super) fn report(&self) -> ProxiedWrites {
        let state = self.0.lock();
        let Some(((began, after), (now, _))) = state.marks.front().zip(state.marks.back()) else {
            return ProxiedWrites::default();
        };
        ProxiedWrites {
            after: *after,
            until: state.pending.keys().next().copied(),
            window_ms: (*now - *began).as_millis() as u64,
            blocks: state.blocks.iter().map(|(&first, &bits)| Block { first, bits }).collect(),
            locks: state.locks.keys().copied().collect(),
        }
    }
}

impl PendingWrite<'_> {
    pub(super) fn finish(self, response: &Bytes) {
        // A call that has changed nothing responds with the revision of some other write.
        let response = response.clone();
        let written = match self.method {
            Method::DeleteRange => {
                pb::DeleteRangeResponse::decode(response).map(|it| (it.deleted > 0, it.header))
            }
            Method::Txn => {
                pb::TxnResponse::decode(response).map(|it| (has_written(&it), it.header))
            }
            // `ProclaimResponse` also has just a header.
            _ => pb::PutResponse::decode(response).map(|it| (true, it.header)),
        };
        if let Ok((true, Some(pb::ResponseHeader { revision, .. }))) = written {
            let blocks = &mut self.writes.0.lock().blocks;
            *blocks.entry(revision & !63).or_default() |= 1 << (revision & 63);
            if blocks.len() > BLOCKS_MAX {
                blocks.pop_first();
            }
        }
    }
}

impl Drop for PendingWrite<'_> {
    fn drop(&mut self) {
        let mut state = self.writes.0.lock();
        let count = state.pending.get_mut(&self.after).expect("it was counted");
        *count -= 1;
        if *count == 0 {
            state.pending.remove(&self.after);
        }
    }
}

fn has_written(txn: &pb::TxnResponse) -> bool {
    txn.responses.iter().flat_map(|op| &op.response).any(|response| match response {
        Response::ResponseRange(_) => false,
        Response::ResponsePut(_) => true,
        Response::ResponseDeleteRange(delete) => delete.deleted > 0,
        Response::ResponseTxn(nested) => has_written(nested),
    })
}
