//! The revision counter and the watermark, shared by all of a member's cores.
//!
//! A lane takes a revision with [`Order::take`] and logs it. The revision becomes visible when the
//! [watermark](Order::watermark) reaches it: everything up to the watermark is committed, applied
//! and queued for watchers, without gaps. See R1, R2 and R6 in `docs/design.md`.

use std::sync::Arc;
use std::sync::atomic::{
    AtomicBool, AtomicI64, AtomicU64,
    Ordering::{Relaxed, SeqCst},
};

use cored_store::types::{CoreId, LaneId, Revision};

use super::leader::Leader;
use super::pins::Pins;
use super::role::RoleChanges;
use super::usage::Usage;

/// Pads a value to avoid false sharing. 128 bytes, because x86 fetches cache lines in pairs.
#[repr(align(128))]
#[derive(Debug)]
struct CachePadded<T>(T);

/// How long an [`Order::note_stall`] report stays valid: a few ticks.
const STALL_REPORT_MS: u64 = 500;

/// State shared by all of a member's cores. The proof of R2 needs a total order over the counter,
/// the lanes' bounds and the published watermark, so their accesses are sequentially consistent.
#[derive(Debug)]
pub struct Order {
    /// The latest revision that any lane has taken.
    counter: CachePadded<AtomicI64>,
    /// The published watermark W.
    watermark: CachePadded<AtomicI64>,
    /// The epoch being served, or 0.
    epoch: CachePadded<AtomicU64>,
    /// For each lane, a lower bound on its unfinished revisions; `i64::MAX` if there are none.
    oldest_inflight: Box<[CachePadded<AtomicI64>]>,
    /// For each core, the lowest revision that it is waiting for; `i64::MAX` if there is none.
    awaited: Box<[CachePadded<AtomicI64>]>,
    /// Followers only: for each core, the revision up to which it has applied everything.
    applied: Box<[CachePadded<AtomicI64>]>,
    /// Leader only: for each lane, the commit index and the index that every member has replicated.
    committed: Box<[CachePadded<AtomicU64>]>,
    replicated: Box<[CachePadded<AtomicU64>]>,
    /// For each lane, the index up to which entries were evicted from memory.
    forgotten: Box<[CachePadded<AtomicU64>]>,
    /// Set when another member needs a newer checkpoint.
    wants_checkpoint: AtomicBool,
    /// Until this time, another member may be copying this member's checkpoint or restarting from
    /// it.
    copied_until_ms: AtomicU64,
    /// Until this time, one of this member's logs counts as stalled.
    stalled_until_ms: AtomicU64,
    /// The large revision (R12) being applied part by part, and when this report expires.
    applying: (AtomicI64, AtomicU64),
    usage: Arc<Usage>,
    leader: Arc<Leader>,
    pins: Arc<Pins>,
    roles: CachePadded<RoleChanges>,
}

impl Order {
    /// The state of an empty store: revision 1, no epoch.
    pub fn new(lanes: u16, cores: u16) -> Order {
        let line = |n: u16| (0..n).map(|_| CachePadded(AtomicI64::new(i64::MAX))).collect();
        let indexes = || (0..lanes).map(|_| CachePadded(AtomicU64::new(0))).collect();
        Order {
            committed: indexes(),
            replicated: indexes(),
            forgotten: indexes(),
            counter: CachePadded(AtomicI64::new(Revision::FIRST.0)),
            watermark: CachePadded(AtomicI64::new(Revision::FIRST.0)),
            epoch: CachePadded(AtomicU64::new(0)),
            oldest_inflight: line(lanes),
            awaited: line(cores),
            applied: line(cores),
            wants_checkpoint: AtomicBool::new(false),
            copied_until_ms: AtomicU64::new(0),
            stalled_until_ms: AtomicU64::new(0),
            applying: Default::default(),
            usage: Arc::default(),
            leader: Arc::default(),
            pins: Arc::default(),
            roles: CachePadded(RoleChanges::new(lanes)),
        }
    }

    /// The revision up to which everything is visible to clients.
    pub fn watermark(&self) -> Revision {
        Revision(self.watermark.0.load(SeqCst))
    }

    /// The latest revision that any lane has taken. New control records use it as their stamp.
    pub fn counter(&self) -> Revision {
        Revision(self.counter.0.load(SeqCst))
    }

