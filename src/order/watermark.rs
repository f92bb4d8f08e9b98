//! The revision counter and the watermark, which all cores of a member share.
//!
//! A lane takes a revision with [`Order::take`] and logs it. Clients see it when the
//! [watermark](Order::watermark) has reached it: everything up to the watermark is committed, installed
//! and queued for watchers, without a gap. The rules are R1, R2 and R5 of `docs/design.md`.

use std::sync::Arc;
use std::sync::atomic::{
    AtomicBool, AtomicI64, AtomicU64,
    Ordering::{Relaxed, SeqCst},
};

use super::leader::Leader;
use super::pins::Pins;
use super::usage::Usage;
use crate::keys::{CoreId, LaneId, Revision};

/// A value on a cache line of its own (128 bytes: x86 fetches lines in pairs), since each core writes its own.
#[repr(align(128))]
#[derive(Debug)]
struct Apart<T>(T);

/// How long [`Order::note_hang`] counts: some ticks.
const HANG_MS: u64 = 500;

/// How long [`Order::note_applying`] counts. A follower can wait indefinitely for permission to apply the last part, and the
/// quorum can need its checkpoint meanwhile.
const APPLYING_MS: u64 = if cfg!(any(test, feature = "sim")) { 200 } else { 10_000 };

/// What all cores of a member share. Every access is sequentially consistent: the proof of R2 needs
/// one order over the counter, the lanes' bounds and the published watermark.
#[derive(Debug)]
pub struct Order {
    /// The newest revision that a lane has taken.
    counter: Apart<AtomicI64>,
    /// The published watermark W.
    watermark: Apart<AtomicI64>,
    /// The epoch that is being served, 0 while none is.
    epoch: Apart<AtomicU64>,
    /// Per lane a lower bound of the revisions that it has taken and not finished; `i64::MAX` for none.
    oldest_inflight: Box<[Apart<AtomicI64>]>,
    /// Per core the lowest revision that it waits for; `i64::MAX` for none.
    awaited: Box<[Apart<AtomicI64>]>,
    /// Per core the revision up to which it has installed everything. Only used by followers.
    installed: Box<[Apart<AtomicI64>]>,
    /// Per lane the commit index, and the index up to which every member has its entries. Only used by the leader.
    committed: Box<[Apart<AtomicU64>]>,
    replicated: Box<[Apart<AtomicU64>]>,
    /// Per lane the index up to which this member has removed the entries from memory.
    forgotten: Box<[Apart<AtomicU64>]>,
    /// Another member needs a newer checkpoint than the existing one.
    wants_checkpoint: AtomicBool,
    /// Another member copies a checkpoint of this one, or starts from it, at the latest until this time.
    copied_until_ms: AtomicU64,
    /// Until this time, a log of this member counts as hanging.
    hangs_until_ms: AtomicU64,
    /// The large revision of which a core last applied a part, and until when that counts.
    applying: (AtomicI64, AtomicU64),
    usage: Arc<Usage>,
    leader: Arc<Leader>,
    pins: Arc<Pins>,
}

impl Order {
    /// The order of an empty store: revision 1, no epoch.
    #[must_use]
    pub fn new(lanes: u16, cores: u16) -> Order {
        let line = |n: u16| (0..n).map(|_| Apart(AtomicI64::new(i64::MAX))).collect();
        let indexes = || (0..lanes).map(|_| Apart(AtomicU64::new(0))).collect();
        Order {
            committed: indexes(),
            replicated: indexes(),
            forgotten: indexes(),
            counter: Apart(AtomicI64::new(Revision::FIRST.0)),
            watermark: Apart(AtomicI64::new(Revision::FIRST.0)),
            epoch: Apart(AtomicU64::new(0)),
            oldest_inflight: line(lanes),
            awaited: line(cores),
            installed: line(cores),
            wants_checkpoint: AtomicBool::new(false),
            copied_until_ms: AtomicU64::new(0),
            hangs_until_ms: AtomicU64::new(0),
            applying: Default::default(),
            usage: Arc::default(),
            leader: Arc::default(),
            pins: Arc::default(),
        }
    }

    /// The revision up to which clients may see everything.
    #[must_use]
    pub fn watermark(&self) -> Revision {
        Revision(self.watermark.0.load(SeqCst))
    }

