//! The progress of a large revision, which is applied part by part (R12). The coordinator postpones
//! costly work while one is partly applied. A follower extends the timeouts of its requests while
//! one makes progress, because all later revisions wait for it.

use std::sync::atomic::{
    AtomicI64, AtomicU64,
    Ordering::{Relaxed, SeqCst},
};

use cored_store::types::Revision;

#[derive(Debug, Default)]
pub struct LargeRevision {
    /// The latest large revision of which a core has applied a part.
    revision: AtomicI64,
    /// The time until which `revision` counts as partly applied. Each applied part extends it.
    applying_until_ms: AtomicU64,
    last_part_ms: AtomicU64,
}

impl LargeRevision {
    /// Records that a core has applied a part of the large revision `at`. [`Self::applying`] then
    /// returns `at` until the watermark reaches it, but at most until `until_ms`.
    pub fn note_applying(&self, at: Revision, until_ms: u64) {
        self.revision.store(at.0, SeqCst);
        self.applying_until_ms.fetch_max(until_ms, SeqCst);
    }

    /// The latest large revision of which a core has applied a part, or 0.
    pub fn latest(&self) -> Revision {
        Revision(self.revision.load(Relaxed))
    }

    /// The large revision above `watermark` that is partly applied, if any.
    pub fn applying(&self, watermark: Revision, now_ms: u64) -> Option<Revision> {
        let at = Revision(self.revision.load(SeqCst));
        let until_ms = self.applying_until_ms.load(SeqCst);
        if now_ms < until_ms && watermark < at { Some(at) } else { None }
    }

    /// Records that a follower has received or applied a part of a large revision.
    pub fn note_part(&self, now_ms: u64) {
        self.last_part_ms.fetch_max(now_ms, Relaxed);
    }

    /// When a large revision last made progress on a follower, or 0 if never.
    pub fn last_part_ms(&self) -> u64 {
        self.last_part_ms.load(Relaxed)
    }
}
