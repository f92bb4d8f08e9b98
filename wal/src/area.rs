//! The buffer that recovery reads a segment into. Recovery parses the bytes that have arrived while
//! the disk is still filling the rest. It then hands out the parsed bytes as read-only `Bytes`
//! that share this memory, so payloads are not copied.

use std::ops::Range;
use std::ptr::NonNull;
use std::slice;
use std::sync::Arc;

use bytes::Bytes;

use crate::buffer::Buffer;

/// Memory for one segment.
///
/// It has three consecutive regions: bytes that were handed out and are now immutable, bytes that
/// have arrived and belong to the reader, and the remainder, which the disk is writing to.
pub struct Area {
    /// Keeps the memory alive. Never use it as a slice, which would alias all three regions.
    memory: Arc<Buffer>,
    start: NonNull<u8>,
    handed_out: usize,
}

impl Area {
    pub fn new(bytes: usize) -> Area {
        let mut buffer = Buffer::zeroed(bytes);
        let start = NonNull::new(buffer.as_mut_ptr()).expect("memory of a buffer");
        Area { memory: Arc::new(buffer), start, handed_out: 0 }
    }

    /// Returns an area of `bytes` for the next segment. Reuses this allocation, without clearing
    /// it, if it has that size and no slice of it is still alive.
    pub(crate) fn reuse(mut self, bytes: usize) -> Area {
        if self.capacity() != bytes || Arc::get_mut(&mut self.memory).is_none() {
            return Area::new(bytes);
        }
        self.handed_out = 0;
        self
    }

    /// The size in bytes, rounded up to whole blocks.
    pub fn capacity(&self) -> usize {
        self.memory.capacity()
    }

    /// The address of byte `from`, as the destination of a disk read. The disk may write at or
    /// after this address, but never before it.
    pub(crate) fn target(&mut self, from: usize) -> *mut u8 {
        assert!(
            (self.handed_out..=self.capacity()).contains(&from),
            "the target was handed out, or is outside the area"
        );
        self.start.as_ptr().wrapping_add(from)
    }

    /// Returns the memory after what was handed out to the OS, and so discards the bytes there. No
    /// read is in flight, because the disk owns the area during those.
    pub(crate) fn release_remainder(&mut self) {
        self.memory.release_after(self.handed_out);
    }

    /// Copies `bytes` to offset `from`.
    #[cfg(any(test, feature = "testing"))]
    pub(crate) fn fill(&mut self, from: usize, bytes: &[u8]) {
        assert!(bytes.len() <= self.capacity() - from, "the area is too small");
        let to = self.target(from);
        // SAFETY: the range is in bounds and past everything handed out, and `self` is borrowed
        // exclusively.
        unsafe { to.copy_from_nonoverlapping(bytes.as_ptr(), bytes.len()) }
    }

    /// Returns the bytes below `upto` that have not been handed out yet.
    ///
    /// # Safety
    /// Nothing may write to the memory below `upto` any more.
    pub(crate) unsafe fn arrived(&mut self, upto: usize) -> ReceivedPart<'_> {
        assert!((self.handed_out..=self.capacity()).contains(&upto), "less than was handed out");
        ReceivedPart { area: self, upto }
    }
}

impl std::fmt::Debug for Area {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(out, "Area({} handed out of {})", self.handed_out, self.capacity())
    }
}

// SAFETY: the memory is not tied to a thread, and the slices that were handed out are read-only.
// All writes go through the `Area`. That includes the disk's writes: `Disk::read_through` owns the
// area until its reads have completed.
unsafe impl Send for Area {}

/// The part of an [`Area`] that has arrived and was not handed out.
#[derive(Debug)]
pub struct ReceivedPart<'a> {
    area: &'a mut Area,
    upto: usize,
}

impl ReceivedPart<'_> {
    pub fn range(&self) -> Range<usize> {
        self.area.handed_out..self.upto
    }

    pub fn bytes(&mut self) -> &mut [u8] {
        let range = self.range();
        // SAFETY: the range is in bounds and initialised. The caller of `Area::arrived` guarantees
        // that the disk no longer writes to it, and `self` is borrowed exclusively.
        unsafe { slice::from_raw_parts_mut(self.area.start.as_ptr().add(range.start), range.len()) }
    }

    /// Hands out the bytes up to offset `to`. Each returned slice keeps the whole area allocated.
    pub fn hand_out(&mut self, to: usize) -> Bytes {
        assert!(
            self.range().contains(&to) || to == self.upto,
            "only bytes that have arrived can be handed out"
        );
        let range = self.area.handed_out..to;
        self.area.handed_out = to;
        Bytes::from_owner(Part { memory: Arc::clone(&self.area.memory), range })
    }
}

/// A read-only slice that keeps the area's memory alive.
struct Part {
    memory: Arc<Buffer>,
    range: Range<usize>,
}

impl AsRef<[u8]> for Part {
    fn as_ref(&self) -> &[u8] {
        // SAFETY: in bounds and initialised; what was handed out is only read.
        unsafe {
            let start = self.memory.start().as_ptr().add(self.range.start);
            slice::from_raw_parts(start, self.range.len())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slices_stay_valid_while_the_rest_is_filled() {
        let mut area = Area::new(6000);
        assert_eq!(area.capacity(), 8192);
        area.fill(0, b"one two ");
        // SAFETY: only this test writes.
        let mut arrived = unsafe { area.arrived(8) };
        arrived.bytes()[..3].make_ascii_uppercase();
        let one = arrived.hand_out(4);
        assert_eq!((arrived.range(), &*arrived.bytes()), (4..8, &b"two "[..]));
        area.fill(8, b"three");
        // SAFETY: as above.
        let mut arrived = unsafe { area.arrived(13) };
        let rest = arrived.hand_out(13);
        drop(area);
        assert_eq!((&one[..], &rest[..]), (&b"ONE "[..], &b"two three"[..]));
    }

    #[test]
    fn memory_is_reused_once_all_slices_are_dropped() {
        let mut area = Area::new(4096);
        area.fill(0, b"one");
        // SAFETY: only this test writes.
        let one = unsafe { area.arrived(3) }.hand_out(3);
        let mut area = area.reuse(4096);
        area.fill(0, b"two");
        assert_eq!(&one[..], b"one");
        let start = area.target(0);
        let mut area = area.reuse(4096);
        assert_eq!(area.target(0), start);
    }

    #[test]
    #[should_panic(expected = "handed out")]
    fn overwriting_handed_out_bytes_panics() {
        let mut area = Area::new(10);
        // SAFETY: only this test writes.
        let _given = unsafe { area.arrived(5) }.hand_out(5);
        area.fill(4, b"x");
    }
}