    /// The newest revision that a lane has taken: the stamp of a control record that is proposed now.
    #[must_use]
    pub fn counter(&self) -> Revision {
        Revision(self.counter.0.load(SeqCst))
    }

    /// The epoch being served, 0 when none is.
    #[must_use]
    pub fn epoch(&self) -> u64 {
        self.epoch.0.load(SeqCst)
    }

    /// Takes the next revision for `lane`, which must log it in the same turn (R3).
    ///
    /// The lane's bound is lowered *before* the counter is raised, so that the watermark never passes a
    /// revision that was just taken.
    #[must_use]
    pub fn take(&self, lane: LaneId) -> Revision {
        let bound = &self.oldest_inflight[usize::from(lane.0)].0;
        let next = self.counter.0.load(SeqCst) + 1;
        // Only this lane's core writes the bound, so load and store need not be one atomic operation.
        bound.store(bound.load(SeqCst).min(next), SeqCst);
        Revision(self.counter.0.fetch_add(1, SeqCst) + 1)
    }

    /// Sets the oldest revision that `lane` has taken and not finished; `None` if there is none.
    pub fn hold(&self, lane: LaneId, oldest: Option<Revision>) {
        let oldest = oldest.map_or(i64::MAX, |revision| revision.0);
        self.oldest_inflight[usize::from(lane.0)].0.store(oldest, SeqCst);
    }

    /// Raises the watermark as far as the lanes allow, and returns it.
    ///
    /// The counter is loaded before the bounds: a revision that is taken in between is above the loaded
    /// counter, so it does not matter that its lane's bound may have been loaded too early.
    pub fn publish(&self) -> Revision {
        let counter = self.counter.0.load(SeqCst);
        let oldest =
            self.oldest_inflight.iter().map(|bound| bound.0.load(SeqCst)).fold(i64::MAX, i64::min);
        let computed = counter.min(oldest.saturating_sub(1));
        Revision(self.watermark.0.fetch_max(computed, SeqCst).max(computed))
    }

    /// Sets the revision that `core` waits for; `None` if there is none. The core does this before it loads
    /// the watermark for the last time and sleeps.
    pub fn await_from(&self, core: CoreId, revision: Option<Revision>) {
        let revision = revision.map_or(i64::MAX, |revision| revision.0);
        self.awaited[usize::from(core.0)].0.store(revision, SeqCst);
    }

    /// Whether the watermark has reached the revision that `core` waits for.
    #[must_use]
    pub fn is_awaited(&self, core: CoreId) -> bool {
        self.awaited[usize::from(core.0)].0.load(SeqCst) <= self.watermark.0.load(SeqCst)
    }

    /// Sets the commit index of `lane`, before the lane finishes any revision of these entries.
    pub fn set_committed(&self, lane: LaneId, index: u64) {
        self.committed[usize::from(lane.0)].0.store(index, SeqCst);
    }

    /// Sets the index up to which every member has the entries of `lane`.
    pub fn set_replicated(&self, lane: LaneId, index: u64) {
        self.replicated[usize::from(lane.0)].0.store(index, SeqCst);
    }

    /// Per lane the commit index, and the index up to which every member has its entries.
    #[must_use]
    pub fn commits(&self) -> (Arc<[u64]>, Arc<[u64]>) {
        let load = |of: &[Apart<AtomicU64>]| of.iter().map(|index| index.0.load(SeqCst)).collect();
        (load(&self.committed), load(&self.replicated))
    }

    /// Begins to follow with everything up to `at` installed on all cores.
    pub fn follow_from(&self, at: Revision) {
        for installed in &self.installed {
            installed.0.store(at.0, SeqCst);
        }
        self.counter.0.store(at.0, SeqCst);
        self.watermark.0.store(at.0, SeqCst);
    }

    /// A follower's `core` calls this when it has installed everything up to `upto` and queued the events for
    /// watchers. Raises the watermark to what all cores have installed, and returns it.
    pub fn install(&self, core: CoreId, upto: Revision) -> Revision {
        self.installed[usize::from(core.0)].0.store(upto.0, SeqCst);
        let all = self.installed.iter().map(|installed| installed.0.load(SeqCst)).min();
        let all = all.expect("at least one core");
        Revision(self.watermark.0.fetch_max(all, SeqCst).max(all))
    }

