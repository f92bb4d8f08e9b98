//! A core's periodic reports of its load and its bytes in use, and the log events that tell
//! operators about elections and leader changes.

use std::sync::atomic::Ordering::Relaxed;

use cored_store::types::CoreId;

use crate::engine::core::Core;
use crate::engine::message::moves;
use crate::engine::turn::{Effects, LogEvent};
use crate::route::balance::demand::CoreTime;
use crate::route::balance::shards_min;

/// Interval between load reports, and between balancing decisions.
pub const REPORT_MS: u64 = 1000;

/// A core's next load report must be on time once the core has had this many requests or key
/// operations since the last one. A smaller load hardly affects the balancer, so its report may be
/// late.
const BUSY_OPERATIONS: u64 = 100;

/// A core without operations on keys reports only if it has used this much CPU time, so that idle
/// cores do not wake core 0.
const REPORTED_US_MIN: u64 = 20_000;

/// The bytes charged to the quota per lease, roughly the memory for its timers. Without this
/// charge, clients could create unlimited leases.
pub const LEASE_MEMORY_BYTES: usize = 256;

/// What this core has accumulated since it last reported its load and its bytes in use.
#[derive(Default)]
pub struct Reports {
    /// Requests since the last load report.
    pub requests: u64,
    /// This core's time since the last load report.
    time: CoreTime,
    load_due_ms: u64,
    /// The last reported size of the leases.
    lease_bytes: i64,
}

impl Reports {
    /// Adds the times of an [`Input::Tick`](crate::Input::Tick).
    pub fn add_time(&mut self, core: &Core, busy_us: u64, turns_us: u64) {
        self.time.busy_us += busy_us;
        self.time.turns_us += turns_us;
        core.order.activity().cores_cpu_us.fetch_add(busy_us, Relaxed);
    }

    /// Tells the stall detector that this core is alive. In the first tick of each second, also
    /// reports the core's load to the coordinator. Returns whether this is such a first tick.
    pub fn tick(&mut self, core: &mut Core, fx: &mut Effects) -> bool {
        // A core whose value reads have stalled does not count as alive. The check for stalled log
        // writes would miss this disk fault: a transaction that waits for a value can block all
        // writes, so that nothing is written to the log.
        if core.value_reads.take_progress() {
            core.order.activity().note_tick(core.id);
        }
        if core.now_ms() < self.load_due_ms {
            return false;
        }
        self.load_due_ms = (core.now_ms() + 1).next_multiple_of(REPORT_MS);
        let ranges = core.control.map.starts().len();
        let shards_min = shards_min(core.lane_count, core.core_count, &core.limits);
        if core.is_leading() && core.control.map.lanes().len() < shards_min {
            // The balancer divides ranges at sampled keys, and there may be no operations.
            for state in &mut core.lanes {
                for range in core.control.map.of_lane(state.lane()) {
                    state.shard.sample_stored_keys(&range);
                }
            }
        }
        let mut loads = Vec::new();
        for state in &mut core.lanes {
            if let Some(load) = state.shard.sampler().take(ranges) {
                loads.push(load);
            }
        }
        self.requests = 0;
        let time = std::mem::take(&mut self.time);
        if time.busy_us >= REPORTED_US_MIN || !loads.is_empty() {
            core.send(CoreId(0), moves::Message::Load { time, loads }, fx);
        }
        true
    }

    /// Whether this core has so much load that its next report must be on time. This depends
    /// on `BUSY_OPERATIONS`, and not on its CPU time.
    pub fn is_busy(&self, core: &Core) -> bool {
        let operations = core.lanes.iter().map(|state| state.shard.sampled_operations());
        self.requests >= BUSY_OPERATIONS || operations.sum::<u64>() >= BUSY_OPERATIONS
    }

    /// Publishes this core's bytes in use, for the quota.
    pub fn usage(&mut self, core: &mut Core) {
        // Every core tracks all leases, so only the coordinator counts them.
        let leases = if core.is_coordinator() { core.control.leases.len() } else { 0 };
        let mut now = (leases * LEASE_MEMORY_BYTES) as i64;
        let mut before = std::mem::replace(&mut self.lease_bytes, now);
        // Only the difference is published, so inactive lanes, which are unchanged, are skipped.
        for state in core.lanes.active_mut() {
            before += state.bytes_in_use;
            state.bytes_in_use = state.shard.store().bytes_in_use();
            now += state.bytes_in_use;
        }
        core.order.usage().changed(before, now);
    }
}

/// What the latest log events have told operators about the leader.
#[derive(Default)]
pub struct LeaderEvents {
    leader: Option<u64>,
    term: u64,
    /// Whether this member has campaigned since there was last a leader.
    campaigning: bool,
    why_lost: Option<&'static str>,
}

impl LeaderEvents {
    /// The reason for the last loss of a leader, if there was one.
    pub fn why_lost(&self) -> Option<&'static str> {
        self.why_lost
    }

    /// Emits log events for what has happened in lane 0 since the last call: a leader was lost or
    /// elected, or this member has begun to campaign.
    pub fn proceed(&mut self, core: &mut Core, fx: &mut Effects) {
        let group = &core.lanes[0].group;
        let leader = group.leader();
        let term = group.term();
        let campaign_term = group.campaign_term();
        let known_reason = core.take_step_down_reason();
        if leader != self.leader || (leader.is_some() && term != self.term) {
            if let Some(lost) = self.leader {
                let is_new_term = term > self.term;
                let was_leader = lost == core.members.id;
                // In each reason, "it" is the lost leader.
                let reason = if let Some(reason) = known_reason {
                    reason
                } else if is_new_term && !was_leader && campaign_term.is_some() {
                    "it has asked this member to take over"
                } else if is_new_term {
                    "another member has started an election"
                } else if was_leader {
                    "it has not heard from a majority for an election timeout"
                } else {
                    "it has sent nothing for an election timeout"
                };
                fx.log_events.push(LogEvent::LeaderLost { leader: core.named(lost), reason });
                self.why_lost = Some(reason);
            }
            if let Some(leader) = leader {
                fx.log_events.push(LogEvent::Leads { leader: core.named(leader), term });
            }
            self.leader = leader;
            self.term = term;
            self.campaigning = false;
        }
        if !self.campaigning
            && let Some(term) = campaign_term
        {
            self.campaigning = true;
            fx.log_events.push(LogEvent::Election { term, why_lost: self.why_lost });
        }
    }
}
