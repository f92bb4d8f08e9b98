//! Allows transparent huge pages only while the server is busy, where they save 3 to 6 % of the CPU
//! time of puts and reads.
//!
//! The kernel gradually turns each 2 MiB with one page in use into a huge page, which takes back
//! the memory that the allocator has returned. An idle server thus grew by 1 MiB a second after a
//! compaction.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

/// The server is busy if it uses this much CPU time in a second.
const BUSY: Duration = Duration::from_millis(250);

/// Whether the WAL has been replayed, and the process was started with huge pages allowed.
static IS_MANAGED: AtomicBool = AtomicBool::new(false);

/// Whether there is enough memory for pages that are partly unused.
static IS_AFFORDABLE: AtomicBool = AtomicBool::new(false);

pub(super) fn set_affordable(is_affordable: bool) {
    IS_AFFORDABLE.store(is_affordable, Relaxed);
}

/// Lets [`HugePages::update`] allow huge pages from now on.
pub(crate) fn manage() {
    IS_MANAGED.store(true, Relaxed);
}

/// Restores the setting that the process was started with, because `exec` keeps it.
pub(crate) fn restore() {
    if IS_MANAGED.swap(false, Relaxed) {
        cored_os::allow_huge_pages(true);
    }
}

/// What the last update found and did.
#[derive(Debug, Default)]
pub struct HugePages {
    /// The CPU time of the process.
    used: Duration,
    is_allowed: Option<bool>,
}

impl HugePages {
    /// Must be called once a second.
    pub fn update(&mut self) {
        let used = cpu_time();
        let is_busy = used >= std::mem::replace(&mut self.used, used) + BUSY;
        let allows = is_busy && IS_AFFORDABLE.load(Relaxed);
        // Only on a change, because the call takes a lock that page faults need.
        if IS_MANAGED.load(Relaxed) && self.is_allowed.replace(allows) != Some(allows) {
            cored_os::allow_huge_pages(allows);
        }
    }
}

fn cpu_time() -> Duration {
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: the call writes only to `time`. If it fails, the server counts as idle.
    unsafe { libc::clock_gettime(libc::CLOCK_PROCESS_CPUTIME_ID, &raw mut time) };
    Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
}
