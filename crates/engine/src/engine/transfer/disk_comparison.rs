//! Detects on the leader whether its disk has stalled or is much slower than the other voters'
//! disks.
//!
//! A follower acknowledges an entry once it is durable there. The leader therefore compares its own
//! write latency with the time until a quorum of the **other** voters acknowledges the same entry.
//! If that quorum is much faster, clients would gain from another leader, because a leader responds
//! to a write only once it is on the leader's own disk. The leader times one entry at a time, as a
//! sample.
//!
//! ```text
//! entry  logged at  others' quorum at  durable here at  conclusion
//!    70       0 ms               2 ms           330 ms  this disk is slow
//!    71     400 ms             740 ms           735 ms  all disks are slow
//!    72     800 ms             802 ms            never  stalled (after an election timeout)
//! ```

use cored_store::types::CoreId;

use crate::engine::core::{Core, LaneState};
use crate::engine::message::transfer::Message;
use crate::engine::turn::Effects;
use crate::lane::Group;

/// A sample counts as slow if the local disk takes at least `SLOWER_TIMES` as long as the others
/// and at least `SLOWER_MS` longer.
const SLOWER_TIMES: u64 = 4;

const SLOWER_MS: u64 = 50;

/// The pause between two samples.
const COMPARE_MS: u64 = 100;

/// The disk counts as slow once recent slow samples outnumber normal ones by this many. A few slow
/// writes are just noise.
const SLOW_ENTRIES: u32 = 10;

#[derive(Default)]
pub struct DiskComparison {
    compared: Option<ComparedEntry>,
    next_ms: u64,
    /// Slow samples minus normal ones, clamped to between 0 and [`SLOW_ENTRIES`].
    slow_entries: u32,
    /// The other voters that formed a quorum for a sampled entry before it was durable here, the
    /// last time that this happened.
    faster: Vec<u64>,
}

/// A sampled entry that is logged but not yet durable locally.
struct ComparedEntry {
    lane_index: usize,
    index: u64,
    turn: u64,
    logged_ms: u64,
    /// How long a quorum of the other voters took.
    others_ms: Option<u64>,
}

impl DiskComparison {
    /// Samples an entry that this leader logged in this turn, if a comparison is due.
    pub fn logged(&mut self, lane_index: usize, index: u64, turn: u64, now_ms: u64) {
        if self.compared.is_none() && now_ms >= self.next_ms {
            self.compared =
                Some(ComparedEntry { lane_index, index, turn, logged_ms: now_ms, others_ms: None });
        }
    }

    /// Records how long a quorum of the other voters took for the sampled entry, once they have it.
    /// Called every turn, after processing the peers' acknowledgements.
    pub fn observe(&mut self, core: &Core) {
        if let Some(entry) = &mut self.compared
            && entry.others_ms.is_none()
            && let Some(others) =
                quorum_with(core, &core.lanes[entry.lane_index].group, entry.index)
        {
            entry.others_ms = Some(core.now_ms() - entry.logged_ms);
            self.faster = others;
        }
    }

    /// Called when all records up to and including `turn` are durable locally. If the sampled entry
    /// is among them, counts the sample as slow or normal.
    pub fn persisted(&mut self, turn: u64, now_ms: u64) {
        let Some(entry) = &self.compared else { return };
        if entry.turn > turn {
            return;
        }
        self.next_ms = now_ms + COMPARE_MS;
        let own_ms = now_ms - entry.logged_ms;
        let is_slow = entry.others_ms.is_some_and(|others_ms| {
            own_ms >= SLOWER_TIMES * others_ms && own_ms >= others_ms + SLOWER_MS
        });
        self.compared = None;
        if is_slow {
            self.slow_entries = (self.slow_entries + 1).min(SLOW_ENTRIES);
        } else {
            self.slow_entries = self.slow_entries.saturating_sub(1);
        }
    }

    /// Called when the log has waited for `--disk-iops`, or the core was paused. The sample then says
    /// nothing about the disk.
    pub fn discard_sample(&mut self) {
        self.compared = None;
    }

    /// Notifies the coordinator if another member should lead. Called on every Raft tick.
    /// `is_stalled` is set if a log write is pending, and none has completed for an election
    /// timeout.
    pub fn tick(&self, core: &mut Core, is_stalled: bool, fx: &mut Effects) {
        if let Some(message) = self.report(core, is_stalled) {
            core.send(CoreId(0), message, fx);
        }
    }

    fn report(&self, core: &Core, is_stalled: bool) -> Option<Message> {
        let mut led_lanes = core.lanes.iter().filter(|state| state.group.is_leader());
        if is_stalled {
            for state in led_lanes {
                if let Some(faster) = successors(core, state) {
                    return Some(Message::DiskBehind {
                        term: state.group.term(),
                        is_stalled: true,
                        faster,
                    });
                }
            }
        } else if self.slow_entries == SLOW_ENTRIES {
            let term = led_lanes.next()?.group.term();
            return Some(Message::DiskBehind {
                term,
                is_stalled: false,
                faster: self.faster.clone(),
            });
        }
        None
    }

    /// Called when this member stops leading.
    pub fn leave(&mut self) {
        *self = DiskComparison::default();
    }
}

/// The other voters that have the entry at `index`, if they form a quorum without this member.
fn quorum_with(core: &Core, group: &Group, index: u64) -> Option<Vec<u64>> {
    let has_entry =
        |(member, matched): &(u64, u64)| *matched >= index && core.members.is_voter(*member);
    let others = || group.followers().filter(has_entry);
    // Count first, so that the common case does not allocate.
    if others().count() < core.members.quorum() {
        return None;
    }
    Some(others().map(|(member, _)| member).collect())
}

/// The voters that could take over from this leader, whose disk has stalled: those that have an
/// entry of this lane that is not durable here. Returns `None` if there are none, or if the
/// responding voters form no quorum without this member.
///
/// The voters of that quorum need only respond, and need not all have the entry. One of them may be
/// unable to get it, because it is waiting for a checkpoint from the stalled disk.
fn successors(core: &Core, state: &LaneState) -> Option<Vec<u64>> {
    let voters = || state.group.followers().filter(|(member, _)| core.members.is_voter(*member));
    let responding = voters().filter(|(member, _)| !state.is_silent(*member)).count();
    let ahead = voters().filter(|(_, matched)| *matched > state.group.durable_index());
    let ahead: Vec<u64> = ahead.map(|(member, _)| member).collect();
    if responding < core.members.quorum() || ahead.is_empty() {
        return None;
    }
    Some(ahead)
}
