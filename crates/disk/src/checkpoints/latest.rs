//! Shares the latest checkpoint between the thread that builds it and those that send it.

use std::sync::Arc;
use std::time::Duration;

use cored_store::mvcc::checkpoint::{Checkpoint, FileId};
use parking_lot::{Condvar, Mutex};

use super::StoredCheckpoint;

/// The latest checkpoint, published by the background thread.
#[derive(Clone, Debug, Default)]
pub struct LatestCheckpoint(Arc<(Mutex<Published>, Condvar)>);

#[derive(Debug, Default)]
struct Published {
    found: Option<StoredCheckpoint>,
    /// Counts the calls of [`LatestCheckpoint::set`], which follows every build, even a failed one.
    builds: u64,
    /// Whether another step of a build follows.
    is_loading: bool,
}

impl Published {
    fn complete(&self) -> Option<StoredCheckpoint> {
        self.found.clone().filter(|found| !found.checkpoint.is_partial())
    }
}

impl LatestCheckpoint {
    pub fn set(&self, found: Option<StoredCheckpoint>, is_loading: bool) {
        let mut published = self.0.0.lock();
        if let (Some(old), Some(new)) = (&published.found, &found)
            && !Arc::ptr_eq(&old.checkpoint, &new.checkpoint)
        {
            new.checkpoint.inherit_faults(&old.checkpoint);
        }
        *published = Published { found, builds: published.builds + 1, is_loading };
        self.0.1.notify_all();
    }

    /// Returns `None` while the checkpoint in memory is partial.
    pub fn get(&self) -> Option<StoredCheckpoint> {
        self.0.0.lock().complete()
    }

    /// Like [`LatestCheckpoint::get`], but blocks while a build is taking its steps.
    pub fn wait(&self) -> Option<StoredCheckpoint> {
        let mut published = self.0.0.lock();
        self.0.1.wait_while(&mut published, |it| it.is_loading);
        published.complete()
    }

    /// The checkpoint in memory, even if it is partial.
    pub fn in_memory(&self) -> Option<Arc<Checkpoint>> {
        self.0.0.lock().found.as_ref().map(|found| Arc::clone(&found.checkpoint))
    }

    /// Reports a corrupt file to the latest checkpoint, if that still uses it. A build that is running
    /// passes the report on to its result.
    pub fn report_faulty(&self, file: FileId) {
        if let Some(found) = &self.0.0.lock().found
            && found.checkpoint.files().contains_key(&file)
        {
            found.checkpoint.report_faulty(file);
        }
    }

    pub(super) fn builds(&self) -> u64 {
        self.0.0.lock().builds
    }

    /// Blocks until there have been more than `builds` builds, but at most for `timeout`.
    pub(super) fn wait_for_build(&self, builds: u64, timeout: Duration) {
        self.0.1.wait_while_for(&mut self.0.0.lock(), |it| it.builds == builds, timeout);
    }
}
