//! The counter of positions and the watermark, shared by all of a member's cores.
//!
//! A core takes a position with [`Order::take_write`] or [`Order::take_control`] and logs it. The
//! record is *finished* once it is committed and applied, and its events are queued for watchers.
//! It becomes visible when the [watermark](Order::position) W reaches it: every record up to W is
//! finished. See R1, R2 and R6 in `docs/design.md`.
//!
//! `Order` also holds the epoch that this member serves, that is, leads. It also gives access to
//! the other state that the cores share.

use std::sync::Arc;
use std::sync::atomic::{
    AtomicI64, AtomicU64,
    Ordering::{Relaxed, SeqCst},
};

use cored_store::types::{CoreId, Position, Revision};
use parking_lot::Mutex;

use super::activity::Activity;
use super::cache_padded::CachePadded;
use super::checkpoint_signals::CheckpointSignals;
use super::feed::Feed;
use super::lane_progress::LaneProgress;
use super::large_revision::LargeRevision;
use super::leader::Leader;
use super::packed::{self, NONE, Reference, pack};
use super::pins::Pins;
use super::role::RoleChanges;
use super::usage::Usage;
use super::write_budget::WriteBudget;

/// The position that a core waits for, with revision `i64::MAX` if there is none. It is not packed
/// into one word, because it can be far ahead of W, and only positions near W can be unpacked.
#[derive(Debug)]
struct AwaitedPosition {
    revision: AtomicI64,
    others: AtomicU64,
}

impl AwaitedPosition {
    fn none() -> AwaitedPosition {
        AwaitedPosition { revision: i64::MAX.into(), others: 0.into() }
    }
}

/// The progress of one core on a follower, as packed positions. The coordinator has sent the core
/// its records up to `sent`, and the core has applied them up to `applied`.
///
/// If the two are equal, the core is idle and does not hold W back. They must not be unpacked then,
/// because they may be too far behind the reference.
#[derive(Debug, Default)]
struct CoreProgress {
    sent: AtomicU64,
    applied: AtomicU64,
}

/// How long an [`Order::note_stall`] report stays valid: a few ticks.
const STALL_REPORT_MS: u64 = 500;

/// State shared by all of a member's cores. The proof of R2 needs a total order over the counter,
/// the cores' bounds and the published watermark, so their accesses are sequentially consistent.
///
/// Invariants, under any interleaving of the cores:
/// - The watermark W never decreases, and never exceeds the counter.
/// - The counter only increases, except that a change of role resets it to W while all cores wait.
/// - On the leader, W stays below every position that is taken but not finished. No core's bound
///   exceeds the counter. A bound may be below W, which only delays W.
/// - On a follower, a core applies only dispatched positions, and W passes a position only once
///   every core with a record there has applied it.
/// - Epoch 0 is never served: it means that the member does not lead.
#[derive(Debug)]
pub struct Order {
    /// On the leader, the latest position taken. On a follower, the latest position *dispatched*:
    /// sent to the cores that must apply its record. It is [packed](packed), like `watermark` and
    /// `bounds`.
    counter: CachePadded<AtomicU64>,
    /// The published watermark W.
    watermark: CachePadded<AtomicU64>,
    /// Leader only: each core's *bound*, a position before all those that it has taken but not
    /// finished. [`NONE`] if it has no unfinished position.
    bounds: Box<[CachePadded<AtomicU64>]>,
    /// Followers only: the progress of each core.
    applying_cores: Box<[CachePadded<CoreProgress>]>,
    /// A position near W, relative to which the packed positions are decoded.
    reference: CachePadded<Reference>,
    /// The epoch being served, or 0.
    epoch: CachePadded<AtomicU64>,
    /// For each core, the lowest position that it is waiting for.
    awaited: Box<[CachePadded<AwaitedPosition>]>,
    /// Cursors at the start of the feed of control records. Each core takes one at startup.
    feeds: Mutex<Vec<Feed>>,
    /// Until this time, one of this member's logs counts as stalled.
    stalled_until_ms: AtomicU64,
    paced_ms: AtomicU64,

    // Other shared state. Each has its own module.
    lanes: LaneProgress,
    checkpoints: CheckpointSignals,
    large_revision: LargeRevision,
    usage: Arc<Usage>,
    write_budget: CachePadded<WriteBudget>,
    activity: Activity,
    leader: Arc<Leader>,
    roles: CachePadded<RoleChanges>,
}

