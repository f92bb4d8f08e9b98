//! Code probes, as in FoundationDB. A probe marks a branch that exists only for a race or a
//! recovery. The simulation fails if there is a probe that it never reaches. It also uses the
//! probes that it does reach to choose the moments for injecting faults.
//!
//! A probe never affects the code around it, and a build without debug assertions has none.

use std::cell::{Cell, RefCell};

thread_local! {
    /// The probes reached since the last call of [`take`]. `None` until `take` is first called,
    /// which turns recording on.
    static REACHED: RefCell<Option<Vec<&'static str>>> = const { RefCell::new(None) };
    static ENTRIES: Cell<u64> = const { Cell::new(0) };
}

/// Marks a rare branch. `name` must be a string literal, because the simulation's build script
/// finds the names by searching the source. A name may have at most 64 bytes.
#[inline]
pub fn probe(name: &'static str) {
    if cfg!(debug_assertions) {
        REACHED.with_borrow_mut(|reached| {
            if let Some(reached) = reached {
                reached.push(name);
            }
        });
    }
}

/// Like [`probe`], for a rare condition that has no branch of its own.
#[inline]
pub fn probe_if(name: &'static str, holds: bool) {
    if holds {
        probe(name);
    }
}

/// Returns the probes that this thread has reached since it last called `take`. A thread records no
/// probes before its first call.
pub fn take() -> Vec<&'static str> {
    REACHED.replace(Some(Vec::new())).unwrap_or_default()
}

/// Counts work on `count` entries of a structure that grows with the store: versions, leases,
/// leased keys or watchers. The simulation checks that no turn has more than a fixed amount of it.
#[inline]
pub fn visit_entries(count: usize) {
    if cfg!(debug_assertions) {
        ENTRIES.set(ENTRIES.get() + count as u64);
    }
}

/// The total of this thread's calls of [`visit_entries`].
pub fn visited_entries() -> u64 {
    ENTRIES.get()
}