    /// The epoch being served, or 0.
    pub fn epoch(&self) -> u64 {
        self.epoch.0.load(SeqCst)
    }

    /// Takes the next revision for `lane`, which must log it in the same turn (R3).
    ///
    /// The lane's bound is lowered *before* the counter is incremented, so that the watermark never
    /// passes a revision that was just taken.
    pub fn take(&self, lane: LaneId) -> Revision {
        let bound = &self.oldest_inflight[usize::from(lane.0)].0;
        let next = self.counter.0.load(SeqCst) + 1;
        // Only this lane's core writes the bound, so the load and store need not be atomic
        // together.
        bound.store(bound.load(SeqCst).min(next), SeqCst);
        Revision(self.counter.0.fetch_add(1, SeqCst) + 1)
    }

    /// Sets the oldest unfinished revision of `lane`, if any.
    pub fn hold(&self, lane: LaneId, oldest: Option<Revision>) {
        let oldest = oldest.map_or(i64::MAX, |revision| revision.0);
        self.oldest_inflight[usize::from(lane.0)].0.store(oldest, SeqCst);
    }

    /// Advances the watermark as far as the lanes allow, and returns it.
    ///
    /// The counter is loaded before the bounds. A revision taken in between is above the loaded
    /// counter, so a stale bound for its lane does no harm.
    pub fn publish(&self) -> Revision {
        let counter = self.counter.0.load(SeqCst);
        let oldest =
            self.oldest_inflight.iter().map(|bound| bound.0.load(SeqCst)).fold(i64::MAX, i64::min);
        let computed = counter.min(oldest.saturating_sub(1));
        Revision(self.watermark.0.fetch_max(computed, SeqCst).max(computed))
    }

    /// Sets the revision that `core` is waiting for, if any. Before it sleeps, the core must call
    /// this and then load the watermark once more, or it could miss its wakeup.
    pub fn await_from(&self, core: CoreId, revision: Option<Revision>) {
        let revision = revision.map_or(i64::MAX, |revision| revision.0);
        self.awaited[usize::from(core.0)].0.store(revision, SeqCst);
    }

    /// Whether the watermark has reached the revision that `core` waits for.
    pub fn is_awaited(&self, core: CoreId) -> bool {
        self.awaited[usize::from(core.0)].0.load(SeqCst) <= self.watermark.0.load(SeqCst)
    }

    /// Publishes the commit index of `lane`. Must be called before the watermark can reach any
    /// revision in the newly committed entries.
    pub fn set_committed(&self, lane: LaneId, index: u64) {
        self.committed[usize::from(lane.0)].0.store(index, SeqCst);
    }

    pub fn set_replicated(&self, lane: LaneId, index: u64) {
        self.replicated[usize::from(lane.0)].0.store(index, SeqCst);
    }

    /// Returns each lane's commit index, and each lane's fully replicated index.
    pub fn commits(&self) -> (Arc<[u64]>, Arc<[u64]>) {
        let load =
            |of: &[CachePadded<AtomicU64>]| of.iter().map(|index| index.0.load(SeqCst)).collect();
        (load(&self.committed), load(&self.replicated))
    }

    /// Starts following, with everything up to `at` applied on all cores.
    pub fn follow_from(&self, at: Revision) {
        for applied in &self.applied {
            applied.0.store(at.0, SeqCst);
        }
        self.counter.0.store(at.0, SeqCst);
        self.watermark.0.store(at.0, SeqCst);
    }

    /// Records that a follower's `core` has applied everything up to `upto` and queued its events.
    /// Advances the watermark to what all cores have applied, and returns it.
    pub fn apply(&self, core: CoreId, upto: Revision) -> Revision {
        self.applied[usize::from(core.0)].0.store(upto.0, SeqCst);
        let all = self.applied.iter().map(|applied| applied.0.load(SeqCst)).min();
        let all = all.expect("at least one core");
        Revision(self.watermark.0.fetch_max(all, SeqCst).max(all))
    }

    /// Starts serving `epoch` at revision `resume_revision`, with nothing in flight (R6, last
    /// step).
    pub fn serve(&self, epoch: u64, resume_revision: Revision) {
        for bound in &self.oldest_inflight {
            bound.0.store(i64::MAX, SeqCst);
        }
        self.counter.0.store(resume_revision.0, SeqCst);
        self.watermark.0.store(resume_revision.0, SeqCst);
        self.epoch.0.store(epoch, SeqCst);
    }

