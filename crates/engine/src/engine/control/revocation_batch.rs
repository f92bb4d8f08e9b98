//! One operation over all shards that revokes a batch of leases and deletes their keys (R9).
//! [`revocation`](super::revocation) decides which leases it takes, and when.
//!
//! ```text
//! round    action
//! Leases   latch the leases in all shards, so that no more keys can be attached to them
//! Query    ask all shards for the leases' keys. If there are too many keys, the last leases
//!          wait for the next operation
//! Keys     latch those keys, if any, and list them again, since some may have been deleted
//! (end)    log the revocations, and hold all latches until W has passed those records
//! ```
//!
//! A claim is a request to one shard for latches or keys. A round issues its claims one by one.
//! They do not wait: a shard grants a claim immediately, or replies which part of it is blocked.
//!
//! An operation deletes each lease's keys in a separate revision. Revoking a lease without keys
//! takes no revision. To keep turns short, a lease with very many keys takes several operations:
//! each deletes some keys, and the last one removes the lease. The earlier operations also set the
//! lease's TTL to 0, so that after a leader change the new leader completes the revocation as an
//! expiry.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use cored_store::auth::{self, ForbiddenKeys};
use cored_store::probe::probe;
use cored_store::redo::{self, Change, Control, Record, Write};
use cored_store::types::{KeyRange, LaneId, LeaseId, prefix_end};

use crate::engine::message::operations::{KeyLimit, RecordToApply, Want};
use crate::engine::operations::claims::{ClaimStep, Claims};
use crate::engine::operations::latches::first_keys;
use crate::engine::{core::Core, message::Origin, turn::Effects};
use crate::request::ReplyBody;
use crate::route::{Claim, RangeMap};

/// The memory that an operation takes for each key, apart from the copies of the key.
const KEY_OVERHEAD_BYTES: usize = 256;

/// The bounds of a latched span are shortened to this, because the latches keep several copies.
const SPAN_KEY_BYTES_MAX: usize = 256;

/// A client that is revoking a lease.
pub struct Revoker {
    pub origin: Origin,
    /// Keys that the client may not write. The revocation is rejected if the lease has any of them.
    pub forbidden: Arc<ForbiddenKeys>,
    /// Whether an earlier operation has already deleted some of the lease's keys. The revocation
    /// then completes regardless of permissions.
    pub has_begun: bool,
}

/// A lease that must be revoked.
pub struct Revocation {
    pub id: LeaseId,
    /// Ascends in the order in which the leases were queued.
    pub number: u64,
    /// `None` if the lease has expired.
    pub revoker: Option<Revoker>,
}

pub struct RevocationBatch {
    pub claims: Claims,
    pub leases: Vec<ListedLease>,
    /// The round's claims that are not granted yet. The first is the one in flight.
    steps: VecDeque<ClaimStep>,
    /// The shards have returned keys for the first `listed` leases. The rest wait for the next
    /// operation.
    listed: usize,
    /// The limit on the listed keys. Fixed when the operation starts, so that all shards and rounds
    /// truncate their lists alike.
    limit: KeyLimit,
    pub round: Round,
    /// The version of the range map for which the latches are held.
    map_version: u64,
}

/// A lease of a batch, with what the shards have reported about it.
pub struct ListedLease {
    pub revocation: Revocation,
    keys: Vec<Bytes>,
    /// The ranges that the `Keys` round latches for this lease.
    spans: Vec<KeyRange>,
    /// Whether the lease may have more keys than `keys`, which later operations delete. The `Keys`
    /// round does not clear it, because it lists only the keys that it has latched.
    has_more: bool,
}

/// A round of the operation.
///
/// Keys are listed only once the leases are latched in all shards. The reason is that a cross-shard
/// transaction that attaches keys to a lease latches the lease only in its first shard. Until this
/// operation has the latch there too, the transaction can still attach keys in the other shards.
#[derive(Clone, Copy)]
pub enum Round {
    /// Latch the leases in all shards.
    Leases,
    /// List the leases' keys in all shards, without latching anything.
    Query,
    /// Latch those keys and list them again, since some may have been deleted meanwhile.
    Keys,
}

impl RevocationBatch {
    /// Returns a batch that is about to latch its leases.
    pub fn new(core: &mut Core, revocations: Vec<Revocation>) -> RevocationBatch {
        let list =
            |revocation| ListedLease { revocation, keys: vec![], spans: vec![], has_more: false };
        let mut batch = RevocationBatch {
            claims: Claims::new(core),
            leases: revocations.into_iter().map(list).collect(),
            steps: VecDeque::new(),
            listed: 0,
            limit: key_limit(core),
            round: Round::Leases,
            map_version: core.control.map.version(),
        };
        batch.start_latching_leases(core);
        batch
    }

