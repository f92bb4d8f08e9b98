//! The threads that help the background thread to build a checkpoint, and startup to load one.

use std::sync::{Arc, OnceLock};

use cored_disk::pacing;
use cored_engine::memory::MemoryPlan;
use cored_store::mvcc::{ThreadPool, Workers};
use rayon_core::ThreadPoolBuilder;

use super::priority::yield_to_cores;

/// The threads start when they are first needed: for a busy member's build, or to load deltas.
#[derive(Debug)]
pub(crate) struct BuildThreads {
    threads_max: usize,
    /// `None` if the threads could not be started.
    pool: OnceLock<Option<rayon_core::ThreadPool>>,
}

impl BuildThreads {
    /// With the calling thread, there is one for each core. Each has a few blocks in memory, so there
    /// are no more than the cores for which a memory limit of `limit_bytes` has room by default.
    pub(crate) fn for_member(cores: u16, limit_bytes: u64) -> Workers {
        let threads = MemoryPlan::cores_max(limit_bytes).min(cores.into()) as usize;
        let pool = BuildThreads { threads_max: threads, pool: OnceLock::new() };
        Workers { pool: Some(Arc::new(pool)), threads }
    }

    fn start(&self) -> Option<rayon_core::ThreadPool> {
        let builder = ThreadPoolBuilder::new()
            .num_threads(self.threads_max - 1)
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
            for _ in 0..helpers {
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

    fn threads_max(&self) -> usize {
        self.threads_max
    }
}
