//! The memory governor: a thread that measures what the process really uses, and makes the member
//! give memory back before the kernel would kill it. It does not know who uses the memory, so it
//! also covers consumers that nothing accounts for. As the use rises, these act in order:
//!
//! ```text
//! this thread   shrinks the cache, and returns free memory to the kernel
//! the engine    creates checkpoints earlier, and throttles writes
//! both          cancel what pins old state: backups, large reads, entries for absent members
//! the cores     stop reading from the clients that hold the most, and then close them
//! the engine    raises the alarm that rejects writes
//! ```
//!
//! [`policy`] has the thresholds. A core can allocate gigabytes per second, so no fixed interval is
//! short enough: the allocator also wakes the thread whenever a part of the free memory is gone.

mod policy;

use std::io;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread;

use cored_conditions::{Finding, Kind, Reporter, of_member};
use cored_engine::{Memory, Pressure};
use cored_frontend::{ClientMemory, Relief};
use cored_os::{Clock, MemoryMeter, MemoryUse};
use cored_store::mvcc::ValueCache;
use cored_store::mvcc::checkpoint::ValueSettings;

use super::huge_pages;
use crate::allocator;
use crate::background::backups::Backups;
use policy::{Policy, Sample};

/// The cache shrinks by at most this much between two measurements, which takes up to 0.1 s.
const SHRINK_BYTES_MAX: u64 = 64 << 20;

/// Ranking the clients costs each core time, and the memory of those that it closes takes a moment
/// to be returned. It is repeated earlier only if the use keeps rising.
const RELIEF_INTERVAL_MS: u64 = 20;

/// Huge pages are partly unused, which takes 20 to 50 MiB even in a small process. So they are allowed
/// only with this much room, and once this much is in use.
const HUGE_PAGES_BYTES: u64 = 512 << 20;

/// The governor's latest results, for other threads.
#[derive(Clone)]
pub(crate) struct MemoryGauge(Arc<Published>);

struct Published {
    latest: Mutex<(MemoryUse, Memory)>,
    /// Whether the engine has an outdated state.
    has_changed: AtomicBool,
}

impl MemoryGauge {
    pub(crate) fn get(&self) -> (MemoryUse, Memory) {
        *self.0.latest.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// A function that returns the memory that is left until the member is full.
    pub(super) fn into_room_bytes(self) -> impl Fn() -> u64 + Send + Sync {
        move || self.get().1.room_bytes
    }

    /// Has the governor measure again soon.
    pub(crate) fn refresh(&self) {
        allocator::trigger().fire();
    }

    /// Returns the state if it has changed significantly since the last call.
    pub(super) fn take_change(&self) -> Option<Memory> {
        if !self.0.has_changed.load(SeqCst) {
            return None;
        }
        self.0.has_changed.store(false, SeqCst);
        Some(self.get().1)
    }
}

/// The settings with which to load the index. The cache stays empty until the governor has started.
pub(super) fn value_settings(configured_cache_bytes: Option<u64>) -> ValueSettings {
    let default_bytes = policy::cache_bytes_max(cored_os::memory_bytes());
    let settings = ValueSettings::new(configured_cache_bytes.unwrap_or(default_bytes));
    settings.cache.set_capacity(0);
    settings
}

pub(super) struct Governor {
    meter: MemoryMeter,
    clock: Clock,
    policy: Policy,
    cache: Arc<ValueCache>,
    /// `--value-cache-bytes`, or `u64::MAX`.
    cache_bytes_max: u64,
    gauge: MemoryGauge,
    /// The state that the engine has.
    published: Memory,
    /// When the cores were last told to pause or close clients, and why, unless they have resumed them.
    relieved: Option<(u64, Sample)>,
}

impl Governor {
    /// Takes the first measurement, and sizes the cache.
    pub(super) fn new(cache: &Arc<ValueCache>, configured_cache_bytes: Option<u64>) -> Governor {
        allocator::release_free_memory();
        let cache = Arc::clone(cache);
        let meter = MemoryMeter::open();
        let clock = Clock::start();
        let mut policy = Policy::new();
        let sample = Sample { memory: meter.measure(), cache_bytes: cache.bytes() };
        let published = policy.update(sample, clock.now_ms());
        let latest = Mutex::new((sample.memory, published));
        let gauge = MemoryGauge(Arc::new(Published { latest, has_changed: AtomicBool::new(true) }));
        let cache_bytes_max = configured_cache_bytes.unwrap_or(u64::MAX);
        let governor = Governor {
            meter,
            clock,
            policy,
            cache,
            cache_bytes_max,
            gauge,
            published,
            relieved: None,
        };
        governor.size_cache(sample);
        governor
    }

