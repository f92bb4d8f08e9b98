//! Process metrics from `/proc`. These reads never touch the disk, so they are safe on an executor.
//! Only [`count_descriptors`] can be slow.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::{fs, io};

use parking_lot::Mutex;
use procfs::FromRead as _;
use procfs::process::Stat;
use rustix::param::{clock_ticks_per_second, page_size};
use rustix::process::{Resource, getrlimit};

/// The last values read. They are reused when a file cannot be opened, which happens once the
/// process runs out of file descriptors.
static LAST: Mutex<Option<Process>> = Mutex::new(None);

/// The last result of [`count_descriptors`], and whether a recount is wanted.
static COUNTED: AtomicU64 = AtomicU64::new(0);
static IS_COUNT_WANTED: AtomicBool = AtomicBool::new(true);

/// Process metrics. Values that were never readable are 0.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Process {
    /// User and system time.
    pub cpu_seconds: f64,
    pub resident_bytes: u64,
    pub virtual_bytes: u64,
    /// In Unix seconds.
    pub start_time_seconds: f64,
    pub open_fds: u64,
    pub max_fds: u64,
    /// Summed over all interfaces in this network namespace.
    pub received_bytes: u64,
    /// Summed over all interfaces in this network namespace.
    pub transmitted_bytes: u64,
}

impl Process {
    pub fn read() -> Process {
        let mut last = LAST.lock();
        let process = last.get_or_insert_default();
        process.update(|path| fs::read_to_string(path).ok());
        process.open_fds = open_fds();
        process.max_fds = max_fds();
        *process
    }

    /// Refreshes the file-based values, keeping the old ones if a file is unreadable.
    fn update(&mut self, read: impl Fn(&str) -> Option<String>) {
        if let Some(stat) = read("/proc/self/stat") {
            self.add_stat(&stat, clock_ticks_per_second() as f64, boot_seconds(&read));
        }
        if let Some(dev) = read("/proc/self/net/dev") {
            self.add_interfaces(&dev);
        }
    }

    fn add_stat(&mut self, stat: &str, ticks_per_second: f64, boot_seconds: Option<f64>) {
        let Ok(stat) = Stat::from_read(stat.as_bytes()) else { return };
        self.cpu_seconds = (stat.utime + stat.stime) as f64 / ticks_per_second;
        if let Some(boot_seconds) = boot_seconds {
            self.start_time_seconds = boot_seconds + stat.starttime as f64 / ticks_per_second;
        }
        self.virtual_bytes = stat.vsize;
        self.resident_bytes = stat.rss * page_size() as u64;
    }

    fn add_interfaces(&mut self, dev: &str) {
        self.received_bytes = 0;
        self.transmitted_bytes = 0;
        for line in dev.lines().skip(2) {
            let Some((_, numbers)) = line.split_once(':') else { continue };
            let mut numbers = numbers.split_whitespace().map(|n| n.parse::<u64>().unwrap_or(0));
            self.received_bytes += numbers.next().unwrap_or(0);
            self.transmitted_bytes += numbers.nth(7).unwrap_or(0);
        }
    }
}

fn boot_seconds(read: impl Fn(&str) -> Option<String>) -> Option<f64> {
    read("/proc/stat")?.lines().find_map(|line| line.strip_prefix("btime "))?.trim().parse().ok()
}

/// Returns the number of open descriptors, which since Linux 6.2 is the size of `/proc/self/fd`.
/// Older kernels report size 0. There, this returns the last result of `count_descriptors` and
/// requests a recount.
fn open_fds() -> u64 {
    match fs::metadata("/proc/self/fd").map_or(0, |directory| directory.len()) {
        0 => {
            IS_COUNT_WANTED.store(true, Relaxed);
            COUNTED.load(Relaxed)
        }
        count => count,
    }
}

/// Counts this process's descriptors if [`Process::read`] requested it. Call it regularly, but not
/// on an executor: 20,000 descriptors take up to 150 ms.
pub fn count_descriptors() {
    if IS_COUNT_WANTED.swap(false, Relaxed) {
        COUNTED.store(counted(fs::read_dir("/proc/self/fd").map(Iterator::count)), Relaxed);
    }
}

/// Converts the number of entries in `/proc/self/fd` to a descriptor count, excluding the
/// descriptor used to list it. An error is taken to mean that all descriptors are in use.
fn counted(entries: io::Result<usize>) -> u64 {
    match entries {
        Ok(entries) => entries.saturating_sub(1) as u64,
        Err(_) => max_fds(),
    }
}

fn max_fds() -> u64 {
    getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stat_is_parsed_despite_spaces_and_parentheses_in_the_name() {
        let stat = "7 (a) b (c)) S 1 7 7 0 -1 4194304 1 0 0 0 250 50 0 0 20 0 5 0 3000 8192 2 \
                    18446744073709551615 0 0 0 0 0 0 0 0 0 0 0 0";
        let mut process = Process::default();
        process.add_stat(stat, 100.0, Some(1000.0));
        assert_eq!(process.cpu_seconds, 3.0);
        assert_eq!(process.start_time_seconds, 1030.0);
        assert_eq!(process.virtual_bytes, 8192);
        assert_eq!(process.resident_bytes % 2, 0);
        process.add_stat("garbage", 100.0, Some(0.0));
    }

    #[test]
    fn bytes_of_all_interfaces_are_summed() {
        let dev = "Inter-| Receive | Transmit\n face |bytes packets\n\
                   lo: 10 1 0 0 0 0 0 0 20 1 0 0 0 0 0 0\neth0:5 1 0 0 0 0 0 0 6 1 0 0 0 0 0 0\n";
        let mut process = Process::default();
        process.add_interfaces(dev);
        assert_eq!((process.received_bytes, process.transmitted_bytes), (15, 26));
    }

    #[test]
    fn values_are_kept_if_no_file_can_be_opened() {
        let mut process = Process::default();
        process.update(|path| fs::read_to_string(path).ok());
        let before = process;
        assert!(before.start_time_seconds > 1e9 && before.resident_bytes > 0);
        process.update(|_| None);
        assert_eq!(process, before);
        assert_eq!(counted(Err(rustix::io::Errno::MFILE.into())), max_fds());
    }

    #[test]
    fn this_process_has_a_size_and_descriptors() {
        IS_COUNT_WANTED.store(true, Relaxed);
        count_descriptors();
        assert!(COUNTED.load(Relaxed) > 2);
        let process = Process::read();
        assert!(process.resident_bytes > 0 && process.open_fds > 2 && process.max_fds > 2);
        assert!(process.start_time_seconds > 1e9);
    }
}
