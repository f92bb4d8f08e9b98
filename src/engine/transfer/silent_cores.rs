//! On the core of lane 0: notices when another core of this member stands still, because something takes its processor, or
//! it waits for a page of a file on a disk that hangs.
//!
//! The heartbeats of lane 0 go on then, so no other member would stand for election. But no write can be finished, and no
//! epoch can begin or end here. So another voter must lead.

use super::tie_breaker;
use crate::engine::{Core, Effects};
use crate::keys::CoreId;

/// A core stands still when it has not reported its load in so many ticks, which take about 5 s. Not a time, because the
/// whole member can have been paused.
const SILENT_TICKS: u32 = 50;

/// This member gives lane 0 away once in so many ticks. The cores of the others may stand still, too. Not a multiple of the
/// election timeout, after which raft-rs forgets who has answered.
const AGAIN_TICKS: u32 = 7;

/// Per core the number of ticks since its last report.
pub struct SilentCores(Vec<u32>);

impl SilentCores {
    pub fn new(core_count: u16) -> SilentCores {
        SilentCores(vec![0; usize::from(core_count)])
    }

    /// A core has reported its load.
    pub fn heard(&mut self, from: CoreId) {
        self.0[usize::from(from.0)] = 0;
    }

    /// Whether a core stands still.
    pub fn are_any(&self) -> bool {
        self.0.iter().any(|ticks| *ticks >= SILENT_TICKS)
    }

    /// If a core stands still, gives lane 0 to another voter, whatever this member does as its leader.
    pub fn tick(&mut self, core: &mut Core, fx: &mut Effects) {
        self.0.iter_mut().for_each(|ticks| *ticks += 1);
        let is_due = |ticks: &u32| *ticks >= SILENT_TICKS && ticks.is_multiple_of(AGAIN_TICKS);
        let lane = &core.lanes[0];
        if !self.0.iter().any(is_due) || !lane.group.is_leader() {
            return;
        }
        let others = lane
            .group
            .followers()
            .filter(|(member, _)| core.members.is_voter(*member) && lane.has_answered(*member));
        let term = lane.group.term();
        let rank = |&(member, matched): &(u64, u64)| {
            (core.has_caught_up(member), matched, tie_breaker(member, term))
        };
        if let Some((to, _)) = others.max_by_key(rank) {
            core.give_up_lead(Some(to), "one of its cores stands still", fx);
        }
    }
}
