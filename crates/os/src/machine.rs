//! Probes the CPUs, kernel and resource limits that this process has.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use rustix::system::uname;
use rustix::thread::{self, CpuSet};

/// The CPUs that this process may run on, in ascending order.
pub fn cpus() -> Vec<usize> {
    let set = thread::sched_getaffinity(None).unwrap_or_default();
    let cpus: Vec<usize> = (0..CpuSet::MAX_CPU).filter(|cpu| set.is_set(*cpu)).collect();
    if cpus.is_empty() { vec![0] } else { cpus }
}

/// Enables or disables transparent huge pages for this process. Returns the previous setting.
///
/// Huge pages are disabled during WAL replay, for two reasons. Many of them would be only partly
/// used, which took up to 20% more memory. And in a VM that returns free memory to its host,
/// faulting in huge pages took three times as long as small pages.
pub fn allow_huge_pages(allowed: bool) -> bool {
    let before = thread::transparent_huge_pages_are_disabled() == Ok(false);
    // On failure, the setting is unchanged.
    let _ = thread::disable_transparent_huge_pages(!allowed);
    before
}

/// Raises a limit of this process to its hard limit, and returns the new value.
pub fn raise(resource: Resource) -> u64 {
    let Rlimit { current, maximum } = getrlimit(resource);
    let is_raised =
        current != maximum && setrlimit(resource, Rlimit { current: maximum, maximum }).is_ok();
    if is_raised { maximum } else { current }.unwrap_or(u64::MAX)
}

pub fn kernel() -> String {
    let name = uname();
    format!("{} {}", name.sysname().to_string_lossy(), name.release().to_string_lossy())
}
