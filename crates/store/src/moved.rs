//! How a shard's indexes of leased keys and of watchers follow a range move (R10).
//!
//! Dividing an index would take time in proportion to its size, while writes wait. The old owner
//! therefore seals it: the index becomes immutable, and each of the two owners reads it within
//! its own range, beside an index of its own that takes the changes. Each owner then *adopts* the
//! sealed entries into its own index, a few per turn, and the last one frees the sealed index in
//! the same way.

use crate::types::KeyRange;

/// The entries of a sealed index that are in `range`, which is never empty.
#[derive(Clone, Debug)]
pub struct SealedRange<T> {
    pub(crate) range: KeyRange,
    pub(crate) entries: T,
}

/// Removes `range` from `sealed`, and returns what was removed. O(`sealed.len()`).
pub(crate) fn cut<T: Clone>(
    sealed: &mut Vec<SealedRange<T>>,
    range: &KeyRange,
) -> Vec<SealedRange<T>> {
    let mut inside = Vec::new();
    for one in std::mem::take(sealed) {
        let restrict = |range| SealedRange { range, entries: one.entries.clone() };
        inside.extend(one.range.intersect(range).map(restrict));
        sealed.extend(one.range.without(range).map(restrict));
    }
    inside
}
