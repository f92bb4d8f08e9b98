//! Collects the load reports of a member's cores, and on the leader also those of the followers.
//! Once per second, it combines them into a [`Second`], the input of the balancer, and tells the
//! frontend how many cores should serve connections.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering::Relaxed;

use cored_store::types::CoreId;

use crate::engine::core::Core;
use crate::engine::reports::REPORT_MS;
use crate::route::balance::demand::{DemandHistory, demand_us};
use crate::route::balance::{Second, shards_min};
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
    /// For each core, the CPU time that it has reported since `take` last returned a load.
    busy_us: Vec<u64>,
    /// This member's own demand, whatever its role.
    demand: DemandHistory,
    /// Each follower's latest report.
    followers: BTreeMap<u64, FollowerReport>,
    /// The last second that `take` has returned, as clock time divided by `REPORT_MS`.
    taken: u64,
}

struct FollowerReport {
    load: Load,
    demand_us: u64,
    until_ms: u64,
}

impl LoadCollector {
    pub fn new(core_count: u16) -> LoadCollector {
        LoadCollector {
            loads: Vec::new(),
            busy_us: vec![0; usize::from(core_count)],
            demand: DemandHistory::default(),
            followers: BTreeMap::new(),
            taken: 0,
        }
    }

    pub fn core_reported(&mut self, from: CoreId, busy_us: u64, loads: Vec<Load>) {
        self.busy_us[usize::from(from.0)] += busy_us;
        self.loads.extend(loads);
    }

    pub fn follower_reported(&mut self, core: &Core, member: u64, load: Load, demand_us: u64) {
        if core.is_leading() && core.members.others().any(|other| other == member) {
            let until_ms = core.now_ms() + FOLLOWER_REPORT_MS;
            self.followers.insert(member, FollowerReport { load, demand_us, until_ms });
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
        let busy_us: Vec<_> = self.busy_us.iter().map(|us| us / seconds).collect();
        self.busy_us.fill(0);
        let own_us = demand_us(&busy_us, core.order.activity().available_cpu_us.load(Relaxed));
        self.demand.record(own_us);
        self.publish_cores_in_use(core);
        let followers = self.followers.values().map(|report| report.demand_us);
        Some(Second { keys, demand_us: followers.fold(own_us, u64::max) })
    }

    /// Connections use the cores that have keys. They use more if the demand or `--min-shards` is
    /// higher, because watchers and keepalives are a load that no division of the keys spreads.
    fn publish_cores_in_use(&self, core: &Core) {
        let published = &core.order.activity().cores_in_use;
        let mut count = self.demand.cores(published.load(Relaxed)).min(core.core_count.into());
        count = count.max(shards_min(core.lane_count, core.core_count, &core.limits));
        for (_, lane) in core.control.map.starts() {
            count = count.max(usize::from(core.core_of(*lane).0) + 1);
        }
        published.store(count, Relaxed);
    }
}
