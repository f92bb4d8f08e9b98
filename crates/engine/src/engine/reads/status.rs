//! Collects what a status response needs from all cores: their statistics, and, if the member has
//! no leader, the end of the gap-free history in its logs.
//!
//! That end takes a second round, in which every core sends the entries that may not be applied yet.
//! They are merged as in a recovery, so the result is what a forced start would keep.

use std::collections::BTreeMap;

use crate::engine::message::reads::{LaneTail, Message, ShardsQuery};
use crate::engine::{core::Core, message::Origin, stats::CoreStats, turn::Effects};
use crate::replay::Merge;
use crate::request::{HistoryEnd, Reply, ReplyBody, RequestId, StatusReply};

/// The status requests in progress, by operation ID.
#[derive(Default)]
pub struct StatusRequests(BTreeMap<u64, StatusRequest>);

/// A status request, and what the cores have sent so far.
struct StatusRequest {
    id: RequestId,
    stats: CoreStats,
    tails: Vec<LaneTail>,
    /// The cores that have not replied in the current round.
    missing: u16,
}

impl StatusRequests {
    pub fn begin(&mut self, core: &mut Core, id: RequestId, fx: &mut Effects) {
        let op = core.new_operation();
        let stats = CoreStats::default();
        self.0.insert(op, StatusRequest { id, stats, tails: Vec::new(), missing: core.core_count });
        core.send_to_all(|| Message::QueryAll { op, query: ShardsQuery::Stats }, fx);
    }

    /// Adds one core's statistics. After the last core, responds or starts the second round.
    pub fn receive_stats(&mut self, core: &mut Core, op: u64, more: CoreStats, fx: &mut Effects) {
        let Some(StatusRequest { stats, missing, .. }) = self.0.get_mut(&op) else { return };
        stats.bytes += more.bytes;
        stats.bytes_in_use += more.bytes_in_use;
        stats.raft_applied += more.raft_applied;
        stats.is_leaderless |= more.is_leaderless;
        stats.is_disk_full |= more.is_disk_full;
        stats.has_newer_formats |= more.has_newer_formats;
        *missing -= 1;
        if *missing > 0 {
            return;
        }
        if stats.is_leaderless {
            *missing = core.core_count;
            core.send_to_all(|| Message::QueryAll { op, query: ShardsQuery::Tails }, fx);
        } else {
            self.respond(core, op, HistoryEnd::Unknown, fx);
        }
    }

    /// Adds one core's entries, and responds after the last core.
    pub fn receive_tails(
        &mut self,
        core: &mut Core,
        op: u64,
        more: Vec<LaneTail>,
        fx: &mut Effects,
    ) {
        let Some(StatusRequest { tails, missing, .. }) = self.0.get_mut(&op) else { return };
        tails.extend(more);
        *missing -= 1;
        if *missing == 0 {
            let end = history_end(core, std::mem::take(tails));
            self.respond(core, op, end, fx);
        }
    }

    fn respond(&mut self, core: &mut Core, op: u64, history_end: HistoryEnd, fx: &mut Effects) {
        let StatusRequest { id, stats, .. } = self.0.remove(&op).expect("a running request");
        let status = StatusReply {
            db_bytes: stats.bytes as i64,
            db_in_use_bytes: stats.bytes_in_use.max(0),
            raft_term: core.term(),
            history_end,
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

/// The entries after the cuts of this core's lanes. Their data is shared, not copied.
pub fn tails(core: &Core) -> Vec<LaneTail> {
    let mut tails = Vec::new();
    for state in core.lanes.iter() {
        let cut = state.cuts.current();
        let entries = state.group.above(cut.index, usize::MAX).expect("still in memory");
        tails.push(LaneTail { lane: state.lane(), cut, entries });
    }
    tails
}

/// Merges the `tails` of all lanes from this core's position on, up to the first gap. The position
/// was loaded after the tails were taken, so none of their cuts is above it.
fn history_end(core: &Core, mut tails: Vec<LaneTail>) -> HistoryEnd {
    tails.sort_by_key(|tail| tail.lane);
    let cuts: Vec<_> = tails.iter().map(|tail| tail.cut).collect();
    let mut merge = Merge::new(core.position(), core.control.epoch.clone(), &cuts);
    for tail in &tails {
        // A new leader has arrived meanwhile, and has replaced an uncommitted epoch record.
        if merge.push(tail.lane, &tail.entries).is_err() {
            return HistoryEnd::Unknown;
        }
    }
    let merge = merge.drained();
    HistoryEnd::At { epoch: merge.epoch().number, position: merge.at() }
}
