//! Reads CPU time and memory usage from the kernel, for this process, the servers and the rest of
//! the machine.

use std::fs;
use std::io;
use std::time::{Duration, Instant};

use nix::sys::resource::{UsageWho, getrusage};
use nix::sys::time::TimeValLike;
use procfs::process::{Process, Stat};
use procfs::{CpuInfo, Current as _, FromRead as _, FromReadSI as _, KernelStats, Meminfo};

/// The unit of times in /proc: 1/100 s on every architecture.
const TICK_MS: u64 = 10;

/// A process's time in /proc must be at least this long to be right within a tenth.
pub const PROCESS_TIME_MIN: Duration = Duration::from_millis(10 * TICK_MS);

/// The machine's time in /proc must cover this long to be right within a percent of a core.
pub const WALL_TIME_MIN: Duration = Duration::from_millis(100 * TICK_MS);

/// A snapshot of cumulative CPU times.
#[derive(Clone, Copy, Debug)]
pub struct Usage {
    pub at: Instant,
    pub own: Duration,
    /// The servers; zero if no PID was given.
    pub servers: Duration,
    /// The whole machine, excluding idle time.
    pub machine: Duration,
}

impl Usage {
    /// Takes a snapshot. Fails if a server has exited or /proc is unreadable.
    pub fn read(server_pids: &[u32]) -> io::Result<Usage> {
        let mut servers = Duration::ZERO;
        for pid in server_pids {
            servers += process_time(&fs::read_to_string(format!("/proc/{pid}/stat"))?)
                .ok_or_else(|| io::Error::other(format!("/proc/{pid}/stat is malformed")))?;
        }
        let machine = machine_time(&fs::read_to_string("/proc/stat")?)
            .ok_or_else(|| io::Error::other("/proc/stat is malformed"))?;
        Ok(Usage { at: Instant::now(), own: own_time()?, servers, machine })
    }
}

pub fn own_time() -> io::Result<Duration> {
    let usage = getrusage(UsageWho::RUSAGE_SELF)?;
    let micros = usage.user_time().num_microseconds() + usage.system_time().num_microseconds();
    Ok(Duration::from_micros(u64::try_from(micros).unwrap_or(0)))
}

/// The time spent between two snapshots.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct UsageDelta {
    pub wall: Duration,
    pub own: Duration,
    pub servers: Duration,
    /// All other processes, which may have disturbed the measurement, and the kernel's threads.
    pub foreign: Duration,
}

impl UsageDelta {
    pub fn between(before: &Usage, after: &Usage) -> UsageDelta {
        let own = after.own.saturating_sub(before.own);
        let servers = after.servers.saturating_sub(before.servers);
        let machine = after.machine.saturating_sub(before.machine);
        UsageDelta {
            wall: after.at - before.at,
            own,
            servers,
            foreign: machine.saturating_sub(own + servers),
        }
    }

    pub fn add(&mut self, next: &UsageDelta) {
        self.wall += next.wall;
        self.own += next.own;
        self.servers += next.servers;
        self.foreign += next.foreign;
    }
}

/// A one-line description of this machine: CPU, cores, memory and kernel. Anything missing from
/// /proc is omitted.
pub fn machine() -> String {
    let cpu = CpuInfo::current().ok();
    let cores = std::thread::available_parallelism().ok();
    let memory = Meminfo::current().ok();
    let kernel = fs::read_to_string("/proc/sys/kernel/osrelease").ok();
    let parts = [
        cpu.and_then(|cpu| cpu.model_name(0).map(str::to_owned)),
        cores.map(|cores| format!("{cores} cores")),
        memory.map(|memory| format!("{:.1} GiB", memory.mem_total as f64 / f64::from(1 << 30))),
        kernel.map(|kernel| format!("Linux {}", kernel.trim())),
    ];
    parts.into_iter().flatten().collect::<Vec<_>>().join(", ")
}

/// The current and peak resident memory of a process, in KiB.
pub fn resident_kib(pid: u32) -> Option<(u64, u64)> {
    let status = Process::new(pid.cast_signed()).ok()?.status().ok()?;
    status.vmrss.zip(status.vmhwm)
}

/// User and system time from /proc/PID/stat.
fn process_time(stat: &str) -> Option<Duration> {
    let stat = Stat::from_read(stat.as_bytes()).ok()?;
    Some(Duration::from_millis(TICK_MS * (stat.utime + stat.stime)))
}

/// The time that all CPUs were busy, from /proc/stat. User time includes guest time.
fn machine_time(stat: &str) -> Option<Duration> {
    let cpu = KernelStats::from_read(stat.as_bytes(), procfs::current_system_info()).ok()?.total;
    let ticks = cpu.user + cpu.nice + cpu.system + cpu.irq? + cpu.softirq?;
    Some(Duration::from_millis(TICK_MS * ticks))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stat_lines_are_parsed_with_any_process_name() {
        let stat = "7 (a) b (c) S 1 7 7 0 -1 4194304 1 2 3 4 150 50 9 9 20 0 4 0 100 1 1 \
                    0 0 0 0 0 0 0 0 0 0 0 0 0";
        assert_eq!(process_time(stat), Some(Duration::from_secs(2)));
        assert_eq!(process_time("7 nonsense"), None);
        let stat =
            "cpu  100 0 50 9999 77 10 40 5 0 0\ncpu0 1 1 1 1\nctxt 1\nbtime 1\nprocesses 1\n";
        assert_eq!(machine_time(stat), Some(Duration::from_secs(2)));
    }

    #[test]
    fn own_time_is_seen_by_all_three_clocks() {
        let me = std::process::id();
        let before = Usage::read(&[me]).unwrap();
        while own_time().unwrap() < before.own + Duration::from_millis(80) {}
        let spent = UsageDelta::between(&before, &Usage::read(&[me]).unwrap());
        assert!(spent.own >= Duration::from_millis(80));
        assert!(spent.servers >= Duration::from_millis(50), "{spent:?}");
        assert!(resident_kib(me).is_some_and(|(now, peak)| now > 0 && peak >= now));
    }
}
