//! Fills the cache of values after a start.

use std::sync::Arc;
use std::thread;
use std::time::Instant;

use cored_disk::checkpoints::{Throttle, ThrottleOverride};
use cored_store::mvcc::checkpoint::Checkpoint;

use super::priority::enter_background;

/// Filling the cache pauses after this many bytes.
const STEP_BYTES: usize = 512 << 10;

/// Starts a thread that reads the latest values into the cache, if they all fit.
pub(super) fn warm(checkpoint: Arc<Checkpoint>) {
    let work = move || {
        enter_background();
        let began = Instant::now();
        let mut pace = Throttle::new(ThrottleOverride::default());
        let mut bytes = 0;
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
