//! Serves the coordinator's queries (see `all_shards` and `searches`) on this core's shards. A query lists or
//! searches the keys of leases, or asks for the next inputs of a digest (`HashKV`), which are
//! encoded versions. A digest reads them in batches over many turns. It keeps a *walk* for each
//! shard, which is a cursor over that shard's versions. A search can take many turns too.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use cored_store::auth::ForbiddenKeys;
use cored_store::lease::Search;
use cored_store::mvcc::{HashWalk, VersionId};
use cored_store::types::{CoreId, LeaseId, Revision};
use cored_store::work::Meter;

use super::all_shards::{can_list, digest_basis};
use crate::engine::core::value_reads::{Attempt, ValueWaiter};
use crate::engine::message::reads::{DigestBasis, LeasedSearch, Message, ShardsQuery, ShardsReply};
use crate::engine::{core::Core, turn::Effects};

/// A search does this much work, in keys, as soon as it arrives. Nearly all need less. The others
/// continue in the queue.
const IMMEDIATE_SEARCH_KEYS: usize = 64;

/// This core's share of the digests and searches in progress.
#[derive(Default)]
pub struct ShardsQueries {
    /// The progress of each digest, by the coordinator's operation ID.
    digests: BTreeMap<u64, DigestProgress>,
    /// The progress of each paused search, by the coordinator's operation ID.
    searches: BTreeMap<u64, SearchProgress>,
    /// The queries that continue in a later turn, in one queue for each [caller](QueuedQuery::caller).
    /// The queues take turns, so that a renewal does not wait for another user's backlog of searches.
    /// No queue is empty.
    waiting: VecDeque<VecDeque<QueuedQuery>>,
}

struct QueuedQuery {
    from: CoreId,
    op: u64,
    query: ShardsQuery,
}

impl QueuedQuery {
    /// The engine does not know who has sent a request, but a search carries the keys that its user
    /// may not access. Those tell users with different permissions apart. `None` for a digest.
    fn caller(&self) -> Option<&ForbiddenKeys> {
        match &self.query {
            ShardsQuery::Search(search) => Some(&search.forbidden),
            _ => None,
        }
    }
}

struct DigestProgress {
    /// The progress through the versions of each local shard, indexed like `Core::lanes`.
    walks: Vec<HashWalk>,
    /// The inputs gathered for the next reply. They are kept here while a walk waits for values
    /// from the disk.
    inputs: Vec<(VersionId, Bytes)>,
}

#[derive(Default)]
struct SearchProgress {
    /// An index into `Core::lanes`. The coordinator repeats a search if a range has moved during it.
    lane_index: usize,
    in_shard: Search,
}

impl DigestProgress {
    /// The next version of the walk that is furthest behind, or `None` on a core without shards.
    fn next_version(&self) -> Option<VersionId> {
        self.walks.iter().map(HashWalk::next).min()
    }
}

impl ShardsQueries {
    /// Replies to a query, or queues it if it is for digest inputs.
    pub fn receive(
        &mut self,
        core: &mut Core,
        from: CoreId,
        op: u64,
        query: ShardsQuery,
        fx: &mut Effects,
    ) {
        if let ShardsQuery::DigestInputs { .. } = query {
            self.queue(core, QueuedQuery { from, op, query });
        } else {
            self.reply(core, from, op, query, fx);
        }
    }

    /// Serves one queued query. Only one per turn, because clients may request many digests of large
    /// stores.
    pub fn process_next(&mut self, core: &mut Core, fx: &mut Effects) {
        let Some(mut queue) = self.waiting.pop_front() else { return };
        let QueuedQuery { from, op, query } = queue.pop_front().expect("no queue is empty");
        if !queue.is_empty() {
            self.waiting.push_back(queue);
        }
        self.reply(core, from, op, query, fx);
        core.want_turn_if(!self.waiting.is_empty());
    }

    fn queue(&mut self, core: &mut Core, query: QueuedQuery) {
        match self.waiting.iter_mut().find(|queue| queue[0].caller() == query.caller()) {
            Some(queue) => queue.push_back(query),
            None => self.waiting.push_back(VecDeque::from([query])),
        }
        core.want_turn();
    }

    pub fn checkpoint_changed(&mut self) {
        for digest in self.digests.values_mut() {
            for walk in &mut digest.walks {
                walk.checkpoint_changed();
            }
        }
    }