    /// Releases all latches, and returns the leases.
    pub fn release(self, core: &mut Core, fx: &mut Effects) -> Vec<Revocation> {
        self.claims.release(core, fx);
        self.leases.into_iter().map(|lease| lease.revocation).collect()
    }

    fn ids<T: FromIterator<LeaseId>>(&self) -> T {
        self.leases.iter().map(|lease| lease.revocation.id).collect()
    }

    fn start_latching_leases(&mut self, core: &Core) {
        let claim = Claim { revokes: self.ids(), ..Claim::default() };
        self.round = Round::Leases;
        self.steps = ClaimStep::for_all(core, &claim, &Want::Latches);
    }

    pub fn start_query(&mut self, core: &Core) {
        self.round = Round::Query;
        self.listed = self.leases.len();
        let want = Want::KeysOf(self.ids(), self.limit);
        self.steps = ClaimStep::for_all(core, &Claim::default(), &want);
    }

    /// Starts the round that latches the listed keys.
    pub fn start_latching_keys(&mut self, core: &Core) {
        for lease in &mut self.leases {
            let keys = std::mem::take(&mut lease.keys);
            lease.spans = spans_of(&keys, &core.control.map, core.limits.lease_batch_keys);
        }
        self.start_latching_spans(core);
    }

    /// The claims follow each other in ascending key order (R9).
    fn start_latching_spans(&mut self, core: &Core) {
        self.round = Round::Keys;
        self.listed = self.leases.len();
        self.steps.clear();
        let want = Want::KeysOf(self.ids(), self.limit);
        let spans: BTreeSet<KeyRange> =
            self.leases.iter().flat_map(|lease| lease.spans.iter().cloned()).collect();
        for span in spans {
            let lane = core.control.map.lane_of(&span.start);
            match self.steps.back_mut() {
                Some(step) if step.lane == lane => step.claim.ranges.push(span),
                _ => {
                    let claim = Claim { ranges: vec![span], ..Claim::default() };
                    self.steps.push_back(ClaimStep { lane, claim, want: want.clone() });
                }
            }
        }
    }

    /// Issues the round's next claim. Returns false if all are granted.
    pub fn claim_next(&mut self, core: &mut Core, fx: &mut Effects) -> bool {
        let Some(step) = self.steps.front() else { return false };
        self.claims.try_claim(core, step.clone(), fx);
        true
    }

    /// Called when the claim in flight is granted.
    pub fn granted(&mut self) {
        self.steps.pop_front().expect("a claim is in flight");
    }

    /// Adds one shard's keys, one list per lease in the order of `leases`. A shard that reaches the
    /// limit omits the last leases.
    pub fn add_keys(&mut self, keys: Vec<Vec<Bytes>>) {
        self.listed = self.listed.min(keys.len());
        for (lease, mut keys) in self.leases.iter_mut().zip(keys) {
            lease.keys.append(&mut keys);
        }
    }

    /// Ends a round that lists keys. Removes and returns the leases whose keys some shard has not
    /// listed.
    pub fn finish_listing(&mut self) -> Vec<Revocation> {
        let unlisted = self.leases.split_off(self.listed);
        for lease in &mut self.leases {
            lease.keep_first_keys(self.limit);
        }
        unlisted.into_iter().map(|lease| lease.revocation).collect()
    }

    /// Removes and returns the leases that need the `blocked` part of the claim in flight.
    pub fn take_blocked(&mut self, blocked: &Claim) -> Vec<Revocation> {
        let spans: BTreeSet<&KeyRange> = blocked.ranges.iter().collect();
        let is_blocked = |lease: &mut ListedLease| {
            blocked.revokes.contains(&lease.revocation.id)
                || lease.spans.iter().any(|span| spans.contains(span))
        };
        self.leases.extract_if(.., is_blocked).map(|lease| lease.revocation).collect()
    }

    /// Queues the blocked claim in its shard. The batch keeps its latches, but forgets the keys that
    /// it has listed, so that only the running batch takes memory for keys.
    pub fn park(&mut self, core: &mut Core, fx: &mut Effects) {
        let blocked = self.steps.pop_front().expect("a claim is in flight");
        self.claims.claim(core, ClaimStep { want: Want::Latches, ..blocked }, fx);
        for lease in &mut self.leases {
            lease.keys = Vec::new();
        }
    }

