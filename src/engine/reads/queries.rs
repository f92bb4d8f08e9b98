//! On every core: answers the questions of [`all_shards`](super::all_shards) to its shards.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;

use super::Message;
use crate::auth::Forbidden;
use crate::engine::reports::stats::CoreStats;
use crate::engine::{Core, Effects};
use crate::keys::{CoreId, LeaseId, Revision};
use crate::mvcc::{HashWalk, Position};

/// Number of versions that a shard adds to a digest in one step. Small in tests,
/// so that a digest of their small stores takes several steps.
const DIGEST_STEP: usize = if cfg!(any(test, feature = "sim")) { 8 } else { 64 };

/// A query to all shards.
#[derive(Clone, Debug)]
pub enum ShardsQuery {
    /// Which keys did a lease have at a revision?
    KeysOf(LeaseId, Revision),
    /// Do leases have any of these keys?
    Search(Arc<LeasedSearch>),
    /// Which records are next in the digest at revision `at`?
    Records {
        /// The revision of the digest.
        at: Revision,
        /// Which versions up to `compacted` are included; see `HashWalk::new`.
        kept_at: Revision,
        /// The revision of the last compaction.
        compacted: Revision,
    },
    /// No query: the digest is canceled, and the shards forget their progress.
    Forget,
    /// What are the sizes, the counters and the Raft positions?
    Stats,
}

/// A search for keys that are attached to leases.
#[derive(Debug)]
pub struct LeasedSearch {
    /// The leases; `None` for all.
    pub leases: Option<Vec<LeaseId>>,
    /// The keys.
    pub forbidden: Arc<Forbidden>,
}

/// The answer of all shards of a core to a [`ShardsQuery`].
#[derive(Debug)]
pub enum ShardsReply {
    /// The keys of a lease.
    Keys(Vec<Bytes>),
    /// Whether leases have any of the keys that were searched for.
    Found(bool),
    /// The next records of a digest, with their positions.
    Records {
        /// Position and bytes.
        records: Vec<((Revision, u32), Bytes)>,
        /// The records are complete before this position.
        next: Position,
        /// Whether any key has a value at the revision of the digest.
        live: bool,
    },
    /// A damaged block of the checkpoint had to be read.
    Corrupt,
    /// The core has applied a newer compaction than the query names.
    Compacted,
    /// Sizes, counters and Raft positions.
    Stats(CoreStats),
}

/// The digests to which the shards of this core contribute.
#[derive(Default)]
pub struct ShardsQueries {
    /// Digests in progress, by their numbers on the coordinator, with the progress of each shard of
    /// this core.
    digests: BTreeMap<u64, Vec<HashWalk>>,
    /// Queries for the next records of a digest, in order of arrival: the core that asks, the
    /// number of the digest, and the query.
    waiting: VecDeque<(CoreId, u64, ShardsQuery)>,
}

impl ShardsQueries {
    /// Answers a query for the shards of this core. Records of a digest are read in the background.
    pub fn receive(
        &mut self,
        core: &mut Core,
        from: CoreId,
        op: u64,
        query: ShardsQuery,
        fx: &mut Effects,
    ) {
        if let ShardsQuery::Records { .. } = query {
            self.waiting.push_back((from, op, query));
            core.want_turn();
        } else {
            self.answer(core, from, op, query, fx);
        }
    }

    /// Reads records for one digest. Each turn does this only once, because clients may ask for
    /// many digests of large stores.
    pub fn process_next(&mut self, core: &mut Core, fx: &mut Effects) {
        if let Some((from, op, query)) = self.waiting.pop_front() {
            self.answer(core, from, op, query, fx);
            core.want_turn_if(!self.waiting.is_empty());
        }
    }

    /// The shards have switched to a new checkpoint.
    pub fn base_changed(&mut self) {
        self.digests.values_mut().flatten().for_each(HashWalk::base_changed);
    }

    fn answer(
        &mut self,
        core: &mut Core,
        from: CoreId,
        op: u64,
        query: ShardsQuery,
        fx: &mut Effects,
    ) {
        let found = match query {
            ShardsQuery::Forget => return drop(self.digests.remove(&op)),
            ShardsQuery::Stats => unreachable!("the engine answers this"),
            ShardsQuery::KeysOf(lease, at) => {
                let keys = core.lanes.iter().flat_map(|state| state.shard.keys_of_at(lease, at));
                ShardsReply::Keys(keys.collect())
            }
            ShardsQuery::Search(search) => {
                let LeasedSearch { leases, forbidden } = &*search;
                let mut ranges = forbidden.ranges.iter();
                ShardsReply::Found(ranges.any(|range| {
                    core.lanes.iter().any(|state| state.shard.holds(leases.as_deref(), range))
                }))
            }
            ShardsQuery::Records { at, kept_at, compacted } => {
                self.next_records(core, op, at, kept_at, compacted)
            }
        };
        core.send(from, Message::All { op, found }, fx);
    }

    /// The next records of this core's shards. Only the shards that are furthest behind read.
    fn next_records(
        &mut self,
        core: &mut Core,
        op: u64,
        at: Revision,
        kept_at: Revision,
        compacted: Revision,
    ) -> ShardsReply {
        if core.control.compacted > compacted {
            return ShardsReply::Compacted;
        }
        let begin = || core.lanes.iter().map(|_| HashWalk::new(at, kept_at, compacted)).collect();
        let mut walks: Vec<HashWalk> = self.digests.remove(&op).unwrap_or_else(begin);
        let end = (at.next(), 0);
        let reached = |walks: &[HashWalk]| walks.iter().map(HashWalk::next).min().unwrap_or(end);
        let before = reached(&walks);
        let records = core.unless_corrupt(|core| {
            let mut records = Vec::new();
            for (state, walk) in core.lanes.iter().zip(&mut walks) {
                if walk.next() == before {
                    let mut each = |position, bytes: &[u8]| {
                        records.push((position, Bytes::copy_from_slice(bytes)));
                    };
                    state.shard.store().hash_records(walk, DIGEST_STEP, &mut each);
                }
            }
            records
        });
        let Some(records) = records else { return ShardsReply::Corrupt };
        let next = reached(&walks);
        if next < end {
            self.digests.insert(op, walks);
        }
        // Only needed after a compaction; see `ShardsOperations::continue_digest`.
        let live = next >= end
            && (Revision::FIRST..at).contains(&compacted)
            && core.lanes.iter().any(|state| state.shard.store().has_value_at(at));
        ShardsReply::Records { records, next, live }
    }
}
