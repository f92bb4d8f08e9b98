//! Checks machine and process limits at startup: file descriptors and CPUs. Otherwise the executors
//! would fail later with more obscure errors.

use cored_config::{Config, Level, Notice};
use cored_disk::logs;
use cored_engine::memory::{MemoryPlan, write_bytes_max};
use cored_os::{Resource, kernel, raise};

use crate::failure::Failure;

/// Descriptors that a core needs besides connections: rings, eventfds, listeners, the first
/// segments of its log.
const FILES_PER_CORE: u64 = 32;

/// Descriptors that the process needs besides those of its cores.
const FILES: u64 = 64;

/// Machine properties that are logged at startup.
#[derive(Debug, Clone, Default)]
pub(crate) struct Machine {
    /// Name and release of the kernel.
    pub kernel: String,
    pub nofile: u64,
}

/// The number of CPUs that this process can keep busy: those of its affinity mask, up to the lowest
/// CPU quota of its cgroup (v1 or v2) and that group's ancestors. A fractional quota is rounded
/// down, to at least 1, because a process that exceeds it is paused for the rest of the period.
pub fn usable_cpus() -> usize {
    std::thread::available_parallelism().map_or(1, usize::from)
}

/// Applies `--memory-limit`, and lowers `--max-request-bytes` to what the memory allows. Unless
/// `--cores` is set, also lowers the cores.
pub fn fit_to_memory(config: &mut Config, notices: &mut Vec<Notice>) {
    if let Some(bytes) = config.memory_limit_bytes {
        cored_os::state_memory_limit(bytes);
    }
    if config.scales_cores {
        let cores_max = MemoryPlan::cores_max(cored_os::memory_bytes());
        config.cores = config.cores.min(u16::try_from(cores_max).unwrap_or(u16::MAX));
    }
    // A request must have arrived before the engine can charge it. One that does not fit even in an
    // empty member is therefore rejected by its length.
    let plan = MemoryPlan::new(cored_os::memory_bytes(), config.cores);
    let bytes_max = usize::try_from(write_bytes_max(plan.stored, 0)).unwrap_or(usize::MAX);
    if config.max_request_bytes > bytes_max {
        config.max_request_bytes = bytes_max;
        notices.push(Notice {
            level: Level::Warn,
            text: "lowered --max-request-bytes, because larger requests do not fit in the memory limit",
            key: "max-request-bytes",
            value: bytes_max.to_string(),
        });
    }
}

/// Assigns one of `cpus` to each core. Cores are only pinned if there is one for each CPU, and a
/// quota does not make fewer CPUs `usable`. Otherwise several processes on one machine would crowd
/// onto the same CPUs.
pub(crate) fn assign_cpus(cores: u16, cpus: &[usize], usable: usize) -> Vec<Option<usize>> {
    let is_pinned = usize::from(cores) == cpus.len() && usable >= cpus.len();
    if !is_pinned {
        return vec![None; usize::from(cores)];
    }
    cpus.iter().copied().map(Some).collect()
}

/// Raises the file descriptor limit to its maximum, and checks that it suffices for `cores`. Warns
/// if the CPUs or the memory do not.
pub(crate) fn check(cores: u16) -> Result<Machine, Failure> {
    let cpus = usable_cpus();
    if usize::from(cores) > cpus {
        tracing::warn!(cores, cpus, "--cores exceeds the available CPUs, which reduces throughput");
    }
    let cores_max = MemoryPlan::cores_max(cored_os::memory_bytes());
    if u64::from(cores) > cores_max {
        tracing::warn!(
            cores,
            cores_max,
            "--cores is high for the memory limit, which leaves less for data and clients"
        );
    }
    let nofile = raise(Resource::Nofile);
    let needed = FILES + FILES_PER_CORE * u64::from(cores);
    if nofile < needed {
        return Err(Failure::Limit {
            what: "the limit on open files (RLIMIT_NOFILE)",
            limit: nofile,
            needed,
            remedy: "'ulimit -n', systemd's LimitNOFILE=, or Docker's --ulimit nofile=",
        });
    }
    Ok(Machine { kernel: kernel(), nofile })
}

/// Warns if this member cannot keep the keys on `shards_min` shards, because it has only `shards_max`
/// cores with a lane. That is no error, so that members of different sizes can share their flags.
pub(crate) fn check_shards(shards_min: u16, shards_max: u16) {
    if shards_min > shards_max {
        tracing::warn!(
            shards_min,
            shards_max,
            "--min-shards exceeds the cores or the lanes, so fewer shards are used"
        );
    }
}

/// The maximum number of client connections: the descriptor limit, minus what the rest of the
/// process needs, but at least half of the limit. Peers use up to `peer_files` descriptors, and
/// each log segment uses one. The logs are assumed to reach twice `logs_bytes`, the size that
/// triggers a checkpoint. If they grow further, client connections are closed to make room.
pub(crate) fn client_connections(
    machine: &Machine,
    cores: u16,
    peer_files: usize,
    logs_bytes: u64,
) -> usize {
    let segments = 2 * (logs_bytes / logs::segment_bytes(cores, logs_bytes));
    let reserved = FILES + FILES_PER_CORE * u64::from(cores) + peer_files as u64 + segments;
    let connections = machine.nofile.saturating_sub(reserved).max(machine.nofile / 2);
    usize::try_from(connections).unwrap_or(usize::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn this_machine_can_run_a_core() {
        let machine = check(1).expect("usual limits");
        assert!(machine.kernel.starts_with("Linux ") && machine.nofile >= FILES);
        let cpus = cored_os::cpus();
        assert!(!cpus.is_empty() && cpus.is_sorted());
    }

    #[test]
    fn cores_are_pinned_only_if_they_use_all_cpus() {
        assert_eq!(assign_cpus(2, &[4, 6], 2), [Some(4), Some(6)]);
        assert_eq!(assign_cpus(2, &[4, 5, 6, 7], 4), [None, None]);
        assert_eq!(assign_cpus(3, &[4, 6], 2), [None, None, None]);
        assert_eq!(assign_cpus(2, &[4, 6], 1), [None, None], "a lower quota");
    }

    #[test]
    fn clients_get_the_descriptors_that_nothing_else_needs() {
        let connections = |nofile, cores, peer_files, logs_bytes| {
            let machine = Machine { nofile, ..Machine::default() };
            client_connections(&machine, cores, peer_files, logs_bytes)
        };
        // Segments of 11 MiB.
        assert_eq!(connections(10_000, 4, 100, 1 << 30), 10_000 - 64 - 4 * 32 - 100 - 2 * 93);
        assert_eq!(connections(1000, 64, 1000, u64::MAX), 500);
    }

    #[test]
    fn a_low_descriptor_limit_is_reported_with_a_remedy() {
        let failure = check(u16::MAX).expect_err("nobody has two million descriptors");
        assert_eq!(failure.code(), 11);
        assert!(failure.to_string().contains("ulimit"), "{failure}");
    }
}
