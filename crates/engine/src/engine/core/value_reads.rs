//! Operations that wait for values from the disk (R17).
//!
//! ```text
//! attempt     the operation runs, and lacks values. It has changed nothing, and is parked here
//! schedule    its reads become effects, a few at a time. Other threads carry them out
//! read_done   after the last one, the operation is ready, with all values that it has so far
//! attempt     it runs again from its start, including every check
//! ```
//!
//! Operations with a few values and those with many take turns, so that a large read delays a
//! small one by about one read. Within each class the oldest goes first, so that only as many small
//! operations as there are reads in flight hold values. The large ones share a budget of bytes.

use std::collections::{BTreeMap, VecDeque};

use cored_store::limits::Limits;
use cored_store::mvcc::{HeldValues, MissingValues, ValueRead};
use cored_store::probe::probe;
use cored_store::types::{CoreId, LaneId};

use super::Core;
use crate::engine::message::Origin;
use crate::engine::message::operations::Want;
use crate::engine::message::reads::{PartRead, ShardsQuery};
use crate::engine::turn::{Effects, ValueReadId};
use crate::request::Request;
use crate::route::ClaimId;

/// An operation is large if one attempt needs more reads or bytes than this.
const SMALL_READS_MAX: usize = 8;
const SMALL_BYTES_MAX: u64 = 256 << 10;

/// Indexes of [`ValueReads::queues`].
const SMALL: usize = 0;
const LARGE: usize = 1;

/// The result of an operation that reads a shard.
pub enum Attempt<T> {
    Done(T),
    /// The result is incomplete or meaningless. [`ValueReads::park`] gets the values.
    Missing(T, MissingValues),
}

/// What to run again.
pub enum ValueWaiter {
    Request(Origin, Request),
    /// A part of the given core's operation.
    Part(CoreId, PartRead),
    /// The reads of a transaction that holds its latches.
    Claim(ClaimId, Want),
    /// A digest query from the given core, with its operation ID.
    Digest(CoreId, u64, ShardsQuery),
}

pub struct ParkedOperation {
    pub lane: LaneId,
    pub waiter: ValueWaiter,
    /// `None` once a read has failed.
    pub held: Option<HeldValues>,
    unsent: VecDeque<ValueRead>,
    in_flight: usize,
    is_large: bool,
    /// What it holds once its reads are done.
    bytes: u64,
    /// Whether a read has been sent.
    has_begun: bool,
}

impl ParkedOperation {
    /// Its part of [`ValueReads::large_bytes`].
    fn large_bytes(&self) -> u64 {
        if self.is_large && self.has_begun { self.bytes } else { 0 }
    }
}

#[derive(Default)]
pub struct ValueReads {
    parked: BTreeMap<ValueReadId, ParkedOperation>,
    /// The small and the large operations that have unsent reads.
    queues: [VecDeque<ValueReadId>; 2],
    /// The queue from which the last read was taken.
    last_queue: usize,
    /// Includes the reads of operations that were dropped.
    in_flight: usize,
    /// Whether a read has completed since the last [`ValueReads::take_progress`].
    has_completed: bool,
    ready: VecDeque<ParkedOperation>,
    /// The bytes of the large operations whose reads have begun.
    large_bytes: u64,
    /// Whether the operation that has run again most recently was large.
    was_large: bool,
    next_id: u64,
}

impl ValueReads {
    pub fn is_empty(&self) -> bool {
        self.parked.is_empty() && self.ready.is_empty()
    }

    /// Keeps `waiter` until the values that it lacked in the shard of `lane` are read.
    pub fn park(&mut self, lane: LaneId, waiter: ValueWaiter, mut missing: MissingValues) {
        let is_digest = matches!(waiter, ValueWaiter::Digest(..));
        missing.reads.iter_mut().for_each(|read| read.fills_cache = !is_digest);
        let continues = is_digest || matches!(waiter, ValueWaiter::Claim(..));
        let starts_over = missing.is_retry && !continues;
        let needed_bytes = if starts_over { missing.needed_bytes() } else { missing.read_bytes() };
        let is_large = missing.reads.len() > SMALL_READS_MAX
            || needed_bytes > SMALL_BYTES_MAX
            || starts_over && self.was_large;
        // Only an operation that starts over needs its values again. One that joins the end of a queue
        // drops them, because a long queue could otherwise keep any amount of memory.
        let keeps_place = starts_over && is_large == self.was_large;
        if !keeps_place {
            missing.held = HeldValues::default();
        }
        self.next_id += 1;
        let id = ValueReadId(self.next_id);
        let queue = &mut self.queues[if is_large { LARGE } else { SMALL }];
        if keeps_place {
            probe("an operation waits for values again");
            // One that has begun must finish first, because it may have the whole budget.
            let is_reading = queue.front().is_some_and(|first| self.parked[first].has_begun);
            queue.insert(usize::from(is_reading), id);
        } else {
            queue.push_back(id);
        }
        let parked = ParkedOperation {
            lane,
            waiter,
            bytes: missing.needed_bytes(),
            held: Some(missing.held),
            unsent: missing.reads.into(),
            in_flight: 0,
            is_large,
            has_begun: false,
        };
        self.parked.insert(id, parked);
    }

