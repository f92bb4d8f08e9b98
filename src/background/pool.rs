//! The threads that help the background thread to build a checkpoint, and startup to load one.

use std::sync::OnceLock;

use cored_disk::pacing;
use cored_store::mvcc::ThreadPool;
use rayon_core::ThreadPoolBuilder;

use super::priority::yield_to_cores;

/// The threads start when they are first needed, so a member that uses one core has none.
#[derive(Debug)]
pub(crate) struct BuildThreads {
    helpers_max: usize,
    /// `None` if the threads could not be started.
    pool: OnceLock<Option<rayon_core::ThreadPool>>,
}

impl BuildThreads {
    /// With the calling thread, there is one for each core.
    pub(crate) fn new(cores: usize) -> BuildThreads {
        BuildThreads { helpers_max: cores.saturating_sub(1).max(1), pool: OnceLock::new() }
    }

    fn start(&self) -> Option<rayon_core::ThreadPool> {
        let builder = ThreadPoolBuilder::new()
            .num_threads(self.helpers_max)
            .thread_name(|number| format!("build-{number}"))
            .start_handler(|_| yield_to_cores());
        let failed = |error: &_| tracing::warn!(%error, "checkpoints are built by a single thread");
        builder.build().inspect_err(failed).ok()
    }
}

impl ThreadPool for BuildThreads {
    fn run(&self, helpers: usize, work: &(dyn Fn() + Sync)) {
        let Some(pool) = self.pool.get_or_init(|| self.start()) else { return work() };
        // The reads of startup do not wait for `--disk-iops`, and those of all later builds do.
        let paces_reads = pacing::paces_reads_of_this_thread();
        pool.in_place_scope(|scope| {
            for _ in 0..helpers.min(self.helpers_max) {
                scope.spawn(|_| {
                    if paces_reads {
                        pacing::pace_reads_of_this_thread();
                    }
                    work();
                });
            }
            work();
        });
    }
}
