//! The threads that read values from the disk for one core (R17).
//!
//! Each read is a blocking call, followed by checksums and an insertion into the cache, none of
//! which belongs on a core. The engine limits the reads in flight, and so the number of threads.
//! They are started on demand, so a store that fits in the cache has none.

use std::sync::mpsc::{self, Receiver, Sender};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread;
use std::time::Instant;

use cored_conditions::{Finding, Kind, of_member};
use cored_engine::{Input, ValueReadId};
use cored_metrics::CoreMetrics;
use cored_store::mvcc::checkpoint::ReadError;
use cored_store::mvcc::{HeldValues, ValueRead};

use super::worker::yield_to_cores;
use crate::allocator;

/// A read with the time at which it was requested, and its result.
type Job = (ValueReadId, Instant, ValueRead);
type Completion = (ValueReadId, Instant, Option<HeldValues>);

pub(crate) struct Readers {
    jobs: (Sender<Job>, Arc<Mutex<Receiver<Job>>>),
    completions: (Sender<Completion>, Receiver<Completion>),
    wake: Arc<dyn Fn() + Send + Sync>,
    threads: usize,
    in_flight: usize,
}

impl Readers {
    /// `wake` makes the core run a turn.
    pub(crate) fn new(wake: impl Fn() + Send + Sync + 'static) -> Readers {
        let (sender, receiver) = mpsc::channel();
        let (jobs, wake) = ((sender, Arc::new(Mutex::new(receiver))), Arc::new(wake));
        Readers { jobs, completions: mpsc::channel(), wake, threads: 0, in_flight: 0 }
    }

    pub(crate) fn submit(&mut self, id: ValueReadId, read: ValueRead) {
        self.in_flight += 1;
        if self.threads < self.in_flight {
            match self.start_thread() {
                Ok(()) => self.threads += 1,
                Err(error) => tracing::warn!(%error, "cannot start a thread that reads values"),
            }
        }
        // This value has both receivers, so sending succeeds.
        if self.threads > 0 {
            let _ = self.jobs.0.send((id, Instant::now(), read));
        } else {
            let _ = self.completions.0.send((id, Instant::now(), None));
            (self.wake)();
        }
    }

    /// Returns the next completed read.
    pub(crate) fn take(&mut self, metrics: &CoreMetrics) -> Option<Input> {
        let (id, began, values) =
            (self.in_flight > 0).then(|| self.completions.1.try_recv().ok())??;
        self.in_flight -= 1;
        metrics.durations.value_read.observe(began.elapsed());
        Some(Input::Read(id, values))
    }

    fn start_thread(&self) -> std::io::Result<()> {
        let (jobs, done) = (Arc::clone(&self.jobs.1), self.completions.0.clone());
        let wake = Arc::clone(&self.wake);
        let next = move || jobs.lock().unwrap_or_else(PoisonError::into_inner).recv();
        let work = move || {
            yield_to_cores();
            while let Ok((id, began, read)) = next() {
                let values = read.run().inspect_err(|error| {
                    // The engine reports corruption.
                    if let ReadError::Io { .. } = error {
                        let cause =
                            format!("{} cannot read a value: {error}", of_member().member());
                        of_member().note(Finding::new(Kind::DiskReadsFail, cause));
                    }
                });
                // The core has exited if this fails.
                let _ = done.send((id, began, values.ok()));
                wake();
                // Only the thread that owns a page of the allocator can release it. Idle readers
                // kept 6 MiB per core.
                allocator::release_idle_memory();
            }
        };
        thread::Builder::new().name("read-values".to_owned()).spawn(work).map(drop)
    }
}
