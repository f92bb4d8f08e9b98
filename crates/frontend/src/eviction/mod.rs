//! Closes the connections that hold the most memory, on request.
//!
//! The connections of one owner (a user, or else an address) count together, on all cores. The next
//! to be picked is always the largest connection of the owner that holds the most:
//!
//! ```text
//! owner  connections, in MiB   picked as number
//! a      9                     2
//! b      4  4  3               1  3  5
//! c      5                     4
//! ```
//!
//! Each core publishes what its connections hold, ranks those of all cores, and acts on its own.
//! Until those that it has picked are closed, the others wait. They would run first otherwise, and a
//! few hundred of them can take all that is left within one poll each.

use std::cell::{Cell, RefCell};
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::task::{Context, Poll, Waker};

use atomic_waker::AtomicWaker;
use parking_lot::Mutex;

use super::footprint::Footprint;

/// A [`Cause::Shortage`] exempts an owner's smallest connections, up to this total. It suffices for a
/// client with a few streams.
const EXEMPT_BYTES: usize = 64 << 10;

/// A request to close the largest holders of the whole member, until they held `bytes` together. The
/// default ends a series of requests.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Relief {
    pub bytes: usize,
    pub cause: Cause,
}

/// Why connections are closed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, thiserror::Error)]
pub enum Cause {
    /// Only what they hold of that budget counts.
    #[default]
    #[error("the connections exceed their memory, and this client holds the most")]
    Budget,
    /// Their requests, responses and watch events count too.
    #[error("the member is short of memory, and this client holds the most")]
    Shortage,
}

/// Controls the memory of one core's connections, from any thread.
#[derive(Clone)]
pub struct ClientMemory {
    cores: Arc<[CoreSlot]>,
    core: usize,
}

#[derive(Default)]
struct CoreSlot {
    /// The latest request that the core has not carried out.
    request: Mutex<Option<Relief>>,
    /// A hint that there is one, which is cheaper to read.
    has_request: AtomicBool,
    waker: AtomicWaker,
    /// As of the last request. `None` if that has ended a series.
    holdings: Mutex<Option<Vec<Holding>>>,
}

/// What one connection holds.
#[derive(Clone, Copy, Debug)]
struct Holding {
    owner: u64,
    bytes: usize,
    /// Unique on its core. Later connections have higher numbers.
    number: u64,
    core: usize,
}

/// A core's connections.
pub(super) struct Registry {
    memory: ClientMemory,
    entries: RefCell<BTreeMap<u64, Rc<Entry>>>,
    /// How many of them must close.
    closing: Cell<usize>,
}

struct Entry {
    footprint: Rc<Footprint>,
    /// Set once the connection must close.
    verdict: Cell<Option<Cause>>,
    /// Whether it has skipped a poll, which it makes up for once no connection is closing.
    is_deferred: Cell<bool>,
    waker: Cell<Option<Waker>>,
}

/// Keeps a connection in the [`Registry`] until it is dropped.
pub(super) struct Registration<'a> {
    registry: &'a Registry,
    entry: Rc<Entry>,
}

impl ClientMemory {
    /// Returns one for each core.
    pub(super) fn for_cores(count: usize) -> Vec<ClientMemory> {
        let cores: Arc<[CoreSlot]> = (0..count).map(|_| CoreSlot::default()).collect();
        (0..count).map(|core| ClientMemory { cores: Arc::clone(&cores), core }).collect()
    }

    /// Has the core carry out its part of `relief` soon. Pass the same amounts to all cores, and
    /// repeat that while memory is short: a core that cannot compare its connections with those of
    /// all others yet only publishes them the first time. Costs that core O(n log n) for the
    /// member's n connections.
    pub fn relieve(&self, relief: Relief) {
        let slot = &self.cores[self.core];
        *slot.request.lock() = Some(relief);
        slot.has_request.store(true, Relaxed);
        slot.waker.wake();
    }

    /// Publishes this core's holdings. Returns those of all cores, unless some are missing and this
    /// is the first request. A core that stalls thus delays the others only once.
    fn exchange(&self, own: Option<Vec<Holding>>) -> Option<Vec<Holding>> {
        let mut published = self.cores[self.core].holdings.lock();
        let is_first = std::mem::replace(&mut *published, own).is_none();
        published.as_ref()?;
        drop(published);
        let mut all = Vec::new();
        for slot in self.cores.iter() {
            match &*slot.holdings.lock() {
                Some(holdings) => all.extend_from_slice(holdings),
                None if is_first => return None,
                None => {}
            }
        }
        Some(all)
    }
}

impl Registry {
    pub(super) fn new(memory: ClientMemory) -> Registry {
        Registry { memory, entries: RefCell::default(), closing: Cell::new(0) }
    }

