//! The memory governor: a thread that measures what the process really uses. That has two uses:
//!
//! - Caches get the memory that nothing else needs: that of values, and the allocator's.
//! - The *backstop*: once only the plan's margin is left, the member is *short* of memory. It closes
//!   its largest clients and slows down, and gives up the leadership if that lasts. The budgets of the
//!   [plan](MemoryPlan) keep it from getting there, unless something leaks or a neighbour takes memory.
//!
//! The thread also takes back what connections have borrowed, if the stored data or another borrower
//! needs it. That needs no measurement.
//!
//! A core can allocate gigabytes per second, so no fixed interval is short enough: the allocator also
//! wakes the thread whenever a part of the free memory is gone.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::thread;
use std::time::Duration;

use cored_api::shares::Budget;
use cored_conditions::{Finding, Kind, Reporter, of_member};
use cored_engine::Memory;
use cored_engine::memory::MemoryPlan;
use cored_engine::order::Order;
use cored_frontend::{Cause, ClientMemory, Relief};
use cored_os::{Clock, MemoryMeter, MemoryUse};
use cored_store::mvcc::ValueCache;
use cored_store::mvcc::checkpoint::ValueSettings;
use parking_lot::Mutex;

use super::{allocator, huge_pages};

/// The cache grows while the use is below the first share of the limit, and shrinks above the second.
/// The rest is for what the budgets may take before it has shrunk.
const CACHE_GROWS_PERCENT: u64 = 55;
const CACHE_SHRINKS_PERCENT: u64 = 62;

/// The cache shrinks by at most this much between two measurements, which takes up to 0.1 s.
const SHRINK_BYTES_MAX: u64 = 64 << 20;

/// Ranking the clients costs each core time, and the memory of those that it closes takes a moment
/// to be returned.
const RELIEF_INTERVAL_MS: u64 = 20;

/// Huge pages are partly unused, which takes 20 to 50 MiB even in a small process. So they are allowed
/// only with this much room, and once this much is in use.
const HUGE_PAGES_BYTES: u64 = 512 << 20;

/// The next measurement comes when this fraction (1/n) of the free memory has been allocated. The
/// rest is for the time until a decision takes effect.
const STEP_SHARE: u64 = 8;
const STEP_BYTES_MIN: u64 = 1 << 20;

/// For what the allocator does not count, it also comes before the process could use up its free
/// memory at this rate.
const ALLOCATED_BYTES_PER_MS: u64 = 2 << 20;
const INTERVAL_MIN_MS: u64 = 5;
const INTERVAL_MAX_MS: u64 = 1000;

/// The governor's latest results, for other threads.
#[derive(Clone)]
pub(crate) struct MemoryGauge(Arc<Published>);

struct Published {
    latest: Mutex<Sample>,
    /// Whether the engine has an outdated state.
    has_changed: AtomicBool,
    cache_occupied_bytes: AtomicU64,
}

/// One measurement, and what follows from it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Sample {
    pub memory: MemoryUse,
    /// For the limit that is configured now.
    pub plan: MemoryPlan,
    cache_bytes: u64,
    is_short: bool,
}

impl Sample {
    fn new(memory: MemoryUse, cores: u16, cache_bytes: u64, was_short: bool) -> Sample {
        let plan = MemoryPlan::new(memory.configured_bytes, cores);
        let sample = Sample { memory, plan, cache_bytes, is_short: was_short };
        let is_short = sample.room_bytes() == 0 || was_short && sample.excess_bytes() > 0;
        Sample { is_short, ..sample }
    }

    pub(crate) fn for_engine(&self) -> Memory {
        self.plan.for_engine(self.is_short)
    }

    /// The use without what the cache can give back.
    fn needed_bytes(&self) -> u64 {
        self.memory.used_bytes.saturating_sub(self.cache_bytes.saturating_sub(self.plan.cache))
    }

    /// What is left until the backstop.
    fn room_bytes(&self) -> u64 {
        MemoryPlan::usable_bytes(self.memory.limit_bytes).saturating_sub(self.needed_bytes())
    }

    /// How much must be freed to end a shortage, which lasts until half a margin more is free.
    fn excess_bytes(&self) -> u64 {
        let usable_bytes = MemoryPlan::usable_bytes(self.memory.limit_bytes);
        let margin_bytes = self.memory.limit_bytes - usable_bytes;
        self.needed_bytes().saturating_sub(usable_bytes - margin_bytes / 2)
    }

    fn cache_capacity_bytes(&self) -> u64 {
        let MemoryUse { used_bytes, limit_bytes, .. } = self.memory;
        let unused_bytes = (limit_bytes / 100 * CACHE_GROWS_PERCENT).saturating_sub(used_bytes);
        let excess_bytes = used_bytes.saturating_sub(limit_bytes / 100 * CACHE_SHRINKS_PERCENT);
        (self.cache_bytes + unused_bytes).saturating_sub(excess_bytes).max(self.plan.cache)
    }

    /// Whether the cache has nothing left to give.
    fn is_tight(&self) -> bool {
        self.needed_bytes() > self.memory.limit_bytes / 100 * CACHE_SHRINKS_PERCENT
    }

