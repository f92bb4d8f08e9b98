//! Reads a watcher's history from the shards that own its range, and registers the watcher with
//! them. Each shard reads its subrange, and this core merges the subranges. If keys have
//! moved, their subrange is requested again using the newer range map.
//!
//! This module passes the replies for range reads on to `ranges`.

use std::collections::BTreeMap;

use cored_store::probe::{probe, probe_if};
use cored_store::types::{KeyRange, Revision};
use cored_store::watch::WatcherId;

use super::merging::{WatcherRead, merge_history};
use super::ranges::RangeReads;
use super::status::StatusRequests;
use crate::engine::message::reads::{Message, ShardRead, ShardReadReply, SubrangeRead};
use crate::engine::{core::Core, turn::Effects};

/// The reads in progress, by operation ID.
#[derive(Default)]
pub struct ShardedReads {
    pub ranges: RangeReads,
    pub statuses: StatusRequests,
    reads: BTreeMap<u64, ShardedRead>,
}

/// One watcher's history read or registration.
struct ShardedRead {
    watcher: WatcherId,
    read: ShardRead,
    subranges: Vec<Subrange>,
    /// The number of subranges whose shards have not replied yet.
    missing: usize,
}

struct Subrange {
    range: KeyRange,
    /// `None` until the shard replies. If the keys have moved, this stays `None`, and new subranges
    /// are added to read the range from its new owners.
    reply: Option<ShardReadReply>,
}

/// A watcher's completed read, which the caller must pass to the watch hub. `None` if no such read
/// has completed.
pub type WatcherResult = Option<(WatcherId, WatcherRead)>;

impl ShardedReads {
    /// Starts a history read or a registration on the shards that own `keys`.
    pub fn begin(
        &mut self,
        core: &mut Core,
        watcher: WatcherId,
        keys: &KeyRange,
        read: ShardRead,
        fx: &mut Effects,
    ) -> WatcherResult {
        let op = core.new_operation();
        let read = ShardedRead { watcher, read, subranges: Vec::new(), missing: 0 };
        self.reads.insert(op, read);
        self.add_subranges(core, op, keys, fx);
        self.end_if_complete(op)
    }

    /// Requests a subrange from each shard that owns some of `keys`.
    fn add_subranges(&mut self, core: &mut Core, op: u64, keys: &KeyRange, fx: &mut Effects) {
        let running = self.reads.get_mut(&op).expect("a running read");
        let read = running.read.clone();
        for (range, lane) in core.control.map.split(keys) {
            let subrange = running.subranges.len();
            running.subranges.push(Subrange { range: range.clone(), reply: None });
            running.missing += 1;
            let message = SubrangeRead { op, subrange, lane, range, read: read.clone() };
            core.send(core.core_of(lane), Message::Read(message), fx);
        }
    }

    /// Drops client range reads at a role change; their requests fail or are restarted. Watcher
    /// reads continue.
    pub fn leave(&mut self) {
        self.ranges.leave();
    }

    /// Called when a leader steps down. Removes the events above revision `at` from the subranges
    /// received so far, because those events may become void.
    pub fn drop_above(&mut self, at: Revision) {
        let subranges = self.reads.values_mut().flat_map(|running| &mut running.subranges);
        for subrange in subranges {
            if let Some(ShardReadReply::History(history)) = &mut subrange.reply {
                probe_if("a watcher's read is rolled back", history.next.0 > at.next());
                history.events.retain(|event| event.revision <= at);
                history.next = history.next.min((at.next(), 0));
            }
        }
    }

    pub fn receive(
        &mut self,
        core: &mut Core,
        op: u64,
        subrange: usize,
        found: ShardReadReply,
        fx: &mut Effects,
    ) -> WatcherResult {
        let Some(running) = self.reads.get_mut(&op) else {
            // The operation is not a watcher's read, so the reply is for a range read.
            self.ranges.receive(core, op, subrange, found, fx);
            return None;
        };
        running.missing -= 1;
        if let ShardReadReply::WrongOwner = found {
            probe("a watcher's read follows a move");
            let range = running.subranges[subrange].range.clone();
            self.add_subranges(core, op, &range, fx);
        } else {
            running.subranges[subrange].reply = Some(found);
        }
        self.end_if_complete(op)
    }

    fn end_if_complete(&mut self, op: u64) -> WatcherResult {
        if self.reads.get(&op)?.missing > 0 {
            return None;
        }
        let mut done = self.reads.remove(&op).expect("a running read");
        done.subranges.sort_by(|a, b| a.range.start.cmp(&b.range.start));
        let subranges = done.subranges.into_iter().filter_map(|subrange| subrange.reply);
        let read = match (&done.read, merge_history(subranges)) {
            (ShardRead::Register { .. }, WatcherRead::History(events, _)) => {
                WatcherRead::Registered(events)
            }
            (_, read) => read,
        };
        Some((done.watcher, read))
    }
}
