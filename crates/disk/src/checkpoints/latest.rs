//! Shares the latest checkpoint between the thread that builds it and those that send it.

use std::sync::{Arc, Condvar, Mutex, PoisonError, Weak};
use std::time::{Duration, Instant};

use super::MappedCheckpoint;

/// A token that counts its holder as a reader of the checkpoint until it is dropped.
pub type Slot = Weak<(Mutex<Option<MappedCheckpoint>>, Condvar)>;

/// The latest checkpoint, published by the background thread. Each backup in progress holds a
/// `Slot`, so the weak count of the `Arc` is the number of backups.
#[derive(Clone, Debug, Default)]
pub struct LatestCheckpoint(Arc<(Mutex<Option<MappedCheckpoint>>, Condvar)>);

impl LatestCheckpoint {
    pub fn set(&self, found: Option<MappedCheckpoint>) {
        *self.0.0.lock().unwrap_or_else(PoisonError::into_inner) = found;
        self.0.1.notify_all();
    }

    /// Registers a reader, unless there are `readers_max` already.
    pub fn reader_slot(&self, readers_max: usize) -> Option<Slot> {
        let slot = Arc::downgrade(&self.0);
        (Arc::weak_count(&self.0) <= readers_max).then_some(slot)
    }

    pub fn get(&self) -> Option<MappedCheckpoint> {
        self.0.0.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Blocks until the latest checkpoint satisfies `is_enough`, and returns it. Returns `None`
    /// after the timeout `within`.
    pub(crate) fn wait_for(
        &self,
        within: Duration,
        is_enough: impl Fn(Option<&MappedCheckpoint>) -> bool,
    ) -> Option<MappedCheckpoint> {
        let (latest, changed) = &*self.0;
        let deadline = Instant::now() + within;
        let mut found = latest.lock().unwrap_or_else(PoisonError::into_inner);
        while !is_enough(found.as_ref()) {
            let left = deadline.checked_duration_since(Instant::now())?;
            found = changed.wait_timeout(found, left).unwrap_or_else(PoisonError::into_inner).0;
        }
        found.clone()
    }
}