    pub(super) fn gauge(&self) -> MemoryGauge {
        self.gauge.clone()
    }

    /// Spawns the thread. It calls `wake_engine` when there is a [change](MemoryGauge::take_change).
    pub(super) fn start(
        mut self,
        backups: Backups,
        clients: Vec<ClientMemory>,
        wake_engine: impl Fn() + Send + 'static,
    ) -> io::Result<()> {
        let run = move || {
            loop {
                let sample = self.measure();
                allocator::trigger().arm(sample.step_bytes());
                let memory = self.policy.update(sample, self.clock.now_ms());
                if self.publish(sample, memory) {
                    wake_engine();
                }
                let is_large = sample.memory.used_bytes >= HUGE_PAGES_BYTES;
                huge_pages::set_affordable(is_large && memory.room_bytes >= HUGE_PAGES_BYTES);
                allocator::set_limit(sample.memory.limit_bytes);
                if memory.pressure >= Pressure::High {
                    backups.cancel_outdated();
                    backups.cancel_beyond(self.policy.backups_max(sample));
                }
                self.relieve(&clients, sample);
                if !self.size_cache(sample) {
                    thread::park_timeout(sample.interval());
                }
            }
        };
        thread::Builder::new().name("governor".to_owned()).spawn(run).map(drop)
    }

    fn measure(&self) -> Sample {
        // The allocator keeps free memory for a second, which must not cost a client anything.
        if self.published.pressure > Pressure::Low {
            allocator::release_free_memory();
        }
        Sample { memory: self.meter.measure(), cache_bytes: self.cache.bytes() }
    }

    fn relieve(&mut self, clients: &[ClientMemory], sample: Sample) {
        let now_ms = self.clock.now_ms();
        let relief = self.policy.relief(sample, now_ms);
        let resumes = relief == Relief::default();
        let is_due = match self.relieved {
            Some((ms, before)) => {
                resumes || now_ms >= ms + RELIEF_INTERVAL_MS || sample.has_risen_since(before)
            }
            None => !resumes,
        };
        if !is_due {
            return;
        }
        self.relieved = if resumes { None } else { Some((now_ms, sample)) };
        for core in clients {
            core.relieve(relief);
        }
    }

    /// Returns whether it has shrunk so much that the next measurement should follow immediately.
    fn size_cache(&self, sample: Sample) -> bool {
        let least_bytes = sample.cache_bytes.saturating_sub(SHRINK_BYTES_MAX);
        let capacity_bytes =
            sample.cache_capacity_bytes().max(least_bytes).min(self.cache_bytes_max);
        let before_bytes = self.cache.capacity_bytes();
        // It takes the cache's locks, and a core that meets one has a miss.
        if capacity_bytes.abs_diff(before_bytes) <= before_bytes / 64 {
            return false;
        }
        self.cache.set_capacity(capacity_bytes);
        let has_evicted = self.cache.bytes() < sample.cache_bytes;
        if has_evicted {
            allocator::release_free_memory();
        }
        has_evicted
    }

    /// Returns whether the engine must be told.
    fn publish(&mut self, sample: Sample, memory: Memory) -> bool {
        *self.gauge.0.latest.lock().unwrap_or_else(PoisonError::into_inner) =
            (sample.memory, memory);
        if !policy::is_significant(self.published, memory) {
            return false;
        }
        let MemoryUse { used_bytes, limit_bytes } = sample.memory;
        let short = if memory.pressure >= Pressure::High {
            let own = of_member().member();
            let cause = format!("{own} uses {} of its {} MiB", used_bytes >> 20, limit_bytes >> 20);
            Some(Finding::new(Kind::MemoryShort, cause))
        } else {
            None
        };
        of_member().update(Reporter::Governor, short);
        self.published = memory;
        self.gauge.0.has_changed.store(true, SeqCst);
        true
    }
}
