//! The server's allocator. It allocates and frees many buffers of a few KiB. glibc's allocator
//! searches and coalesces free lists for each, which took a seventh of a JSON request's CPU time.

use std::alloc::{GlobalAlloc, Layout};

use mimalloc::MiMalloc;

unsafe extern "C" {
    fn mi_malloc(size: usize) -> *mut u8;
    /// Any thread may call it at any time.
    safe fn mi_collect(force: bool);
}

/// Returns the memory that has been free for at least a second to the kernel.
pub fn release_idle_memory() {
    mi_collect(false);
}

/// Returns all free pages to the kernel, even those that are about to be used again.
pub(crate) fn release_free_memory() {
    mi_collect(true);
}

/// mimalloc. Its crate passes every allocation to `mi_malloc_aligned`, which takes twice as long as
/// `mi_malloc`, and ten times as long whenever a page's list of free blocks is empty.
pub struct Allocator;

// SAFETY: all blocks come from mimalloc, which frees and resizes them in the same way however they
// were allocated. Every block is aligned to at least a word.
unsafe impl GlobalAlloc for Allocator {
    #[inline]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        let is_aligned = layout.align() <= align_of::<usize>();
        // SAFETY: the caller upholds the contract of `alloc`, and `mi_malloc` accepts any size.
        unsafe { if is_aligned { mi_malloc(layout.size()) } else { MiMalloc.alloc(layout) } }
    }

    #[inline]
    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the caller upholds the same contract.
        unsafe { MiMalloc.alloc_zeroed(layout) }
    }

    #[inline]
    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        // SAFETY: the caller upholds the same contract.
        unsafe { MiMalloc.dealloc(block, layout) }
    }

    #[inline]
    unsafe fn realloc(&self, block: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        // SAFETY: the caller upholds the same contract.
        unsafe { MiMalloc.realloc(block, layout, size) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn blocks_have_their_alignment() {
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
