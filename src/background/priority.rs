//! The scheduling policy of the background threads.

/// Call at the start of a thread whose work no request for keys waits for.
pub(super) fn enter_background() {
    yield_to_cores();
    cored_disk::pacing::pace_reads_of_this_thread();
}

/// Switches the calling thread to `SCHED_BATCH`, so that it does not preempt a core when it wakes
/// up. It still gets its fair share of the CPU.
pub(super) fn yield_to_cores() {
    // SAFETY: all zeros is a valid value. The call reads it, and changes the calling thread only.
    // If it fails, the cores are interrupted more often.
    unsafe {
        let parameters: libc::sched_param = std::mem::zeroed();
        libc::sched_setscheduler(0, libc::SCHED_BATCH, &raw const parameters);
    }
}