    /// Restarts the round of a parked batch whose claim is granted. It already holds every latch up to
    /// that claim, so it gets further than before. It must repeat the same claims: other spans could
    /// make it wait for a key below one that it holds, and deadlock with a transaction.
    ///
    /// If a range has moved meanwhile, its new shard may not have the leases latched. The batch then
    /// starts again without any latch.
    pub fn resume(mut self, core: &mut Core, fx: &mut Effects) -> RevocationBatch {
        if self.map_version != core.control.map.version() {
            probe("a range moves while a revocation waits");
            let revocations = self.release(core, fx);
            return RevocationBatch::new(core, revocations);
        }
        match self.round {
            Round::Leases => self.start_latching_leases(core),
            Round::Query => unreachable!("this round latches nothing"),
            Round::Keys => self.start_latching_spans(core),
        }
        self
    }

    /// Logs the revocations, once the leases and their keys are latched in all shards, and has the
    /// shards apply the deletions. Returns the leases that may have more keys.
    pub fn log(&mut self, core: &mut Core, fx: &mut Effects) -> Vec<Revocation> {
        let (keyless, leases): (Vec<_>, Vec<_>) =
            std::mem::take(&mut self.leases).into_iter().partition(ListedLease::is_keyless);
        if !keyless.is_empty() {
            let ids = keyless.iter().map(|lease| lease.revocation.id).collect();
            let at = core.log_control(Control::Revoke(ids));
            for revoker in keyless.into_iter().filter_map(|lease| lease.revocation.revoker) {
                core.reply_at(at, revoker.origin, Ok(ReplyBody::Done));
            }
        }
        let mut records = Vec::new();
        let mut unfinished = Vec::new();
        for ListedLease { mut revocation, keys, has_more, .. } in leases {
            let id = revocation.id;
            if has_more {
                probe("a lease is revoked in several revisions");
                // The lease keeps some keys for now, so set its TTL to 0. If the leader changes, the
                // new leader then does not renew the lease, and completes the revocation as an expiry.
                core.log_control(Control::Grant { lease: id, ttl_s: 0 });
                if !keys.is_empty() {
                    records.push(log_deletion(core, keys, None));
                }
                if let Some(revoker) = &mut revocation.revoker {
                    revoker.has_begun = true;
                }
                unfinished.push(revocation);
                continue;
            }
            let record = log_deletion(core, keys, Some(id));
            if let Some(Revoker { origin, .. }) = revocation.revoker {
                core.reply_at(record.at, origin, Ok(ReplyBody::Done));
            }
            records.push(record);
        }
        if !records.is_empty() {
            self.claims.apply(core, LaneId(0), records, fx);
        }
        unfinished
    }
}

impl ListedLease {
    /// Checks that the revoking client, if there is one, may write the listed keys.
    pub fn check_permission(&self, core: &Core) -> Result<(), auth::AuthError> {
        let Some(by) = &self.revocation.revoker else { return Ok(()) };
        if by.has_begun || self.keys.is_empty() {
            return Ok(());
        }
        core.control.auth.admit(by.origin.id.permit)?;
        by.forbidden.check(&self.keys)
    }

    /// Sorts `keys`, and keeps only as many of the lowest as one operation may delete. Each shard
    /// has truncated its own list by the same limit, so every key that a shard has omitted sorts
    /// after the keys kept here.
    fn keep_first_keys(&mut self, limit: KeyLimit) {
        self.keys.sort_unstable();
        if let Some(count) = first_keys(self.keys.iter().map(AsRef::as_ref), limit) {
            self.keys.truncate(count);
            self.has_more = true;
        }
    }

    fn is_keyless(&self) -> bool {
        self.keys.is_empty() && !self.has_more
    }
}

/// The limit on the keys that one operation deletes. Leases must expire even if the memory is full,
/// so the limit derives from the largest range deletion that a full member still admits. A
/// revocation holds four copies of each key.
fn key_limit(core: &Core) -> KeyLimit {
    let memory_bytes = core.order.usage().memory.full_deletion_bytes_max() as usize;
    KeyLimit {
        keys: core.limits.lease_keys.min(memory_bytes / 2 / KEY_OVERHEAD_BYTES).max(1),
        bytes: core.limits.lease_key_bytes.min(memory_bytes / 4).max(1),
    }
}

