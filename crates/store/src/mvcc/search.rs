//! Helpers for searching sorted keys, shared by a layer's index and the checkpoint's blocks.

use std::ops::Range;

pub(super) fn common_prefix_len(a: &[u8], b: &[u8]) -> usize {
    a.iter().zip(b).take_while(|(a, b)| a == b).count()
}

/// A key's *hint*: its four bytes after the first `skip`, zero-padded. Among keys that share the
/// skipped prefix, `a < b` implies `hint(a) <= hint(b)`.
#[inline]
pub(super) fn hint(key: &[u8], skip: usize) -> u32 {
    u32::from_be_bytes(match key[skip..] {
        [a, b, c, d, ..] => [a, b, c, d],
        [a, b, c] => [a, b, c, 0],
        [a, b] => [a, b, 0, 0],
        [a] => [a, 0, 0, 0],
        [] => [0; 4],
    })
}

/// Like [`slice::partition_point`], for a range of indexes.
#[inline]
pub(super) fn partition_point(
    mut range: Range<usize>,
    mut is_before: impl FnMut(usize) -> bool,
) -> usize {
    while range.start < range.end {
        let middle = range.start.midpoint(range.end);
        if is_before(middle) {
            range.start = middle + 1;
        } else {
            range.end = middle;
        }
    }
    range.start
}
