//! The server's allocator. It allocates and frees many buffers of a few KiB. glibc's allocator
//! searches and coalesces free lists for each, which took a seventh of a JSON request's CPU time.

mod live;
mod mapped;
mod options;

use std::alloc::{GlobalAlloc, Layout};
use std::cell::Cell;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering::Relaxed};
use std::thread::Thread;

use mimalloc::MiMalloc;
use mimalloc::sys::{
    MI_SMALL_SIZE_MAX, mi_collect, mi_free, mi_malloc, mi_malloc_aligned, mi_malloc_small,
};

pub(crate) use live::live_bytes;
pub use mapped::release_spares;
pub(crate) use mapped::set_limit;

/// Returns the memory that has been free for at least a second to the kernel.
pub fn release_idle_memory() {
    // SAFETY: any thread may call it at any time.
    unsafe { mi_collect(false) };
}

/// Returns all free pages to the kernel, even those that are about to be used again.
pub(crate) fn release_free_memory() {
    release_spares();
    // SAFETY: any thread may call it at any time.
    unsafe { mi_collect(true) };
}

static IS_TIGHT: AtomicBool = AtomicBool::new(false);

/// Sets whether [`release_own_pages`] does anything.
pub(crate) fn set_tight(is_tight: bool) {
    IS_TIGHT.store(is_tight, Relaxed);
}

/// While memory is tight, gives up the calling thread's pages whose blocks other threads have freed.
/// Only their owner can. It takes time, so a core otherwise keeps them for its next allocations.
pub(crate) fn release_own_pages() {
    if IS_TIGHT.load(Relaxed) {
        release_idle_memory();
    }
}

/// Blocks up to this size, which is the most that `mi_malloc_small` accepts, do not count toward the
/// [`Trigger`]. There are too many, and they add up slowly.
const UNCOUNTED_BYTES_MAX: usize = MI_SMALL_SIZE_MAX;

/// A thread reports what it has allocated in batches of this size, so that cores rarely write to the
/// same cache line.
const BATCH_BYTES: usize = 256 << 10;

thread_local! {
    static UNREPORTED_BYTES: Cell<usize> = const { Cell::new(0) };
}

static TRIGGER: Trigger = Trigger::new();

/// Unparks a thread once the process has allocated a given amount. Freed blocks are not subtracted,
/// because the allocator may not reuse them.
pub(crate) struct Trigger {
    thread: OnceLock<Thread>,
    left_bytes: AtomicI64,
}

/// The trigger that counts this allocator's blocks.
pub(crate) fn trigger() -> &'static Trigger {
    &TRIGGER
}

impl Trigger {
    const fn new() -> Trigger {
        Trigger { thread: OnceLock::new(), left_bytes: AtomicI64::new(0) }
    }

    /// Unparks the calling thread after `bytes` more. It must always be the same thread.
    pub(crate) fn arm(&self, bytes: u64) {
        self.thread.get_or_init(std::thread::current);
        self.left_bytes.store(bytes.try_into().unwrap_or(i64::MAX), Relaxed);
    }

    /// Unparks the thread now. Does not allocate.
    pub(crate) fn fire(&self) {
        if let Some(thread) = self.thread.get() {
            thread.unpark();
        }
    }

    fn add(&self, bytes: usize) {
        let bytes = bytes as i64;
        let left_bytes = self.left_bytes.fetch_sub(bytes, Relaxed);
        if (1..=bytes).contains(&left_bytes) {
            self.fire();
        }
    }
}

fn count(size: usize) {
    let bytes = UNREPORTED_BYTES.get().saturating_add(size);
    if bytes < BATCH_BYTES {
        UNREPORTED_BYTES.set(bytes);
    } else {
        UNREPORTED_BYTES.set(0);
        TRIGGER.add(bytes);
    }
}