    pub fn set_evicted(&self, lane: LaneId, index: u64) {
        let forgotten = &self.forgotten[usize::from(lane.0)].0;
        // Called for every lane in every turn but rarely changes, so avoid the store.
        if forgotten.load(Relaxed) != index {
            forgotten.store(index, SeqCst);
        }
    }

    /// Whether all entries after `cuts` (one index per lane) are still in memory, so that another
    /// member can continue from a checkpoint with these cuts.
    pub fn has_all_after(&self, cuts: impl IntoIterator<Item = u64>) -> bool {
        self.forgotten.iter().zip(cuts).all(|(forgotten, cut)| forgotten.0.load(SeqCst) <= cut)
    }

    pub fn request_checkpoint(&self) {
        self.wants_checkpoint.store(true, SeqCst);
    }

    /// Whether a checkpoint was requested since the last call.
    pub fn take_checkpoint_request(&self) -> bool {
        self.wants_checkpoint.load(Relaxed) && self.wants_checkpoint.swap(false, SeqCst)
    }

    /// Asks all lanes to keep their entries after the checkpoint in memory until `until_ms`. A
    /// member that is copying the checkpoint needs them once it has restarted (R16).
    pub fn keep_for_copy(&self, until_ms: u64) {
        self.copied_until_ms.fetch_max(until_ms, SeqCst);
    }

    /// Whether another member is copying a checkpoint or restarting from it.
    pub fn is_copied(&self, now_ms: u64) -> bool {
        now_ms < self.copied_until_ms.load(Relaxed)
    }

    /// Reports a stalled log write. The core must repeat this on every tick.
    pub fn note_stall(&self, now_ms: u64) {
        self.stalled_until_ms.fetch_max(now_ms + STALL_REPORT_MS, SeqCst);
    }

    pub fn is_stalled(&self, now_ms: u64) -> bool {
        now_ms < self.stalled_until_ms.load(Relaxed)
    }

    /// Records that a core has applied a part of the large revision `at`.
    pub fn note_applying(&self, at: Revision, until_ms: u64) {
        self.applying.0.store(at.0, SeqCst);
        self.applying.1.fetch_max(until_ms, SeqCst);
    }

    /// The partly applied large revision, if any.
    pub fn applying(&self, now_ms: u64) -> Option<Revision> {
        let (at, until_ms) = (Revision(self.applying.0.load(SeqCst)), &self.applying.1);
        (now_ms < until_ms.load(SeqCst) && self.watermark() < at).then_some(at)
    }

    pub fn usage(&self) -> &Arc<Usage> {
        &self.usage
    }

    pub fn leader(&self) -> &Arc<Leader> {
        &self.leader
    }

    pub fn pins(&self) -> &Arc<Pins> {
        &self.pins
    }

    pub fn roles(&self) -> &RoleChanges {
        &self.roles.0
    }

    /// Ends `epoch` on all cores, as the first step of R7. Does nothing if it has already ended.
    pub fn end_epoch(&self, epoch: u64) {
        let _ = self.epoch.0.compare_exchange(epoch, 0, SeqCst, SeqCst);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: LaneId = LaneId(0);
    const B: LaneId = LaneId(1);

    #[test]
    fn the_watermark_is_the_gap_free_prefix() {
        let order = Order::new(2, 1);
        order.serve(1, Revision(1));
        let (two, three) = (order.take(A), order.take(B));
        assert_eq!((two, three), (Revision(2), Revision(3)));
        order.hold(B, None);
        assert_eq!(order.publish(), Revision(1), "2 is not committed yet");
        order.hold(A, None);
        assert_eq!(order.publish(), Revision(3));
    }

    #[test]
    fn a_second_batch_does_not_hide_the_first() {
        let order = Order::new(2, 1);
        order.serve(1, Revision(1));
        let first = order.take(A);
        let _second = order.take(A);
        assert_eq!(order.publish(), first.prev());
    }

    #[test]
    fn a_stale_bound_does_not_lower_the_watermark() {
        let order = Order::new(2, 1);
        order.serve(1, Revision(9));
        order.hold(B, Some(Revision(4)));
        assert_eq!(order.publish(), Revision(9));
        assert_eq!(order.watermark(), Revision(9));
    }
}
