//! Divides the work of a checkpoint among threads. The results are in the order of their inputs, so
//! they do not depend on how the threads are scheduled, or on whether there are any.
//!
//! A build divides the index by ranges of blocks, and the values by runs within a segment. The calling
//! thread works too, and then writes the results. Keys that are all appended belong to the last block,
//! so a single thread adds them. The engine chooses the number of threads for each build.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use parking_lot::Mutex;

/// Threads that help the one that builds a checkpoint.
pub trait ThreadPool: fmt::Debug + Send + Sync {
    /// Calls `work` on the calling thread, and concurrently on up to `helpers` other threads. Returns
    /// once all calls have returned.
    fn run(&self, helpers: usize, work: &(dyn Fn() + Sync));

    /// The most threads that may work together, including the calling one.
    fn threads_max(&self) -> usize;
}

/// The threads that a checkpoint may use. The default is the calling thread alone.
#[derive(Clone, Debug)]
pub struct Workers {
    /// Without a pool, the work is divided in the same way, but the calling thread does all of it.
    pub pool: Option<Arc<dyn ThreadPool>>,
    /// Includes the calling thread, so it is at least 1.
    pub threads: usize,
}

impl Default for Workers {
    fn default() -> Workers {
        Workers { pool: None, threads: 1 }
    }
}

impl Workers {
    /// Uses this many threads from now on, or as many as the pool allows.
    pub fn set_threads(&mut self, threads: usize) {
        self.threads = self.pool.as_ref().map_or(threads, |pool| threads.min(pool.threads_max()));
    }

    /// Calls `each` for all `tasks`, and returns the results in the same order.
    pub fn map<T: Sync, R: Send>(&self, tasks: &[T], each: impl Fn(&T) -> R + Sync) -> Vec<R> {
        let helpers = self.threads.min(tasks.len()).saturating_sub(1);
        let pool = match &self.pool {
            Some(pool) if helpers > 0 => pool,
            _ => return tasks.iter().map(each).collect(),
        };
        let next = AtomicUsize::new(0);
        let results = Mutex::new(Vec::with_capacity(tasks.len()));
        pool.run(helpers, &|| {
            loop {
                let number = next.fetch_add(1, Relaxed);
                let Some(task) = tasks.get(number) else { return };
                let result = each(task);
                results.lock().push((number, result));
            }
        });
        let mut results = results.into_inner();
        results.sort_unstable_by_key(|(number, _)| *number);
        results.into_iter().map(|(_, result)| result).collect()
    }

    /// Like [`Workers::map`], for tasks that can fail. Returns the first error in their order.
    pub fn try_map<T: Sync, R: Send, E: Send>(
        &self,
        tasks: &[T],
        each: impl Fn(&T) -> Result<R, E> + Sync,
    ) -> Result<Vec<R>, E> {
        self.map(tasks, each).into_iter().collect()
    }

    /// How many tasks to run together if their results take memory. With more tasks than threads, a
    /// thread that finishes early takes another instead of waiting.
    pub fn batch_len(&self) -> usize {
        2 * self.threads
    }
}
