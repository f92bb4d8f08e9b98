//! Facts that the cores publish for other threads to poll, so that no message or wakeup is needed.
//! No other data depends on them, so all accesses are relaxed.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};

use cored_store::types::CoreId;

#[derive(Debug)]
pub struct Activity {
    /// For each core, whether it has ticked since the coordinator last checked.
    has_ticked: Box<[AtomicBool]>,
    /// The core that owns all keys, or `usize::MAX` while the range map has several ranges.
    pub core_with_keys: Arc<AtomicUsize>,
}

impl Activity {
    pub fn new(cores: u16) -> Activity {
        let has_ticked = (0..cores).map(|_| AtomicBool::new(false)).collect();
        Activity { has_ticked, core_with_keys: Arc::default() }
    }

    pub fn note_tick(&self, core: CoreId) {
        self.has_ticked[usize::from(core.0)].store(true, Relaxed);
    }

    /// Returns for each core whether it has ticked since the last call.
    pub fn take_ticks(&self) -> impl Iterator<Item = bool> {
        self.has_ticked.iter().map(|has_ticked| has_ticked.swap(false, Relaxed))
    }
}
