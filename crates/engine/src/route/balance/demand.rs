//! Decides how many cores a member uses, for its keys or for its connections.
//!
//! A member's *demand* is the CPU time per second that its cores could put to use. That is the time
//! that they do use, unless one is saturated. A saturated core hides how much more work is waiting,
//! so the demand is then twice that time, as far as CPUs are free.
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

/// A CPU is free if other processes take at most this much of it per second. On two CPUs, a client
/// that took 0.4 s made two cores slower than one, and a client that took 0.1 s left them faster.
const FOREIGN_US_MAX: u64 = 300_000;

/// Fewer cores are used if each would have at most this much to do per second, for `GATHER_SECONDS`.
const GATHER_US: u64 = CPU_US / 2;
pub(super) const GATHER_SECONDS: usize = 30;

/// The demand of a member in one second. `busy_us` is the CPU time of each core, and `available_us`
/// the CPU time that other processes have left to the member.
pub fn demand_us(busy_us: &[u64], available_us: u64) -> u64 {
    let total_us = busy_us.iter().sum();
    if busy_us.iter().all(|us| *us < SATURATED_US) {
        return total_us;
    }
    let free_cpus = (available_us + FOREIGN_US_MAX) / CPU_US;
    (free_cpus * CPU_US).clamp(total_us, 2 * total_us)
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
            cores = cores.max(sustained_us.saturating_add(CPU_US / 2) / CPU_US);
        }
        cores.max(1) as usize
    }
}
