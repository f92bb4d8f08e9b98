//! Receives termination signals. They are blocked in every thread and collected by a dedicated one,
//! so no code runs in a signal handler.

use std::io;
use std::mem::MaybeUninit;

const STOPPING: [(libc::c_int, &str); 2] =
    [(libc::SIGTERM, "terminated"), (libc::SIGINT, "interrupt")];

/// Blocks the signals in this thread and those it spawns later. Must be called before any thread is
/// spawned.
pub(super) fn block() {
    let set = stopping();
    // SAFETY: the set is initialised and outlives the call. With null the old set is not returned.
    unsafe { libc::pthread_sigmask(libc::SIG_BLOCK, &raw const set, std::ptr::null_mut()) };
}

/// Spawns a thread that calls `each` for every signal, with the name that etcd logs for it.
pub(super) fn watch(mut each: impl FnMut(&'static str) + Send + 'static) -> io::Result<()> {
    let wait = move || {
        let set = stopping();
        loop {
            let mut signal = 0;
            // SAFETY: both outlive the call, which only fails for an invalid set.
            if unsafe { libc::sigwait(&raw const set, &raw mut signal) } != 0 {
                return;
            }
            let name = STOPPING.iter().find(|(number, _)| *number == signal);
            each(name.map_or("unknown", |(_, name)| name));
        }
    };
    std::thread::Builder::new().name("signals".into()).spawn(wait).map(drop)
}

fn stopping() -> libc::sigset_t {
    let mut set = MaybeUninit::uninit();
    // SAFETY: `sigemptyset` initialises the set before anything is added or read.
    unsafe {
        libc::sigemptyset(set.as_mut_ptr());
        for (signal, _) in STOPPING {
            libc::sigaddset(set.as_mut_ptr(), signal);
        }
        set.assume_init()
    }
}
