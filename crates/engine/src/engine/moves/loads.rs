//! Collects the load reports of a member's cores, and on the leader also those of the followers.
//! Once per second, it combines them into a [`Second`], the input of the balancer.

use std::collections::BTreeMap;

use cored_store::types::CoreId;

use crate::engine::core::Core;
use crate::engine::reports::REPORT_MS;
use crate::route::balance::Second;
use crate::route::load::{Distribution, Load};

/// Busy cores report in their first tick of each second. The reports are combined this long after
/// the second has begun, so that all of them have arrived.
const COLLECT_MS: u64 = 250;

/// A follower's report is used until its next one arrives, but at most this long. The follower's
/// seconds are not aligned with the leader's, so one of the leader's seconds can get two reports,
/// and the next one none.
const FOLLOWER_REPORT_MS: u64 = 1250;

/// The reports that the next call of [`LoadCollector::take`] combines.
pub struct LoadCollector {
    loads: Vec<Load>,
    /// For each core, the requests that it has reported since `take` last returned a load.
    requests: Vec<u64>,
    busy_us: u64,
    /// Each follower's latest report.
    followers: BTreeMap<u64, FollowerReport>,
    /// The last second that `take` has returned, as clock time divided by `REPORT_MS`.
    taken: u64,
}

struct FollowerReport {
    load: Load,
    busy_us: u64,
    until_ms: u64,
}

impl LoadCollector {
    pub fn new(core_count: u16) -> LoadCollector {
        let requests = vec![0; usize::from(core_count)];
        LoadCollector {
            loads: Vec::new(),
            requests,
            busy_us: 0,
            followers: BTreeMap::new(),
            taken: 0,
        }
    }

    pub fn core_reported(&mut self, from: CoreId, requests: u64, busy_us: u64, loads: Vec<Load>) {
        self.busy_us += busy_us;
        self.requests[usize::from(from.0)] += requests;
        self.loads.extend(loads);
    }

    pub fn follower_reported(&mut self, core: &Core, member: u64, load: Load, busy_us: u64) {
        if core.is_leading() && core.members.others().any(|other| other == member) {
            let until_ms = core.now_ms() + FOLLOWER_REPORT_MS;
            self.followers.insert(member, FollowerReport { load, busy_us, until_ms });
        }
    }

    /// Returns the load of the last second, or `None` if that second has already been returned.
    pub fn take(&mut self, core: &Core) -> Option<Second> {
        let second = core.now_ms().saturating_sub(COLLECT_MS) / REPORT_MS;
        // If this core was delayed, the reports cover several seconds, and are averaged over them.
        let seconds = second - self.taken;
        self.taken = second;
        if seconds == 0 {
            return None;
        }
        self.followers.retain(|_, report| core.is_leading() && core.now_ms() < report.until_ms);
        let average = |load: Load| Load { operations: load.operations / seconds, ..load };
        let followers = self.followers.values().map(|report| report.load.clone());
        let keys = Distribution::new(self.loads.drain(..).map(average).chain(followers));
        let requests = self.requests.iter().map(|count| count / seconds).collect();
        self.requests.fill(0);
        let own_us = std::mem::take(&mut self.busy_us) / seconds;
        // The balancer gets the busy time of the busiest member.
        let busy_us = self.followers.values().map(|report| report.busy_us).fold(own_us, u64::max);
        Some(Second { keys, requests, busy_us })
    }
}