impl Order {
    /// The state of a member that starts as a follower at position `at`.
    pub fn new(lanes: u16, cores: u16, at: Position) -> Order {
        Order {
            counter: CachePadded(pack(at).into()),
            watermark: CachePadded(pack(at).into()),
            bounds: (0..cores).map(|_| CachePadded(AtomicU64::new(NONE))).collect(),
            applying_cores: (0..cores).map(|_| CachePadded(CoreProgress::default())).collect(),
            reference: CachePadded(Reference::new(at)),
            epoch: CachePadded(AtomicU64::new(0)),
            awaited: (0..cores).map(|_| CachePadded(AwaitedPosition::none())).collect(),
            feeds: Mutex::new(vec![Feed::default(); usize::from(cores)]),
            stalled_until_ms: AtomicU64::new(0),
            paced_ms: AtomicU64::new(0),
            lanes: LaneProgress::new(lanes, cores),
            checkpoints: CheckpointSignals::default(),
            large_revision: LargeRevision::default(),
            usage: Arc::default(),
            write_budget: CachePadded(WriteBudget::default()),
            activity: Activity::new(cores),
            leader: Arc::default(),
            roles: CachePadded(RoleChanges::new(lanes)),
        }
    }

    /// W: the position up to which everything is visible to clients.
    pub fn position(&self) -> Position {
        self.unpack(self.watermark.load(SeqCst))
    }

    /// The revision of W.
    pub fn watermark(&self) -> Revision {
        self.position().revision
    }

    /// The latest position that the leader has taken, or that a follower has dispatched.
    pub fn counter(&self) -> Position {
        self.unpack(self.counter.load(SeqCst))
    }

    fn unpack(&self, word: u64) -> Position {
        self.reference.unpack(word)
    }

    /// The epoch being served, or 0.
    pub fn epoch(&self) -> u64 {
        self.epoch.load(SeqCst)
    }

    /// Takes the position of a write for `core`, which must log it in the same turn (R3).
    pub fn take_write(&self, core: CoreId) -> Position {
        self.take(core, packed::WRITE).next_write()
    }

    /// Like [`Order::take_write`], for a control record.
    pub fn take_control(&self, core: CoreId) -> Position {
        self.take(core, packed::CONTROL).next_control()
    }

    /// Advances the counter and returns its previous value. If the core has no bound, it first
    /// publishes one, so that the watermark cannot pass the position that it is about to take.
    fn take(&self, core: CoreId, step: u64) -> Position {
        let bound = &self.bounds[usize::from(core.0)];
        // Only this core writes the bound, so the load and store need not be atomic together.
        if bound.load(Relaxed) == NONE {
            bound.store(pack(self.counter()), SeqCst);
        }
        let previous = self.unpack(self.counter.fetch_add(step, SeqCst));
        debug_assert!(self.position() <= previous, "W has reached an unfinished position");
        previous
    }

    /// Publishes the *bound* of `core`: the position before its oldest unfinished one, or `None` if
    /// all are finished. A leader's core must call this in every turn, because the bound that
    /// `take` publishes is only provisional: that bound is too low if another core took a position
    /// at the same moment.
    ///
    /// If the bound has changed, advances the leader's watermark as far as all bounds allow.
    /// Returns whether the watermark has moved.
    ///
    /// The counter is loaded before the bounds. If another core takes a position in between, its
    /// new bound may be missed. That is safe, because its position is above the loaded counter.
    pub fn hold(&self, core: CoreId, bound: Option<Position>) -> bool {
        let published = &self.bounds[usize::from(core.0)];
        let word = bound.map_or(NONE, pack);
        if published.load(Relaxed) == word {
            return false;
        }
        published.store(word, SeqCst);
        let counter = self.counter();
        debug_assert!(bound.is_none_or(|bound| bound <= counter), "a bound exceeds the counter");
        let bounds = self.bounds.iter().map(|bound| bound.load(SeqCst));
        let bounds = bounds.filter(|word| *word != NONE).map(|word| self.unpack(word));
        self.advance(bounds.fold(counter, Position::min))
    }

    /// Raises W to `to`, unless it is already there or beyond. Returns whether W has moved.
    fn advance(&self, to: Position) -> bool {
        debug_assert!(to <= self.counter(), "W would exceed the counter");
        let raised = |word| if self.unpack(word) < to { Some(pack(to)) } else { None };
        let has_moved = self.watermark.try_update(SeqCst, SeqCst, raised).is_ok();
        if has_moved {
            self.reference.follow(to);
        }
        has_moved
    }

