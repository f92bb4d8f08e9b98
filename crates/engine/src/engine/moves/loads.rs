//! Collects the load reports of a member's cores, and on the leader also those of the followers.
//! Once per second, it combines them into a [`Second`], the input of the balancer, and tells the
//! frontend how many cores should serve connections.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering::Relaxed;

use cored_store::types::CoreId;

use crate::engine::core::Core;
use crate::engine::reports::REPORT_MS;
use crate::route::balance::demand::{CoreTime, CpuHistory, CpuTime, DemandHistory};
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
    /// For each core, the time that it has reported since `take` last returned a load.
    times: Vec<CoreTime>,
    cpus: CpuHistory,
    /// This member's demand for cores that serve connections, whatever its role.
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
            times: vec![CoreTime::default(); usize::from(core_count)],
            cpus: CpuHistory::default(),
            demand: DemandHistory::default(),
            followers: BTreeMap::new(),
            taken: 0,
        }
    }

    pub fn core_reported(&mut self, from: CoreId, time: CoreTime, loads: Vec<Load>) {
        let total = &mut self.times[usize::from(from.0)];
        total.busy_us += time.busy_us;
        total.turns_us += time.turns_us;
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
        let per_second = |time: &CoreTime| CoreTime {
            busy_us: time.busy_us / seconds,
            turns_us: time.turns_us / seconds,
        };
        let times: Vec<_> = self.times.iter().map(per_second).collect();
        self.times.fill(CoreTime::default());
        let own_us = self.record_times(core, &times);
        let followers = self.followers.values().map(|report| report.demand_us);
        Some(Second { keys, demand_us: followers.fold(own_us, u64::max) })
    }

    /// Publishes the cores in use and the background threads after a second in which the cores took
    /// these `times`. Returns this member's demand for lanes.
    ///
    /// Connections use the cores that have keys, those of `--min-shards`, and more if their demand is
    /// higher.
    fn record_times(&mut self, core: &Core, times: &[CoreTime]) -> u64 {
        let activity = core.order.activity();
        self.cpus.record(CpuTime {
            available_us: activity.available_cpu_us.load(Relaxed),
            background_us: activity.background_cpu_us.load(Relaxed),
        });
        self.demand.record(self.cpus.connections_demand_us(times));
        let owners = core.control.map.starts().iter().map(|(_, lane)| core.core_of(*lane));
        let owners: BTreeSet<_> = owners.map(|owner| usize::from(owner.0)).collect();
        let wanted = self.demand.cores(activity.cores_in_use()).min(times.len());
        let mut count = self.cpus.limit_cores(wanted);
        count = count.max(shards_min(core.lane_count, core.core_count, &core.limits));
        count = count.max(owners.last().expect("the keys have an owner") + 1);
        activity.cores_in_use.store(count, Relaxed);
        let threads = self.cpus.background_threads(times).min(times.len());
        activity.background_threads.store(threads, Relaxed);
        let with_keys: Vec<_> = owners.iter().map(|owner| times[*owner]).collect();
        self.cpus.lanes_demand_us(&with_keys)
    }
}