/// Allocates a block that is too large or too aligned for the fast path.
#[inline(never)]
fn alloc_counted(size: usize, align: usize) -> *mut u8 {
    count(size);
    if mapped::is_wanted(size, align) {
        let block = mapped::alloc(size);
        // With a limit on the address space, mimalloc may still have room in what it has reserved.
        if !block.is_null() {
            return note_live(block, size as isize);
        }
    }
    // SAFETY: the functions accept any size, and the alignment is a power of two.
    let block = unsafe {
        if align <= align_of::<usize>() { mi_malloc(size) } else { mi_malloc_aligned(size, align) }
    };
    note_live(block.cast(), size as isize)
}

/// Counts `bytes` as live, unless the allocation of `block` has failed.
fn note_live(block: *mut u8, bytes: isize) -> *mut u8 {
    if block.is_null() { block } else { live::add_then(bytes, || block) }
}

/// Not inlined, like [`free`], so that the counting adds no code to the thousands of callers. It
/// ignores a failure, on which the process aborts.
///
/// # Safety
/// `size` is at most [`UNCOUNTED_BYTES_MAX`].
#[inline(never)]
unsafe fn alloc_small(size: usize) -> *mut u8 {
    // SAFETY: the function accepts sizes up to that limit.
    live::add_then(size as isize, move || unsafe { mi_malloc_small(size).cast() })
}

/// # Safety
/// `block` comes from this allocator with this size, and is no longer used.
#[inline(never)]
unsafe fn free(block: *mut u8, size: usize) {
    if size > mapped::BYTES_MIN {
        // SAFETY: the caller upholds the same contract.
        return unsafe { free_large(block, size) };
    }
    // SAFETY: the caller upholds the same contract.
    live::add_then(-(size as isize), move || unsafe { mi_free(block.cast()) });
}

/// # Safety
/// As for [`free`].
#[inline(never)]
unsafe fn free_large(block: *mut u8, size: usize) {
    // SAFETY: the caller upholds the same contract, and the block returns to where it came from.
    live::add_then(-(size as isize), move || unsafe {
        if mapped::owns(block, size) { mapped::free(block, size) } else { mi_free(block.cast()) }
    });
}

/// mimalloc, with a count of the live bytes, and with separate mappings for the large blocks of a
/// small member.
pub struct Allocator;

