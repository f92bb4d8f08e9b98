//! Measures how much CPU time other processes leave to this one.

use std::path::Path;
use std::time::{Duration, Instant};

use rustix::time::{ClockId, clock_gettime};

use crate::cgroups::{self, Read, read};

/// The CPU time of the calling thread. It excludes the time for which the thread has waited for a CPU.
pub fn thread_cpu_time() -> Duration {
    cpu_time(ClockId::ThreadCPUTime)
}

fn cpu_time(clock: ClockId) -> Duration {
    clock_gettime(clock).try_into().expect("CPU time is not negative")
}

/// The kernel's counters at one moment. Those that cannot be read are left out.
#[derive(Debug)]
pub struct CpuSample {
    at: Instant,
    /// The number of CPUs in the affinity mask.
    cpus: usize,
    own_s: f64,
    /// For how long those CPUs have been idle, in total.
    idle_s: Option<f64>,
    quotas: Vec<Quota>,
}

/// A cgroup with a CPU quota.
#[derive(Debug)]
struct Quota {
    cpus: f64,
    /// The CPU time of all its processes.
    used_s: Option<f64>,
}

impl CpuSample {
    /// Reads files of the kernel, so a core must not call it. The calling thread must not be pinned.
    pub fn take() -> CpuSample {
        let own = cpu_time(ClockId::ProcessCPUTime);
        CpuSample::read(Instant::now(), &crate::machine::cpus(), own, &read)
    }

    fn read(at: Instant, cpus: &[usize], own: Duration, read: Read<'_>) -> CpuSample {
        let groups = cgroups::directories("cpu", read);
        let quotas =
            groups.iter().filter_map(|(path, is_version_2)| quota(path, *is_version_2, read));
        CpuSample {
            at,
            cpus: cpus.len(),
            own_s: own.as_secs_f64(),
            idle_s: idle_s(cpus, read),
            quotas: quotas.collect(),
        }
    }

    /// How many CPUs this process could have used since `earlier`: those that it has used, plus those
    /// that were idle and within the quotas of its cgroups. Where the kernel does not show what
    /// other processes use, they count as idle.
    pub fn available_since(&self, earlier: &CpuSample) -> f64 {
        let elapsed_s = (self.at - earlier.at).as_secs_f64();
        let rate = |now: Option<f64>, then: Option<f64>| Some((now? - then?) / elapsed_s);
        let own = (self.own_s - earlier.own_s) / elapsed_s;
        let mut spare = rate(self.idle_s, earlier.idle_s).unwrap_or(self.cpus as f64 - own);
        for (quota, before) in self.quotas.iter().zip(&earlier.quotas) {
            spare = spare.min(quota.cpus - rate(quota.used_s, before.used_s).unwrap_or(own));
        }
        own + spare.max(0.0)
    }

    /// How many CPUs this process has used since `earlier`, apart from the CPU time `except`.
    pub fn used_since(&self, earlier: &CpuSample, except: Duration) -> f64 {
        let used_s = self.own_s - earlier.own_s - except.as_secs_f64();
        used_s.max(0.0) / (self.at - earlier.at).as_secs_f64()
    }
}

fn idle_s(cpus: &[usize], read: Read<'_>) -> Option<f64> {
    let mut ticks = 0;
    for line in read(Path::new("/proc/stat"))?.lines() {
        let mut fields = line.split_whitespace();
        let cpu = fields.next().and_then(|name| name.strip_prefix("cpu")?.parse().ok());
        if cpu.is_some_and(|cpu| cpus.contains(&cpu)) {
            // The fields `idle` and `iowait`. A CPU is free while a thread waits for the disk.
            ticks += fields.skip(3).take(2).flat_map(str::parse::<u64>).sum::<u64>();
        }
    }
    // Some sandboxes show only zeros.
    if ticks == 0 {
        return None;
    }
    Some(ticks as f64 / rustix::param::clock_ticks_per_second() as f64)
}

