//! The counter of positions and the watermark, shared by all of a member's cores.
//!
//! A core takes a position with [`Order::take_write`] or [`Order::take_control`] and logs it. The
//! record becomes visible when the [watermark](Order::position) reaches it: everything up to the
//! watermark is committed, applied and queued for watchers, without gaps. See R1, R2 and R6 in
//! `docs/design.md`.

use std::sync::atomic::{
    AtomicBool, AtomicI64, AtomicU64,
    Ordering::{Relaxed, SeqCst},
};
use std::sync::{Arc, Mutex};

use cored_store::types::{CoreId, LaneId, Position, Revision};

use super::activity::Activity;
use super::feed::Feed;
use super::leader::Leader;
use super::packed::{self, NONE, Reference, pack};
use super::pins::Pins;
use super::role::RoleChanges;
use super::usage::Usage;

/// Pads a value to avoid false sharing. 128 bytes, because x86 fetches cache lines in pairs.
#[repr(align(128))]
#[derive(Debug)]
struct CachePadded<T>(T);

/// The positions up to which a follower's core was sent its records, and has applied them. If they
/// are equal, it does not hold W back, and they may be too old to unpack.
#[derive(Debug, Default)]
struct Dispatched {
    sent: AtomicU64,
    applied: AtomicU64,
}

/// How long an [`Order::note_stall`] report stays valid: a few ticks.
const STALL_REPORT_MS: u64 = 500;

/// State shared by all of a member's cores. The proof of R2 needs a total order over the counter,
/// the cores' bounds and the published watermark, so their accesses are sequentially consistent.
#[derive(Debug)]
pub struct Order {
    /// The latest position that the leader has taken, or that a follower has dispatched. It is
    /// [packed](packed), like the next three.
    counter: CachePadded<AtomicU64>,
    /// The published watermark W.
    watermark: CachePadded<AtomicU64>,
    /// Leader only: for each core, a position before all its unfinished ones; [`NONE`] if there are
    /// none.
    bounds: Box<[CachePadded<AtomicU64>]>,
    /// Followers only: the progress of each core.
    applying_cores: Box<[CachePadded<Dispatched>]>,
    reference: CachePadded<Reference>,
    /// The epoch being served, or 0.
    epoch: CachePadded<AtomicU64>,
    /// For each core, the lowest position that it is waiting for.
    awaited: Box<[CachePadded<(AtomicI64, AtomicU64)>]>,
    /// The start of the feed, for each core that has not taken it yet.
    feeds: Mutex<Vec<Feed>>,
    /// Set while a checkpoint needs the cuts of a position that W may pass.
    holds_cuts: AtomicBool,
    /// Leader only: for each lane, the commit index and the index that every member has replicated.
    committed: Box<[CachePadded<AtomicU64>]>,
    replicated: Box<[CachePadded<AtomicU64>]>,
    /// For each lane, the index up to which entries were evicted from memory.
    forgotten: Box<[CachePadded<AtomicU64>]>,
    /// For each core, the size of its lanes' entries in memory, as of its last tick.
    entry_bytes: Box<[AtomicU64]>,
    /// Set when another member needs a newer checkpoint.
    wants_checkpoint: AtomicBool,
    /// Until this time, another member may be copying this member's checkpoint or restarting from
    /// it.
    copied_until_ms: AtomicU64,
    /// Until this time, one of this member's logs counts as stalled.
    stalled_until_ms: AtomicU64,
    /// The large revision (R12) being applied part by part, and when this report expires.
    applying: (AtomicI64, AtomicU64),
    /// When a follower last received or applied a part of a large revision.
    last_part_ms: AtomicU64,
    usage: Arc<Usage>,
    activity: Activity,
    leader: Arc<Leader>,
    roles: CachePadded<RoleChanges>,
}

