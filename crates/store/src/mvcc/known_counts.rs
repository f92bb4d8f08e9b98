//! Reuses the counts of ranges, so that each page of a list does not count the rest of it again.
//!
//! The count of a range at a committed revision never changes. The pages of a list have the same
//! revision and the same end key, and differ only in their start keys. A page therefore has to
//! count only the keys between its start and a remembered one, however many writes have followed
//! that revision. For a list at revision 7, with 500 keys per page:
//!
//! ```text
//! page   range    count   returns   remembers
//! 1      [a, z)   9,000   a … f     (f, z) at 7 has 8,500 keys
//! 2      (f, z)   8,500   g … k     (k, z) at 7 has 8,000 keys
//! ```

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

use super::Store;
use crate::types::{KeyRange, Revision};

/// The maximum number of paginated lists whose count a store remembers. Beyond that, the list that
/// has been idle longest is forgotten.
const COUNTS_MAX: usize = 64;

/// A count is not remembered if its range's start and end keys together exceed this size.
const RANGE_BYTES_MAX: usize = 4096;

/// The highest revision at which a store has created or deleted a key. Other cores read it to check
/// whether a count that they got from this store is still valid at a later revision.
///
/// It is raised when the version is applied, and so before the watermark reaches it. A rollback
/// does not lower it. Versions that arrive in a range move do not raise it.
#[derive(Clone, Debug, Default)]
pub struct KeySetRevision(Arc<AtomicI64>);

impl KeySetRevision {
    pub fn get(&self) -> Revision {
        Revision(self.0.load(Ordering::Acquire))
    }

    /// Only one thread writes, so the load and the store need not be atomic together.
    pub(super) fn raise(&self, at: Revision) {
        if at > self.get() {
            self.0.store(at.0, Ordering::Release);
        }
    }
}

/// Counts of ranges that the store owns, in the order in which they were remembered.
#[derive(Default)]
pub(super) struct KnownCounts(Vec<KnownCount>);

/// `range` has `count` live keys at revision `at`.
pub(super) struct KnownCount {
    pub(super) range: KeyRange,
    at: Revision,
    pub(super) count: usize,
}

impl KnownCounts {
    /// Returns the remembered count from which the count of `range` is cheapest to derive. The
    /// candidates are the counts at `at` that have the same end key as `range`. The one with the
    /// greatest start key at or before `range.start` is preferred. If all candidates start after
    /// `range.start`, the one with the lowest start key is returned.
    pub(super) fn nearest(&self, range: &KeyRange, at: Revision) -> Option<&KnownCount> {
        if let Some((_, known)) = self.preceding(range, at) {
            return Some(known);
        }
        self.with_end(range, at).map(|(_, known)| known).min_by_key(|known| &known.range.start)
    }

    /// Finds the count for the previous page of `range`, and returns it with its index. It is at
    /// `at`, has the same end key, and has the greatest start key at or before `range.start`.
    fn preceding(&self, range: &KeyRange, at: Revision) -> Option<(usize, &KnownCount)> {
        let before = self.with_end(range, at).filter(|(_, known)| known.range.start <= range.start);
        before.max_by_key(|(_, known)| &known.range.start)
    }

    /// The counts at `at` with the same end as `range`, each with its index.
    fn with_end<'a>(
        &'a self,
        range: &KeyRange,
        at: Revision,
    ) -> impl Iterator<Item = (usize, &'a KnownCount)> {
        let all = self.0.iter().enumerate();
        all.filter(move |(_, known)| known.at == at && known.range.end == range.end)
    }

    pub(super) fn has_any_above(&self, revision: Revision) -> bool {
        self.0.iter().any(|known| known.at > revision)
    }

    pub(super) fn keep_within(&mut self, owned: &[KeyRange]) {
        self.0.retain(|known| owned.iter().any(|range| range.covers(&known.range)));
    }
}

impl Store {
    pub fn key_set_revision(&self) -> &KeySetRevision {
        &self.key_set
    }

    /// Remembers that `range` has `count` keys at `at`, in place of the previous page's count.
    /// The store must own the range, and `at` must be committed and applied: a rollback keeps counts.
    pub fn remember_count(&mut self, range: KeyRange, at: Revision, count: usize) {
        let bytes = range.start.len() + range.end.as_ref().map_or(0, Vec::len);
        if bytes > RANGE_BYTES_MAX {
            return;
        }
        let previous = self.counts.preceding(&range, at).map(|(index, _)| index);
        let counts = &mut self.counts.0;
        if let Some(index) = previous {
            counts.remove(index);
        } else if counts.len() == COUNTS_MAX {
            counts.remove(0);
        }
        counts.push(KnownCount { range, at, count });
    }

    /// Finds the remembered range at `at` that ends where `range` starts, and extends it by `range`
    /// and its `count`. Does nothing if there is no such range.
    ///
    /// A range that is too expensive to count in one call is counted in consecutive subranges (the
    /// engine's `SliceOutput::Length`). The shard first remembers an empty range at the start key,
    /// and then calls this for each subrange. The count of the whole range thus accumulates.
    pub fn extend_count(&mut self, range: KeyRange, at: Revision, count: usize) {
        let is_adjacent =
            |known: &KnownCount| known.at == at && known.range.end.as_ref() == Some(&range.start);
        if let Some(index) = self.counts.0.iter().rposition(is_adjacent)
            && !range.is_empty()
        {
            let known = self.counts.0.remove(index);
            let joined = KeyRange { start: known.range.start, end: range.end };
            self.remember_count(joined, at, known.count + count);
        }
    }
}