    /// On a follower, notes that all records up to `upto` have been sent to the cores that must
    /// apply them. `cores` are the cores that were sent a record since the last call. Returns
    /// whether the watermark has moved.
    pub fn dispatch(&self, cores: impl Iterator<Item = CoreId>, upto: Position) -> bool {
        let before = self.counter.load(SeqCst);
        debug_assert!(self.unpack(before) <= upto, "records are dispatched in order");
        for core in cores {
            let CoreProgress { sent, applied } = &*self.applying_cores[usize::from(core.0)];
            // An idle core's `applied` may be far behind, so raise it to the position just before
            // the new records. This store cannot race with the core, which does not write to
            // `applied` while it has nothing to apply.
            if applied.load(SeqCst) == sent.load(SeqCst) {
                applied.store(before, SeqCst);
            }
            sent.store(pack(upto), SeqCst);
        }
        self.counter.store(pack(upto), SeqCst);
        self.advance_follower()
    }

    /// Records that a follower's `core` has applied its records up to `upto`, a position passed to
    /// [`Order::dispatch`], and queued their events. Returns whether the watermark has moved.
    pub fn apply(&self, core: CoreId, upto: Position) -> bool {
        debug_assert!(upto <= self.counter(), "a core applied records that were not dispatched");
        self.applying_cores[usize::from(core.0)].applied.store(pack(upto), SeqCst);
        self.advance_follower()
    }

    /// Raises a follower's W to the lowest `applied` among the cores with unapplied records, or to
    /// the counter if there are none. The counter is loaded first, so that W cannot pass a record
    /// that is dispatched during the loop.
    fn advance_follower(&self) -> bool {
        let mut lowest = self.counter();
        for core in &self.applying_cores {
            let sent = core.sent.load(SeqCst);
            let applied = core.applied.load(SeqCst);
            if sent != applied {
                lowest = lowest.min(self.unpack(applied));
            }
        }
        self.advance(lowest)
    }

    /// Sets the position that `core` is waiting for, if any. Before it sleeps, the core must call
    /// this and then load the watermark once more, or it could miss its wakeup.
    ///
    /// The position is written with two stores. Another core may see only one of them and fail to
    /// wake this core, but the extra load of the watermark covers that case too.
    pub fn await_from(&self, core: CoreId, at: Option<Position>) {
        let AwaitedPosition { revision, others } = &*self.awaited[usize::from(core.0)];
        let at = at.unwrap_or(Revision::MAX.into());
        if others.load(Relaxed) != at.others {
            others.store(at.others, SeqCst);
        }
        if revision.load(Relaxed) != at.revision.0 {
            revision.store(at.revision.0, SeqCst);
        }
    }

    /// Whether the watermark has reached the position that `core` waits for.
    pub fn is_awaited(&self, core: CoreId) -> bool {
        let AwaitedPosition { revision, others } = &*self.awaited[usize::from(core.0)];
        let at =
            Position { revision: Revision(revision.load(SeqCst)), others: others.load(SeqCst) };
        at <= self.position()
    }

    /// The start of the feed of control records. Each core takes it once.
    pub fn take_feed(&self) -> Feed {
        self.feeds.lock().pop().expect("one for each core")
    }

    /// Called when a leader steps down. Resets the counter to W, up to which all cores have applied
    /// everything, so that the member can continue from there as a follower.
    pub fn follow(&self) {
        self.counter.store(pack(self.position()), SeqCst);
    }

    /// Starts serving `epoch` at W, with nothing in flight. Called during a change of role (R7).
    pub fn serve(&self, epoch: u64) {
        assert!(epoch > 0, "epoch 0 is never served");
        for bound in &self.bounds {
            bound.store(NONE, SeqCst);
        }
        self.counter.store(pack(self.position()), SeqCst);
        self.epoch.store(epoch, SeqCst);
    }

    /// Reports a stalled log write. The core must repeat this on every tick while the stall lasts.
    pub fn note_stall(&self, now_ms: u64) {
        self.stalled_until_ms.fetch_max(now_ms + STALL_REPORT_MS, SeqCst);
    }

    pub fn is_stalled(&self, now_ms: u64) -> bool {
        now_ms < self.stalled_until_ms.load(Relaxed)
    }

