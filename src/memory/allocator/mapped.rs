//! Large blocks in mappings of their own, and the reuse of those that were freed.
//!
//! mimalloc puts blocks of this range of sizes into pages of 4 MiB, with separate pages for each
//! thread and size class. It returns a page to the kernel only when all its blocks are free. A member
//! with 45 MiB of live blocks thus kept 95 MiB.
//!
//! A new mapping must be faulted in and zeroed, though, and a checkpoint replaces every block of the
//! index by one of nearly the same size. So a few freed mappings are kept for reuse, as
//! *spare mappings*. All mappings have room for the largest block, and only the pages that a block
//! covers are resident. Any spare therefore serves any request, and the one with the closest size
//! saves the most.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::sync::{Mutex, TryLockError};

use mimalloc::sys::{mi_free, mi_malloc_aligned, mi_usable_size};

pub(super) const BYTES_MIN: usize = 80 << 10;
pub(super) const BYTES_MAX: usize = 512 << 10;

/// mimalloc maps a block with this alignment separately, and unmaps it when it is freed.
pub(super) const ALIGN: usize = 128 << 10;

/// Up to this limit, large blocks are mapped separately. That costs system calls and page faults,
/// and a larger member could exceed the kernel's default of 65,530 mappings.
const SMALL_LIMIT_BYTES: u64 = 1 << 30;

/// The spares take at most this fraction (1/n) of the limit. That is what one step of a checkpoint
/// replaces of a full index.
const SPARES_SHARE: u64 = 64;
const SPARES_MAX: usize = 96;

static IS_ON: AtomicBool = AtomicBool::new(false);
static SPARE_BYTES_MAX: AtomicUsize = AtomicUsize::new(0);
static SPARES: Mutex<Spares> = Mutex::new(Spares::NONE);

struct Spares {
    /// The first `len` are in use.
    blocks: [Spare; SPARES_MAX],
    len: usize,
    bytes: usize,
}

#[derive(Clone, Copy)]
struct Spare {
    address: usize,
    /// The size of the block that was freed.
    size: usize,
}

impl Spares {
    const NONE: Spares =
        Spares { blocks: [Spare { address: 0, size: 0 }; SPARES_MAX], len: 0, bytes: 0 };

    fn take_closest(&mut self, size: usize) -> Option<Spare> {
        let index = (0..self.len).min_by_key(|index| self.blocks[*index].size.abs_diff(size))?;
        let spare = self.blocks[index];
        self.len -= 1;
        self.blocks[index] = self.blocks[self.len];
        self.bytes -= spare.size;
        Some(spare)
    }

    fn add(&mut self, spare: Spare) -> bool {
        let fits =
            self.len < SPARES_MAX && self.bytes + spare.size <= SPARE_BYTES_MAX.load(Relaxed);
        if fits {
            self.blocks[self.len] = spare;
            self.len += 1;
            self.bytes += spare.size;
        }
        fits
    }
}

/// Calls `change`, unless another thread has the lock. That thread may have been preempted, and a core
/// must not wait for it.
fn with_spares<T>(change: impl FnOnce(&mut Spares) -> T) -> Option<T> {
    match SPARES.try_lock() {
        Ok(mut spares) => Some(change(&mut spares)),
        Err(TryLockError::WouldBlock | TryLockError::Poisoned(_)) => None,
    }
}

/// Adapts later allocations to the memory that the process can get.
pub(crate) fn set_limit(limit_bytes: u64) {
    IS_ON.store(limit_bytes <= SMALL_LIMIT_BYTES, Relaxed);
    SPARE_BYTES_MAX.store((limit_bytes.min(SMALL_LIMIT_BYTES) / SPARES_SHARE) as usize, Relaxed);
}

/// Whether a block with this size and alignment should come from [`alloc`].
pub(super) fn is_wanted(size: usize, align: usize) -> bool {
    size > BYTES_MIN && size <= BYTES_MAX && align <= ALIGN && IS_ON.load(Relaxed)
}

/// Allocates a block of a [wanted](is_wanted) size, whose content is undefined.
pub(super) fn alloc(size: usize) -> *mut u8 {
    let Some(spare) = with_spares(|spares| spares.take_closest(size)).flatten() else {
        // SAFETY: the function accepts any size, and the alignment is a power of two.
        return unsafe { mi_malloc_aligned(BYTES_MAX, ALIGN).cast() };
    };
    let block = std::ptr::with_exposed_provenance_mut::<u8>(spare.address);
    let end = size.next_multiple_of(rustix::param::page_size());
    if spare.size > end {
        // SAFETY: the pages are within the mapping, which nothing else uses. If the call fails, they
        // only stay resident.
        unsafe { libc::madvise(block.add(end).cast(), BYTES_MAX - end, libc::MADV_DONTNEED) };
    }
    block
}

/// Frees a block, or keeps it as a spare if it is from [`alloc`].
///
/// # Safety
/// `block` comes from mimalloc with this size, and is no longer used.
pub(super) unsafe fn free(block: *mut u8, size: usize) {
    // The limit may have changed since the block was allocated, so its size does not prove that it is
    // from `alloc`. But any block with this alignment and room is as good.
    // SAFETY: the caller guarantees that the block is valid.
    let has_room =
        block.addr().is_multiple_of(ALIGN) && unsafe { mi_usable_size(block.cast()) } >= BYTES_MAX;
    let spare = Spare { address: block.expose_provenance(), size };
    if is_wanted(size, 1) && has_room && with_spares(|spares| spares.add(spare)) == Some(true) {
        return;
    }
    // SAFETY: the caller upholds the same contract.
    unsafe { mi_free(block.cast()) }
}

/// Returns the spares to the kernel.
pub fn release_spares() {
    let Some(spares) = with_spares(|spares| std::mem::replace(spares, Spares::NONE)) else {
        return;
    };
    for spare in &spares.blocks[..spares.len] {
        // SAFETY: the block comes from mimalloc, and only the list referred to it.
        unsafe { mi_free(std::ptr::with_exposed_provenance_mut(spare.address)) }
    }
}
