//! Scales the logs and the segments of values down to a small file system, so that its reserve is
//! enough to recover from a full disk, and the quota up to a large one.

use std::path::Path;

use cored_config::Config;

use super::{Space, existing, space};

/// On a small file system, the logs grow by at most this fraction (1/n) of it between checkpoints, so
/// that the reserve holds the next one.
const WAL_DIVISOR: u64 = 16;
const WAL_BYTES_MIN: u64 = 4 << 20;

/// On a small file system, a segment of values takes at most this fraction (1/n) of it, so that the
/// reserve suffices to clean a few.
const VALUE_SEGMENT_DIVISOR: u64 = 64;
const VALUE_SEGMENT_BYTES_MIN: u64 = 1 << 20;

/// The default quota is this fraction (1/n) of the file system. With garbage and the next checkpoint,
/// the files take up to three times the bytes in use. The rest is for the WAL and the reserve.
const QUOTA_DIVISOR: u64 = 4;

/// Lowers the default of `--checkpoint-wal-bytes` if a file system is too small for it, and raises
/// that of `--quota-backend-bytes` if there is room for more.
pub fn fit_to_disk(config: &mut Config) {
    if config.scales_quota {
        config.quota_bytes = config.quota_bytes.max(quota_bytes(size_bytes(&config.member_dir())));
        let quota_size_bytes = config.quota_bytes;
        tracing::info!(quota_size_bytes, "enabled backend quota with default value");
    }
    let bytes_max = (size_bytes(&config.data_dir).min(size_bytes(&config.wal_dir)) / WAL_DIVISOR)
        .max(WAL_BYTES_MIN);
    if config.scales_wal_limit && bytes_max < config.checkpoint_wal_bytes {
        config.checkpoint_wal_bytes = bytes_max;
        config.scales_wal_limit = false;
    }
}

/// The quota for a file system, or 0 if its size is unknown. It ignores the free space, and is rounded
/// down to whole GiB, so that a restart does not change it.
fn quota_bytes(size_bytes: u64) -> i64 {
    if size_bytes == u64::MAX {
        return 0;
    }
    let bytes = size_bytes / QUOTA_DIVISOR;
    (bytes - bytes % (1 << 30)).cast_signed()
}

/// The largest size for the segments of values in `data_dir`.
pub fn value_segment_bytes_max(data_dir: &Path) -> u32 {
    let bytes = (size_bytes(data_dir) / VALUE_SEGMENT_DIVISOR).max(VALUE_SEGMENT_BYTES_MIN);
    bytes.try_into().unwrap_or(u32::MAX)
}

/// The size of the file system on which `path` is or would be, or `u64::MAX` if it is unknown.
fn size_bytes(path: &Path) -> u64 {
    match space(existing(path)) {
        Ok(Space { size: size @ 1.., .. }) => size,
        _ => u64::MAX,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_quota_is_a_quarter_of_a_known_size_in_whole_gib() {
        let sizes = [1 << 30, (20 << 30) - 1, 20 << 30, 1 << 40, u64::MAX];
        assert_eq!(sizes.map(quota_bytes), [0, 4 << 30, 5 << 30, 256 << 30, 0]);
    }
}
