//! Fills the cache of values after a start.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::thread::{self, JoinHandle};
use std::time::Instant;

use cored_disk::checkpoints::{Checkpoints, Throttle, ThrottleOverride};
use cored_store::mvcc::checkpoint::Checkpoint;

use super::priority::enter_background;

/// Filling the cache pauses after this many bytes.
const STEP_BYTES: usize = 512 << 10;

/// A thread that reads the latest values into the cache, if they all fit.
#[derive(Default)]
pub(super) struct Warming {
    /// The thread, and the flag that interrupts it.
    running: Option<(JoinHandle<()>, Arc<AtomicBool>)>,
    is_done: bool,
}

impl Warming {
    /// Reads what the cache lacks of the current checkpoint, unless that was done before.
    pub(super) fn resume(&mut self, checkpoints: &Checkpoints) {
        assert!(self.running.is_none(), "it was not interrupted");
        let Some(checkpoint) = checkpoints.checkpoint() else {
            self.is_done = true;
            return;
        };
        if self.is_done || checkpoint.is_partial() {
            return;
        }
        let checkpoint = Arc::clone(checkpoint);
        let is_interrupted = Arc::new(AtomicBool::new(false));
        let flag = Arc::clone(&is_interrupted);
        let builder = thread::Builder::new().name("warm-cache".to_owned());
        match builder.spawn(move || warm(&checkpoint, &flag)) {
            Ok(thread) => self.running = Some((thread, is_interrupted)),
            Err(error) => tracing::warn!(%error, "cannot fill the cache"),
        }
    }

    /// Ends the thread, which would keep a replaced checkpoint in memory and on the disk.
    pub(super) fn interrupt(&mut self) {
        let Some((thread, is_interrupted)) = self.running.take() else { return };
        self.is_done = thread.is_finished();
        is_interrupted.store(true, Relaxed);
        thread.join().expect("a panic ends the process");
    }
}

fn warm(checkpoint: &Checkpoint, is_interrupted: &AtomicBool) {
    enter_background();
    let began = Instant::now();
    let mut pace = Throttle::new(ThrottleOverride::default());
    let mut bytes = 0;
    let warmed = checkpoint.warm_cache(&mut |value_bytes| {
        if (bytes + value_bytes) / STEP_BYTES > bytes / STEP_BYTES {
            pace.pause(0);
        }
        bytes += value_bytes;
        !is_interrupted.load(Relaxed)
    });
    match warmed {
        Ok(()) => tracing::debug!(bytes, took = ?began.elapsed(), "read values into the cache"),
        Err(error) => tracing::warn!(%error, "cannot fill the cache"),
    }
}
