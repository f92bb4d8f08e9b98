//! A core's periodic work. A *tick* is the drive loop's periodic input to the core. A *Raft tick*
//! advances the timers of the lanes' Raft groups, and runs in a tick once `raft_tick_ms` has
//! passed. Unused lanes and idle cores tick only once a second, so that they cost next to nothing.

use crate::engine::checkpoint::retention;
use crate::engine::{Engine, core::LaneState, members, transfer, turn::Effects};

/// The interval of [`Input::Tick`](crate::Input::Tick) for a core with pending work.
const TICK_MS: u64 = 100;

/// The tick interval of an idle core.
const IDLE_TICK_MS: u64 = 1000;

/// A lane with nothing to replicate sends a heartbeat only once in this many Raft ticks. The
/// heartbeat lets a follower notice that it has lost entries.
const QUIET_TICKS: u64 = 9;

#[derive(Default)]
pub struct Timers {
    raft_tick_ms: u64,
    raft_tick_due_ms: u64,
    /// When the lanes with nothing to replicate get their next Raft tick.
    quiet_tick_due_ms: u64,
    /// Whether some lane needs every Raft tick, and not only one in `QUIET_TICKS`.
    has_busy_lane: bool,
    pub late_heartbeats: u64,
}

impl Timers {
    pub fn new(raft_tick_ms: u64) -> Timers {
        Timers { raft_tick_ms, has_busy_lane: true, ..Timers::default() }
    }
}

impl Engine {
    /// How long after the last [`Input::Tick`](crate::Input::Tick) the next one is due. It can
    /// change in any turn.
    pub fn tick_interval_ms(&self) -> u64 {
        let core = &self.core;
        let is_idle = !core.is_coordinator()
            && core.is_open()
            && !core.is_stopping()
            && !self.timers.has_busy_lane
            && core.lanes.active().next().is_none()
            && core.replies.as_follower.is_empty()
            && self.forwarding.is_idle()
            && self.log.is_quiet()
            && self.backpressure.is_empty()
            && self.transactions.is_empty()
            && !self.reports.is_busy(core)
            && self.watches.hub.next_due_ms() > core.now_ms() + IDLE_TICK_MS;
        if is_idle { IDLE_TICK_MS } else { TICK_MS }
    }

    /// When this core needs a turn at the latest, even without input or a tick, because throttled
    /// writes can start then. `u64::MAX` if it needs none. It can change in any turn.
    #[inline]
    pub fn turn_due_ms(&self) -> u64 {
        self.backpressure.due_ms()
    }

    pub(crate) fn tick(&mut self, fx: &mut Effects) {
        if self.core.now_ms() >= self.timers.raft_tick_due_ms {
            self.raft_tick(fx);
        }
        let core = &mut self.core;
        let raft_tick_ms = self.timers.raft_tick_ms;
        self.log.tick(core, fx);
        let is_all_proven = self.applier.recovered.is_all_proven;
        let serves_alone = self.forwarding.start_serving_alone(core, is_all_proven);
        if self.log.is_stalled(core.now_ms(), raft_tick_ms) {
            core.order.note_stall(core.now_ms());
        }
        core.order.note_paced(self.log.paced_ms);
        if self.forwarding.tick(core, fx) || serves_alone {
            self.start_waiting(fx);
        }
        self.garbage.tick(&self.core);
        if self.reports.tick(&mut self.core, fx) {
            self.growth.report(&mut self.core, false, fx);
        } else {
            self.growth.report_if_large(&mut self.core, fx);
        }
        if let Some(coordinator) = &mut self.coordinator {
            coordinator.tick(&mut self.core, fx);
        }
    }

    /// The size of this core's in-memory log entries.
    pub fn entry_bytes(&self) -> u64 {
        retention::entry_bytes(&self.core)
    }

    fn raft_tick(&mut self, fx: &mut Effects) {
        self.retention.enforce(&mut self.core);
        let core = &mut self.core;
        let timers = &mut self.timers;
        let now_ms = core.now_ms();
        let replicates = core.is_leading() && !core.members.is_alone;
        // As in etcd, a heartbeat is late after twice its interval.
        let is_late = now_ms > timers.raft_tick_due_ms + timers.raft_tick_ms;
        if is_late && replicates && core.is_coordinator() {
            timers.late_heartbeats += 1;
        }
        timers.raft_tick_due_ms = now_ms + timers.raft_tick_ms;
        let is_quiet_tick = now_ms >= timers.quiet_tick_due_ms;
        if is_quiet_tick {
            timers.quiet_tick_due_ms = now_ms + QUIET_TICKS * timers.raft_tick_ms;
        }
        let keeps_all = self.retention.includes_unresponsive(core);
        let is_leading = core.is_leading();
        for index in 0..core.lanes.len() {
            let state = &core.lanes[index];
            let is_due = state.needs_ticks() || (is_quiet_tick && state.group.is_leader());
            if !is_due {
                continue;
            }
            let state = &mut core.lanes[index];
            state.group.tick();
            if is_leading {
                state.update_replicated(keeps_all, &core.order.usage().memory);
                core.order.lanes().set_replicated(state.lane(), state.replicated_index);
            }
        }
        timers.has_busy_lane = core.lanes.iter().any(LaneState::needs_ticks);
        self.log.raft_tick(core, timers.raft_tick_ms, fx);
        members::share_with_silent_peers(core, fx);
        if replicates {
            transfer::report_lagging(core, fx);
        }
        if let Some(coordinator) = &mut self.coordinator {
            coordinator.replacement.tick(core);
            coordinator.members.log_directory_ids(core);
            coordinator.leading.frontier.repeat();
        }
    }
}
