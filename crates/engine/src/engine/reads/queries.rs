//! Serves the coordinator's queries (see `all_shards`) on this core's shards: a lease's keys, and
//! the versions to hash for a *digest* (`HashKV`), which are read in batches over many turns.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use cored_store::mvcc::{HashWalk, VersionId};
use cored_store::types::{CoreId, LeaseId, Revision};

use super::all_shards::{can_list, digest_basis};
use crate::engine::core::value_reads::{Attempt, ValueWaiter};
use crate::engine::message::reads::{LeasedSearch, Message, ShardsQuery, ShardsReply};
use crate::engine::{core::Core, turn::Effects};

/// This core's share of the digests in progress.
#[derive(Default)]
pub struct ShardsQueries {
    /// The progress of each, by the coordinator's operation ID.
    digests: BTreeMap<u64, DigestProgress>,
    /// Queued digest queries in arrival order, each with its sender and operation ID.
    waiting: VecDeque<(CoreId, u64, ShardsQuery)>,
}

struct DigestProgress {
    /// One for each local shard.
    walks: Vec<HashWalk>,
    /// The records that were not sent yet, because others of the same reply wait for the disk.
    records: Vec<(VersionId, Bytes)>,
}

impl ShardsQueries {
    /// Replies to a query, or queues it if it is for digest records.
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
            self.reply(core, from, op, query, fx);
        }
    }

    /// Serves one queued digest query. Only one per turn, because clients may request many digests
    /// of large stores.
    pub fn process_next(&mut self, core: &mut Core, fx: &mut Effects) {
        if let Some((from, op, query)) = self.waiting.pop_front() {
            self.reply(core, from, op, query, fx);
            core.want_turn_if(!self.waiting.is_empty());
        }
    }

    pub fn checkpoint_changed(&mut self) {
        self.digests
            .values_mut()
            .flat_map(|it| &mut it.walks)
            .for_each(HashWalk::checkpoint_changed);
    }

    pub fn reply(
        &mut self,
        core: &mut Core,
        from: CoreId,
        op: u64,
        query: ShardsQuery,
        fx: &mut Effects,
    ) {
        let found = match query {
            ShardsQuery::Forget => return drop(self.digests.remove(&op)),
            ShardsQuery::Stats => unreachable!("the engine handles this"),
            ShardsQuery::KeysOf(lease, at) => keys_of(core, lease, at),
            ShardsQuery::Search(search) => {
                let LeasedSearch { leases, forbidden } = &*search;
                let mut ranges = forbidden.ranges.iter();
                ShardsReply::Found(ranges.any(|range| {
                    core.lanes.iter().any(|state| state.shard.holds(leases.as_deref(), range))
                }))
            }
            ShardsQuery::Records { at, kept_at, began } => {
                let Some(found) = self.next_records(core, (from, op), at, kept_at, began) else {
                    return;
                };
                found
            }
        };
        core.send(from, Message::All { op, found }, fx);
    }

    /// Returns the next digest records, reading only from the local shards that are furthest
    /// behind. Returns `None` if the query waits for values.
    fn next_records(
        &mut self,
        core: &mut Core,
        (from, op): (CoreId, u64),
        at: Revision,
        kept_at: Revision,
        began @ (compacted, _): (Revision, u64),
    ) -> Option<ShardsReply> {
        if began != digest_basis(core) {
            return Some(ShardsReply::Overtaken);
        }
        let begin = || DigestProgress {
            walks: core.lanes.iter().map(|_| HashWalk::new(at, kept_at, compacted)).collect(),
            records: Vec::new(),
        };
        let DigestProgress { mut walks, mut records } =
            self.digests.remove(&op).unwrap_or_else(begin);
        let end = (at.next(), 0);
        let reached = |walks: &[HashWalk]| walks.iter().map(HashWalk::next).min().unwrap_or(end);
        let before = reached(&walks);
        // A walk that has waited for its values continues alone, while its shard holds them.
        let waiting = walks.iter().position(HashWalk::lacks_values);
        for index in 0..walks.len() {
            let walk = &mut walks[index];
            if waiting.map_or(walk.next() != before, |waiting| waiting != index) {
                continue;
            }
            let mut each = |id, bytes: &[u8]| records.push((id, Bytes::copy_from_slice(bytes)));
            let attempt = core.attempt(index, |core| {
                let store = core.lanes[index].shard.store();
                store.hash_records(walk, core.limits.digest_versions, &mut each);
            });
            match attempt {
                Attempt::Done(()) => {}
                Attempt::Missing((), missing) => {
                    let query = ShardsQuery::Records { at, kept_at, began };
                    core.value_reads.park(
                        core.lanes[index].lane(),
                        ValueWaiter::Digest(from, op, query),
                        missing,
                    );
                    self.digests.insert(op, DigestProgress { walks, records });
                    return None;
                }
            }
        }
        let next = reached(&walks);
        if next < end {
            self.digests.insert(op, DigestProgress { walks, records: Vec::new() });
        }
        // The coordinator uses `live` only in the last reply, and only after a compaction.
        let live = next >= end
            && (Revision::FIRST..at).contains(&compacted)
            && core.lanes.iter().any(|state| state.shard.store().has_value_at(at));
        Some(ShardsReply::Records { records, next, live })
    }
}

/// Lists the keys that `lease` had at revision `at` in this core's shards.
fn keys_of(core: &Core, lease: LeaseId, at: Revision) -> ShardsReply {
    let shards = || core.lanes.iter().map(|state| &state.shard);
    let attached = shards().flat_map(|shard| shard.attached().keys(lease));
    if !can_list(core, attached.map(|key| &key[..])) {
        return ShardsReply::TooManyKeys;
    }
    ShardsReply::Keys(shards().flat_map(|shard| shard.keys_of_at(lease, at)).collect())
}
