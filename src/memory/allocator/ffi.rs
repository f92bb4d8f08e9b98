//! The functions of mimalloc that its crate does not offer.

unsafe extern "C" {
    pub(super) fn mi_malloc(size: usize) -> *mut u8;
    pub(super) fn mi_malloc_small(size: usize) -> *mut u8;
    pub(super) fn mi_malloc_aligned(size: usize, align: usize) -> *mut u8;
    pub(super) fn mi_free(block: *mut u8);
    pub(super) fn mi_usable_size(block: *mut u8) -> usize;
    /// Any thread may call it at any time.
    pub(super) safe fn mi_collect(force: bool);
}
