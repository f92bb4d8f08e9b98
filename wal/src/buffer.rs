//! An aligned byte buffer for `O_DIRECT` I/O. Its memory is always initialised.
//!
//! Small buffers come from the allocator. Large ones use `mmap`, so the kernel zeroes only the
//! pages that are used, and reclaims them as soon as the buffer is dropped.

use std::alloc::{Layout, alloc_zeroed, dealloc, handle_alloc_error};
use std::fmt;
use std::ops::Range;
use std::ptr::NonNull;
use std::slice;

use memmap2::MmapMut;

/// The size of a *disk block*. Every write is aligned to blocks, and padded to whole blocks. 4 KiB
/// suits disks with both 512-byte and 4 KiB sectors.
pub const BLOCK_BYTES: usize = 4096;

/// Buffers of at least this size use `mmap`.
const MAPPED_BYTES_MIN: usize = 256 << 10;

/// A byte vector whose address and capacity are multiples of [`BLOCK_BYTES`].
pub struct Buffer {
    start: NonNull<u8>,
    capacity_bytes: usize,
    len_bytes: usize,
    /// A range that is known to hold zeros, so that [`Buffer::pad_block`] need not write them
    /// again. It is the padding from the last call, minus the part that may have been overwritten
    /// since.
    zeros: Range<usize>,
    /// Owns the memory of a large buffer, which is only accessed through `start`.
    mapping: Option<MmapMut>,
}

impl Buffer {
    /// An empty buffer that can hold `bytes`, rounded up to whole blocks, at least one.
    pub fn with_capacity(bytes: usize) -> Buffer {
        let capacity_bytes = bytes.max(1).next_multiple_of(BLOCK_BYTES);
        let layout = layout(capacity_bytes);
        // Huge pages are avoided on purpose. A VM with free page reporting returns free huge pages
        // to its host before it returns small ones. Faulting huge pages back in took two to three
        // times as long as using small pages.
        let mut mapping = if capacity_bytes >= MAPPED_BYTES_MIN {
            Some(MmapMut::map_anon(capacity_bytes).unwrap_or_else(|_| handle_alloc_error(layout)))
        } else {
            None
        };
        let start = match &mut mapping {
            Some(mapping) => mapping.as_mut_ptr(),
            // SAFETY: the layout has a size above zero.
            None => unsafe { alloc_zeroed(layout) },
        };
        let Some(start) = NonNull::new(start) else { handle_alloc_error(layout) };
        Buffer { start, capacity_bytes, len_bytes: 0, zeros: 0..0, mapping }
    }

    pub fn zeroed(bytes: usize) -> Buffer {
        let mut buffer = Buffer::with_capacity(bytes);
        buffer.len_bytes = bytes;
        buffer
    }

    pub fn capacity(&self) -> usize {
        self.capacity_bytes
    }

    pub fn clear(&mut self) {
        self.len_bytes = 0;
    }

    /// Appends `bytes`. Panics if they do not fit: callers check the capacity first.
    pub fn extend(&mut self, bytes: &[u8]) {
        let start = self.len_bytes;
        self.grow_to(start + bytes.len());
        self[start..].copy_from_slice(bytes);
    }

    /// Appends zeros up to the next multiple of `unit`.
    pub fn pad_to(&mut self, unit: usize) {
        let start = self.len_bytes;
        self.grow_to(start.next_multiple_of(unit));
        self[start..].fill(0);
    }

    /// Appends zeros up to the next block boundary, skipping the bytes that are still zero from the
    /// previous call. That saves most of the work in a reused buffer, because a typical single
    /// record overwrites only a tenth of a block.
    pub(crate) fn pad_block(&mut self) {
        let padding = self.len_bytes..self.len_bytes.next_multiple_of(BLOCK_BYTES);
        let ends_in_zeros = self.zeros.end == padding.end;
        let zeros_from = if ends_in_zeros { self.zeros.start } else { padding.end };
        self.grow_to(zeros_from.clamp(padding.start, padding.end));
        self[padding.start..].fill(0);
        self.len_bytes = padding.end;
        self.zeros = padding;
    }

    /// Returns the memory after offset `at` to the OS if the buffer is mapped; it then reads as
    /// zeros. The caller must ensure that this memory is not in use.
    pub(crate) fn release_after(&self, at: usize) {
        let kept_bytes = at.next_multiple_of(BLOCK_BYTES);
        if self.mapping.is_some() && kept_bytes < self.capacity_bytes {
            // SAFETY: the range runs from a page boundary to the end of our mapping, and no code
            // holds a slice of it. Its pages read as zero afterwards. If the call fails, they only
            // stay allocated.
            unsafe {
                let tail = self.start.as_ptr().add(kept_bytes);
                libc::madvise(tail.cast(), self.capacity_bytes - kept_bytes, libc::MADV_DONTNEED);
            }
        }
    }