    /// Begins to serve `epoch` with everything up to `cut` and nothing in flight (R5, last step).
    pub fn serve(&self, epoch: u64, cut: Revision) {
        for bound in &self.oldest_inflight {
            bound.0.store(i64::MAX, SeqCst);
        }
        self.counter.0.store(cut.0, SeqCst);
        self.watermark.0.store(cut.0, SeqCst);
        self.epoch.0.store(epoch, SeqCst);
    }

    /// Sets the index up to which the entries of `lane` were removed from memory.
    pub fn set_forgotten(&self, lane: LaneId, index: u64) {
        let forgotten = &self.forgotten[usize::from(lane.0)].0;
        // It rarely changes, and each turn calls this for each lane.
        if forgotten.load(Relaxed) != index {
            forgotten.store(index, SeqCst);
        }
    }

    /// Whether this member still has all entries after `cuts` in memory, which has an index for each lane. Then
    /// another member can continue from a checkpoint with these cuts.
    pub fn has_all_after(&self, cuts: impl IntoIterator<Item = u64>) -> bool {
        self.forgotten.iter().zip(cuts).all(|(forgotten, cut)| forgotten.0.load(SeqCst) <= cut)
    }

    /// Asks the core of lane 0 for a new checkpoint.
    pub fn ask_checkpoint(&self) {
        self.wants_checkpoint.store(true, SeqCst);
    }

    /// Whether a checkpoint was asked for since the last call.
    #[must_use]
    pub fn take_checkpoint_request(&self) -> bool {
        self.wants_checkpoint.load(Relaxed) && self.wants_checkpoint.swap(false, SeqCst)
    }

    /// Another member copies a checkpoint, and will have started from it at `until_ms`. Until then the entries after
    /// it are kept (R14).
    pub fn keep_for_copy(&self, until_ms: u64) {
        self.copied_until_ms.fetch_max(until_ms, SeqCst);
    }

    /// Whether another member copies a checkpoint, or starts from it.
    #[must_use]
    pub fn is_copied(&self, now_ms: u64) -> bool {
        now_ms < self.copied_until_ms.load(Relaxed)
    }

    /// A write to the log of a core hangs. The core repeats this at each tick.
    pub fn note_hang(&self, now_ms: u64) {
        self.hangs_until_ms.fetch_max(now_ms + HANG_MS, SeqCst);
    }

    /// Whether a write to the log of any core hangs.
    #[must_use]
    pub fn hangs(&self, now_ms: u64) -> bool {
        now_ms < self.hangs_until_ms.load(Relaxed)
    }

    /// A core has applied a part of the large revision `at`.
    pub fn note_applying(&self, at: Revision, now_ms: u64) {
        self.applying.0.store(at.0, SeqCst);
        self.applying.1.fetch_max(now_ms + APPLYING_MS, SeqCst);
    }

    /// The large revision that is partly applied, if there is one.
    #[must_use]
    pub fn applying(&self, now_ms: u64) -> Option<Revision> {
        let (at, until_ms) = (Revision(self.applying.0.load(SeqCst)), &self.applying.1);
        (now_ms < until_ms.load(SeqCst) && self.watermark() < at).then_some(at)
    }

    /// How many bytes the store has in use.
    #[must_use]
    pub fn usage(&self) -> &Arc<Usage> {
        &self.usage
    }

    /// The leader of the cluster.
    #[must_use]
    pub fn leader(&self) -> &Arc<Leader> {
        &self.leader
    }

    /// The revisions that long reads keep readable.
    #[must_use]
    pub fn pins(&self) -> &Arc<Pins> {
        &self.pins
    }

    /// Ends `epoch` on all cores, as the first step of R6. Does nothing if that epoch has ended already.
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
    fn a_bound_that_comes_back_does_not_lower_the_watermark() {
        let order = Order::new(2, 1);
        order.serve(1, Revision(9));
        order.hold(B, Some(Revision(4)));
        assert_eq!(order.publish(), Revision(9));
        assert_eq!(order.watermark(), Revision(9));
    }
}