    pub(super) fn register(&self, footprint: &Rc<Footprint>) -> Registration<'_> {
        let entry = Rc::new(Entry {
            footprint: Rc::clone(footprint),
            verdict: Cell::default(),
            is_deferred: Cell::new(false),
            waker: Cell::new(None),
        });
        self.entries.borrow_mut().insert(footprint.share().number(), Rc::clone(&entry));
        Registration { registry: self, entry }
    }

    /// Carries out the requests, forever.
    pub(super) async fn run(&self) {
        poll_fn(|cx| {
            self.slot().waker.register(cx.waker());
            self.carry_out_request();
            Poll::Pending
        })
        .await
    }

    #[inline]
    fn slot(&self) -> &CoreSlot {
        &self.memory.cores[self.memory.core]
    }

    #[cold]
    fn carry_out_request(&self) {
        self.slot().has_request.store(false, Relaxed);
        let request = self.slot().request.lock().take();
        if let Some(relief) = request {
            self.apply(relief);
        }
    }

    fn apply(&self, relief: Relief) {
        let entries = self.entries.borrow();
        let core = self.memory.core;
        let mut own = None;
        if relief != Relief::default() {
            own = Some(entries.values().map(|entry| entry.holding(core, relief.cause)).collect());
        }
        let holdings = self.memory.exchange(own).unwrap_or_default();
        let exempt_bytes = if relief.cause == Cause::Shortage { EXEMPT_BYTES } else { 0 };
        let mut closed_bytes = 0;
        for holding in rank(holdings, exempt_bytes) {
            if closed_bytes >= relief.bytes {
                break;
            }
            closed_bytes += holding.bytes;
            if holding.core == core
                && let Some(entry) = entries.get(&holding.number)
                && entry.verdict.replace(Some(relief.cause)).is_none()
            {
                self.closing.update(|count| count + 1);
                if let Some(waker) = entry.waker.take() {
                    waker.wake();
                }
            }
        }
    }

    fn wake_deferred(&self) {
        for entry in self.entries.borrow().values() {
            if entry.is_deferred.take()
                && let Some(waker) = entry.waker.take()
            {
                waker.wake();
            }
        }
    }
}

/// Returns the connections that may be picked, in the order in which they are.
fn rank(mut holdings: Vec<Holding>, exempt_bytes: usize) -> impl Iterator<Item = Holding> {
    holdings.sort_unstable_by_key(|it| (it.owner, it.bytes, it.number, it.core));
    let mut ranked = Vec::new();
    for owned in holdings.chunk_by(|one, next| one.owner == next.owner) {
        // What the owner still holds when this connection is its largest.
        let mut owner_bytes = 0;
        for holding in owned {
            owner_bytes += holding.bytes;
            if owner_bytes > exempt_bytes {
                ranked.push((owner_bytes, *holding));
            }
        }
    }
    ranked.sort_by_key(|(owner_bytes, _)| Reverse(*owner_bytes));
    ranked.into_iter().map(|(_, holding)| holding)
}

impl Entry {
    fn holding(&self, core: usize, cause: Cause) -> Holding {
        let share = self.footprint.share();
        let bytes = match cause {
            Cause::Budget => self.footprint.connection_bytes(),
            Cause::Shortage => self.footprint.bytes(),
        };
        Holding { owner: share.owner_id(), bytes, number: share.number(), core }
    }
}

impl Registration<'_> {
    /// Returns why the connection must close, if it must. Otherwise wakes its task when it does.
    #[inline]
    pub(super) fn verdict(&self, cx: &Context<'_>) -> Option<Cause> {
        // The registry's own task would run only after all ready connections had read once more.
        if self.registry.slot().has_request.load(Relaxed) {
            self.registry.carry_out_request();
        }
        // Only that task calls this, so a waker that is still here is the same.
        let waker = self.entry.waker.take().unwrap_or_else(|| cx.waker().clone());
        self.entry.waker.set(Some(waker));
        self.entry.verdict.get()
    }

    /// Whether the connection must skip this poll, because others are about to be closed. If so, its
    /// task is woken afterwards. Must follow [`Registration::verdict`].
    #[inline]
    pub(super) fn defers(&self) -> bool {
        if self.registry.closing.get() == 0 {
            return false;
        }
        self.entry.is_deferred.set(true);
        true
    }
}

impl Drop for Registration<'_> {
    fn drop(&mut self) {
        self.registry.entries.borrow_mut().remove(&self.entry.footprint.share().number());
        if self.entry.verdict.get().is_some() {
            self.registry.closing.update(|count| count - 1);
            if self.registry.closing.get() == 0 {
                self.registry.wake_deferred();
            }
        }
    }
}

#[cfg(test)]
mod tests;