    fn free_bytes(&self) -> u64 {
        self.memory.limit_bytes - self.memory.used_bytes
    }

    /// How much may be allocated until the next measurement.
    fn step_bytes(&self) -> u64 {
        (self.free_bytes() / STEP_SHARE).max(STEP_BYTES_MIN)
    }

    /// The longest time until the next measurement.
    fn interval(&self) -> Duration {
        let interval_ms = self.free_bytes() / ALLOCATED_BYTES_PER_MS;
        Duration::from_millis(interval_ms.clamp(INTERVAL_MIN_MS, INTERVAL_MAX_MS))
    }
}

impl MemoryGauge {
    pub(crate) fn get(&self) -> Sample {
        *self.0.latest.lock()
    }

    /// The memory of the value cache. A core must not ask the cache itself, which waits for its locks.
    pub(crate) fn cache_occupied_bytes(&self) -> u64 {
        self.0.cache_occupied_bytes.load(SeqCst)
    }

    /// Returns the engine's budgets if they have changed since the last call.
    pub(crate) fn take_change(&self) -> Option<Memory> {
        if !self.0.has_changed.load(SeqCst) {
            return None;
        }
        self.0.has_changed.store(false, SeqCst);
        Some(self.get().for_engine())
    }
}

/// The settings with which to load the index. The cache stays empty until the governor has started.
pub(crate) fn value_settings(configured_cache_bytes: Option<u64>) -> ValueSettings {
    let default_bytes = cored_os::memory_bytes() / 100 * CACHE_SHRINKS_PERCENT;
    let settings = ValueSettings::new(configured_cache_bytes.unwrap_or(default_bytes));
    settings.cache.set_capacity(0);
    settings
}

/// The budget for connections beside `stored_bytes` of data. They borrow only half of what that leaves
/// unused, so that it can grow for a while before any is closed.
pub(super) fn connections_bytes(plan: &MemoryPlan, stored_bytes: u64) -> u64 {
    plan.connections + plan.stored.saturating_sub(stored_bytes) / 2
}

/// What the governor takes memory from.
pub(crate) struct Consumers {
    pub order: Arc<Order>,
    /// One for each core.
    pub clients: Vec<ClientMemory>,
    pub connections: Budget,
}

pub(crate) struct Governor {
    meter: MemoryMeter,
    clock: Clock,
    cores: u16,
    cache: Arc<ValueCache>,
    /// `--value-cache-bytes`, or `u64::MAX`.
    cache_bytes_max: u64,
    gauge: MemoryGauge,
    /// When the cores were last told to close clients, unless that series has ended.
    relieved_ms: Option<u64>,
    /// What the connections have borrowed, as last published.
    lent_bytes: u64,
}

impl Governor {
    /// Takes the first measurement, and sizes the cache.
    pub(crate) fn new(cache: &Arc<ValueCache>, config: &cored_config::Config) -> Governor {
        allocator::release_free_memory();
        let meter = MemoryMeter::open();
        let sample = Sample::new(meter.measure(), config.cores, cache.bytes(), false);
        let published = Published {
            latest: Mutex::new(Sample { is_short: false, ..sample }),
            has_changed: AtomicBool::new(true),
            cache_occupied_bytes: AtomicU64::new(cache.occupied_bytes()),
        };
        let governor = Governor {
            meter,
            clock: Clock::start(),
            cores: config.cores,
            cache: Arc::clone(cache),
            cache_bytes_max: config.value_cache_bytes.unwrap_or(u64::MAX),
            gauge: MemoryGauge(Arc::new(published)),
            relieved_ms: None,
            lent_bytes: 0,
        };
        governor.size_cache(sample);
        governor
    }

    pub(crate) fn gauge(&self) -> MemoryGauge {
        self.gauge.clone()
    }

    /// Spawns the thread. It calls `wake_engine` when there is a [change](MemoryGauge::take_change).
    pub(crate) fn start(
        mut self,
        consumers: Consumers,
        wake_engine: impl Fn() + Send + 'static,
    ) -> io::Result<()> {
        let run = move || {
            loop {
                let sample = self.measure();
                allocator::trigger().arm(sample.step_bytes());
                if self.publish(sample) {
                    wake_engine();
                }
                let is_large = sample.memory.used_bytes >= HUGE_PAGES_BYTES;
                huge_pages::set_affordable(is_large && sample.room_bytes() >= HUGE_PAGES_BYTES);
                allocator::set_limit(sample.memory.limit_bytes);
                allocator::set_tight(sample.is_tight());
                self.reclaim(&consumers, sample);
                if !self.size_cache(sample) {
                    let relief_interval =
                        self.relieved_ms.map(|_| Duration::from_millis(RELIEF_INTERVAL_MS));
                    thread::park_timeout(
                        sample.interval().min(relief_interval.unwrap_or(Duration::MAX)),
                    );
                }
            }
        };
        thread::Builder::new().name("governor".to_owned()).spawn(run).map(drop)
    }

