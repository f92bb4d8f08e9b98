//! Measures the memory that this process uses, and how much more it can get before the kernel kills
//! it. The page cache counts as free, because the kernel reclaims it first.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use rustix::system::sysinfo;

use crate::cgroups::{self, Read, read};

/// What the kernel and other processes use counts as this process's own up to this size. Beyond it,
/// it lowers the limit. A small member on a crowded machine is thus short of memory only when
/// little is free in absolute terms.
const FOREIGN_BYTES_MAX: u64 = 256 << 20;

/// See [`state_memory_limit`].
static STATED_LIMIT_BYTES: AtomicU64 = AtomicU64::new(u64::MAX);

/// One measurement.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemoryUse {
    /// The machine's memory, or the lowest limit of the process's cgroups if that is less.
    pub configured_bytes: u64,
    /// The value of `used_bytes` at which the process is killed. Never 0.
    pub limit_bytes: u64,
    /// Includes the allocator's free blocks, the kernel's memory, and files on a tmpfs.
    pub used_bytes: u64,
}

/// The file names and keys of one version of cgroups.
#[derive(Debug)]
struct Version {
    /// The lowest counts. At `memory.high` the kernel does not kill a process, but stalls it.
    limits: &'static [&'static str],
    /// The key in `memory.stat` of the lowest limit among the cgroup's ancestors. A container does not
    /// see their directories.
    inherited_limit: Option<&'static str>,
    usage: &'static str,
    /// The keys in `memory.stat` of what the kernel can reclaim, and of the files on a tmpfs.
    reclaimable: &'static [&'static str],
    tmpfs: &'static str,
}

const V1: Version = Version {
    limits: &["memory.limit_in_bytes"],
    inherited_limit: Some("hierarchical_memory_limit"),
    usage: "memory.usage_in_bytes",
    reclaimable: &["total_active_file", "total_inactive_file"],
    tmpfs: "total_shmem",
};

const V2: Version = Version {
    limits: &["memory.max", "memory.high"],
    inherited_limit: None,
    usage: "memory.current",
    reclaimable: &["active_file", "inactive_file", "slab_reclaimable"],
    tmpfs: "shmem",
};

/// Reads the files in which the kernel reports memory.
#[derive(Debug)]
pub struct MemoryMeter {
    /// The process's cgroups and their ancestors, innermost first.
    groups: Vec<(PathBuf, &'static Version)>,
    machine_bytes: u64,
}

impl MemoryMeter {
    /// The meter of this process.
    pub fn open() -> MemoryMeter {
        let machine = sysinfo();
        let machine_bytes = machine.totalram * u64::from(machine.mem_unit);
        MemoryMeter::new(machine_bytes.min(STATED_LIMIT_BYTES.load(Relaxed)), &read)
    }

    /// Takes about 50 µs, and as much again for each cgroup with a limit.
    pub fn measure(&self) -> MemoryUse {
        self.measure_with(&read)
    }

    fn new(machine_bytes: u64, read: Read<'_>) -> MemoryMeter {
        let mut groups = Vec::new();
        for (directory, is_version_2) in cgroups::directories("memory", read) {
            let version = if is_version_2 { &V2 } else { &V1 };
            if read(&directory.join(version.limits[0])).is_some() {
                groups.push((directory, version));
            }
        }
        MemoryMeter { groups, machine_bytes }
    }

    /// The limit of a cgroup, unless it is no lower than the machine's memory.
    fn group_limit_bytes(&self, path: &Path, version: &Version, read: Read<'_>) -> Option<u64> {
        // "max" does not parse.
        let limit_bytes = |name: &&str| read(&path.join(name))?.trim().parse::<u64>().ok();
        let mut inherited_bytes = None;
        // The other groups' ancestors are visible, and their use is needed along with their limit.
        if let Some(key) = version.inherited_limit
            && self.groups.last().is_some_and(|(outermost, _)| outermost == path)
        {
            inherited_bytes = field(&read(&path.join("memory.stat")).unwrap_or_default(), key);
        }
        let lowest = version.limits.iter().filter_map(limit_bytes).chain(inherited_bytes).min();
        lowest.filter(|it| *it < self.machine_bytes)
    }

    fn lowest_limit_bytes(&self, read: Read<'_>) -> u64 {
        let limit_bytes =
            |(path, version): &(PathBuf, &Version)| self.group_limit_bytes(path, version, read);
        self.groups.iter().filter_map(limit_bytes).min().unwrap_or(self.machine_bytes)
    }

