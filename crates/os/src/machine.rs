//! Probes the CPUs, memory, kernel and resource limits that this process has.

use std::io;
use std::path::{Path, PathBuf};

use io_uring::IoUring;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use rustix::system::{sysinfo, uname};
use rustix::thread::{self, CpuSet};

/// The CPUs that this process may run on, in ascending order.
pub fn cpus() -> Vec<usize> {
    let set = thread::sched_getaffinity(None).unwrap_or_default();
    let cpus: Vec<usize> = (0..CpuSet::MAX_CPU).filter(|cpu| set.is_set(*cpu)).collect();
    if cpus.is_empty() { vec![0] } else { cpus }
}

/// The memory available to this process: physical memory or the cgroup limit, whichever is less.
pub fn memory_bytes() -> u64 {
    let machine = sysinfo();
    let read = |path: &Path| std::fs::read_to_string(path).ok();
    (machine.totalram * u64::from(machine.mem_unit)).min(cgroup_limit_bytes(read))
}

/// The lowest memory limit among the process's cgroups (v1 or v2) and their ancestors, or
/// `u64::MAX` if there is none. Missing directories are skipped: in a container,
/// `/proc/self/cgroup` may show the host's path while only the root directory is visible.
fn cgroup_limit_bytes(read: impl Fn(&Path) -> Option<String>) -> u64 {
    let groups = read(Path::new("/proc/self/cgroup")).unwrap_or_default();
    let mut least = u64::MAX;
    for line in groups.lines() {
        let mut fields = line.splitn(3, ':').skip(1);
        let (Some(controllers), Some(path)) = (fields.next(), fields.next()) else { continue };
        let (root, file) = match controllers {
            "" => ("/sys/fs/cgroup", "memory.max"),
            _ if controllers.split(',').any(|one| one == "memory") => {
                ("/sys/fs/cgroup/memory", "memory.limit_in_bytes")
            }
            _ => continue,
        };
        for group in Path::new(path.trim_start_matches('/')).ancestors() {
            let limit = read(&PathBuf::from(root).join(group).join(file));
            // "max" means no limit.
            let limit = limit.and_then(|text| text.trim().parse().ok());
            least = least.min(limit.unwrap_or(u64::MAX));
        }
    }
    least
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

/// Creates a ring to check that io_uring is permitted and has the features of Linux 5.11.
pub fn probe_uring() -> io::Result<()> {
    match IoUring::new(1)?.params().is_feature_ext_arg() {
        true => Ok(()),
        false => Err(io::Error::new(io::ErrorKind::Unsupported, "the kernel is too old")),
    }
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lowest_cgroup_limit_applies() {
        let limit = |files: &[(&str, &str)]| {
            cgroup_limit_bytes(|path| {
                let found = files.iter().find(|(name, _)| Path::new(name) == path);
                found.map(|(_, text)| (*text).to_owned())
            })
        };
        let own = "/proc/self/cgroup";
        assert_eq!(limit(&[]), u64::MAX);
        assert_eq!(
            limit(&[(own, "0::/a/b\n"), ("/sys/fs/cgroup/a/b/memory.max", "max\n")]),
            u64::MAX
        );
        let parent = ("/sys/fs/cgroup/a/memory.max", "4096\n");
        let child = ("/sys/fs/cgroup/a/b/memory.max", "8192\n");
        assert_eq!(limit(&[(own, "0::/a/b\n"), parent, child]), 4096);
        let first = "12:cpu:/\n4:hugetlb,memory:/docker/x\n0::/\n";
        let seen = ("/sys/fs/cgroup/memory/memory.limit_in_bytes", "1073741824\n");
        assert_eq!(limit(&[(own, first), seen]), 1 << 30);
        assert!(memory_bytes() > 1 << 20);
    }
}
