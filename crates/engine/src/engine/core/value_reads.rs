//! Operations that wait for values from the disk (R17).
//!
//! ```text
//! step        what happens
//! attempt     the operation runs, but lacks values. It has changed nothing, and is parked here
//! schedule    its disk reads become effects, a few at a time, which other threads carry out
//! read_done   after its last read, the operation is ready, and holds the values read so far
//! attempt     the operation runs again from its start, including every check
//! ```
//!
//! A digest, or the reads of a transaction that holds its latches, continues where it stopped
//! instead of starting again.
//!
//! *Small operations* (few values) and large ones have separate queues, which take turns
//! sending disk reads. A large operation therefore delays a small one by about one disk read.
//! Within a queue, the oldest operation sends all its reads first, so only about as many small
//! operations hold values as there are reads in flight. The large operations together may hold
//! `Limits::held_value_bytes` of values, but one that runs alone may exceed that.

use std::collections::{BTreeMap, VecDeque};

use cored_store::limits::Limits;
use cored_store::mvcc::{HeldValues, MissingValues, ValueRead};
use cored_store::probe::probe;
use cored_store::types::{CoreId, LaneId};

use super::{Core, waits};
use crate::engine::message::Origin;
use crate::engine::message::operations::Want;
use crate::engine::message::reads::{ShardRead, ShardsQuery, SubrangeRead};
use crate::engine::turn::{Effects, ValueReadId, WaitCause};
use crate::request::Request;
use crate::route::ClaimId;

/// An operation is large if one attempt needs more reads or bytes than this. A large operation that
/// starts over stays large.
const SMALL_READS_MAX: usize = 8;
const SMALL_BYTES_MAX: u64 = 256 << 10;

/// Indexes of [`ValueReads::queues`].
const SMALL: usize = 0;
const LARGE: usize = 1;

/// The result of an operation that reads a shard.
pub enum Attempt<T> {
    Done(T),
    /// Values were not in memory, so the result is incomplete or meaningless. Pass the missing
    /// values to [`ValueReads::park`] to have them read.
    Missing(T, MissingValues),
}

/// The operation that runs again once its values have been read.
pub enum ValueWaiter {
    Request(Origin, Request),
    /// One shard's subrange of a cross-shard read. The given core coordinates that read.
    Subrange(CoreId, SubrangeRead),
    /// The reads of a transaction that holds its latches.
    Claim(ClaimId, Want),
    /// A query for a digest (a hash of the store) from the given core, with its operation ID.
    Digest(CoreId, u64, ShardsQuery),
}

impl ValueWaiter {
    /// The client's request that waits, if there is one.
    pub fn client(&self) -> Option<Origin> {
        match self {
            ValueWaiter::Request(client, _)
            | ValueWaiter::Subrange(
                _,
                SubrangeRead { read: ShardRead::Range { client, .. }, .. },
            ) => Some(*client),
            ValueWaiter::Claim(_, want) => want.client(),
            ValueWaiter::Subrange(..) | ValueWaiter::Digest(..) => None,
        }
    }
}

pub struct ParkedOperation {
    pub lane: LaneId,
    pub waiter: ValueWaiter,
    /// The values read so far, or `None` once a read has failed.
    pub held: Option<HeldValues>,
    unsent: VecDeque<ValueRead>,
    in_flight: usize,
    is_large: bool,
    /// The size of the values that the operation holds once its reads are done.
    bytes: u64,
    /// Whether a read has been sent.
    has_begun: bool,
}

impl ParkedOperation {
    /// This operation's part of [`ValueReads::large_bytes`].
    fn large_bytes(&self) -> u64 {
        if self.is_large && self.has_begun { self.bytes } else { 0 }
    }
}

/// One core's operations that wait for values, and the scheduling of their disk reads.
///
/// Invariants:
/// - An operation is in `parked` while it has reads that are unsent or in flight, and then moves to
///   `ready`.
/// - A parked operation is in one of the `queues` exactly while it has unsent reads.
/// - `large_bytes` is the sum of [`ParkedOperation::large_bytes`] over `parked` and `ready`.
#[derive(Default)]
pub struct ValueReads {
    parked: BTreeMap<ValueReadId, ParkedOperation>,
    /// The small and the large operations that have unsent reads.
    queues: [VecDeque<ValueReadId>; 2],
    /// The queue from which the last read was taken.
    last_queue: usize,
    /// The number of disk reads in flight, including those of operations that a role change
    /// dropped.
    in_flight: usize,
    /// Whether a read has completed since the last [`ValueReads::take_progress`].
    has_completed: bool,
    ready: VecDeque<ParkedOperation>,
    /// The bytes of the large operations whose reads have begun.
    large_bytes: u64,
    /// Whether the operation that `next_ready` returned last was large. If that operation lacks
    /// values again, `park` learns from this field whether it was large.
    was_large: bool,
    next_id: u64,
}

impl ValueReads {
    pub fn is_empty(&self) -> bool {
        self.parked.is_empty() && self.ready.is_empty()
    }