    fn measure_with(&self, read: Read<'_>) -> MemoryUse {
        let status = read(Path::new("/proc/self/status")).unwrap_or_default();
        let mut own_bytes = field(&status, "RssAnon:").unwrap_or(0) << 10;
        let mut lowest_bytes = self.machine_bytes;
        let mut free_bytes = self.machine_bytes.saturating_sub(own_bytes);
        let machine = read(Path::new("/proc/meminfo")).unwrap_or_default();
        if let Some(available_kib) = field(&machine, "MemAvailable:") {
            free_bytes = free_bytes.min(available_kib << 10);
        }
        for (depth, (path, version)) in self.groups.iter().enumerate() {
            let Some(limit_bytes) = self.group_limit_bytes(path, version, read) else {
                continue;
            };
            let stat = read(&path.join("memory.stat")).unwrap_or_default();
            let reclaimable = version.reclaimable.iter().filter_map(|key| field(&stat, key));
            let reclaimable_bytes: u64 = reclaimable.sum();
            let usage = read(&path.join(version.usage)).unwrap_or_default();
            let usage_bytes: u64 = usage.trim().parse().unwrap_or(0);
            if depth == 0 {
                own_bytes += field(&stat, version.tmpfs).unwrap_or(0);
            }
            // The kernel updates these files lazily, and the process's own count immediately.
            let used_bytes = usage_bytes.saturating_sub(reclaimable_bytes).max(own_bytes);
            free_bytes = free_bytes.min(limit_bytes.saturating_sub(used_bytes));
            lowest_bytes = lowest_bytes.min(limit_bytes);
        }
        let limit_bytes = lowest_bytes.min(own_bytes + free_bytes + FOREIGN_BYTES_MAX).max(1);
        let used_bytes = limit_bytes.saturating_sub(free_bytes);
        MemoryUse { configured_bytes: lowest_bytes, limit_bytes, used_bytes }
    }
}

/// From now on, this process measures as if the machine had at most `bytes`.
pub fn state_memory_limit(bytes: u64) {
    STATED_LIMIT_BYTES.store(bytes, Relaxed);
}

/// Whether [`memory_bytes`] is the [stated limit](state_memory_limit).
pub fn is_memory_limit_stated() -> bool {
    memory_bytes() == STATED_LIMIT_BYTES.load(Relaxed)
}

/// The machine's memory, or the lowest limit of the process's cgroups (v1 or v2) if that is less.
pub fn memory_bytes() -> u64 {
    MemoryMeter::open().lowest_limit_bytes(&read)
}

/// The number in the line that starts with the word `key`.
fn field(text: &str, key: &str) -> Option<u64> {
    for line in text.lines() {
        let mut words = line.split_ascii_whitespace();
        if words.next() == Some(key) {
            return words.next()?.parse().ok();
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;
    const MACHINE_MIB: u64 = 8192;

    /// The limit and the use in MiB, for a process with 40 MiB of its own.
    fn measure(cgroups: &str, available_mib: u64, files: &[(&str, String)]) -> (u64, u64) {
        let read = |path: &Path| match path.to_str()? {
            "/proc/self/cgroup" => Some(cgroups.to_owned()),
            "/proc/self/status" => Some("Name:\tcored\nRssAnon:\t   40960 kB\n".to_owned()),
            "/proc/meminfo" => Some(format!("MemAvailable: {} kB\n", available_mib << 10)),
            path => files.iter().find(|(name, _)| *name == path).map(|(_, text)| text.clone()),
        };
        let found = MemoryMeter::new(MACHINE_MIB * MIB, &read).measure_with(&read);
        (found.limit_bytes / MIB, found.used_bytes / MIB)
    }

    fn mib(count: u64) -> String {
        format!("{}\n", count * MIB)
    }

    #[test]
    fn the_page_cache_is_free_and_a_tmpfs_is_not() {
        let stat = format!("active_file {0}inactive_file {0}shmem {1}", mib(100), mib(600));
        let files = [
            ("/sys/fs/cgroup/a/memory.max", mib(1024)),
            ("/sys/fs/cgroup/a/memory.current", mib(850)),
            ("/sys/fs/cgroup/a/memory.stat", stat),
        ];
        assert_eq!(measure("0::/a\n", 4096, &files), (1024, 650));
    }

    #[test]
    fn a_container_sees_its_cgroup_at_the_root() {
        let files = [
            ("/sys/fs/cgroup/memory/memory.limit_in_bytes", mib(128)),
            ("/sys/fs/cgroup/memory/memory.usage_in_bytes", mib(100)),
            ("/sys/fs/cgroup/memory/memory.stat", format!("total_inactive_file {}", mib(50))),
        ];
        let cgroups = "12:cpu:/\n4:hugetlb,memory:/docker/x\n0::/\n";
        assert_eq!(measure(cgroups, 4096, &files), (128, 50));
        assert_eq!(measure(cgroups, 4096, &files[..1]), (128, 40), "without statistics");
    }

    #[test]
    fn a_container_has_the_limit_of_an_ancestor_that_it_cannot_see() {
        let files = [
            ("/sys/fs/cgroup/memory/memory.limit_in_bytes", format!("{}\n", i64::MAX)),
            ("/sys/fs/cgroup/memory/memory.usage_in_bytes", mib(100)),
            (
                "/sys/fs/cgroup/memory/memory.stat",
                format!("hierarchical_memory_limit {}", mib(256)),
            ),
        ];
        assert_eq!(measure("4:memory:/pod/container\n", 4096, &files), (256, 100));
    }

    #[test]
    fn the_cgroup_with_the_least_free_memory_decides() {
        let files = [
            ("/sys/fs/cgroup/a/b/memory.max", "max\n".to_owned()),
            ("/sys/fs/cgroup/a/memory.max", mib(4096)),
            ("/sys/fs/cgroup/a/memory.current", mib(4000)),
        ];
        assert_eq!(measure("0::/a/b\n", 4096, &files), (40 + 96 + 256, 40 + 256));
    }

    #[test]
    fn memory_high_is_a_limit() {
        let files = [
            ("/sys/fs/cgroup/a/memory.max", mib(1024)),
            ("/sys/fs/cgroup/a/memory.high", mib(256)),
            ("/sys/fs/cgroup/a/memory.current", mib(100)),
        ];
        assert_eq!(measure("0::/a\n", 4096, &files), (256, 100));
    }

    #[test]
    fn other_processes_lower_the_limit() {
        assert_eq!(measure("", 8100, &[]), (8192, 92));
        assert_eq!(measure("", 1000, &[]), (40 + 1000 + 256, 40 + 256));
    }

    #[test]
    fn this_process_has_memory() {
        let found = MemoryMeter::open().measure();
        assert!(0 < found.used_bytes && found.used_bytes <= found.limit_bytes, "{found:?}");
        assert!(found.limit_bytes <= memory_bytes());
    }
}
