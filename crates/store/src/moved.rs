//! How a shard's indexes of leased keys and of watchers follow a range move (R10).
//!
//! Dividing an index would take time in proportion to its size, while writes wait. The old owner
//! therefore *seals* it: the index becomes immutable, and each of the two owners reads it within
//! its own range, beside an index of its own that takes the changes. Each owner then *adopts* the
//! sealed entries into its own index, a few per turn, and the last one frees the sealed index in
//! the same way.

use crate::types::KeyRange;

/// The entries of a sealed index that are in `range`, which is never empty.
#[derive(Clone, Debug)]
pub struct SealedPart<T> {
    pub(crate) range: KeyRange,
    pub(crate) entries: T,
}

/// Removes `range` from `parts`, and returns what was removed. O(parts).
pub(crate) fn cut<T: Clone>(
    parts: &mut Vec<SealedPart<T>>,
    range: &KeyRange,
) -> Vec<SealedPart<T>> {
    let mut inside = Vec::new();
    for part in std::mem::take(parts) {
        let restrict = |range| SealedPart { range, entries: part.entries.clone() };
        inside.extend(part.range.intersect(range).map(restrict));
        parts.extend(part.range.without(range).map(restrict));
    }
    inside
}
