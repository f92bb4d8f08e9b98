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
//! small one by about one read. Within each class the oldest goes first, so that only as many
//! operations as there are reads in flight hold values.

use std::collections::{BTreeMap, VecDeque};

use cored_store::mvcc::{HeldValues, MissingValues, ValueRead};
use cored_store::probe::probe;
use cored_store::types::{CoreId, LaneId};

use super::Core;
use crate::engine::message::Origin;
use crate::engine::message::operations::Want;
use crate::engine::message::reads::{PartRead, ShardsQuery};
use crate::engine::turn::{Effects, LoadId};
use crate::request::Request;
use crate::route::ClaimId;

/// An operation is large if one attempt needs more reads or bytes than this.
const SMALL_READS_MAX: usize = 8;
const SMALL_BYTES_MAX: u64 = 256 << 10;

/// The result of an operation that reads a shard.
pub enum Attempt<T> {
    Done(T),
    /// The result is incomplete or meaningless. [`Loads::park`] gets the values.
    Missing(T, MissingValues),
}

/// What to run again.
pub enum LoadWaiter {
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
    pub waiter: LoadWaiter,
    /// `None` once a read has failed.
    pub held: Option<HeldValues>,
    unsent: VecDeque<ValueRead>,
    in_flight: usize,
}

#[derive(Default)]
pub struct Loads {
    parked: BTreeMap<LoadId, ParkedOperation>,
    /// The small and the large operations that have unsent reads.
    queues: [VecDeque<LoadId>; 2],
    /// The queue from which the last read was taken.
    last_queue: usize,
    /// Includes the reads of operations that were dropped.
    in_flight: usize,
    /// Whether a read has completed since the last [`Loads::take_progress`].
    has_completed: bool,
    ready: VecDeque<ParkedOperation>,
    next_id: u64,
}

impl Loads {
    pub fn is_empty(&self) -> bool {
        self.parked.is_empty() && self.ready.is_empty()
    }

    /// Keeps `waiter` until the values that it lacked in the shard of `lane` are read.
    pub fn park(&mut self, lane: LaneId, waiter: LoadWaiter, missing: MissingValues) {
        let MissingValues { mut reads, mut held, is_retry } = missing;
        let bytes: u64 = reads.iter().map(ValueRead::bytes).sum();
        let is_large = reads.len() > SMALL_READS_MAX || bytes > SMALL_BYTES_MAX;
        let is_digest = matches!(waiter, LoadWaiter::Digest(..));
        reads.iter_mut().for_each(|read| read.fills_cache = !is_digest);
        // Only an operation that starts over needs its values again. The first attempt had them from
        // the cache, and holding those would let a long queue keep any amount of memory.
        let continues = is_digest || matches!(waiter, LoadWaiter::Claim(..));
        let keeps_place = is_retry && !continues;
        if !keeps_place {
            held = HeldValues::default();
        }
        self.next_id += 1;
        let (id, queue) = (LoadId(self.next_id), &mut self.queues[usize::from(is_large)]);
        if keeps_place {
            probe("an operation waits for values again");
            queue.push_front(id);
        } else {
            queue.push_back(id);
        }
        let (held, unsent) = (Some(held), reads.into());
        self.parked.insert(id, ParkedOperation { lane, waiter, held, unsent, in_flight: 0 });
    }

    /// Requests reads until `in_flight_max` are in flight.
    pub fn schedule(&mut self, in_flight_max: usize, fx: &mut Effects) {
        // A ready operation holds values, and may need more. Others must not start meanwhile.
        while self.in_flight < in_flight_max && self.ready.is_empty() {
            let order = [1 - self.last_queue, self.last_queue];
            let Some(queue) = order.into_iter().find(|it| !self.queues[*it].is_empty()) else {
                return;
            };
            let id = self.queues[queue][0];
            let parked = self.parked.get_mut(&id).expect("a queued operation is parked");
            fx.reads.extend(parked.unsent.pop_front().map(|read| (id, read)));
            parked.in_flight += 1;
            if parked.unsent.is_empty() {
                self.queues[queue].pop_front();
            }
            (self.in_flight, self.last_queue) = (self.in_flight + 1, queue);
        }
    }

    /// Adds the result of a read, which is `None` if it has failed.
    pub fn read_done(&mut self, id: LoadId, values: Option<HeldValues>) {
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
        self.ready.pop_front()
    }

    /// Drops the operations of the role that has ended. Their requests fail or start over.
    pub fn leave(&mut self) {
        let outlives = |it: &ParkedOperation| {
            matches!(it.waiter, LoadWaiter::Part(..) | LoadWaiter::Digest(..))
        };
        self.parked.retain(|_, parked| outlives(parked));
        self.ready.retain(outlives);
        self.queues.iter_mut().for_each(|queue| queue.retain(|id| self.parked.contains_key(id)));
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
