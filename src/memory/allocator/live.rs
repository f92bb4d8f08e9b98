//! Counts the bytes that are allocated and not yet freed. They tell a leak from fragmentation, which
//! the resident size cannot.
//!
//! mimalloc cannot tell them: its statistics are compiled out, and its pages may be walked only
//! while no other thread runs. So each thread adds to a counter of its own, in four instructions.
//! A block may be freed by another thread, so only the sum has a meaning.

use std::cell::Cell;
use std::sync::atomic::{AtomicBool, AtomicIsize, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

/// Written only by the thread that has taken it. It keeps its value when that thread exits, and the
/// next new thread continues with it.
#[derive(Default)]
#[repr(align(128))]
struct Counter {
    bytes: AtomicIsize,
    is_taken: AtomicBool,
}

/// As many as there have been threads at one time. `parking_lot` allocates, so it cannot lock this.
static COUNTERS: Mutex<Vec<&'static Counter>> = Mutex::new(Vec::new());

/// For threads that are taking their counter, or have returned it.
static SHARED_BYTES: AtomicIsize = AtomicIsize::new(0);

thread_local! {
    /// It has no destructor, which would cost a check at each access.
    static OWN: Cell<Option<&'static Counter>> = const { Cell::new(None) };
    static HAS_BEGUN: Cell<bool> = const { Cell::new(false) };
    static RETURN_ON_EXIT: ReturnOnExit = const { ReturnOnExit };
}

/// The sum of the requested sizes. It is exact if no thread allocates or frees meanwhile. Memory
/// that C libraries allocate, and mapped files and buffers, are not part of it.
pub(crate) fn live_bytes() -> u64 {
    let add = |sum: isize, it: &&Counter| sum.wrapping_add(it.bytes.load(Ordering::Relaxed));
    let sum = counters().iter().fold(SHARED_BYTES.load(Ordering::Relaxed), add);
    sum.max(0) as u64
}

/// Adds `bytes` to the count, and then calls `next`. Both paths end in that call, so the usual one
/// needs no stack frame.
#[inline(always)]
pub(super) fn add_then<T>(bytes: isize, next: impl FnOnce() -> T) -> T {
    let Some(counter) = OWN.get() else { return add_shared_then(bytes, next) };
    let sum = counter.bytes.load(Ordering::Relaxed).wrapping_add(bytes);
    counter.bytes.store(sum, Ordering::Relaxed);
    next()
}

#[cold]
#[inline(never)]
fn add_shared_then<T>(bytes: isize, next: impl FnOnce() -> T) -> T {
    SHARED_BYTES.fetch_add(bytes, Ordering::Relaxed);
    // Taking a counter may allocate, which leads here again.
    if !HAS_BEGUN.replace(true) && RETURN_ON_EXIT.try_with(|_| ()).is_ok() {
        OWN.set(Some(take_counter()));
    }
    next()
}

fn take_counter() -> &'static Counter {
    let mut counters = counters();
    let free = counters.iter().copied().find(|it| !it.is_taken.load(Ordering::Acquire));
    let counter = free.unwrap_or_else(|| {
        let new: &Counter = Box::leak(Box::default());
        counters.push(new);
        new
    });
    counter.is_taken.store(true, Ordering::Relaxed);
    counter
}

fn counters() -> MutexGuard<'static, Vec<&'static Counter>> {
    COUNTERS.lock().unwrap_or_else(PoisonError::into_inner)
}

struct ReturnOnExit;

impl Drop for ReturnOnExit {
    fn drop(&mut self) {
        if let Some(counter) = OWN.take() {
            counter.is_taken.store(false, Ordering::Release);
        }
    }
}
