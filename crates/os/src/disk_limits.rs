//! The limits that cgroups put on this process's writes to a disk.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use rustix::fs::{major, minor};

use crate::cgroups::{self, Read, read};

/// The lowest limits of all cgroups. Reads are limited separately, and do not delay writes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WriteLimits {
    pub operations_per_s: Option<u64>,
    pub bytes_per_s: Option<u64>,
    /// Whether a durable write takes a second operation, which flushes the disk's cache.
    pub needs_flush: bool,
}

/// Reads the files in which the kernel reports those limits, which can change at any time.
#[derive(Debug)]
pub struct WriteLimitsMeter {
    /// `MAJOR:MINOR` of the whole disk.
    device: String,
    needs_flush: bool,
    groups: Vec<(PathBuf, bool)>,
}

impl WriteLimitsMeter {
    /// The meter for the disk that has `path`. `None` if its file system is on no single block device.
    pub fn open(path: &Path) -> Option<WriteLimitsMeter> {
        let number = path.metadata().ok()?.dev();
        WriteLimitsMeter::new(&format!("{}:{}", major(number), minor(number)), &read)
    }

    fn new(device: &str, read: Read<'_>) -> Option<WriteLimitsMeter> {
        let mut directory = Path::new("/sys/dev/block").join(device);
        // A partition cannot be limited.
        if read(&directory.join("partition")).is_some() {
            directory.push("..");
        }
        let text = |name| Some(read(&directory.join(name))?.trim().to_owned());
        let has_cache = text("queue/write_cache").is_some_and(|it| it == "write back");
        let needs_flush = has_cache && text("queue/fua").is_none_or(|it| it == "0");
        let groups = cgroups::directories("blkio", read);
        Some(WriteLimitsMeter { device: text("dev")?, needs_flush, groups })
    }

    pub fn measure(&self) -> WriteLimits {
        self.measure_with(&read)
    }

    fn measure_with(&self, read: Read<'_>) -> WriteLimits {
        let lowest = |file_of_version_1, key_of_version_2| {
            let of_group = |(directory, is_version_2): &(PathBuf, bool)| {
                let (file, key) = if *is_version_2 {
                    ("io.max", key_of_version_2)
                } else {
                    (file_of_version_1, "")
                };
                let text = read(&directory.join(file))?;
                let line =
                    text.lines().find_map(|it| it.strip_prefix(&self.device)?.strip_prefix(' '));
                // "max" does not parse.
                line?.split(' ').find_map(|word| word.strip_prefix(key))?.parse().ok()
            };
            self.groups.iter().filter_map(of_group).filter(|limit: &u64| *limit > 0).min()
        };
        WriteLimits {
            operations_per_s: lowest("blkio.throttle.write_iops_device", "wiops="),
            bytes_per_s: lowest("blkio.throttle.write_bps_device", "wbps="),
            needs_flush: self.needs_flush,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn measure(cgroups: &str, files: &[(&str, &str)]) -> WriteLimits {
        let read = |path: &Path| {
            let text = match path.to_str()? {
                "/proc/self/cgroup" => cgroups,
                "/sys/dev/block/8:2/partition" => "2\n",
                "/sys/dev/block/8:2/../dev" => "8:1\n",
                "/sys/dev/block/8:2/../queue/write_cache" => "write back\n",
                "/sys/dev/block/8:2/../queue/fua" => "0\n",
                path => files.iter().find(|(name, _)| *name == path)?.1,
            };
            Some(text.to_owned())
        };
        WriteLimitsMeter::new("8:2", &read).expect("a block device").measure_with(&read)
    }

    #[test]
    fn the_lowest_limits_of_the_whole_disk_count() {
        let of_version_2 = [
            (
                "/sys/fs/cgroup/pod/a/io.max",
                "8:16 wbps=1 wiops=1\n8:1 riops=9 wbps=max wiops=700\n",
            ),
            ("/sys/fs/cgroup/pod/io.max", "8:1 rbps=max wbps=4000 riops=max wiops=500\n"),
        ];
        let both =
            WriteLimits { operations_per_s: Some(500), bytes_per_s: Some(4000), needs_flush: true };
        assert_eq!(measure("0::/pod/a\n", &of_version_2), both);
        let of_version_1 = [("/sys/fs/cgroup/blkio/blkio.throttle.write_iops_device", "8:1 500\n")];
        let found = measure("7:blkio:/hidden\n0::/\n", &of_version_1);
        assert_eq!(found, WriteLimits { bytes_per_s: None, ..both });
        assert_eq!(measure("0::/other\n", &of_version_2).operations_per_s, None);
    }
}