// SAFETY: a block comes from `mapped` or from mimalloc, and `mapped::owns` tells which. mimalloc frees
// and resizes its blocks in the same way however they were allocated. Every block is aligned to at
// least a word.
unsafe impl GlobalAlloc for Allocator {
    #[inline]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        if layout.size() > UNCOUNTED_BYTES_MAX || layout.align() > align_of::<usize>() {
            return alloc_counted(layout.size(), layout.align());
        }
        // SAFETY: the size was checked above.
        unsafe { alloc_small(layout.size()) }
    }

    #[inline]
    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        if mapped::is_wanted(layout.size(), layout.align()) {
            let block = alloc_counted(layout.size(), layout.align());
            if !block.is_null() {
                // SAFETY: the block has this size.
                unsafe { block.write_bytes(0, layout.size()) };
            }
            return block;
        }
        count(layout.size());
        // SAFETY: the caller upholds the same contract.
        note_live(unsafe { MiMalloc.alloc_zeroed(layout) }, layout.size() as isize)
    }

    #[inline]
    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        // SAFETY: the caller upholds the same contract.
        unsafe { free(block, layout.size()) }
    }

    #[inline]
    unsafe fn realloc(&self, block: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        if !mapped::is_wanted(size, layout.align()) && !mapped::owns(block, layout.size()) {
            if size > UNCOUNTED_BYTES_MAX {
                count(size);
            }
            // SAFETY: the caller upholds the same contract.
            let new = unsafe { MiMalloc.realloc(block, layout, size) };
            return note_live(new, size as isize - layout.size() as isize);
        }
        let new = alloc_counted(size, layout.align());
        if !new.is_null() {
            // SAFETY: the blocks are distinct, and both have at least the copied size. The caller
            // no longer uses the old one.
            unsafe {
                new.copy_from_nonoverlapping(block, layout.size().min(size));
                free(block, layout.size());
            }
        }
        new
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::path::Path;
    use std::sync::Mutex;

    use procfs::process::{Process, VmFlags};

    use super::*;

    /// Only these tests use the allocator, and one at a time, so they see exact counts.
    static TURN: Mutex<()> = Mutex::new(());

    #[test]
    fn a_freed_mapping_is_reused_for_another_size_and_zeroed_on_request() {
        let _turn = TURN.lock();
        set_limit(128 << 20);
        release_free_memory();
        let layout = |size| Layout::from_size_align(size, 1).expect("a valid layout");
        let mut last = None;
        for size in [300 << 10, 100 << 10, 512 << 10] {
            // SAFETY: the size is not zero, and the block is used only within it until it is freed.
            unsafe {
                let block = Allocator.alloc_zeroed(layout(size));
                assert!(last.replace(block).is_none_or(|last| last == block));
                let bytes = std::slice::from_raw_parts_mut(block, size);
                assert!(bytes.iter().all(|byte| *byte == 0));
                bytes.fill(1);
                Allocator.dealloc(block, layout(size));
            }
        }
    }

    #[test]
    fn live_bytes_are_exact_across_threads_that_have_exited() {
        let _turn = TURN.lock();
        set_limit(128 << 20);
        let layout = |size| Layout::from_size_align(size, 1).expect("a valid layout");
        let before = live_bytes();
        let sizes = [1, 1000, 5000, 256 << 10, 1 << 20];
        for (old, new) in sizes.into_iter().flat_map(|old| sizes.map(|new| (old, new))) {
            // SAFETY: no size is zero, and each block is resized with its layout.
            let allocate = move || unsafe {
                let resized = Allocator.realloc(Allocator.alloc(layout(old)), layout(old), new);
                [resized, Allocator.alloc_zeroed(layout(new))].map(<*mut u8>::expose_provenance)
            };
            let blocks = std::thread::spawn(allocate).join().expect("no panic");
            assert_eq!(live_bytes(), before + 2 * new as u64, "{old} to {new}");
            for block in blocks.map(std::ptr::with_exposed_provenance_mut) {
                // SAFETY: each block is freed once, with its layout.
                unsafe { Allocator.dealloc(block, layout(new)) };
            }
            assert_eq!(live_bytes(), before);
        }
    }

    #[test]
    fn large_blocks_of_a_small_member_are_mapped_separately() {
        let _turn = TURN.lock();
        set_limit(128 << 20);
        let small = Layout::new::<[u8; 1000]>();
        for size in [mapped::BYTES_MIN + 1, 256 << 10, mapped::BYTES_MAX] {
            let large = Layout::from_size_align(size, 1).expect("a valid layout");
            // SAFETY: no size is zero, all accesses are within initialized parts of the blocks, and
            // each block is freed once, with its layout.
            unsafe {
                let old = Allocator.alloc(small);
                old.write_bytes(7, small.size());
                let grown = Allocator.realloc(old, small, size);
                assert_eq!(std::slice::from_raw_parts(grown, small.size()), [7; 1000]);
                let zeroed = Allocator.alloc_zeroed(large);
                assert!(std::slice::from_raw_parts(zeroed, size).iter().all(|byte| *byte == 0));
                for block in [grown, zeroed, Allocator.alloc(large)] {
                    assert!(!block.is_null() && mapped::owns(block, size));
                    Allocator.dealloc(block, large);
                }
            }
        }
    }

    #[test]
    fn blocks_are_resized_and_freed_after_the_limit_has_changed() {
        let _turn = TURN.lock();
        let layout = |size| Layout::from_size_align(size, 1).expect("a valid layout");
        let sizes = [1000, mapped::BYTES_MIN + 1, mapped::BYTES_MAX, 2 * mapped::BYTES_MAX];
        for limits in [[128 << 20, u64::MAX], [u64::MAX, 128 << 20]] {
            for (old, new) in sizes.into_iter().flat_map(|old| sizes.map(|new| (old, new))) {
                set_limit(limits[0]);
                // SAFETY: no size is zero, only initialized bytes are read, and each block is freed
                // once, with its layout.
                unsafe {
                    let [resized, freed] = [(); 2].map(|()| Allocator.alloc(layout(old)));
                    assert_eq!(mapped::owns(freed, old), mapped::is_wanted(old, 1));
                    resized.write_bytes(7, old);
                    set_limit(limits[1]);
                    Allocator.dealloc(freed, layout(old));
                    let resized = Allocator.realloc(resized, layout(old), new);
                    assert_eq!(mapped::owns(resized, new), mapped::is_wanted(new, 1));
                    let kept = std::slice::from_raw_parts(resized, old.min(new));
                    assert!(kept.iter().all(|byte| *byte == 7), "{old} to {new}");
                    Allocator.dealloc(resized, layout(new));
                }
            }
        }
    }

    /// mimalloc never frees its tables for addresses that it has used. If each large block had new
    /// addresses, the process would leak 4 KiB for each.
    #[test]
    fn large_blocks_reuse_the_addresses_of_freed_ones() {
        let _turn = TURN.lock();
        set_limit(128 << 20);
        let layout = |size| Layout::from_size_align(size, 1).expect("a valid layout");
        for size in [mapped::BYTES_MAX, 64 << 20] {
            let mut gibibytes = BTreeSet::new();
            for _ in 0..1000 {
                // SAFETY: no size is zero, and the block is resized and freed with its layout.
                unsafe {
                    let block =
                        Allocator.realloc(Allocator.alloc(layout(1000)), layout(1000), size);
                    gibibytes.insert(block.addr() >> 30);
                    Allocator.dealloc(block, layout(size));
                }
                release_spares();
            }
            // The threads of other tests map and unmap memory too.
            assert!(gibibytes.len() < 50, "{size} bytes: in {} different GiB", gibibytes.len());
        }
    }

    #[test]
    fn mappings_never_get_huge_pages() {
        if !Path::new("/sys/kernel/mm/transparent_hugepage").exists() {
            return cored_net::testing::skip("a kernel with transparent huge pages");
        }
        let _turn = TURN.lock();
        set_limit(128 << 20);
        let layout = Layout::new::<[u8; mapped::BYTES_MAX]>();
        // SAFETY: the size is not zero.
        let block = unsafe { Allocator.alloc(layout) };
        let maps = Process::myself().and_then(|it| it.smaps()).expect("the process has mappings");
        let address = block.addr() as u64;
        let map = maps.iter().find(|map| (map.address.0..map.address.1).contains(&address));
        assert!(map.expect("the block is mapped").extension.vm_flags.contains(VmFlags::NH));
        // SAFETY: the block is freed once, with its layout.
        unsafe { Allocator.dealloc(block, layout) };
    }

    #[test]
    fn allocating_the_given_amount_unparks_the_thread() {
        let _turn = TURN.lock();
        let (armed, is_armed) = std::sync::mpsc::channel();
        let parked = std::thread::spawn(move || {
            TRIGGER.arm(4 << 20);
            armed.send(()).expect("the test waits");
            while TRIGGER.left_bytes.load(Relaxed) > 0 {
                std::thread::park();
            }
        });
        is_armed.recv().expect("the thread runs");
        let layout = Layout::new::<[u8; 2048]>();
        for _ in 0..((4 << 20) + BATCH_BYTES) / layout.size() {
            // SAFETY: the size is not zero, and the block is freed once, with its layout.
            unsafe { Allocator.dealloc(Allocator.alloc(layout), layout) };
        }
        parked.join().expect("it was unparked");
    }

    #[test]
    fn blocks_have_their_alignment() {
        let _turn = TURN.lock();
        for (size, align) in (1..200).flat_map(|size| [1, 8, 16, 64].map(|align| (size, align))) {
            let layout = Layout::from_size_align(size, align).expect("a valid layout");
            // SAFETY: the size is not zero, and each block is freed once, with its layout.
            unsafe {
                let blocks = [(); 3].map(|()| Allocator.alloc(layout));
                assert!(blocks.iter().all(|it| !it.is_null() && it.addr() % align == 0));
                blocks.into_iter().for_each(|block| Allocator.dealloc(block, layout));
            }
        }
    }
}
