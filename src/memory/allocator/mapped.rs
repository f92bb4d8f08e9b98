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
//!
//! The mappings come from the kernel, which reuses their addresses. mimalloc could map a block
//! separately too, but it places each mapping 256 MiB after the one before, and never frees the
//! tables that describe those addresses. That leaks 4 KiB for each mapping, and up to 448 MiB.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::sync::{Mutex, TryLockError};

use mimalloc::sys::mi_any_heap_contains;

pub(super) const BYTES_MIN: usize = 80 << 10;
pub(super) const BYTES_MAX: usize = 512 << 10;

/// A block starts at a page, and no kernel has smaller pages.
const ALIGN: usize = 4 << 10;

/// The unused bytes of a mapping before its block. mimalloc knows its own memory in units of 64 KiB,
/// so without this gap, it could claim a block that directly follows one of its own mappings.
const GAP_BYTES: usize = 128 << 10;
const MAPPING_BYTES: usize = GAP_BYTES + BYTES_MAX;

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

fn is_in_range(size: usize) -> bool {
    size > BYTES_MIN && size <= BYTES_MAX
}

/// Whether a block with this size and alignment should come from [`alloc`].
pub(super) fn is_wanted(size: usize, align: usize) -> bool {
    is_in_range(size) && align <= ALIGN && IS_ON.load(Relaxed)
}

/// Whether `block`, which has this size, is from [`alloc`]. The limit may have changed since the block
/// was allocated, so its size alone does not tell.
pub(super) fn owns(block: *mut u8, size: usize) -> bool {
    // SAFETY: the function accepts any address.
    is_in_range(size) && !unsafe { mi_any_heap_contains(block.cast()) }
}

/// Allocates a block of a [wanted](is_wanted) size, whose content is undefined. Returns null if the
/// kernel rejects another mapping.
pub(super) fn alloc(size: usize) -> *mut u8 {
    let Some(spare) = with_spares(|spares| spares.take_closest(size)).flatten() else {
        return map();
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

/// Unmaps a block, or keeps it as a spare.
///
/// # Safety
/// `block` comes from [`alloc`] with this size, and is no longer used.
pub(super) unsafe fn free(block: *mut u8, size: usize) {
    let spare = Spare { address: block.expose_provenance(), size };
    if IS_ON.load(Relaxed) && with_spares(|spares| spares.add(spare)) == Some(true) {
        return;
    }
    // SAFETY: the caller upholds the same contract.
    unsafe { unmap(block) }
}

/// Returns the spares to the kernel.
pub fn release_spares() {
    let Some(spares) = with_spares(|spares| std::mem::replace(spares, Spares::NONE)) else {
        return;
    };
    for spare in &spares.blocks[..spares.len] {
        // SAFETY: the block comes from `map`, and only the list referred to it.
        unsafe { unmap(std::ptr::with_exposed_provenance_mut(spare.address)) }
    }
}

/// Returns the block in a new mapping, or null.
fn map() -> *mut u8 {
    let access = libc::PROT_READ | libc::PROT_WRITE;
    let flags = libc::MAP_PRIVATE | libc::MAP_ANONYMOUS | libc::MAP_NORESERVE;
    // SAFETY: the kernel chooses an address that is not in use.
    let mapping = unsafe { libc::mmap(std::ptr::null_mut(), MAPPING_BYTES, access, flags, -1, 0) };
    if mapping == libc::MAP_FAILED {
        return std::ptr::null_mut();
    }
    // The kernel merges adjacent mappings, and a huge page would make their unused parts resident.
    // SAFETY: the advice changes no content. It fails on a kernel without huge pages.
    unsafe { libc::madvise(mapping, MAPPING_BYTES, libc::MADV_NOHUGEPAGE) };
    mapping.cast::<u8>().wrapping_add(GAP_BYTES)
}

/// # Safety
/// `block` comes from [`map`], and is no longer used.
unsafe fn unmap(block: *mut u8) {
    // SAFETY: this is the whole mapping of the block. The call fails only if the process has too many
    // mappings, which `SMALL_LIMIT_BYTES` prevents.
    unsafe { libc::munmap(block.sub(GAP_BYTES).cast(), MAPPING_BYTES) };
}
