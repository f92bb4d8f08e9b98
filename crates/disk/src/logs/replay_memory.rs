//! Charges the entries that startup reads from the logs. A member that restarts with an unchanged
//! memory limit always has enough, because it has charged more for them when it accepted them.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use cored_engine::memory::Replay;
use cored_store::{mvcc, redo};

use crate::Error;

/// The memory that it takes to replay the entries of all logs. It only grows.
pub(super) struct ReplayMemory {
    limit: u64,
    /// The memory that the checkpoint has taken.
    index_bytes: u64,
    /// This field and the next two are those of a [`Replay`].
    versions_bytes: AtomicU64,
    entries_bytes: AtomicU64,
    revision_bytes: AtomicU64,
}

/// For each lane of one log, the parts of its latest large revision (R12).
#[derive(Default)]
pub(super) struct LargeRevisions(BTreeMap<u16, Replay>);

impl ReplayMemory {
    pub(super) fn new(limit: u64, index_bytes: u64) -> ReplayMemory {
        ReplayMemory {
            limit,
            index_bytes,
            versions_bytes: 0.into(),
            entries_bytes: 0.into(),
            revision_bytes: 0.into(),
        }
    }

    /// Charges the next entry of `lane`.
    pub(super) fn add(&self, lane: u16, entry: &[u8], large: &mut LargeRevisions) {
        let versions_bytes = mvcc::version_bytes(entry) as u64;
        let Some((_, part)) = redo::part_in(entry) else {
            self.versions_bytes.fetch_add(versions_bytes, Relaxed);
            // An entry may have just one version, and then has about as much overhead.
            self.entries_bytes.fetch_add(versions_bytes, Relaxed);
            return;
        };
        let parts = large.0.entry(lane).or_default();
        if part.first_sub == 0 {
            *parts = Replay::default();
        }
        parts.versions_bytes += versions_bytes;
        parts.entries_bytes += entry.len() as u64;
        self.entries_bytes.fetch_add(entry.len() as u64, Relaxed);
        self.revision_bytes.fetch_max(parts.entries_bytes, Relaxed);
        // Without its last part, nothing of a revision is applied.
        if part.is_last {
            self.versions_bytes.fetch_add(parts.versions_bytes, Relaxed);
        }
    }

    /// Fails with [`Error::Memory`] unless the entries so far fit.
    pub(super) fn check(&self) -> Result<(), Error> {
        let replay = Replay {
            versions_bytes: self.versions_bytes.load(Relaxed),
            entries_bytes: self.entries_bytes.load(Relaxed),
            revision_bytes: self.revision_bytes.load(Relaxed),
        };
        let limit = self.limit;
        let needed = replay.memory_to_start(self.index_bytes);
        if needed <= limit { Ok(()) } else { Err(Error::Memory { limit, needed }) }
    }
}

#[cfg(test)]
mod tests {
    use cored_engine::memory::memory_to_start;
    use cored_store::redo::{Chunk, Part};
    use cored_store::types::Position;

    use super::*;

    /// The MiB that it takes to replay deletions, each with this many parts of 1 MiB, and with or
    /// without its last part.
    fn replay_mib(revisions: &[(u32, bool)]) -> u64 {
        let memory = ReplayMemory::new(0, 0);
        let mut large = LargeRevisions::default();
        let mut chunk = Chunk::default();
        chunk.delete(&vec![b'k'; 1 << 20]);
        for &(parts, is_complete) in revisions {
            for first_sub in 0..parts {
                let part = Part { first_sub, is_last: is_complete && first_sub + 1 == parts };
                let mut entry = Vec::new();
                chunk.begin_record(&mut entry, Position::START.next_write(), Some(part));
                entry.extend_from_slice(chunk.bytes());
                memory.add(0, &entry, &mut large);
            }
        }
        let Err(Error::Memory { needed, .. }) = memory.check() else { panic!("nothing fits") };
        (needed - memory_to_start(0, 0)) >> 20
    }

    #[test]
    fn an_incomplete_revision_takes_only_its_entries() {
        assert_eq!(replay_mib(&[(10, true)]), 20);
        assert_eq!(replay_mib(&[(10, false)]), 10);
        assert_eq!(replay_mib(&[(10, false), (10, true)]), 30);
    }

    #[test]
    fn all_entries_of_a_revision_count_however_large_it_is() {
        assert_eq!(replay_mib(&[(200, true)]), 400);
    }
}
