//! The coordinator's side of range moves: the leader decides what to move, and every member
//! starts the hand-overs.

use cored_store::probe::probe;
use cored_store::redo::Control;
use cored_store::types::{KeyRange, LaneId};

use crate::engine::core::{Core, WaitAction};
use crate::engine::message::moves::{Message, RangeMove};
use crate::engine::message::operations::{self, Want};
use crate::engine::moves::loads::LoadCollector;
use crate::engine::peer_message::PeerMessage;
use crate::engine::turn::{Decision, Effects, LogEvent};
use crate::route::balance::{Balancer, Move};
use crate::route::latch::ClaimKind;
use crate::route::{Claim, ClaimId};

/// How long a move waits for its latch. New writes to the range queue behind the move, and so do lease
/// revocations. A slow transaction would otherwise delay all of them, although they need none of its
/// keys. The limit leaves time for the short transactions that are ahead of the move.
const LATCH_WAIT_MS: u64 = 50;

/// The range moves in progress.
///
/// Invariants:
/// - The leader plans a move only when no other is planned or running.
/// - No record of a move is applied before the keys of the previous move have arrived.
pub struct RangeMoves {
    /// The move that this member, as the leader, has planned or started.
    current: Option<PlannedMove>,
    /// The applied move whose keys have not arrived yet.
    applied: Option<RangeMove>,
    /// Whether the keys of `applied` are being sent.
    is_handing_over: bool,
    /// The hand-overs that this member has completed since startup.
    pub completed: u64,
    pub loads: LoadCollector,
    balancer: Balancer,
    /// Whether the load or the range map has changed since the last balancing decision.
    is_due: bool,
}

struct PlannedMove {
    range_move: RangeMove,
    /// The ID under which the move latches its range. `None` while the move is only planned, and
    /// waits until no `ShardsOperation` (such as a digest or a lease revocation) is running.
    op: Option<ClaimId>,
    /// When the move withdraws its claim. Set only while it waits for the latch.
    gives_up_ms: Option<u64>,
}

impl RangeMoves {
    pub fn new(core: &Core) -> RangeMoves {
        RangeMoves {
            current: None,
            applied: None,
            is_handing_over: false,
            completed: 0,
            loads: LoadCollector::new(core.core_count),
            balancer: Balancer::new(core.lane_count, core.core_count, &core.limits),
            is_due: false,
        }
    }

    /// Called when this member steps down. Forgets the move that it has planned or started. If the
    /// move's record was logged, it takes effect or becomes void like any other record. A hand-over
    /// continues, because its record is already in effect.
    pub fn leave(&mut self) {
        self.current = None;
        self.balancer.forget();
    }

    /// Whether a move is planned or running.
    pub fn has_move(&self) -> bool {
        self.current.is_some() || self.applied.is_some()
    }

    /// Whether a move is running, not merely planned.
    pub fn is_moving(&self) -> bool {
        self.current.as_ref().is_some_and(|current| current.op.is_some()) || self.applied.is_some()
    }

    /// Whether a move has taken effect, and its keys have not reached their new owner yet.
    pub fn awaits_keys(&self) -> bool {
        self.applied.is_some()
    }

    /// Whether keys are in transit between two shards.
    pub fn is_handing_over(&self) -> bool {
        self.is_handing_over
    }

    /// Whether `op` is the ID under which the current move latches its range.
    pub fn is_operation(&self, op: ClaimId) -> bool {
        self.current.as_ref().is_some_and(|current| current.op == Some(op))
    }

    /// Once per second, passes the measured load to the balancer. A follower sends it to the leader
    /// instead.
    pub fn tick(&mut self, core: &Core, fx: &mut Effects) {
        let Some(second) = self.loads.take(core) else { return };
        if core.is_leading() {
            self.balancer.record(second);
            self.is_due = true;
        } else if let Some(leader) = core.lanes[0].group.leader()
            && leader != core.members.id
            && let Some(load) = second.keys.summary()
        {
            fx.peers.push((leader, PeerMessage::Load { load, busy_us: second.demand_us }));
        }
    }

    /// Asks the balancer for a move, if a decision is due. Returns whether it has planned one.
    pub fn balance(&mut self, core: &mut Core) -> bool {
        if !self.is_due || self.has_move() || !core.is_leading() || core.is_stopping() {
            return false;
        }
        self.is_due = false;
        let is_cluster = !core.members.is_alone;
        let Some(Move { range, to }) = self.balancer.decide(&core.control.map, is_cluster) else {
            return false;
        };
        // At worst, the new owner has its own layers, all those of the old owner, and the one that
        // this move seals. The rule leaves most room for moves to unused shards, which add a core.
        let shards = [core.control.map.lane_of(&range.start), to];
        let layers: usize = shards.iter().map(|lane| core.order.lanes().sealed_layers(*lane)).sum();
        if layers >= core.limits.sealed_layers {
            probe("the balancer waits for a checkpoint");
            return false;
        }
        self.plan(core, range, to)
    }

