//! The values that a seed draws before its run: the shape of the cluster, the engine's limits, the
//! speed of its parts, and which faults occur how often. Each seed thus tests a different mix
//! (*swarm testing*: Groce et al., 2012).

use super::faults::Fault;
use super::triggers::Triggers;
use crate::client::ValueKind;
use crate::draws::{Draws, log_uniform};
use crate::limits::Sizes;
use crate::network::Behavior;
use crate::{Plan, Random};

/// A field whose name ends in `_period` is the mean number of steps between two events, or 0 if
/// they never occur.
pub(super) struct Settings {
    pub(super) lanes: u16,
    pub(super) sizes: Sizes,
    pub(super) network: Behavior,
    /// The ID of a member behind a firewall that lets only its own dials pass, or 0. It is never repaired.
    pub(super) undialable: u64,
    /// Whether the run ends with a scripted scenario, instead of a permanently faulty minority.
    pub(super) has_scenarios: bool,
    /// Whether members have `--membership auto`. Disks are then wiped and rosters applied, instead of
    /// etcd's membership changes, and the run has scenarios of its own.
    pub(super) has_roster: bool,
    /// The simulated duration of a step.
    pub(super) step_us: u64,
    /// One core, disk or the network can be up to 2 to this power times as fast as another.
    pub(super) skew: u64,
    /// How often those speeds change.
    pub(super) skew_period: u64,
    /// Something else runs after one in this many parts of a core's turn.
    pub(super) preemption: u64,
    /// After one in this many preemptions, the core stays descheduled for many steps.
    pub(super) deschedule_period: u64,
    /// The share of the kinds of cross-core messages before which that often happens to the sender.
    pub(super) late_kinds_percent: u64,
    /// Determines those kinds, and the kinds of requests that are rare.
    pub(super) kinds_seed: u64,
    /// Some kinds of requests are up to 2 to this power times rarer than in the workload.
    pub(super) request_skew: u64,
    /// A process's clock is slow by up to this many parts per million.
    pub(super) drift_ppm: u64,
    pub(super) request_period: u64,
    /// Up to this many clients send their requests at the same time.
    pub(super) burst_max: u64,
    /// A client that is due to send gives up its last request one in this many times.
    pub(super) patience: u64,
    /// Whether clients return to a member as soon as it has restarted.
    pub(super) reconnects: bool,
    pub(super) watch_period: u64,
    pub(super) move_period: u64,
    /// Ranges move much more often while there are fewer than this many.
    pub(super) ranges_min: usize,
    /// How often a member is asked for a checkpoint.
    pub(super) checkpoint_period: u64,
    pub(super) member_change_period: u64,
    pub(super) alarm_period: u64,
    /// How often a single member steps down if it has records in flight. It soon leads again, so one
    /// seed can have many rollbacks, and find what they leave behind.
    pub(super) step_down_period: u64,
    /// How often a member's background work, such as a checkpoint build, advances.
    pub(super) background_period: u64,
    /// A build divides its work for at least this many threads.
    pub(super) build_threads: usize,
    /// One in this many of its jobs has a fault.
    pub(super) job_fault_period: u64,
    /// One in this many reads of values fails.
    pub(super) failed_read_period: u64,
    pub(super) has_serializable_reads: bool,
    /// One in this many ranges is read as a slice.
    pub(super) slice_period: u64,
    /// Whether a standby's source is rolled back, and then reaches the same `HashKV` with other data.
    pub(super) rewrites_source: bool,
    pub(super) values: ValueKind,
    pub(super) fault_period: u64,
    /// The number of faults that can be active at the same time.
    pub(super) faults_max: usize,
    pub(super) fault_ms_max: u64,
    /// The share of faults that last for much of the run, one at a time.
    pub(super) long_fault_percent: u64,
    /// The share of exits after which a member stays down for a while.
    pub(super) downtime_percent: u64,
    /// Each kind of fault, as many times as its weight.
    pub(super) faults: Vec<Fault>,
}