/// `None` if the group has no quota, which version 2 writes as `max` and version 1 as `-1`.
fn quota(group: &Path, is_version_2: bool, read: Read<'_>) -> Option<Quota> {
    let number = |file: &Path, index: usize| -> Option<f64> {
        let number: u64 = read(file)?.split_whitespace().nth(index)?.parse().ok()?;
        Some(number as f64)
    };
    if is_version_2 {
        let max = group.join("cpu.max");
        let cpus = number(&max, 0)? / number(&max, 1)?;
        // The first line is `usage_usec`.
        let used_us = number(&group.join("cpu.stat"), 1);
        return Some(Quota { cpus, used_s: used_us.map(|us| us / 1e6) });
    }
    let quota_us = number(&group.join("cpu.cfs_quota_us"), 0)?;
    let period_us = number(&group.join("cpu.cfs_period_us"), 0)?;
    // This file exists if the controller `cpuacct` is mounted with `cpu`, as usual.
    let used_ns = number(&group.join("cpuacct.usage"), 0);
    Some(Quota { cpus: quota_us / period_us, used_s: used_ns.map(|ns| ns / 1e9) })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// What is available to a process that keeps one of CPUs 1 to 4 busy for a second. Each file has
    /// its path, and its text before and after that second.
    fn available(files: &[[&str; 3]]) -> f64 {
        let began = Instant::now();
        let sample = |second: usize| {
            let read = |path: &Path| {
                let file = files.iter().find(|file| path == Path::new(file[0]))?;
                Some(file[1 + second].to_owned())
            };
            let passed = Duration::from_secs(second as u64);
            CpuSample::read(began + passed, &[1, 2, 3, 4], passed, &read)
        };
        sample(1).available_since(&sample(0))
    }

    #[test]
    fn only_the_idle_time_of_the_own_cpus_is_available() {
        let before = "cpu  1 1 1 200 0 1\ncpu0 1 1 1 100 0 1\ncpu1 1 1 1 100 0 1\nintr 1 2 3 4 5";
        let after = "cpu  9 9 9 325 25 9\ncpu0 1 1 1 200 0 1\ncpu1 9 9 9 125 25 9\nintr 9 9 9 9 9";
        assert_eq!(available(&[["/proc/stat", before, after]]), 1.5);
    }

    #[test]
    fn the_time_of_some_threads_can_be_left_out() {
        let began = Instant::now();
        let seconds = Duration::from_secs;
        let earlier = CpuSample::read(began, &[0, 1], seconds(5), &|_| None);
        let sample = CpuSample::read(began + seconds(2), &[0, 1], seconds(8), &|_| None);
        let used = [0, 2, 4].map(|except| sample.used_since(&earlier, seconds(except)));
        assert_eq!(used, [1.5, 0.5, 0.0]);
    }

    #[test]
    fn without_counters_all_cpus_are_available() {
        assert_eq!(available(&[]), 4.0);
        assert_eq!(available(&[["/proc/stat", "cpu1 0 0 0 0 0", "cpu1 0 0 0 0 0"]]), 4.0);
    }

    #[test]
    fn a_quota_is_shared_with_the_other_processes_of_its_group() {
        let version_2 = [
            ["/proc/self/cgroup", "0::/pod/own", "0::/pod/own"],
            ["/sys/fs/cgroup/pod/own/cpu.max", "max 100000", "max 100000"],
            ["/sys/fs/cgroup/pod/cpu.max", "200000 100000", "200000 100000"],
            ["/sys/fs/cgroup/pod/cpu.stat", "usage_usec 0\n", "usage_usec 1500000\n"],
        ];
        assert_eq!(available(&version_2), 1.5);
        let version_1 = [
            ["/proc/self/cgroup", "1:cpu,cpuacct:/", "1:cpu,cpuacct:/"],
            ["/sys/fs/cgroup/cpu/cpu.cfs_quota_us", "300000", "300000"],
            ["/sys/fs/cgroup/cpu/cpu.cfs_period_us", "100000", "100000"],
            ["/sys/fs/cgroup/cpu/cpuacct.usage", "0", "2000000000"],
        ];
        assert_eq!(available(&version_1), 2.0);
        assert_eq!(available(&version_1[..3]), 3.0);
    }
}
