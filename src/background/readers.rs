//! The threads that read values from the disk for one core (R17).
//!
//! Each read is a blocking call, followed by checksums and an insertion into the cache, none of
//! which belongs on a core. The engine limits the reads in flight, and so the number of threads.
//! They are started on demand, so a store that fits in the cache has none.

use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, Sender};
use std::thread;
use std::time::Instant;

use cored_conditions::{Finding, Kind, of_member};
use cored_engine::{Input, ValueReadId};
use cored_metrics::CoreMetrics;
use cored_store::mvcc::checkpoint::ReadError;
use cored_store::mvcc::{HeldValues, ValueRead};
use parking_lot::Mutex;

use super::priority::yield_to_cores;
use crate::memory::allocator;

struct Job {
    id: ValueReadId,
    requested: Instant,
    read: ValueRead,
}

struct Completion {
    id: ValueReadId,
    requested: Instant,
    /// `None` if the read failed.
    values: Option<HeldValues>,
}

pub(crate) struct Readers {
    job_sender: Sender<Job>,
    job_receiver: Arc<Mutex<Receiver<Job>>>,
    completion_sender: Sender<Completion>,
    completion_receiver: Receiver<Completion>,
    wake: Arc<dyn Fn() + Send + Sync>,
    threads: usize,
    in_flight: usize,
}

impl Readers {
    /// `wake` makes the core run a turn.
    pub(crate) fn new(wake: impl Fn() + Send + Sync + 'static) -> Readers {
        let (job_sender, job_receiver) = mpsc::channel();
        let (completion_sender, completion_receiver) = mpsc::channel();
        Readers {
            job_sender,
            job_receiver: Arc::new(Mutex::new(job_receiver)),
            completion_sender,
            completion_receiver,
            wake: Arc::new(wake),
            threads: 0,
            in_flight: 0,
        }
    }

    pub(crate) fn submit(&mut self, id: ValueReadId, read: ValueRead) {
        self.in_flight += 1;
        if self.threads < self.in_flight {
            match self.start_thread() {
                Ok(()) => self.threads += 1,
                Err(error) => tracing::warn!(%error, "cannot start a thread that reads values"),
            }
        }
        // `self` has the receiver, so sending succeeds.
        let _ = self.job_sender.send(Job { id, requested: Instant::now(), read });
    }

    /// Returns the next completed read.
    pub(crate) fn take(&mut self, metrics: &CoreMetrics) -> Option<Input> {
        if self.in_flight == 0 {
            return None;
        }
        // The reads wait until the process may start a thread again.
        if self.threads == 0 && self.start_thread().is_ok() {
            self.threads = 1;
        }
        let Completion { id, requested, values } = self.completion_receiver.try_recv().ok()?;
        self.in_flight -= 1;
        metrics.durations.value_read.observe(requested.elapsed());
        Some(Input::Read(id, values))
    }

    fn start_thread(&self) -> std::io::Result<()> {
        let jobs = Arc::clone(&self.job_receiver);
        let done = self.completion_sender.clone();
        let wake = Arc::clone(&self.wake);
        let next = move || jobs.lock().recv();
        let work = move || {
            yield_to_cores();
            while let Ok(Job { id, requested, read }) = next() {
                let values = read.run();
                // The engine reports corruption.
                if let Err(error @ ReadError::Io { .. }) = &values {
                    let cause = format!("{} cannot read a value: {error}", of_member().member());
                    of_member().note(Finding::new(Kind::DiskReadsFail, cause));
                }
                // The core has exited if this fails.
                let _ = done.send(Completion { id, requested, values: values.ok() });
                wake();
                // Only the thread that owns a page of the allocator can release it. Idle readers
                // kept 6 MiB per core.
                allocator::release_idle_memory();
            }
        };
        thread::Builder::new().name("read-values".to_owned()).spawn(work).map(drop)
    }
}
