//! Receives termination signals. They are blocked in every thread and collected by a dedicated one,
//! so no code runs in a signal handler. Unlike a handler, the mask survives `exec`: a signal that
//! arrives while the member restarts itself stays pending.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};

use nix::sys::signal::Signal::{SIGHUP, SIGINT, SIGTERM};
use nix::sys::signal::{SigSet, kill};
use nix::unistd::Pid;

static HAS_RECEIVED: AtomicBool = AtomicBool::new(false);

/// Whether this process was told to stop. A restart would forget that.
pub(crate) fn has_received() -> bool {
    HAS_RECEIVED.load(SeqCst)
}

/// Blocks the signals in this thread and those it spawns later. Must be called before any thread is
/// spawned.
pub(crate) fn block() {
    (SIGTERM | SIGINT).thread_block().expect("the set is valid");
}

/// Keeps SIGHUP from ending the process. Log rotation and `systemctl reload` send it, and a member
/// finds changed files by itself. Must be called before any thread is spawned.
pub(crate) fn ignore_hangup() {
    SigSet::from(SIGHUP).thread_block().expect("the set is valid");
}

/// Makes SIGHUP act as SIGTERM does, unless it is ignored, as under `nohup`. Must be called after
/// [`block`], and before any other thread is spawned.
pub(crate) fn terminate_on_hangup() -> io::Result<()> {
    let status = procfs::process::Process::myself().and_then(|it| it.status());
    if status.is_ok_and(|status| status.sigign & (1 << (libc::SIGHUP - 1)) != 0) {
        return Ok(());
    }
    SigSet::from(SIGHUP).thread_block().expect("the set is valid");
    let forward = || {
        // Only once: a closing terminal sends two, and a second SIGTERM would cut the shutdown short.
        if SigSet::from(SIGHUP).wait().is_ok() {
            kill(Pid::this(), SIGTERM).expect("a process may signal itself");
        }
    };
    std::thread::Builder::new().name("hangup".into()).spawn(forward).map(drop)
}

/// Spawns a thread that calls `each` for every signal, with the name that etcd logs for it.
pub(crate) fn watch(mut each: impl FnMut(&'static str) + Send + 'static) -> io::Result<()> {
    let wait = move || {
        while let Ok(signal) = (SIGTERM | SIGINT).wait() {
            HAS_RECEIVED.store(true, SeqCst);
            each(if signal == SIGINT { "interrupt" } else { "terminated" });
        }
    };
    std::thread::Builder::new().name("signals".into()).spawn(wait).map(drop)
}