    /// Parks `waiter`, whose attempt on the shard of `lane` lacked values, until those values have
    /// been read.
    pub fn park(&mut self, lane: LaneId, waiter: ValueWaiter, mut missing: MissingValues) {
        let is_digest = matches!(waiter, ValueWaiter::Digest(..));
        // A digest reads every value once, which would evict the useful ones from the cache.
        for read in &mut missing.reads {
            read.fills_cache = !is_digest;
        }
        // Digests and claims continue where they stopped, so they never need the values of an
        // earlier attempt. Any other operation needs all its values in one attempt. It *starts
        // over* if this attempt was already a retry, and still lacked values.
        let continues = is_digest || matches!(waiter, ValueWaiter::Claim(..));
        let starts_over = missing.is_retry && !continues;
        let needed_bytes = if starts_over { missing.needed_bytes() } else { missing.read_bytes() };
        let is_large = missing.reads.len() > SMALL_READS_MAX
            || needed_bytes > SMALL_BYTES_MAX
            || (starts_over && self.was_large);
        // An operation that starts over keeps its earlier values, and goes to the front of its
        // queue, unless it has grown from small to large. All other operations go to the back and
        // drop their values, because a long queue could otherwise hold unbounded memory.
        let keeps_place = starts_over && is_large == self.was_large;
        if !keeps_place {
            missing.held = HeldValues::default();
        }
        self.next_id += 1;
        let id = ValueReadId(self.next_id);
        let queue = &mut self.queues[if is_large { LARGE } else { SMALL }];
        if keeps_place {
            probe("an operation waits for values again");
            // If the first operation has begun its reads, insert this one second. The first may
            // hold all of `held_value_bytes` until its reads are done. If this one went ahead and
            // needed some of those bytes, the two would wait for each other forever.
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
        // A ready operation holds values, and may need more. Send no reads until it has run, so
        // that operations with values do not pile up.
        while self.in_flight < limits.value_reads && self.ready.is_empty() {
            let order = [1 - self.last_queue, self.last_queue];
            let Some(queue) = order.into_iter().find(|queue| self.can_read(*queue, limits)) else {
                return;
            };
            let id = self.queues[queue][0];
            let parked = self.parked.get_mut(&id).expect("a queued operation is parked");
            if !parked.has_begun {
                parked.has_begun = true;
                self.large_bytes += parked.large_bytes();
            }
            if let Some(read) = parked.unsent.pop_front() {
                fx.reads.push((id, read));
            }
            parked.in_flight += 1;
            if parked.unsent.is_empty() {
                self.queues[queue].pop_front();
            }
            self.in_flight += 1;
            self.last_queue = queue;
        }
    }

    /// Whether the first operation of `queue` may send a read. A large operation begins only if it
    /// fits in what is left of `held_value_bytes`, or no other large one has begun.
    fn can_read(&self, queue: usize, limits: &Limits) -> bool {
        let Some(id) = self.queues[queue].front() else { return false };
        let first = &self.parked[id];
        let fits = self.large_bytes + first.bytes <= limits.held_value_bytes;
        !first.is_large || first.has_begun || fits || self.large_bytes == 0
    }

    /// Called when a disk read of operation `id` completes. `values` is `None` if the read failed.
    pub fn read_done(&mut self, id: ValueReadId, values: Option<HeldValues>) {
        debug_assert!(self.in_flight > 0, "a read completed that was never started");
        self.in_flight -= 1;
        self.has_completed = true;
        let Some(parked) = self.parked.get_mut(&id) else {
            return probe("a value arrives after a role change");
        };
        parked.in_flight -= 1;
        match (&mut parked.held, values) {
            (Some(held), Some(values)) => held.add(values),
            (held, _) => *held = None,
        }
        if parked.in_flight == 0 && parked.unsent.is_empty() {
            let ready = self.parked.remove(&id).expect("the operation is parked");
            self.ready.push_back(ready);
        }
    }

    /// Whether the disk reads are making progress: one has completed since the last call, or none
    /// is in flight. Used to detect a stalled disk.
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

    /// Called on a role change. Drops the parked requests and claims, which belong to the old role;
    /// their clients get an error, or the requests are started again. Subranges of cross-shard
    /// reads and digests do not depend on the role, and stay.
    pub fn leave(&mut self) {
        let outlives = |parked: &ParkedOperation| {
            matches!(parked.waiter, ValueWaiter::Subrange(..) | ValueWaiter::Digest(..))
        };
        self.parked.retain(|_, parked| outlives(parked));
        self.ready.retain(outlives);
        for queue in &mut self.queues {
            queue.retain(|id| self.parked.contains_key(id));
        }
        let remaining = self.parked.values().chain(&self.ready);
        self.large_bytes = remaining.map(ParkedOperation::large_bytes).sum();
    }
}

impl Core {
    /// Like [`ValueReads::park`], and reports the wait of a client's request.
    pub fn park(
        &mut self,
        lane: LaneId,
        waiter: ValueWaiter,
        missing: MissingValues,
        fx: &mut Effects,
    ) {
        if let Some(client) = waiter.client() {
            waits::begin(client, WaitCause::Value, fx);
        }
        self.value_reads.park(lane, waiter, missing);
    }

    /// Calls `read`, which reads the shard at `index`, and reports any values that it lacked.
    #[inline]
    pub fn attempt<T>(&mut self, index: usize, read: impl FnOnce(&mut Core) -> T) -> Attempt<T> {
        let found = read(self);
        match self.lanes[index].shard.end_attempt() {
            Some(missing) => Attempt::Missing(found, missing),
            None => Attempt::Done(found),
        }
    }
}
