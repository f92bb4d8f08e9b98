//! Decides how many cores a member uses for its connections, how many for its keys, and how many
//! threads build its checkpoints. Each of the three spreads only when it is saturated itself.
//!
//! A *demand* is the CPU time per second that the cores could put to use. That is the time that they
//! do use, unless one is saturated. A saturated core hides how much more work is waiting, so the
//! demand is then twice that time, as far as CPUs are free. The member's own background threads take
//! CPUs as other processes do.
//!
//! Most of a request's cost is in its connection, and another core for connections costs little. Another
//! lane costs a log, messages and range moves. So the connections follow the demand of all cores, and
//! the keys only that of the engine's turns on the cores that have keys.
//!
//! ```text
//! condition                                   cores in use
//! the demand needs more cores for 2 s         that many
//! fewer would be at most half busy for 30 s   that many
//! ```
//!
//! After the first step, the cores are still half busy or more, because the same requests take more CPU
//! time on more cores. After the second, they are far from saturated. So neither causes the other.

use std::collections::VecDeque;

/// One CPU's time per second.
const CPU_US: u64 = 1_000_000;

/// A core with this much CPU time per second is saturated. It never gets all of it, because it also
/// waits for its log, and shares its CPU with the kernel's threads. Time in which it waits for a CPU
/// does not count: another core would only wait too.
const SATURATED_US: u64 = 750_000;

/// A saturated core whose turns take this long per second is saturated by its engine. They never get
/// all of its time, because it also polls for I/O and receives the messages of other members. With
/// puts, the turns take about 0.4 s of a single saturated core.
const SATURATED_TURNS_US: u64 = CPU_US * 2 / 3;

/// A CPU is free if other processes and threads take at most this much of it per second. On two CPUs,
/// a client that took 0.4 s made two cores slower than one, and a client that took 0.1 s left them faster.
const FOREIGN_US_MAX: u64 = 300_000;

/// Fewer cores are used if each would have at most this much to do per second, for `GATHER_SECONDS`.
const GATHER_US: u64 = CPU_US / 2;
pub(super) const GATHER_SECONDS: usize = 30;

/// The background threads work in bursts, so their CPU time is averaged over this many seconds. That
/// is about the time between two checkpoints of a saturated member with much memory.
const AVERAGED_SECONDS: usize = 5;

/// What one core has done in one second.
#[derive(Clone, Copy, Debug, Default)]
pub struct CoreTime {
    /// The CPU time of its thread.
    pub busy_us: u64,
    /// The duration of its turns, which includes any time for which they have waited for a CPU.
    pub turns_us: u64,
}

impl CoreTime {
    fn is_saturated(self) -> bool {
        self.busy_us >= SATURATED_US
    }

    /// Whether moving the connections away would leave the core saturated.
    fn is_saturated_by_turns(self) -> bool {
        self.is_saturated() && self.turns_us >= SATURATED_TURNS_US
    }
}

/// The CPU time of one second, apart from that of the cores.
#[derive(Clone, Copy, Debug)]
pub struct CpuTime {
    /// What other processes have left to the member.
    pub available_us: u64,
    /// The part of it that the member's threads other than its cores have used.
    pub background_us: u64,
}

/// The CPU time of the last `AVERAGED_SECONDS` seconds or fewer, latest first. All methods need a
/// recorded second.
#[derive(Debug, Default)]
pub struct CpuHistory(VecDeque<CpuTime>);

impl CpuHistory {
    pub fn record(&mut self, second: CpuTime) {
        self.0.truncate(AVERAGED_SECONDS - 1);
        self.0.push_front(second);
    }

    /// The demand for cores that serve connections.
    pub fn connections_demand_us(&self, cores: &[CoreTime]) -> u64 {
        if cores.iter().any(|core| core.is_saturated()) {
            return self.doubled_us(cores);
        }
        busy_us(cores)
    }

    /// The demand for lanes. `cores` are those that have keys.
    pub fn lanes_demand_us(&self, cores: &[CoreTime]) -> u64 {
        if cores.iter().any(|core| core.is_saturated_by_turns()) {
            return self.doubled_us(cores);
        }
        cores.iter().map(|core| core.turns_us.min(core.busy_us)).sum()
    }

    /// Reduces `cores` by those whose CPUs the background threads have taken. The connections may
    /// have spread before the first checkpoint. If the CPUs are too few even without those threads,
    /// nothing changes, because a member with fewer threads would only get a smaller share of them.
    pub fn limit_cores(&self, cores: usize) -> usize {
        let available_us = self.mean_us(|second| second.available_us);
        if cores > nearest_cpus(available_us) {
            return cores;
        }
        cores.min(nearest_cpus(available_us.saturating_sub(self.background_us()))).max(1)
    }

    /// How many threads the background work needs so that each is at most half busy, as far as the
    /// cores leave CPUs. Writes that wait for a checkpoint saturate no core, so the cores in use would
    /// not show this need.
    pub fn background_threads(&self, cores: &[CoreTime]) -> usize {
        let left_us = self.0[0].available_us.saturating_sub(busy_us(cores));
        let needed = self.background_us().div_ceil(GATHER_US) as usize;
        needed.min(nearest_cpus(left_us)).max(1)
    }

    fn doubled_us(&self, cores: &[CoreTime]) -> u64 {
        let total_us = busy_us(cores);
        let left_us = self.0[0].available_us.saturating_sub(self.background_us());
        let free_cpus = (left_us + FOREIGN_US_MAX) / CPU_US;
        (free_cpus * CPU_US).clamp(total_us, 2 * total_us)
    }

    fn background_us(&self) -> u64 {
        self.mean_us(|second| second.background_us)
    }

    fn mean_us(&self, part: impl Fn(&CpuTime) -> u64) -> u64 {
        self.0.iter().map(part).sum::<u64>() / self.0.len() as u64
    }
}

fn busy_us(cores: &[CoreTime]) -> u64 {
    cores.iter().map(|core| core.busy_us).sum()
}

fn nearest_cpus(us: u64) -> usize {
    (us.saturating_add(CPU_US / 2) / CPU_US) as usize
}

/// The demand in each of the last `GATHER_SECONDS` seconds or fewer, latest first.
#[derive(Debug, Default)]
pub struct DemandHistory(VecDeque<u64>);

impl DemandHistory {
    pub fn record(&mut self, demand_us: u64) {
        self.0.truncate(GATHER_SECONDS - 1);
        self.0.push_front(demand_us);
    }

    /// How many cores to use instead of `current`. At least 1, and not limited to those that exist.
    pub fn cores(&self, current: usize) -> usize {
        let mut cores = current as u64;
        if self.0.len() == GATHER_SECONDS {
            let peak_us = self.0.iter().max().expect("not empty");
            cores = cores.min(peak_us.div_ceil(GATHER_US));
        }
        if self.0.len() >= 2 {
            // A single busy second may be only a burst, or the backlog after a stall.
            let sustained_us = self.0[0].min(self.0[1]);
            cores = cores.max(nearest_cpus(sustained_us) as u64);
        }
        cores.max(1) as usize
    }
}