impl Order {
    /// The state of a member that starts as a follower at position `at`.
    pub fn new(lanes: u16, cores: u16, at: Position) -> Order {
        let words = |n: u16, word| (0..n).map(|_| CachePadded(AtomicU64::new(word))).collect();
        let indexes = || words(lanes, 0);
        Order {
            committed: indexes(),
            replicated: indexes(),
            forgotten: indexes(),
            counter: CachePadded(pack(at).into()),
            watermark: CachePadded(pack(at).into()),
            bounds: words(cores, NONE),
            applying_cores: (0..cores).map(|_| CachePadded(Dispatched::default())).collect(),
            entry_bytes: (0..cores).map(|_| AtomicU64::new(0)).collect(),
            last_part_ms: AtomicU64::new(0),
            reference: CachePadded(Reference::new(at)),
            epoch: CachePadded(AtomicU64::new(0)),
            awaited: (0..cores).map(|_| CachePadded((i64::MAX.into(), 0.into()))).collect(),
            feeds: Mutex::new(vec![Feed::default(); usize::from(cores)]),
            holds_cuts: AtomicBool::new(false),
            wants_checkpoint: AtomicBool::new(false),
            copied_until_ms: AtomicU64::new(0),
            stalled_until_ms: AtomicU64::new(0),
            applying: Default::default(),
            usage: Arc::default(),
            activity: Activity::new(cores),
            leader: Arc::default(),
            roles: CachePadded(RoleChanges::new(lanes)),
        }
    }

    /// W: the position up to which everything is visible to clients.
    pub fn position(&self) -> Position {
        self.unpack(self.watermark.0.load(SeqCst))
    }

    /// The revision of W.
    pub fn watermark(&self) -> Revision {
        self.position().revision
    }

    /// The latest position that the leader has taken, or that a follower has dispatched.
    pub fn counter(&self) -> Position {
        self.unpack(self.counter.0.load(SeqCst))
    }

    fn unpack(&self, word: u64) -> Position {
        self.reference.0.unpack(word)
    }

    /// The epoch being served, or 0.
    pub fn epoch(&self) -> u64 {
        self.epoch.0.load(SeqCst)
    }

    /// Takes the position of a write for `core`, which must log it in the same turn (R3).
    pub fn take_write(&self, core: CoreId) -> Position {
        self.take(core, packed::WRITE).next_write()
    }

    /// Like [`Order::take_write`], for a control record.
    pub fn take_control(&self, core: CoreId) -> Position {
        self.take(core, packed::CONTROL).next_control()
    }

    /// Advances the counter and returns its previous value. The core gets a bound *before* that, so
    /// that the watermark never passes a position that was just taken.
    fn take(&self, core: CoreId, step: u64) -> Position {
        let bound = &self.bounds[usize::from(core.0)].0;
        // Only this core writes the bound, so the load and store need not be atomic together.
        if bound.load(Relaxed) == NONE {
            bound.store(pack(self.counter()), SeqCst);
        }
        self.unpack(self.counter.0.fetch_add(step, SeqCst))
    }

    /// Sets the position before the oldest unfinished one of `core`, if there is any. Must be
    /// called in every turn: the bound from taking a position is too low if another core took one
    /// at the same moment.
    ///
    /// If the bound has changed, advances the leader's watermark as far as all bounds allow, and
    /// returns whether it has moved. The counter is loaded before the bounds. A position taken in
    /// between is above the loaded counter, so a stale bound for its core does no harm.
    pub fn hold(&self, core: CoreId, bound: Option<Position>) -> bool {
        let (published, word) = (&self.bounds[usize::from(core.0)].0, bound.map_or(NONE, pack));
        if published.load(Relaxed) == word {
            return false;
        }
        published.store(word, SeqCst);
        let counter = self.counter();
        let bounds = self.bounds.iter().map(|bound| bound.0.load(SeqCst));
        let bounds = bounds.filter(|word| *word != NONE).map(|word| self.unpack(word));
        self.advance(bounds.fold(counter, Position::min))
    }

    fn advance(&self, to: Position) -> bool {
        let raised = |word| (self.unpack(word) < to).then(|| pack(to));
        let has_moved = self.watermark.0.fetch_update(SeqCst, SeqCst, raised).is_ok();
        if has_moved {
            self.reference.0.follow(to);
        }
        has_moved
    }

    /// On a follower, records that all records up to `upto` are dispatched, and that `cores` have
    /// been sent some of those since the last call. Returns whether the watermark has moved.
    pub fn dispatch(&self, cores: impl Iterator<Item = CoreId>, upto: Position) -> bool {
        let before = self.counter.0.load(SeqCst);
        for core in cores {
            let Dispatched { sent, applied } = &self.applying_cores[usize::from(core.0)].0;
            // A core that has applied everything does not write to `applied`.
            if applied.load(SeqCst) == sent.load(SeqCst) {
                applied.store(before, SeqCst);
            }
            sent.store(pack(upto), SeqCst);
        }
        self.counter.0.store(pack(upto), SeqCst);
        self.advance_follower()
    }

