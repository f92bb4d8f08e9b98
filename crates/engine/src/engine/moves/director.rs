//! The coordinator's side of range moves: decides what to move and drives the current move.

use cored_store::redo::Control;
use cored_store::types::{CoreId, KeyRange, LaneId};

use crate::engine::control::records::ControlRecords;
use crate::engine::core::Core;
use crate::engine::message::moves::{Message, RangeMove};
use crate::engine::message::operations::{self, ClaimResult, Want};
use crate::engine::reports::REPORT_MS;
use crate::engine::turn::{Decision, Effects, LogEvent};
use crate::route::balance::{Balancer, LaneLoad, Move};
use crate::route::latch::ClaimKind;
use crate::route::{Claim, ClaimId};

/// A healthy quorum commits a move's range map within this time.
const QUORUM_TIMEOUT_MS: u64 = 1000;

pub struct RangeMoves {
    current: Option<MoveProgress>,
    balancer: Balancer,
    due_ms: u64,
    /// Whether `balance` has already requested a checkpoint for the current series of moves.
    has_waited: bool,
}

/// The outcome of a balancing decision.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Balance {
    Nothing,
    Move,
    /// A checkpoint is needed first, so that the next move has little to send.
    Checkpoint,
}

struct MoveProgress {
    range_move: RangeMove,
    /// When it started. `None` while it waits for operations over all shards.
    began_ms: Option<u64>,
    /// Whether the new range map is in effect. From then on the keys move even if this member loses
    /// leadership.
    is_mapped: bool,
}

impl RangeMoves {
    pub fn new(core_count: u16, lane_count: u16) -> RangeMoves {
        let balancer = Balancer::new(lane_count, core_count);
        RangeMoves { current: None, balancer, due_ms: 0, has_waited: false }
    }

    /// Cancels the move when the epoch ends, unless its range map is in effect and its keys are
    /// already moving.
    pub fn leave(&mut self) {
        self.current.take_if(|current| !current.is_mapped);
    }

    /// Whether a move is planned or running.
    pub fn has_move(&self) -> bool {
        self.current.is_some()
    }

    /// Whether a move is running, not merely planned.
    pub fn is_moving(&self) -> bool {
        self.current.as_ref().is_some_and(|current| current.began_ms.is_some())
    }

    /// Whether a move has waited more than [`QUORUM_TIMEOUT_MS`] for its range map to commit.
    pub fn waits_for_quorum(&self, now_ms: u64) -> bool {
        let unmapped = self.current.as_ref().filter(|current| !current.is_mapped);
        unmapped
            .and_then(|current| current.began_ms)
            .is_some_and(|at| now_ms > at + QUORUM_TIMEOUT_MS)
    }

    /// Restarts the quorum timer, because the move is waiting for something else.
    pub fn restart_timer(&mut self, now_ms: u64) {
        if let Some(MoveProgress { began_ms: Some(began_ms), .. }) = &mut self.current {
            *began_ms = now_ms;
        }
    }

    pub fn is_operation(&self, op: ClaimId) -> bool {
        self.current.as_ref().is_some_and(|current| current.range_move.op == op)
    }

    pub fn load(&mut self, from: CoreId, requested: u64, loads: Vec<LaneLoad>) {
        self.balancer.record_requests(from, requested);
        loads.into_iter().for_each(|load| self.balancer.report(load));
    }

    /// Plans a move if one is due and the lanes' load is uneven. `sends_much` is set if a lot of
    /// data is uncheckpointed. Sending that data would block requests for the range, so a
    /// checkpoint is requested first, but only once: clients may write as fast as checkpoints
    /// complete.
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

    /// Plans to move `range` to lane `to`. Returns false if it spans several lanes or `to` already
    /// owns it.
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

    /// Starts the planned move, if any, by latching its range.
    pub fn begin(&mut self, core: &mut Core, fx: &mut Effects) {
        let Some(planned) = self.current.as_mut().filter(|planned| planned.began_ms.is_none())
        else {
            return;
        };
        planned.began_ms = Some(core.now_ms());
        let RangeMove { op, range, from, to } = planned.range_move.clone();
        fx.log_events.push(LogEvent::Decision(Decision::Move { range: range.clone(), from, to }));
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

    /// Once the range is latched, asks its shard to report when everything in it is committed.
    pub fn claimed(&self, core: &mut Core, result: &ClaimResult, fx: &mut Effects) {
        let range_move = self.running().clone();
        assert!(
            !matches!(result, ClaimResult::WrongOwner(_)),
            "{range_move:?}: only moves change the map, one at a time"
        );
        core.send(core.core_of(range_move.from), Message::Settle { range_move }, fx);
    }

    /// Logs the new range map, once everything in the range is committed.
    pub fn settled(&self, core: &mut Core, records: &mut ControlRecords) {
        let range_move = self.running().clone();
        let map = core.control.map.moved(&range_move.range, range_move.to);
        let control = Control::Map { version: map.version(), ranges: map.starts().to_vec() };
        records.log_map(core, control, range_move);
    }

    pub fn mapped(&mut self) {
        if let Some(current) = &mut self.current {
            current.is_mapped = true;
        }
    }

    /// Finishes the move and releases its latch, once the new owner has all keys.
    pub fn arrived(&mut self, core: &mut Core, op: ClaimId, fx: &mut Effects) {
        let done = self.current.take().expect("a move in progress");
        self.due_ms = core.now_ms();
        let lane = done.range_move.from;
        core.send(core.core_of(lane), operations::Message::Release { op, lane }, fx);
    }
}