    /// Serves a query now. If it lacks values, it is parked and served again once they are read.
    pub fn reply(
        &mut self,
        core: &mut Core,
        from: CoreId,
        op: u64,
        query: ShardsQuery,
        fx: &mut Effects,
    ) {
        let found = match query {
            ShardsQuery::Forget => {
                self.digests.remove(&op);
                return;
            }
            ShardsQuery::Stats | ShardsQuery::Tails => unreachable!("the engine handles these"),
            ShardsQuery::KeysOf(lease, at) => keys_of(core, lease, at),
            ShardsQuery::Search(search) => {
                let Some(found) = self.search(core, op, &search) else {
                    let query = ShardsQuery::Search(search);
                    return self.queue(core, QueuedQuery { from, op, query });
                };
                ShardsReply::Found(found)
            }
            ShardsQuery::DigestInputs { at, kept_at, began } => {
                let Some(found) = self.next_inputs(core, from, op, at, kept_at, began) else {
                    return;
                };
                found
            }
        };
        core.send(from, Message::All { op, found }, fx);
    }

    /// Whether one of the searched leases has a forbidden key in this core's shards. `None` if the
    /// search must continue in a later turn.
    fn search(&mut self, core: &Core, op: u64, search: &LeasedSearch) -> Option<bool> {
        let (mut progress, turn_keys) = match self.searches.remove(&op) {
            Some(progress) => (progress, core.limits.turn_work_keys),
            None => (SearchProgress::default(), IMMEDIATE_SEARCH_KEYS),
        };
        let meter = Meter::for_turn(turn_keys, usize::MAX);
        let leases = search.leases.as_deref();
        let ranges = &search.forbidden.ranges;
        while progress.lane_index < core.lanes.len() {
            let shard = &core.lanes[progress.lane_index].shard;
            match progress.in_shard.proceed(shard.attached(), shard.store(), leases, ranges, &meter)
            {
                Some(true) => return Some(true),
                Some(false) => {
                    progress.lane_index += 1;
                    progress.in_shard = Search::default();
                }
                None => {
                    self.searches.insert(op, progress);
                    return None;
                }
            }
        }
        Some(false)
    }

    /// Returns the next inputs for the digest, or `None` if the query must wait for values. The
    /// coordinator hashes inputs in version order, so only the walks furthest behind advance.
    fn next_inputs(
        &mut self,
        core: &mut Core,
        from: CoreId,
        op: u64,
        at: Revision,
        kept_at: Revision,
        began: DigestBasis,
    ) -> Option<ShardsReply> {
        if began != digest_basis(core) {
            return Some(ShardsReply::Overtaken);
        }
        let compacted = began.compacted;
        let mut digest = self.digests.remove(&op).unwrap_or_else(|| DigestProgress {
            walks: core.lanes.iter().map(|_| HashWalk::new(at, kept_at, compacted)).collect(),
            inputs: Vec::new(),
        });
        let end = (at.next(), 0);
        let furthest_behind = digest.next_version().unwrap_or(end);
        let resumed = digest.walks.iter().position(HashWalk::lacks_values);
        for (index, walk) in digest.walks.iter_mut().enumerate() {
            let is_due = match resumed {
                // The query was parked for this walk's values, which its shard holds only during
                // this call. Continue only this walk: another one could park the query first, and
                // the values would be dropped unused.
                Some(resumed) => index == resumed,
                None => walk.next() == furthest_behind,
            };
            if !is_due {
                continue;
            }
            let mut add_input =
                |id, bytes: &[u8]| digest.inputs.push((id, Bytes::copy_from_slice(bytes)));
            let attempt = core.attempt(index, |core| {
                let store = core.lanes[index].shard.store();
                store.digest_inputs(walk, core.limits.digest_versions, &mut add_input);
            });
            if let Attempt::Missing((), missing) = attempt {
                let lane = core.lanes[index].lane();
                let query = ShardsQuery::DigestInputs { at, kept_at, began };
                core.value_reads.park(lane, ValueWaiter::Digest(from, op, query), missing);
                self.digests.insert(op, digest);
                return None;
            }
        }
        let inputs = std::mem::take(&mut digest.inputs);
        let next = digest.next_version().unwrap_or(end);
        if next < end {
            self.digests.insert(op, digest);
        }
        // `live` tells whether any key exists at `at`, which decides how compacted versions are
        // hashed (see `HashWalk::new`). It is therefore computed only if there was a compaction
        // below `at`, and only for this core's last reply.
        let live = next >= end
            && (Revision::FIRST..at).contains(&compacted)
            && core.lanes.iter().any(|state| state.shard.store().has_value_at(at));
        Some(ShardsReply::DigestInputs { inputs, next, live })
    }
}

/// Lists the keys that `lease` had at revision `at` in this core's shards.
fn keys_of(core: &Core, lease: LeaseId, at: Revision) -> ShardsReply {
    let shards = || core.lanes.iter().map(|state| &state.shard);
    let attached = shards().flat_map(|shard| shard.attached_keys(lease));
    if !can_list(core, attached.map(|key| &key[..])) {
        return ShardsReply::TooManyKeys;
    }
    ShardsReply::Keys(shards().flat_map(|shard| shard.keys_of_at(lease, at)).collect())
}