    /// Records that a follower's `core` has applied its records up to `upto`, a position passed to
    /// [`Order::dispatch`], and queued their events. Returns whether the watermark has moved.
    pub fn apply(&self, core: CoreId, upto: Position) -> bool {
        self.applying_cores[usize::from(core.0)].0.applied.store(pack(upto), SeqCst);
        self.advance_follower()
    }

    /// Like the leader, loads the counter before the cores' progress.
    fn advance_follower(&self) -> bool {
        let counter = self.counter();
        let bounds = self.applying_cores.iter().filter_map(|core| {
            let (sent, applied) = (core.0.sent.load(SeqCst), core.0.applied.load(SeqCst));
            (sent != applied).then(|| self.unpack(applied))
        });
        self.advance(bounds.fold(counter, Position::min))
    }

    /// Sets the position that `core` is waiting for, if any. Before it sleeps, the core must call
    /// this and then load the watermark once more, or it could miss its wakeup. That also covers a
    /// reader that sees only one of the two stores.
    pub fn await_from(&self, core: CoreId, at: Option<Position>) {
        let (revision, others) = &self.awaited[usize::from(core.0)].0;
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
        let (revision, others) = &self.awaited[usize::from(core.0)].0;
        let at =
            Position { revision: Revision(revision.load(SeqCst)), others: others.load(SeqCst) };
        at <= self.position()
    }

    /// The start of the feed of control records. Each core takes it once.
    pub fn take_feed(&self) -> Feed {
        self.feeds.lock().expect("nothing panics with the lock").pop().expect("one for each core")
    }

    /// Keeps all lanes' cuts where they are, or releases them. A core checks this after it has
    /// loaded its position, so no cut is beyond a position that is loaded after this call.
    pub fn hold_cuts(&self, holds: bool) {
        self.holds_cuts.store(holds, SeqCst);
    }

    pub fn holds_cuts(&self) -> bool {
        self.holds_cuts.load(SeqCst)
    }

    /// Publishes the commit index of `lane`. Must be called before the watermark can reach any
    /// position in the newly committed entries.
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

    /// Starts following, with everything up to W applied on all cores.
    pub fn follow(&self) {
        self.counter.0.store(pack(self.position()), SeqCst);
    }

    /// Starts serving `epoch` at W, with nothing in flight (R6, last step).
    pub fn serve(&self, epoch: u64) {
        self.bounds.iter().for_each(|bound| bound.0.store(NONE, SeqCst));
        self.counter.0.store(pack(self.position()), SeqCst);
        self.epoch.0.store(epoch, SeqCst);
    }

    pub fn set_evicted(&self, lane: LaneId, index: u64) {
        let forgotten = &self.forgotten[usize::from(lane.0)].0;
        // Called in every turn but rarely changes, so avoid the store.
        if forgotten.load(Relaxed) != index {
            forgotten.store(index, SeqCst);
        }
    }

    /// Whether all entries after `cuts` (one index per lane) are still in memory, so that another
    /// member can continue from a checkpoint with these cuts.
    pub fn has_all_after(&self, cuts: impl IntoIterator<Item = u64>) -> bool {
        self.forgotten.iter().zip(cuts).all(|(forgotten, cut)| forgotten.0.load(SeqCst) <= cut)
    }

    pub fn set_entry_bytes(&self, core: CoreId, bytes: u64) {
        self.entry_bytes[usize::from(core.0)].store(bytes, Relaxed);
    }

    /// The approximate size of all lanes' entries in memory.
    pub fn entry_bytes(&self) -> u64 {
        self.entry_bytes.iter().map(|bytes| bytes.load(Relaxed)).sum()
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

    /// Records that a follower has received or applied a part of a large revision.
    pub fn note_part(&self, now_ms: u64) {
        self.last_part_ms.fetch_max(now_ms, Relaxed);
    }

    /// When a large revision last made progress on a follower, or 0 if never.
    pub fn last_part_ms(&self) -> u64 {
        self.last_part_ms.load(Relaxed)
    }

    /// The partly applied large revision, if any.
    pub fn applying(&self, now_ms: u64) -> Option<Revision> {
        let (at, until_ms) = (Revision(self.applying.0.load(SeqCst)), &self.applying.1);
        (now_ms < until_ms.load(SeqCst) && self.watermark() < at).then_some(at)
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
