//! What all runs of one invocation share. A sweep has several runs, and removes their keys and
//! leases together.

use std::hash::{BuildHasher as _, RandomState};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use parking_lot::{Mutex, MutexGuard};

/// Why a load stopped early, although it had no error of its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StopReason {
    #[error("stopped by a signal")]
    Signal,
    #[error(
        "stopped, because half of the free space in the cluster's quota is used up. The load's \
         history takes that space until the next compaction (`coredctl compaction REVISION`). \
         Write less, for example with --requests; --keep has no such limit"
    )]
    QuotaNear,
    #[error("stopped, because the cluster rejects writes: database space exceeded")]
    NoSpace,
}

#[derive(Debug)]
pub struct Invocation {
    /// A random ID, which gives the invocation a key prefix that nobody else uses.
    pub id: u32,
    /// Once it is set, clients send no further requests. A [`StopReason`] sets it, and so does
    /// an error or the end of a fill that has run out of space.
    pub stop: Arc<AtomicBool>,
    stop_reason: OnceLock<StopReason>,
    /// Unary calls that are in flight or were abandoned. The server may still apply them.
    pub pending_calls: AtomicU64,
    has_no_space: AtomicBool,
    leases: Mutex<Vec<i64>>,
}

impl Default for Invocation {
    fn default() -> Invocation {
        // Independent of --seed: two invocations with the same flags must not share keys.
        let id = RandomState::new().hash_one(()) as u32;
        Invocation {
            id,
            stop: Arc::default(),
            stop_reason: OnceLock::new(),
            pending_calls: AtomicU64::new(0),
            has_no_space: AtomicBool::new(false),
            leases: Mutex::default(),
        }
    }
}

impl Invocation {
    /// Stops the load. Only the first reason is kept.
    pub fn stop_for(&self, reason: StopReason) {
        self.stop_reason.get_or_init(|| reason);
        self.stop.store(true, Ordering::Release);
    }

    pub fn stop_reason(&self) -> Option<StopReason> {
        self.stop_reason.get().copied()
    }

    pub fn is_stopped(&self) -> bool {
        self.stop.load(Ordering::Relaxed)
    }

    pub fn note_no_space(&self) {
        self.has_no_space.store(true, Ordering::Relaxed);
    }

    /// Whether the cluster has reported a lack of space, even after the load had stopped.
    pub fn has_no_space(&self) -> bool {
        self.has_no_space.load(Ordering::Relaxed)
    }

    /// The IDs of the leases that the clients have been granted.
    pub fn leases(&self) -> MutexGuard<'_, Vec<i64>> {
        self.leases.lock()
    }
}
