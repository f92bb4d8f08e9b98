//! Scales the logs and the segments of values down to a small file system, so that its reserve is
//! enough to recover from a full disk.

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

/// Lowers the default of `--checkpoint-wal-bytes` if a file system is too small for it.
pub fn fit_to_disk(config: &mut Config) {
    let bytes_max = (size_bytes(&config.data_dir).min(size_bytes(&config.wal_dir)) / WAL_DIVISOR)
        .max(WAL_BYTES_MIN);
    if config.scales_wal_limit && bytes_max < config.checkpoint_wal_bytes {
        config.checkpoint_wal_bytes = bytes_max;
        config.scales_wal_limit = false;
    }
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