impl Settings {
    /// Also turns off some of the faults that `plan` allows.
    pub(super) fn draw(seed: u64, plan: &mut Plan) -> (Settings, Triggers, Draws) {
        let mut draws = Draws::new(seed, plan.overrides);
        plan.crashes &= draws.flag("crashes", 75);
        plan.disk_faults &= draws.flag("disk_faults", 50);
        if plan.changes && !plan.malformed {
            // A standby is neither upgraded nor downgraded.
            plan.releases |= draws.flag("releases", 20) && !plan.follows;
        }
        let (lanes, sizes) = if plan.load {
            let has_large_values = draws.by("large_values", |_| (seed + 1) % 2) != 0;
            let sizes = Sizes::large(has_large_values, plan.members);
            (draws.one_of("lanes", &[1, 2, 3, 4]) as u16, sizes)
        } else {
            let lanes = draws.count("lanes", 32);
            let cores_max = draws.count("cores_max", 16);
            (lanes, Sizes::draw(&mut draws, cores_max))
        };
        // At this duration of a step, ticks and heartbeats alone would take all the time.
        let members = plan.members.max(2) as u64;
        let saturated_us = 100_000 / (members * u64::from(3 * lanes + sizes.cores_max));
        // With many lanes and cores, an election takes more steps, so faults must be rarer.
        let scale = u64::from(lanes + sizes.cores_max).div_ceil(10);
        let is_plain_cluster = plan.changes && !plan.malformed && !plan.follows && !plan.releases;
        // Every seed draws it, so that `--set` accepts the name whichever seed comes first.
        let has_roster = draws.flag("roster", 20) && is_plain_cluster && plan.members >= 3;
        let percent_without_changes = if has_roster { 0 } else { 70 };
        let percent_without = if plan.changes || plan.follows || plan.load { 100 } else { 75 };
        let settings = Settings {
            lanes,
            sizes,
            network: Behavior::draw(&mut draws),
            undialable: draws.one_of("undialable", &[0, 0, 0, 0, 0, 1, 2, 3]),
            has_scenarios: draws.flag("scenarios", 50),
            has_roster,
            step_us: draws
                .by("step_us", |it| log_uniform(it, saturated_us / 60 + 1, saturated_us / 2)),
            skew: draws.one_of("skew", &[0, 2, 4, 7]),
            skew_period: draws.period("skew_period", 0, 30, 3000),
            preemption: draws.one_of("preemption", &[2, 4, 16, 1000]),
            deschedule_period: draws.period("deschedule_period", 40, 2, 50),
            late_kinds_percent: draws.one_of("late_kinds_percent", &[0, 10, 25]),
            kinds_seed: draws.by("kinds", Random::number),
            request_skew: draws.one_of("request_skew", &[0, 3, 5]),
            drift_ppm: draws.one_of("drift_ppm", &[0, 1000, 50_000]),
            request_period: draws.period("request_period", 0, 5, 100),
            burst_max: draws.one_of("burst_max", &[1, 1, 3, 8]),
            patience: draws.one_of("patience", &[1, 8]),
            reconnects: draws.flag("reconnects", 50),
            watch_period: draws.period("watch_period", 25, 15, 1000),
            move_period: draws.period("move_period", 25, 20, 3000),
            ranges_min: draws.one_of("ranges_min", &[0, 3, 5]) as usize,
            checkpoint_period: draws.period("checkpoint_period", 60, 20, 1000),
            member_change_period: draws.period(
                "member_change_period",
                percent_without_changes,
                100,
                2000,
            ),
            alarm_period: draws.period("alarm_period", percent_without, 20, 200),
            step_down_period: draws.period("step_down_period", percent_without, 20, 200),
            background_period: draws.period("background_period", 0, 5, 1000),
            build_threads: draws.one_of("build_threads", &[1, 1, 2, 5]) as usize,
            job_fault_period: draws.period("job_fault_period", 40, 2, 16),
            failed_read_period: draws.period("failed_read_period", 80, 4, 100),
            has_serializable_reads: draws.flag("serializable_reads", 50),
            slice_period: draws.one_of("slice_period", &[0, 0, 8, 2]),
            rewrites_source: draws.flag("rewrite_source", 10),
            values: ValueKind::ALL[draws.one_of("values", &[0, 0, 1, 1, 2]) as usize],
            fault_period: draws.period("fault_period", 0, 150 * scale, 3000 * scale),
            faults_max: draws.one_of("faults_max", &[1, 2, 2, 3, 5]) as usize,
            fault_ms_max: draws.one_of("fault_ms_max", &[300, 3000, 3000, 10_000]),
            long_fault_percent: draws.one_of("long_fault_percent", &[0, 0, 10, 50]),
            downtime_percent: draws.one_of("downtime_percent", &[0, 30, 80]),
            faults: Fault::draw_weights(&mut draws, *plan),
        };
        (settings, Triggers::draw(&mut draws, *plan), draws)
    }
}

impl Draws {
    /// The values that `seed` draws.
    pub fn of(seed: u64, mut plan: Plan) -> Draws {
        let (_, _, draws) = Settings::draw(seed, &mut plan);
        draws
    }
}