/// The ranges, called *spans*, that latch one lease's `keys`, which are sorted.
///
/// A span over all of them would cover the keys of other tenants in between. Their transactions would
/// then delay the revocation, and their writes would queue behind it. So each key has its own span, up
/// to `spans_max`. Beyond that, latching each would cost too much, and neighbours share a span if they
/// have a long common prefix. No span crosses a boundary of the range map.
fn spans_of(keys: &[Bytes], map: &RangeMap, spans_max: usize) -> Vec<KeyRange> {
    // For each key but the first: the length of its common prefix with the key before, and its index.
    let mut gaps = Vec::with_capacity(keys.len());
    for index in 1..keys.len() {
        let bytes = keys[index - 1].iter().zip(&keys[index]).take(SPAN_KEY_BYTES_MAX);
        gaps.push((bytes.take_while(|(a, b)| a == b).count(), index));
    }
    if gaps.len() >= spans_max {
        gaps.select_nth_unstable(spans_max - 1);
        gaps.truncate(spans_max - 1);
    }
    let ends: BTreeSet<usize> = gaps.iter().map(|(_, index)| *index).collect();
    let mut spans = Vec::new();
    let mut start = 0;
    while start < keys.len() {
        let end = ends.range(start + 1..).next().copied().unwrap_or(keys.len());
        let owned = map.slot_containing(&keys[start]);
        let count = keys[start..end].partition_point(|key| owned.contains(key));
        let span = span_between(&keys[start], &keys[start + count - 1]);
        spans.push(span.intersect(&owned).expect("both contain the keys"));
        start += count;
    }
    spans
}

/// A range with short bounds that contains `first` and `last`.
fn span_between(first: &[u8], last: &[u8]) -> KeyRange {
    let mut span = if last.len() <= SPAN_KEY_BYTES_MAX {
        KeyRange::single(last)
    } else {
        let prefix = &last[..SPAN_KEY_BYTES_MAX];
        KeyRange::from_request(prefix, &prefix_end(prefix))
    };
    span.start = first[..first.len().min(SPAN_KEY_BYTES_MAX)].to_vec();
    span
}

/// Logs the deletion of `keys` in a revision of its own. If `ends` names a lease, the same record
/// also revokes that lease.
fn log_deletion(core: &mut Core, keys: Vec<Bytes>, ends: Option<LeaseId>) -> RecordToApply {
    let at = core.order.take_write(core.id);
    if let Some(lease) = ends {
        core.append_control(at, Control::Revoke(vec![lease]));
    }
    let writes: Vec<_> =
        keys.into_iter().map(|key| Write { key, change: Change::Delete }).collect();
    let record = Record::Write { at, ends, writes: writes.clone() };
    let release = core.release();
    let state = core.lane(LaneId(0));
    redo::encode(state.proposals.batch(), &record, release);
    state.add_write(at, false);
    RecordToApply { at, writes: (0..).zip(writes).collect(), part: None }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spans_omit_the_prefixes_between_those_of_a_lease() {
        let map = RangeMap::new(1, vec![(Bytes::new(), LaneId(0))]);
        let keys = ["t/a/1", "t/a/2", "t/a/3", "t/z/1", "t/z/2"].map(Bytes::from);
        assert_eq!(spans_of(&keys, &map, 5), keys.clone().map(|key| KeyRange::single(&key)));
        let expected = [span_between(b"t/a/1", b"t/a/3"), span_between(b"t/z/1", b"t/z/2")];
        assert_eq!(spans_of(&keys, &map, 2), expected);
    }

    #[test]
    fn spans_cover_long_keys_within_their_shards() {
        let key = |byte: u8, last: u8| Bytes::from([vec![byte; 1000], vec![last]].concat());
        let map = RangeMap::new(1, vec![(Bytes::new(), LaneId(0)), (key(b'm', 5), LaneId(1))]);
        let keys = [key(b'a', 0), key(b'm', 4), key(b'm', 5), key(0xff, 0)];
        let spans = spans_of(&keys, &map, 1);
        assert_eq!(spans.len(), 2);
        assert_eq!(spans[0].start.len(), SPAN_KEY_BYTES_MAX);
        for (lane, (span, keys)) in (0..).zip(spans.iter().zip(keys.chunks(2))) {
            assert!(keys.iter().all(|key| span.contains(key)));
            assert_eq!(map.sole_owner(span), Some(LaneId(lane)));
        }
    }
}