    /// Requests as many reads as `limits` allow.
    pub fn schedule(&mut self, limits: &Limits, fx: &mut Effects) {
        // A ready operation holds values, and may need more. Others must not start meanwhile.
        while self.in_flight < limits.value_reads && self.ready.is_empty() {
            let order = [1 - self.last_queue, self.last_queue];
            let Some(queue) = order.into_iter().find(|it| self.can_read(*it, limits)) else {
                return;
            };
            let id = self.queues[queue][0];
            let parked = self.parked.get_mut(&id).expect("a queued operation is parked");
            if !std::mem::replace(&mut parked.has_begun, true) {
                self.large_bytes += parked.large_bytes();
            }
            fx.reads.extend(parked.unsent.pop_front().map(|read| (id, read)));
            parked.in_flight += 1;
            if parked.unsent.is_empty() {
                self.queues[queue].pop_front();
            }
            (self.in_flight, self.last_queue) = (self.in_flight + 1, queue);
        }
    }

    /// Whether the first operation of `queue` may send a read. One that exceeds the budget runs alone.
    fn can_read(&self, queue: usize, limits: &Limits) -> bool {
        let Some(id) = self.queues[queue].front() else { return false };
        let first = &self.parked[id];
        let fits = self.large_bytes + first.bytes <= limits.held_value_bytes;
        !first.is_large || first.has_begun || fits || self.large_bytes == 0
    }

    /// Adds the result of a read, which is `None` if it has failed.
    pub fn read_done(&mut self, id: ValueReadId, values: Option<HeldValues>) {
        (self.in_flight, self.has_completed) = (self.in_flight - 1, true);
        let Some(parked) = self.parked.get_mut(&id) else {
            return probe("a value arrives after a role change");
        };
        parked.in_flight -= 1;
        match (&mut parked.held, values) {
            (Some(held), Some(values)) => held.add(values),
            (held, _) => *held = None,
        }
        if parked.in_flight == 0 && parked.unsent.is_empty() {
            self.ready.extend(self.parked.remove(&id));
        }
    }

    /// Whether a read has completed since the last call, or none is in flight.
    pub fn take_progress(&mut self) -> bool {
        std::mem::take(&mut self.has_completed) || self.in_flight == 0
    }

    pub fn has_ready(&self) -> bool {
        !self.ready.is_empty()
    }

    pub fn next_ready(&mut self) -> Option<ParkedOperation> {
        let ready = self.ready.pop_front()?;
        self.large_bytes -= ready.large_bytes();
        self.was_large = ready.is_large;
        Some(ready)
    }

    /// Drops the operations of the role that has ended. Their requests fail or start over.
    pub fn leave(&mut self) {
        let outlives = |it: &ParkedOperation| {
            matches!(it.waiter, ValueWaiter::Part(..) | ValueWaiter::Digest(..))
        };
        self.parked.retain(|_, parked| outlives(parked));
        self.ready.retain(outlives);
        self.queues.iter_mut().for_each(|queue| queue.retain(|id| self.parked.contains_key(id)));
        let remaining = self.parked.values().chain(&self.ready);
        self.large_bytes = remaining.map(ParkedOperation::large_bytes).sum();
    }
}

impl Core {
    /// Calls `read`, which reads the shard at `index`.
    #[inline]
    pub fn attempt<T>(&mut self, index: usize, read: impl FnOnce(&mut Core) -> T) -> Attempt<T> {
        let found = read(self);
        match self.lanes[index].shard.end_attempt() {
            Some(missing) => Attempt::Missing(found, missing),
            None => Attempt::Done(found),
        }
    }
}
