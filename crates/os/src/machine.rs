//! Probes the CPUs, memory, kernel and resource limits that this process has.

use std::io;
use std::path::{Path, PathBuf};

/// The CPUs that this process may run on, in ascending order.
pub fn cpus() -> Vec<usize> {
    // SAFETY: all zeros is an empty set, and the call writes at most its size.
    let (set, status) = unsafe {
        let mut set: libc::cpu_set_t = std::mem::zeroed();
        let status = libc::sched_getaffinity(0, size_of::<libc::cpu_set_t>(), &raw mut set);
        (set, status)
    };
    // SAFETY: the set is initialised, and `cpu` is within its bounds.
    let has = |cpu: usize| unsafe { libc::CPU_ISSET(cpu, &set) };
    let bits = 8 * size_of::<libc::cpu_set_t>();
    let cpus: Vec<usize> = (0..bits).filter(|cpu| status == 0 && has(*cpu)).collect();
    if cpus.is_empty() { vec![0] } else { cpus }
}

/// The memory available to this process: physical memory or the cgroup limit, whichever is less.
pub fn memory_bytes() -> u64 {
    // SAFETY: `sysconf` takes no pointers.
    let (pages, size) =
        unsafe { (libc::sysconf(libc::_SC_PHYS_PAGES), libc::sysconf(libc::_SC_PAGESIZE)) };
    let machine = u64::try_from(pages).and_then(|pages| Ok(pages * u64::try_from(size)?));
    let read = |path: &Path| std::fs::read_to_string(path).ok();
    machine.unwrap_or(u64::MAX).min(cgroup_limit_bytes(read))
}

/// The lowest memory limit among the process's cgroups (v1 or v2), or `u64::MAX` if there is none.
/// All ancestors are tried, because inside a container the path may be the host's, with only the
/// root visible.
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
/// They are disabled during log replay. Many would be only partly used, which cost up to 20% more
/// memory. And in a VM that returns free memory to its host, getting huge pages back took three
/// times as long as small ones.
pub fn allow_huge_pages(allowed: bool) -> bool {
    let disabled = libc::c_ulong::from(!allowed);
    // SAFETY: these calls take only integers. If they fail, nothing changes.
    unsafe {
        let before = libc::prctl(libc::PR_GET_THP_DISABLE, 0_u64, 0_u64, 0_u64, 0_u64);
        libc::prctl(libc::PR_SET_THP_DISABLE, disabled, 0_u64, 0_u64, 0_u64);
        before == 0
    }
}

/// Creates and closes a ring to check for the io_uring features of Linux 5.11.
pub fn probe_uring() -> io::Result<()> {
    /// Exists since Linux 5.11.
    const FEATURE_EXT_ARG: u32 = 1 << 8;
    // `struct io_uring_params` is 30 `u32`s. The sixth holds the feature flags.
    let mut params = [0_u32; 30];
    // SAFETY: the kernel reads and writes exactly that structure, which outlives the call.
    let fd = unsafe { libc::syscall(libc::SYS_io_uring_setup, 1, params.as_mut_ptr()) };
    if fd < 0 {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: the descriptor is new, so nothing else uses it.
    unsafe { libc::close(fd as libc::c_int) };
    match params[5] & FEATURE_EXT_ARG {
        0 => Err(io::Error::new(io::ErrorKind::Unsupported, "the kernel is too old")),
        _ => Ok(()),
    }
}

/// Raises a limit of this process to its hard limit, and returns the new value.
pub fn raise(resource: libc::__rlimit_resource_t) -> u64 {
    let mut limit = libc::rlimit { rlim_cur: 0, rlim_max: 0 };
    // SAFETY: it writes into `limit`, which outlives the call.
    unsafe { libc::getrlimit(resource, &raw mut limit) };
    if limit.rlim_cur < limit.rlim_max {
        let wanted = libc::rlimit { rlim_cur: limit.rlim_max, ..limit };
        // SAFETY: it reads `wanted`, which outlives the call. On failure the old limit stays.
        if unsafe { libc::setrlimit(resource, &raw const wanted) } == 0 {
            limit = wanted;
        }
    }
    limit.rlim_cur
}

pub fn kernel() -> String {
    // SAFETY: all zeros is a valid `utsname`, and the call writes terminated strings.
    let name = unsafe {
        let mut name: libc::utsname = std::mem::zeroed();
        libc::uname(&raw mut name);
        name
    };
    let text = |field: &[libc::c_char]| {
        let bytes = field.iter().take_while(|byte| **byte != 0).map(|byte| *byte as u8);
        String::from_utf8_lossy(&bytes.collect::<Vec<u8>>()).into_owned()
    };
    format!("{} {}", text(&name.sysname), text(&name.release))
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
