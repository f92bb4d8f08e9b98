//! Runs on the coordinator, and detects a stalled core. Every core reports each of its ticks
//! (`Reports::tick`). The reports stop if the core is starved of CPU. A core also withholds them
//! while it has value reads in flight and none of them completes.
//!
//! Lane 0's heartbeats continue while a core is stalled, so no other member would campaign. But
//! this member can then neither finish writes nor start or end an epoch, so another voter must
//! lead.

use super::tie_breaker;
use crate::engine::{core::Core, turn::Effects};

/// A core counts as stalled once the coordinator has ticked this many times (about 5 s) without a
/// tick report from that core. The limit is in ticks rather than time, so that a pause of the whole
/// process does not look like a stalled core.
const STALL_TICKS: u32 = 50;

/// While a core is stalled, a transfer of lane 0 is attempted only every this many ticks. The
/// peers' cores may be stalled too, and leadership should not then circulate on every tick.
///
/// This is not a multiple of the election timeout, after which raft-rs resets its activity flags.
/// Otherwise every attempt could come just after a reset, when `has_responded` is false for a voter
/// that has not acknowledged an entry yet.
const RETRY_TICKS: u32 = 7;

pub struct StallDetector {
    /// For each core, how often the coordinator has ticked since that core last reported a tick.
    missed_ticks: Vec<u32>,
}

impl StallDetector {
    pub fn new(core_count: u16) -> StallDetector {
        StallDetector { missed_ticks: vec![0; usize::from(core_count)] }
    }

    pub fn has_stalled_core(&self) -> bool {
        self.missed_ticks.iter().any(|ticks| *ticks >= STALL_TICKS)
    }

    /// If a core has stalled, transfers lane 0 to another voter without waiting for the requests in
    /// flight.
    pub fn tick(&mut self, core: &mut Core, fx: &mut Effects) {
        for (ticks, has_ticked) in
            self.missed_ticks.iter_mut().zip(core.order.activity().take_ticks())
        {
            *ticks = if has_ticked { 0 } else { *ticks + 1 };
        }
        let is_due = |ticks: &u32| *ticks >= STALL_TICKS && ticks.is_multiple_of(RETRY_TICKS);
        let lane = &core.lanes[0];
        if !self.missed_ticks.iter().any(is_due) || !lane.group.is_leader() {
            return;
        }
        let others = lane
            .group
            .followers()
            .filter(|(member, _)| core.members.is_voter(*member) && lane.has_responded(*member));
        let term = lane.group.term();
        let rank = |&(member, matched): &(u64, u64)| {
            (core.has_caught_up(member), matched, tie_breaker(member, term))
        };
        if let Some((to, _)) = others.max_by_key(rank) {
            core.step_down_as_leader(Some(to), "one of its cores has stalled", fx);
        }
    }
}
