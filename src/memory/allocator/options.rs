//! The options of mimalloc that differ from its defaults. Its environment variables override them.

use std::ffi::c_long;

use mimalloc::sys::{
    mi_option_allow_thp, mi_option_arena_purge_immediate_size, mi_option_arena_purge_mult,
    mi_option_page_reclaim_on_free, mi_option_remap_threshold, mi_option_set_default, mi_option_t,
};

const OPTIONS: [(mi_option_t, c_long); 5] = [
    // A thread does not take back a full page when it frees a block in it. After a compaction, a core
    // would otherwise own nearly all pages with its versions. The next checkpoint frees the remaining
    // versions on another thread, and an idle owner never notices that these pages are empty. With
    // 100,000 keys, the server then kept 162 MiB instead of 35 MiB.
    (mi_option_page_reclaim_on_free, -1),
    // Free memory may be returned to the kernel after one second instead of four.
    (mi_option_arena_purge_mult, 1),
    // A large block is returned after the same delay. Returning it when it is freed would stall a core.
    (mi_option_arena_purge_immediate_size, c_long::MAX),
    // Huge pages are allowed, but free ranges that are smaller than one are returned too.
    (mi_option_allow_thp, 1),
    // A block that grows beyond 32 MiB would move to a mapping of its own. mimalloc gives each such
    // mapping new addresses, and never frees the tables that describe them.
    (mi_option_remap_threshold, 0),
];

/// mimalloc's constructor creates its heap before `main` runs, and the heap keeps the options that it
/// finds then. Constructors run in the order of their numbers, and those of C libraries start at 101.
#[used]
#[unsafe(link_section = ".init_array.00099")]
static CONSTRUCTOR: extern "C" fn() = set_defaults;

extern "C" fn set_defaults() {
    for (option, value) in OPTIONS {
        // SAFETY: no other thread has been started that could read the option.
        unsafe { mi_option_set_default(option, value) };
    }
}
