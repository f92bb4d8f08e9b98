//! Reads a watcher's history from the shards that own its range, and registers the watcher with
//! them. Each shard reads its *part* of the range, and this core merges the parts. If keys have
//! moved, their part is requested again using the newer range map.
//!
//! This module also collects the cores' statistics for a status request. It passes the replies for
//! range reads on to `ranges`.

use std::collections::BTreeMap;

use cored_store::probe::{probe, probe_if};
use cored_store::types::{KeyRange, Revision};
use cored_store::watch::WatcherId;

use super::merging::{WatcherRead, merge_history};
use super::ranges::RangeReads;
use crate::engine::message::reads::{Message, PartRead, ShardRead, ShardReadReply, ShardsQuery};
use crate::engine::{core::Core, message::Origin, stats::CoreStats, turn::Effects};
use crate::request::{Reply, ReplyBody, RequestId, StatusReply};

/// The reads in progress, by operation ID.
#[derive(Default)]
pub struct ShardedReads {
    pub ranges: RangeReads,
    reads: BTreeMap<u64, ShardedRead>,
    statuses: BTreeMap<u64, StatusRequest>,
}

/// One watcher's history read or registration.
struct ShardedRead {
    watcher: WatcherId,
    read: ShardRead,
    parts: Vec<Part>,
    /// The number of parts whose shards have not replied yet.
    missing: usize,
}

struct Part {
    range: KeyRange,
    /// `None` until the shard replies. If the keys have moved, this stays `None`, and new parts are
    /// added to read the range from its new owners.
    reply: Option<ShardReadReply>,
}

/// A status request, and the sum of the statistics received from the cores so far.
struct StatusRequest {
    id: RequestId,
    stats: CoreStats,
    missing: u16,
}

/// A watcher's completed read, which the caller must pass to the watch hub. `None` if no such read
/// has completed.
pub type WatcherResult = Option<(WatcherId, WatcherRead)>;

impl ShardedReads {
    /// Starts collecting sizes and Raft indexes from all cores.
    pub fn begin_status(&mut self, core: &mut Core, id: RequestId, fx: &mut Effects) {
        let op = core.new_operation();
        self.statuses.insert(
            op,
            StatusRequest { id, stats: CoreStats::default(), missing: core.core_count },
        );
        core.send_to_all(|| Message::QueryAll { op, query: ShardsQuery::Stats }, fx);
    }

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
        let read = ShardedRead { watcher, read, parts: Vec::new(), missing: 0 };
        self.reads.insert(op, read);
        self.add_parts(core, op, keys, fx);
        self.end_if_complete(op)
    }

    /// Requests a part from each shard that owns some of `keys`.
    fn add_parts(&mut self, core: &mut Core, op: u64, keys: &KeyRange, fx: &mut Effects) {
        let running = self.reads.get_mut(&op).expect("a running read");
        let read = running.read.clone();
        for (range, lane) in core.control.map.split(keys) {
            let part = running.parts.len();
            running.parts.push(Part { range: range.clone(), reply: None });
            running.missing += 1;
            let part = PartRead { op, part, lane, range, read: read.clone() };
            core.send(core.core_of(lane), Message::Read(part), fx);
        }
    }

    /// Drops client range reads at a role change; their requests fail or are restarted. Watcher
    /// reads continue.
    pub fn leave(&mut self) {
        self.ranges.leave();
    }

    /// Called when a leader steps down. Removes the events above revision `at` from the parts
    /// received so far, because those events may become void.
    pub fn drop_above(&mut self, at: Revision) {
        let parts = self.reads.values_mut().flat_map(|running| &mut running.parts);
        for part in parts {
            if let Some(ShardReadReply::History(history)) = &mut part.reply {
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
        part: usize,
        found: ShardReadReply,
        fx: &mut Effects,
    ) -> WatcherResult {
        let Some(running) = self.reads.get_mut(&op) else {
            // The operation is not a watcher's read, so the reply is for a range read.
            self.ranges.receive(core, op, part, found, fx);
            return None;
        };
        running.missing -= 1;
        if let ShardReadReply::WrongOwner = found {
            probe("a watcher's read follows a move");
            let range = running.parts[part].range.clone();
            self.add_parts(core, op, &range, fx);
        } else {
            running.parts[part].reply = Some(found);
        }
        self.end_if_complete(op)
    }

    fn end_if_complete(&mut self, op: u64) -> WatcherResult {
        if self.reads.get(&op)?.missing > 0 {
            return None;
        }
        let mut done = self.reads.remove(&op).expect("a running read");
        done.parts.sort_by(|a, b| a.range.start.cmp(&b.range.start));
        let parts = done.parts.into_iter().filter_map(|part| part.reply);
        let read = match (&done.read, merge_history(parts)) {
            (ShardRead::Register { .. }, WatcherRead::History(events, _)) => {
                WatcherRead::Registered(events)
            }
            (_, read) => read,
        };
        Some((done.watcher, read))
    }

    /// Adds one core's statistics, and responds to the client after the last core.
    pub fn receive_stats(&mut self, core: &mut Core, op: u64, more: CoreStats, fx: &mut Effects) {
        let Some(StatusRequest { id, stats, missing }) = self.statuses.get_mut(&op) else { return };
        stats.bytes += more.bytes;
        stats.bytes_in_use += more.bytes_in_use;
        stats.raft_index += more.raft_index;
        stats.raft_applied += more.raft_applied;
        stats.is_disk_full |= more.is_disk_full;
        stats.has_newer_formats |= more.has_newer_formats;
        *missing -= 1;
        if *missing > 0 {
            return;
        }
        let id = *id;
        let stats = *stats;
        self.statuses.remove(&op);
        let status = StatusReply {
            db_bytes: stats.bytes as i64,
            db_in_use_bytes: stats.bytes_in_use.max(0),
            raft_term: core.term(),
            raft_index: stats.raft_index,
            raft_applied_index: stats.raft_applied,
            leader: core.order.leader().id().unwrap_or(0),
            is_disk_full: stats.is_disk_full,
            has_newer_formats: stats.has_newer_formats,
            // Kind 0 (`NONE`) selects all alarms.
            alarms: core.control.alarms.of(0).collect(),
            members: core.control.known_members(&core.members.configuration).members,
        };
        let revision = core.revision();
        let origin = Origin { core: core.id, id };
        core.respond(origin, Ok(Reply { revision, body: ReplyBody::Status(status) }), fx);
    }
}
