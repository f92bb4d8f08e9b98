//! A core's one queue of work, and the meter that limits how much of it a turn does.
//!
//! *Work* is a request, a shard's read, or a message of a latching operation (R9). It comes from
//! this core's clients, other cores, followers, and released latches. Its cost is measured in [key
//! visits](cored_store::work).
//!
//! Running one item of work is a *step*, which starts only while the turn has budget left. A turn
//! therefore exceeds its budget by at most one step, and the cost of a step is bounded too.
//! *Timed steps*, such as a local client's request for one key, are limited by the clock instead,
//! and use no budget.
//!
//! The queue has one FIFO per [`Class`], and the classes get equal shares of the work. A flood of
//! expensive transactions thus delays a put or a list by one step, and not by the whole flood.

use std::collections::VecDeque;

use cored_store::limits::Limits;
use cored_store::types::{CoreId, LaneId};

use super::replies::is_forwarded;
use crate::engine::message::reads::{ShardRead, SubrangeRead};
use crate::engine::message::{Origin, operations};
use crate::request::{ReadLimits, Request};

/// The fixed cost of a step, in key visits, on top of the keys that it actually visits.
const STEP_KEYS: usize = 4;

/// Copying this many bytes costs as much as one key visit.
const BYTES_PER_KEY: usize = 512;

pub enum Work {
    Request(Origin, LaneId, Request),
    /// One shard's subrange of a cross-shard read, with the core that requested it.
    Read(CoreId, SubrangeRead),
    /// A message of an operation that latches keys (R9).
    Operation(operations::Message),
    /// Resumes the writes and claims (requests for latches) that were waiting for a released latch
    /// in this lane's shard.
    Unlatched(LaneId),
}

/// The kinds of work that get equal shares of a core's time.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Class {
    /// Puts, reads and transactions of one key. Also registrations of watchers, which must not wait
    /// behind range reads because their start revision could be compacted meanwhile.
    Short,
    /// Reads of key ranges or of history.
    Read,
    /// The messages of latching operations that have already begun, and so may be blocking other
    /// writes. Also the resumption of the writes that they blocked.
    Latched,
    /// Deletions, and the transactions that are not `Short`, from this member's clients.
    OwnWrite,
    /// Like `OwnWrite`, but forwarded by a follower.
    ForwardedWrite,
}

const CLASSES: usize = 5;

impl Work {
    pub fn class(&self) -> Class {
        match self {
            Work::Request(_, _, request) if request.sole_key().is_some() => Class::Short,
            Work::Request(_, _, Request::Range(_) | Request::Slice(_)) => Class::Read,
            Work::Request(origin, ..)
            | Work::Operation(operations::Message::CrossShard { origin, .. }) => {
                if is_forwarded(origin.id) { Class::ForwardedWrite } else { Class::OwnWrite }
            }
            Work::Read(_, SubrangeRead { read: ShardRead::Register { .. }, .. }) => Class::Short,
            Work::Read(..) => Class::Read,
            Work::Operation(_) | Work::Unlatched(_) => Class::Latched,
        }
    }
}

/// Measures the work of one turn.
pub struct TurnMeter {
    budget_keys: usize,
    spent_keys: usize,
    /// `spent_keys` when the running step began, or `None` between steps.
    step_from: Option<usize>,
}

impl TurnMeter {
    pub fn new(limits: &Limits) -> TurnMeter {
        let budget_keys = limits.turn_work_keys.min(ReadLimits::RANGE.keys);
        TurnMeter { budget_keys, spent_keys: 0, step_from: None }
    }

    pub fn begin_turn(&mut self) {
        self.spent_keys = 0;
    }

    pub fn has_budget(&self) -> bool {
        self.spent_keys < self.budget_keys
    }

    pub fn begin_step(&mut self) {
        assert!(self.has_budget(), "a step starts after the turn's budget is spent");
        self.begin_timed_step();
    }

    /// Returns the cost of the step, in key visits.
    pub fn end_step(&mut self) -> usize {
        self.spend_step();
        self.spent_keys - self.step_from.take().expect("a step is running")
    }

    /// Begins a step that needs no budget, because something else limits it: usually the drive
    /// loop, by the clock.
    #[inline]
    pub fn begin_timed_step(&mut self) {
        debug_assert!(self.step_from.is_none(), "steps are not nested");
        self.step_from = Some(self.spent_keys);
    }

    /// Ends a timed step and refunds its cost. Otherwise timed steps could use up every turn's
    /// budget, and the queued work would starve.
    #[inline]
    pub fn end_timed_step(&mut self) {
        self.spent_keys = self.step_from.take().expect("a step is running");
    }

    /// Charges `keys` that were visited and `bytes` that were copied.
    #[inline]
    pub fn spend(&mut self, keys: usize, bytes: usize) {
        debug_assert!(self.step_from.is_some(), "work is done outside of the queue");
        self.spent_keys += keys + bytes / BYTES_PER_KEY;
    }

    /// Charges the fixed cost of a step. A step that resumes several waiters pays it for each.
    pub fn spend_step(&mut self) {
        self.spend(STEP_KEYS, 0);
    }
}

/// The work that waits for a turn with budget left. The queue needs no limit of its own: the
/// requests in flight are limited, and each operation sends one message at a time.
#[derive(Default)]
pub struct WorkQueue {
    classes: [ClassQueue; CLASSES],
    len: usize,
    /// The `served_keys` of the class that was served last. When an idle class gets work, its own
    /// count is raised to this value. Otherwise it would go first until it had made up for its idle
    /// time.
    current_keys: u64,
}

#[derive(Default)]
struct ClassQueue {
    waiting: VecDeque<Work>,
    /// The cost charged to this class so far, in key visits. The class with the lowest goes next.
    served_keys: u64,
}

impl WorkQueue {
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    pub fn push(&mut self, class: Class, work: Work) {
        let queue = &mut self.classes[class as usize];
        queue.served_keys = queue.served_keys.max(self.current_keys);
        queue.waiting.push_back(work);
        self.len += 1;
    }

    /// Takes the oldest work of the class that has been served least.
    pub fn pop(&mut self) -> Option<Work> {
        if self.is_empty() {
            return None;
        }
        let active = self.classes.iter_mut().filter(|queue| !queue.waiting.is_empty());
        let queue = active.min_by_key(|queue| queue.served_keys)?;
        self.current_keys = queue.served_keys;
        self.len -= 1;
        queue.waiting.pop_front()
    }

    pub fn charge(&mut self, class: Class, keys: usize) {
        self.classes[class as usize].served_keys += keys as u64;
    }

    /// Removes the range read of `origin`. Returns whether it was still queued.
    pub fn remove_read(&mut self, origin: Origin) -> bool {
        let reads = &mut self.classes[Class::Read as usize].waiting;
        let is_from_origin =
            |work: &Work| matches!(work, Work::Request(sender, ..) if *sender == origin);
        let Some(place) = reads.iter().position(is_from_origin) else { return false };
        reads.remove(place);
        self.len -= 1;
        true
    }

    /// Called when the role changes. Drops all work except the shards' subranges of cross-shard
    /// reads, because reads for watchers continue in the new role.
    pub fn leave(&mut self) {
        for queue in &mut self.classes {
            queue.waiting.retain(|work| matches!(work, Work::Read(..)));
        }
        self.len = self.classes.iter().map(|queue| queue.waiting.len()).sum();
    }
}
