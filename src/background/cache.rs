//! Sizes the cache of values, and fills it after a start.
//!
//! The index may take a quarter of a member's memory, and exists twice during a checkpoint. What it
//! leaves is divided like this:
//!
//! ```text
//! 3/8   the versions that no checkpoint has yet, at most
//! 1/4   the cache, after `FIXED_BYTES`
//! 3/8   clients, Raft's entries, and what the allocator has not yet returned
//! ```

use std::sync::Arc;
use std::thread;
use std::time::Instant;

use cored_disk::checkpoints::{Throttle, ThrottleOverride};
use cored_store::mvcc::checkpoint::{Checkpoint, ValueSettings};

use super::worker::yield_to_cores;

/// What a busy member needs whatever its size, mostly for the buffers of logs and connections.
const FIXED_BYTES: u64 = 256 << 20;

/// Filling the cache pauses after this many bytes.
const STEP_BYTES: usize = 512 << 10;

/// The memory of a member, and `--value-cache-bytes`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CacheSize {
    pub memory_bytes: u64,
    pub configured_bytes: Option<u64>,
}

/// The size at which the index is full: a quarter of the memory. Below 256 MiB it is less, because
/// the process itself then needs a large part.
pub(crate) fn index_bytes_max(memory_bytes: u64) -> u64 {
    (memory_bytes.saturating_sub(96 << 20) / 5 * 2).clamp(memory_bytes / 16, memory_bytes / 4)
}

impl CacheSize {
    /// The settings with which to load the index. The cache stays small until its size is known.
    pub(crate) fn initial(self) -> ValueSettings {
        let settings = ValueSettings::new(self.bytes(0));
        settings.cache.set_capacity(self.bytes(self.memory_bytes));
        settings
    }

    /// Adapts the cache to an index of this size.
    pub(crate) fn adapt(self, settings: &ValueSettings, checkpoint: Option<&Checkpoint>) {
        settings.cache.set_capacity(self.bytes(checkpoint.map_or(0, Checkpoint::index_bytes)));
    }

    fn bytes(self, index_bytes: u64) -> u64 {
        let left = self.memory_bytes.saturating_sub(index_bytes).saturating_sub(index_bytes);
        let default = (left.saturating_sub(FIXED_BYTES) / 4).max(self.memory_bytes / 64);
        self.configured_bytes.unwrap_or(default)
    }
}

/// Starts a thread that reads the latest values into the cache, if they all fit.
pub(super) fn warm(checkpoint: Arc<Checkpoint>) {
    let work = move || {
        yield_to_cores();
        let (began, mut pace, mut bytes) =
            (Instant::now(), Throttle::new(ThrottleOverride::default()), 0);
        let warmed = checkpoint.warm_cache(&mut |value_bytes| {
            if (bytes + value_bytes) / STEP_BYTES > bytes / STEP_BYTES {
                pace.pause(0);
            }
            bytes += value_bytes;
        });
        match warmed {
            Ok(()) => tracing::debug!(bytes, took = ?began.elapsed(), "filled the cache"),
            Err(error) => tracing::warn!(%error, "cannot fill the cache"),
        }
    };
    if let Err(error) = thread::Builder::new().name("warm-cache".to_owned()).spawn(work) {
        tracing::warn!(%error, "cannot fill the cache");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_default_cache_yields_to_the_index() {
        let size = CacheSize { memory_bytes: 4096 << 20, configured_bytes: None };
        assert_eq!(
            [0, 512, 1024, 2048].map(|mib| size.bytes(mib << 20) >> 20),
            [960, 704, 448, 64]
        );
        assert_eq!(CacheSize { configured_bytes: Some(0), ..size }.bytes(1024), 0);
    }
}