    /// Reports when a log last waited for `--disk-iops`.
    pub fn note_paced(&self, at_ms: u64) {
        self.paced_ms.fetch_max(at_ms, Relaxed);
    }

    /// When one of this member's logs last waited for `--disk-iops`, or 0. At most a tick old.
    pub fn paced_ms(&self) -> u64 {
        self.paced_ms.load(Relaxed)
    }

    pub fn lanes(&self) -> &LaneProgress {
        &self.lanes
    }

    pub fn checkpoints(&self) -> &CheckpointSignals {
        &self.checkpoints
    }

    pub fn write_budget(&self) -> &WriteBudget {
        &self.write_budget
    }

    pub fn large_revision(&self) -> &LargeRevision {
        &self.large_revision
    }

    /// The large revision that is partly applied, if any.
    pub fn applying(&self, now_ms: u64) -> Option<Revision> {
        self.large_revision.applying(self.watermark(), now_ms)
    }

    pub fn usage(&self) -> &Arc<Usage> {
        &self.usage
    }

    pub fn activity(&self) -> &Activity {
        &self.activity
    }

    pub fn leader(&self) -> &Arc<Leader> {
        &self.leader
    }

    pub fn pins(&self) -> &Arc<Pins> {
        &self.usage.pins
    }

    pub fn roles(&self) -> &RoleChanges {
        &self.roles
    }

    /// Stops serving `epoch` on all cores, as the first step of a step-down (R7). Does nothing if
    /// that epoch is not being served.
    pub fn end_epoch(&self, epoch: u64) {
        let _ = self.epoch.compare_exchange(epoch, 0, SeqCst, SeqCst);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: CoreId = CoreId(0);
    const B: CoreId = CoreId(1);

    #[test]
    fn the_watermark_is_the_gap_free_prefix_of_writes_and_control_records() {
        let order = Order::new(2, 2, Position::START);
        let (grant, write) = (order.take_control(A), order.take_write(B));
        assert_eq!((grant, write), (Position::START.next_control(), grant.next_write()));
        order.hold(B, None);
        assert_eq!(order.position(), Position::START, "the grant is not committed yet");
        order.hold(A, None);
        assert_eq!(order.position(), write);
    }

    #[test]
    fn a_second_batch_does_not_hide_the_first() {
        let order = Order::new(2, 2, Position::START);
        let (_first, _second) = (order.take_write(A), order.take_write(A));
        order.take_write(B);
        order.hold(B, None);
        assert_eq!(order.position(), Position::START);
    }

    #[test]
    fn a_stale_bound_does_not_lower_the_watermark() {
        let at = Position { revision: Revision(1 << 40), others: 7 };
        let order = Order::new(2, 2, at);
        order.hold(B, Some(at.before_write().before_control()));
        assert_eq!(order.position(), at);
    }

    #[test]
    fn a_followers_core_without_records_does_not_hold_the_watermark_back() {
        let start = Position { revision: Revision(1 << 40), others: 7 };
        let order = Order::new(2, 2, start);
        let (first, second) = (start.next_write(), start.next_write().next_write());
        assert!(!order.dispatch([B].into_iter(), first));
        assert!(!order.dispatch([A].into_iter(), second));
        assert!(order.apply(B, first));
        assert_eq!(order.position(), first);
        assert!(order.apply(A, second));
        assert!(order.dispatch([].into_iter(), second.next_control()));
        assert_eq!(order.position(), second.next_control());
    }

    #[test]
    fn threads_take_each_position_once_across_a_wraparound() {
        let start = Position { revision: Revision((1 << 32) - 100), others: (1 << 31) - 100 };
        let order = Order::new(2, 2, start);
        let take = |core| {
            let taken = (0..2_000).map(|count| {
                let at =
                    if count % 2 == 0 { order.take_write(core) } else { order.take_control(core) };
                assert!(order.position() < at, "it is not finished");
                order.hold(core, None);
                at
            });
            taken.collect::<Vec<_>>()
        };
        let mut all = std::thread::scope(|scope| {
            let other = scope.spawn(|| take(B));
            [take(A), other.join().expect("no panic"), vec![start]].concat()
        });
        all.sort_unstable();
        assert!(all.is_sorted_by(|a, b| *b == a.next_write() || *b == a.next_control()));
        assert_eq!(all.last(), Some(&order.position()));
    }
}