    /// Plans to move `range` to lane `to`. Returns false if it spans several lanes, or if `to`
    /// already owns it or does not exist.
    pub fn plan(&mut self, core: &mut Core, range: KeyRange, to: LaneId) -> bool {
        assert!(!self.has_move(), "a range move was planned during another");
        let Some(from) = core.control.map.source(&range, to) else { return false };
        if to.0 >= core.lane_count {
            return false;
        }
        let range_move = RangeMove { range, from, to };
        self.current = Some(PlannedMove { range_move, op: None, gives_up_ms: None });
        true
    }

    /// Starts the planned move, if any, by latching its range.
    pub fn begin(&mut self, core: &mut Core, fx: &mut Effects) {
        let Some(planned) = &mut self.current else { return };
        if planned.op.is_some() {
            return;
        }
        let op = ClaimId { core: core.id, number: core.new_operation() };
        planned.op = Some(op);
        planned.gives_up_ms = Some(core.now_ms() + LATCH_WAIT_MS);
        let RangeMove { range, from, .. } = planned.range_move.clone();
        let claim = Claim { ranges: vec![range], ..Claim::default() };
        let claim = operations::Message::Claim {
            op,
            lane: from,
            claim,
            kind: ClaimKind::First,
            want: Want::Latches,
        };
        core.send(core.core_of(from), claim, fx);
    }

    /// Withdraws the claim of a move that has waited too long for its latch, or that `must_yield`. The
    /// shard decides whether the move goes on, because it may have granted the claim already.
    pub fn check_deadline(&mut self, core: &mut Core, must_yield: bool, fx: &mut Effects) {
        if let Some(PlannedMove { range_move, op: Some(op), gives_up_ms }) = &mut self.current
            && gives_up_ms.is_some_and(|at_ms| must_yield || core.now_ms() >= at_ms)
        {
            *gives_up_ms = None;
            let lane = range_move.from;
            core.send(core.core_of(lane), operations::Message::Withdraw { op: *op, lane }, fx);
        }
    }

    /// Forgets the move whose claim was withdrawn, and resumes the writes that have queued behind it.
    /// The balancer decides anew after the next second's load.
    pub fn withdrawn(&mut self, core: &mut Core, op: ClaimId, fx: &mut Effects) {
        probe("a move gives up");
        let lane = self.current.take().expect("a running move").range_move.from;
        self.is_due = false;
        core.send(core.core_of(lane), operations::Message::Release { op, lane }, fx);
    }

    /// Logs the move once the range is latched. The latch keeps new writes out, so all writes to
    /// the range have lower positions than the move. They are therefore committed by the time the
    /// move takes effect.
    pub fn claimed(&mut self, core: &mut Core, fx: &mut Effects) {
        let planned = self.current.as_mut().expect("a running move");
        planned.gives_up_ms = None;
        let RangeMove { range, from, to } = planned.range_move.clone();
        fx.log_events.push(LogEvent::Decision(Decision::Move { range: range.clone(), from, to }));
        let at = core.log_control(Control::Move { range, to });
        // Run a turn when W reaches the record, so that the hand-over starts.
        core.waiting.push(at, WaitAction::Turn);
    }

    /// Queues the hand-over of a move whose record this core has applied.
    pub fn applied(&mut self, range_move: RangeMove) {
        assert!(self.applied.is_none(), "a move was applied during the hand-over of another");
        self.applied = Some(range_move);
    }

    /// Starts the hand-over of the applied move, if any, unless it is running.
    pub fn hand_over(&mut self, core: &mut Core, fx: &mut Effects) {
        if !self.is_handing_over
            && let Some(next) = &self.applied
        {
            self.is_handing_over = true;
            core.send(core.core_of(next.from), Message::HandOver(next.clone()), fx);
        }
    }

    /// Finishes the hand-over once the new owner has the keys. The leader releases its latch.
    pub fn arrived(&mut self, core: &mut Core, fx: &mut Effects) {
        debug_assert!(self.is_handing_over, "keys arrived without a hand-over");
        let lane = self.applied.take().expect("a running hand-over").from;
        self.is_handing_over = false;
        self.completed += 1;
        self.is_due = true;
        // A checkpoint or the next move may be waiting for this hand-over.
        core.want_turn();
        let finished = self.current.take();
        if let Some(PlannedMove { op: Some(op), .. }) = finished {
            core.send(core.core_of(lane), operations::Message::Release { op, lane }, fx);
        }
    }
}
