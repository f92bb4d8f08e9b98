//! Shares the latest checkpoint between the thread that builds it and those that send it.

use std::sync::{Arc, Condvar, Mutex, PoisonError, Weak};
use std::time::{Duration, Instant};

use super::Found;

/// Counts as a reader of the checkpoint until it is dropped.
pub type Slot = Weak<(Mutex<Option<Found>>, Condvar)>;

/// The latest checkpoint, published by the background thread. Each backup in progress holds a weak
/// reference, used only to count them.
#[derive(Clone, Debug, Default)]
pub struct Newest(Arc<(Mutex<Option<Found>>, Condvar)>);

impl Newest {
    pub fn set(&self, found: Option<Found>) {
        *self.0.0.lock().unwrap_or_else(PoisonError::into_inner) = found;
        self.0.1.notify_all();
    }

    /// Registers a reader, unless there are `readers_max` already.
    pub fn reader_slot(&self, readers_max: usize) -> Option<Slot> {
        let slot = Arc::downgrade(&self.0);
        (Arc::weak_count(&self.0) <= readers_max).then_some(slot)
    }

    pub fn get(&self) -> Option<Found> {
        self.0.0.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Blocks until the latest checkpoint satisfies `is_enough`, and returns it. Returns `None`
    /// after the timeout `within`.
    pub fn wait_for(
        &self,
        within: Duration,
        is_enough: impl Fn(Option<&Found>) -> bool,
    ) -> Option<Found> {
        let (newest, changed) = &*self.0;
        let deadline = Instant::now() + within;
        let mut found = newest.lock().unwrap_or_else(PoisonError::into_inner);
        while !is_enough(found.as_ref()) {
            let left = deadline.checked_duration_since(Instant::now())?;
            found = changed.wait_timeout(found, left).unwrap_or_else(PoisonError::into_inner).0;
        }
        found.clone()
    }
}
