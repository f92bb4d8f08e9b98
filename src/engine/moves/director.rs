//! On the core of lane 0: decides which ranges move, and directs the current move.

use super::{Message, RangeMove};
use crate::engine::control::records::ControlRecords;
use crate::engine::operations::{self, ClaimResult, Want};
use crate::engine::reports::REPORT_MS;
use crate::engine::{Core, Decision, Effects, Note};
use crate::keys::{CoreId, KeyRange, LaneId};
use crate::redo::Control;
use crate::route::balance::{Balancer, LaneLoad, Move};
use crate::route::latch::ClaimKind;
use crate::route::{Claim, ClaimId};

/// A quorum that works commits the range map of a move within this time.
const QUORUM_MS: u64 = 1000;

/// Decides which ranges move, and has the current move.
pub struct RangeMoves {
    current: Option<MoveProgress>,
    balancer: Balancer,
    due_ms: u64,
    /// The next moves have waited for a checkpoint.
    has_waited: bool,
}

/// What the load of the lanes asks for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Balance {
    Nothing,
    /// A move was planned.
    Move,
    /// A checkpoint, so that the next move has little to send.
    Checkpoint,
}

/// A planned or running move.
struct MoveProgress {
    range_move: RangeMove,
    /// When it began. Before that it waits for operations over all shards.
    began_ms: Option<u64>,
    /// Whether the new range map is in effect. From then on the keys move, even if this member no
    /// longer leads.
    is_mapped: bool,
}

impl RangeMoves {
    pub fn new(core_count: u16, lane_count: u16) -> RangeMoves {
        let balancer = Balancer::new(lane_count, core_count);
        RangeMoves { current: None, balancer, due_ms: 0, has_waited: false }
    }

    /// The epoch has ended. A move with a range map that is in effect continues, because its keys
    /// still arrive.
    pub fn leave(&mut self) {
        self.current.take_if(|current| !current.is_mapped);
    }

    /// Whether a move is planned or running.
    pub fn has_move(&self) -> bool {
        self.current.is_some()
    }

    /// Whether a range is being moved.
    pub fn is_moving(&self) -> bool {
        self.current.as_ref().is_some_and(|current| current.began_ms.is_some())
    }

    /// Whether a move has waited for more than [`QUORUM_MS`] until its range map is committed.
    pub fn waits_for_quorum(&self, now_ms: u64) -> bool {
        let unmapped = self.current.as_ref().filter(|current| !current.is_mapped);
        unmapped.and_then(|current| current.began_ms).is_some_and(|at| now_ms > at + QUORUM_MS)
    }

    /// The current move waits for something else than a quorum.
    pub fn restart_timer(&mut self, now_ms: u64) {
        if let Some(MoveProgress { began_ms: Some(began_ms), .. }) = &mut self.current {
            *began_ms = now_ms;
        }
    }

    /// Whether `op` is the current move.
    pub fn is_operation(&self, op: ClaimId) -> bool {
        self.current.as_ref().is_some_and(|current| current.range_move.op == op)
    }

    /// Processes the load report of a core.
    pub fn load(&mut self, from: CoreId, asked: u64, loads: Vec<LaneLoad>) {
        self.balancer.asked(from, asked);
        loads.into_iter().for_each(|load| self.balancer.report(load));
    }

    /// Plans a move if it is time, and the load of the lanes is uneven. `sends_much` tells whether the newest checkpoint
    /// lacks much: a move sends that part of its range, and all requests for the range wait. So it waits for a
    /// checkpoint first, but not for a second one, because clients may write as fast as checkpoints are made.
    pub fn balance(&mut self, core: &mut Core, sends_much: bool) -> Balance {
        if core.now_ms() < self.due_ms || core.lane_count == 1 || self.has_move() {
            return Balance::Nothing;
        }
        self.due_ms = core.now_ms() + REPORT_MS;
        let Some(Move { range, to }) = self.balancer.decide(&core.control.map) else {
            self.has_waited = false;
            return Balance::Nothing;
        };
        if sends_much && !self.has_waited {
            self.has_waited = true;
            return Balance::Checkpoint;
        }
        if self.plan(core, range, to) { Balance::Move } else { Balance::Nothing }
    }

    /// Plans to move `range` to lane `to`. Returns false if several lanes own parts of it, or if
    /// `to` owns it already.
    pub fn plan(&mut self, core: &mut Core, range: KeyRange, to: LaneId) -> bool {
        let Some(from) = core.control.map.sole_owner(&range) else { return false };
        if range.is_empty() || from == to || to.0 >= core.lane_count {
            return false;
        }
        let op = ClaimId { core: core.id, number: core.new_operation() };
        let range_move = RangeMove { op, range, from, to };
        self.current = Some(MoveProgress { range_move, began_ms: None, is_mapped: false });
        true
    }

    /// Begins the planned move, if there is one: latches its range.
    pub fn begin(&mut self, core: &mut Core, fx: &mut Effects) {
        let Some(planned) = self.current.as_mut().filter(|planned| planned.began_ms.is_none())
        else {
            return;
        };
        planned.began_ms = Some(core.now_ms());
        let RangeMove { op, range, from, to } = planned.range_move.clone();
        fx.notes.push(Note::Decision(Decision::Move { range: range.clone(), from, to }));
        let claim = Claim { ranges: vec![range], ..Claim::default() };
        let (kind, want) = (ClaimKind::First, Want::Latches);
        core.send(
            core.core_of(from),
            operations::Message::Claim { op, lane: from, claim, kind, want },
            fx,
        );
    }

    fn running(&self) -> &RangeMove {
        &self.current.as_ref().expect("a move in progress").range_move
    }

    /// The range is latched: asks its shard to report when everything in it is committed.
    pub fn claimed(&self, core: &mut Core, result: &ClaimResult, fx: &mut Effects) {
        let range_move = self.running().clone();
        assert!(
            !matches!(result, ClaimResult::WrongOwner(_)),
            "{range_move:?}: only moves change the map, one at a time"
        );
        core.send(core.core_of(range_move.from), Message::Settle { range_move }, fx);
    }

    /// Everything in the range is committed: logs the new range map.
    pub fn settled(&self, core: &mut Core, records: &mut ControlRecords) {
        let range_move = self.running().clone();
        let map = core.control.map.moved(&range_move.range, range_move.to);
        let control = Control::Map { version: map.version(), ranges: map.starts().to_vec() };
        records.log_map(core, control, range_move);
    }

    /// The new range map is in effect on this core.
    pub fn mapped(&mut self) {
        if let Some(current) = &mut self.current {
            current.is_mapped = true;
        }
    }

    /// The new owner has all keys: the move has ended. Releases its latch.
    pub fn arrived(&mut self, core: &mut Core, op: ClaimId, fx: &mut Effects) {
        let done = self.current.take().expect("a move in progress");
        self.due_ms = core.now_ms();
        let lane = done.range_move.from;
        core.send(core.core_of(lane), operations::Message::Release { op, lane }, fx);
    }
}