    fn measure(&self) -> Sample {
        let was_short = self.gauge.get().is_short;
        let measure =
            || Sample::new(self.meter.measure(), self.cores, self.cache.bytes(), was_short);
        let sample = measure();
        if sample.excess_bytes() == 0 {
            return sample;
        }
        // The allocator keeps free memory for a second, which must not cost a client anything.
        allocator::release_free_memory();
        measure()
    }

    /// Closes connections, if they exceed their budget or memory is short.
    fn reclaim(&mut self, consumers: &Consumers, sample: Sample) {
        let Consumers { order, clients, connections } = consumers;
        let memory = &order.usage().memory;
        let available_bytes = memory.unused_bytes().saturating_add(self.lent_bytes);
        let budget_bytes = connections_bytes(&sample.plan, memory.stored_bytes())
            .min(sample.plan.connections.saturating_add(available_bytes));
        let lent_bytes =
            (connections.held() as u64).min(budget_bytes).saturating_sub(sample.plan.connections);
        memory.change_lent_bytes(std::mem::replace(&mut self.lent_bytes, lent_bytes), lent_bytes);
        connections.resize(budget_bytes as usize);
        let relief = if sample.is_short {
            Relief { bytes: sample.excess_bytes() as usize, cause: Cause::Shortage }
        } else {
            let bytes = connections.held().saturating_sub(connections.size());
            Relief { bytes, cause: Cause::Budget }
        };
        let now_ms = self.clock.now_ms();
        let is_over = relief == Relief::default();
        let is_due = match self.relieved_ms {
            Some(ms) => is_over || now_ms >= ms + RELIEF_INTERVAL_MS,
            None => !is_over,
        };
        if is_due {
            self.relieved_ms = if is_over { None } else { Some(now_ms) };
            for core in clients {
                core.relieve(relief);
            }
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
    fn publish(&self, sample: Sample) -> bool {
        self.gauge.0.cache_occupied_bytes.store(self.cache.occupied_bytes(), SeqCst);
        let mut latest = self.gauge.0.latest.lock();
        let before = std::mem::replace(&mut *latest, sample);
        drop(latest);
        if before.for_engine() == sample.for_engine() {
            return false;
        }
        if before.plan != sample.plan {
            log_plan(&sample.plan);
        }
        let mut short = None;
        if sample.is_short {
            let MemoryUse { used_bytes, limit_bytes, .. } = sample.memory;
            let own = of_member().member();
            let cause = format!("{own} uses {} of its {} MiB", used_bytes >> 20, limit_bytes >> 20);
            short = Some(Finding::new(Kind::MemoryShort, cause));
        }
        of_member().update(Reporter::Governor, short);
        self.gauge.0.has_changed.store(true, SeqCst);
        true
    }
}

pub(crate) fn log_plan(plan: &MemoryPlan) {
    let lines = plan.lines().map(|(name, bytes)| format!("{name}={}", bytes.div_ceil(1 << 20)));
    tracing::info!(
        limit_mib = plan.limit >> 20,
        budgets_mib = lines.join(" "),
        "planned the memory"
    );
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    /// With a limit of 1,000 MiB.
    fn sample(used_mib: u64, cache_mib: u64, was_short: bool) -> Sample {
        let limit_bytes = 1000 * MIB;
        let used_bytes = used_mib * MIB;
        let memory = MemoryUse { configured_bytes: limit_bytes, limit_bytes, used_bytes };
        Sample::new(memory, 2, cache_mib * MIB, was_short)
    }

    #[test]
    fn the_cache_gets_what_nothing_else_needs() {
        let capacity = |used, cache| sample(used, cache, false).cache_capacity_bytes() / MIB;
        assert_eq!(capacity(50, 0), 500);
        assert_eq!(capacity(600, 400), 400, "it neither grows nor shrinks");
        assert_eq!(capacity(720, 400), 300);
        assert_eq!(capacity(900, 100), 3);
    }

    #[test]
    fn a_shortage_begins_at_the_margin_and_lasts_until_the_use_is_clearly_lower() {
        assert_eq!([899, 900].map(|used| sample(used, 0, false).is_short), [false, true]);
        assert_eq!([850, 851].map(|used| sample(used, 0, true).is_short), [false, true]);
        assert!(!sample(950, 400, false).is_short, "the cache yields first");
    }

    #[test]
    fn a_neighbour_changes_no_budget() {
        let alone = sample(100, 0, false);
        let memory = MemoryUse { limit_bytes: 300 * MIB, used_bytes: 290 * MIB, ..alone.memory };
        let crowded = Sample::new(memory, 2, 0, false);
        assert_eq!(crowded.for_engine(), Memory { is_short: true, ..alone.for_engine() });
    }

    #[test]
    fn measurements_are_more_frequent_when_less_is_free() {
        let intervals = [0, 800, 999].map(|used| sample(used, 0, false).interval().as_millis());
        assert_eq!(intervals, [500, 100, 5]);
        let steps_mib = [0, 800, 999].map(|used| sample(used, 0, false).step_bytes() / MIB);
        assert_eq!(steps_mib, [125, 25, 1]);
    }
}