    pub(crate) fn start(&self) -> NonNull<u8> {
        self.start
    }

    /// Sets the length without zeroing the newly exposed bytes.
    pub(crate) fn grow_to(&mut self, len_bytes: usize) {
        assert!(len_bytes <= self.capacity_bytes, "the buffer is too small");
        self.len_bytes = len_bytes;
        self.zeros.start = self.zeros.start.max(len_bytes);
    }
}

impl std::ops::Deref for Buffer {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        // SAFETY: the memory holds `capacity_bytes` initialised bytes (it was zeroed), the
        // length never exceeds it, and only `self` owns it.
        unsafe { slice::from_raw_parts(self.start.as_ptr(), self.len_bytes) }
    }
}

impl std::ops::DerefMut for Buffer {
    fn deref_mut(&mut self) -> &mut [u8] {
        self.zeros.start = self.zeros.start.max(self.len_bytes);
        // SAFETY: as in `deref`, and the borrow of `self` is exclusive.
        unsafe { slice::from_raw_parts_mut(self.start.as_ptr(), self.len_bytes) }
    }
}

impl Drop for Buffer {
    fn drop(&mut self) {
        if self.mapping.is_none() {
            // SAFETY: `with_capacity` allocated it with the same layout. It is freed once.
            unsafe { dealloc(self.start.as_ptr(), layout(self.capacity_bytes)) };
        }
    }
}

impl AsRef<[u8]> for Buffer {
    fn as_ref(&self) -> &[u8] {
        self
    }
}

// SAFETY: a Buffer is the only owner of its memory, like a Vec.
unsafe impl Send for Buffer {}
// SAFETY: safe code can only read through a shared reference. `Area` also writes through a raw
// pointer and calls `release_after`, but only on bytes that it has not handed out.
unsafe impl Sync for Buffer {}

impl fmt::Debug for Buffer {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "Buffer({} of {})", self.len_bytes, self.capacity_bytes)
    }
}

fn layout(capacity_bytes: usize) -> Layout {
    Layout::from_size_align(capacity_bytes, BLOCK_BYTES)
        .expect("a capacity is a multiple of the block and far below isize::MAX")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn address_capacity_and_padding_are_aligned() {
        let mut buffer = Buffer::with_capacity(5000);
        assert_eq!(buffer.capacity(), 2 * BLOCK_BYTES);
        assert_eq!(buffer.as_ptr() as usize % BLOCK_BYTES, 0);
        buffer.extend(b"abc");
        buffer.pad_to(8);
        assert_eq!(&buffer[..], b"abc\0\0\0\0\0");
        buffer.clear();
        buffer.extend(b"z");
        buffer.pad_to(8);
        assert_eq!(&buffer[..], b"z\0\0\0\0\0\0\0", "padding must overwrite old bytes");
    }

    #[test]
    fn a_reused_buffer_pads_its_last_block_with_zeros() {
        let mut buffer = Buffer::with_capacity(2 * BLOCK_BYTES);
        for (round, len) in
            [300, 100, 200, 5000, 10, BLOCK_BYTES, 1, 6000, 5000, 7, 5].into_iter().enumerate()
        {
            buffer.clear();
            buffer.extend(&vec![1; len]);
            buffer.pad_block();
            assert_eq!(buffer.len(), len.next_multiple_of(BLOCK_BYTES));
            assert!(buffer[len..].iter().all(|byte| *byte == 0), "round {round}");
            if len == 7 {
                buffer.fill(1);
            }
        }
    }

    #[test]
    fn a_mapped_buffer_starts_zeroed_and_releases_its_tail() {
        let bytes = MAPPED_BYTES_MIN + 3 * BLOCK_BYTES;
        let mut buffer = Buffer::zeroed(bytes);
        assert_eq!(buffer.as_ptr() as usize % BLOCK_BYTES, 0);
        assert!(buffer.iter().all(|byte| *byte == 0));
        buffer.fill(7);
        buffer.release_after(BLOCK_BYTES + 1);
        assert!(buffer[..2 * BLOCK_BYTES].iter().all(|byte| *byte == 7));
        assert!(buffer[2 * BLOCK_BYTES..].iter().all(|byte| *byte == 0));
    }

    #[test]
    #[should_panic(expected = "too small")]
    fn extending_past_the_capacity_panics() {
        Buffer::with_capacity(1).extend(&[1; BLOCK_BYTES + 1]);
    }
}
