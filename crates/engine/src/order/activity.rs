//! Facts that threads publish for others to poll, so that no message or wakeup is needed.
//! No other data depends on them, so all accesses are relaxed.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering::Relaxed};

use cored_store::types::CoreId;

#[derive(Debug)]
pub struct Activity {
    /// For each core, whether it has ticked since the coordinator last checked.
    has_ticked: Box<[AtomicBool]>,
    /// The connections belong on this many cores, counted from core 0. At least 1.
    pub cores_in_use: Arc<AtomicUsize>,
    /// The threads that the background work needs, whatever the cores in use. At least 1.
    pub background_threads: AtomicUsize,
    /// The CPU time per second that other processes leave to this member. Until that has been
    /// measured, and in the simulation, each core has a CPU.
    pub available_cpu_us: AtomicU64,
    /// The CPU time per second of this member's threads other than its cores.
    pub background_cpu_us: AtomicU64,
    /// The CPU time of all cores since startup, as of their last ticks.
    pub cores_cpu_us: AtomicU64,
}

impl Activity {
    pub fn new(cores: u16) -> Activity {
        let has_ticked = (0..cores).map(|_| AtomicBool::new(false)).collect();
        Activity {
            has_ticked,
            cores_in_use: Arc::new(1.into()),
            available_cpu_us: (u64::from(cores) * 1_000_000).into(),
            background_threads: 1.into(),
            background_cpu_us: 0.into(),
            cores_cpu_us: 0.into(),
        }
    }

    /// The number of cores that serve connections or have keys. At least 1.
    pub fn cores_in_use(&self) -> usize {
        self.cores_in_use.load(Relaxed)
    }

    /// The threads among which a checkpoint's build divides its work: one for each core in use, or
    /// more if the builds have kept their threads busy and CPUs are free.
    pub fn build_threads(&self) -> usize {
        self.cores_in_use().max(self.background_threads.load(Relaxed))
    }

    pub fn note_tick(&self, core: CoreId) {
        self.has_ticked[usize::from(core.0)].store(true, Relaxed);
    }

    /// Returns for each core whether it has ticked since the last call.
    pub fn take_ticks(&self) -> impl Iterator<Item = bool> {
        self.has_ticked.iter().map(|has_ticked| has_ticked.swap(false, Relaxed))
    }
}
