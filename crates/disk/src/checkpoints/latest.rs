//! Shares the latest checkpoint between the thread that builds it and those that send it.

use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use super::StoredCheckpoint;

/// The latest checkpoint, published by the background thread.
#[derive(Clone, Debug, Default)]
pub struct LatestCheckpoint(Arc<(Mutex<Published>, Condvar)>);

#[derive(Debug, Default)]
struct Published {
    found: Option<StoredCheckpoint>,
    /// Counts the calls of [`LatestCheckpoint::set`], which follows every build, even a failed one.
    builds: u64,
}

impl LatestCheckpoint {
    pub fn set(&self, found: Option<StoredCheckpoint>) {
        let mut published = self.lock();
        *published = Published { found, builds: published.builds + 1 };
        self.0.1.notify_all();
    }

    pub fn get(&self) -> Option<StoredCheckpoint> {
        self.lock().found.clone()
    }

    pub(super) fn builds(&self) -> u64 {
        self.lock().builds
    }

    /// Blocks until there have been more than `builds` builds, but at most for `timeout`.
    pub(super) fn wait_for_build(&self, builds: u64, timeout: Duration) {
        drop(self.0.1.wait_timeout_while(self.lock(), timeout, |it| it.builds == builds));
    }

    fn lock(&self) -> MutexGuard<'_, Published> {
        self.0.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
