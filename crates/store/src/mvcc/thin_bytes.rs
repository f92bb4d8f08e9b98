//! A heap-allocated byte slice behind a thin pointer: the length is stored in the allocation.

use std::alloc::{Layout, alloc, dealloc, handle_alloc_error};
use std::ops::Deref;
use std::ptr::NonNull;
use std::slice;

pub(super) const LENGTH_BYTES: usize = size_of::<u32>();

/// An immutable byte slice in 8 bytes, where a `Box<[u8]>` would take 16.
pub(super) struct ThinBytes(NonNull<u8>);

impl ThinBytes {
    /// Concatenates two slices, which must total less than 4 GiB.
    pub(super) fn concat(first: &[u8], second: &[u8]) -> ThinBytes {
        let len = first.len() + second.len();
        let layout = layout(len);
        let length = u32::try_from(len).expect("less than 4 GiB").to_ne_bytes();
        // SAFETY: the layout has non-zero size. The allocation fits the length and both parts, and
        // does not overlap them.
        unsafe {
            let Some(start) = NonNull::new(alloc(layout)) else { handle_alloc_error(layout) };
            let mut at = start.as_ptr();
            for part in [&length[..], first, second] {
                at.copy_from_nonoverlapping(part.as_ptr(), part.len());
                at = at.add(part.len());
            }
            ThinBytes(start)
        }
    }

    #[inline]
    fn length(&self) -> usize {
        // SAFETY: the allocation starts with the length.
        let length = unsafe { self.0.cast::<[u8; LENGTH_BYTES]>().read() };
        u32::from_ne_bytes(length) as usize
    }
}

impl Deref for ThinBytes {
    type Target = [u8];

    #[inline]
    fn deref(&self) -> &[u8] {
        // SAFETY: the length is followed by this many bytes, which never change.
        unsafe { slice::from_raw_parts(self.0.as_ptr().add(LENGTH_BYTES), self.length()) }
    }
}

impl Drop for ThinBytes {
    fn drop(&mut self) {
        // SAFETY: allocated with the same layout, and freed once.
        unsafe { dealloc(self.0.as_ptr(), layout(self.length())) }
    }
}

// SAFETY: it owns its allocation exclusively, like a `Box`.
unsafe impl Send for ThinBytes {}
// SAFETY: shared references only allow reads.
unsafe impl Sync for ThinBytes {}

fn layout(len: usize) -> Layout {
    Layout::from_size_align(LENGTH_BYTES + len, align_of::<u32>()).expect("less than 4 GiB")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn concat_round_trips() {
        let parts: [&[u8]; 4] = [b"", b"a", b"four", &[7; 5000]];
        for (first, second) in parts.iter().flat_map(|a| parts.iter().map(move |b| (a, b))) {
            assert_eq!(ThinBytes::concat(first, second)[..], [*first, *second].concat());
        }
    }
}
