//! A sampling CPU profiler for `--enable-pprof`.
//!
//! The kernel sends SIGPROF to one of the threads for every 10 ms of process CPU time. The handler
//! only copies the registers and the top of the stack into a socket: it takes no locks, does not
//! allocate, and follows no pointers. A separate thread reads the copies, [unwinds](callers) them,
//! and counts identical stacks. Off-the-shelf profilers unwind inside the handler, which can
//! deadlock or read invalid memory.

mod names;
mod report;
mod unwind;

use std::collections::HashMap;
use std::io;
use std::os::fd::IntoRawFd as _;
use std::os::unix::net::UnixDatagram;
use std::sync::Mutex;
use std::sync::atomic::{AtomicI32, Ordering::Relaxed};
use std::thread;
use std::time::{Duration, Instant, SystemTime};

use cored_api::{ProfileFormat, ProfileFuture};
use cored_metrics::Process;
use futures_channel::oneshot;
use nix::errno::Errno;
use rustix::process::{getpid, setpriority_process};
use rustix::thread::{sched_getaffinity, sched_setaffinity};

use self::report::Profile;
use self::unwind::{Registers, STACK, Unwinder, registers};

/// CPU time between two samples, as in Go.
const PERIOD_US: libc::suseconds_t = 10_000;

/// How much of a stack is copied. Outer frames beyond it are lost.
const STACK_BYTES: usize = 32 << 10;

/// The copy ends on a page boundary, because the next page may be unmapped.
const PAGE_BYTES: usize = 4096;

/// Maximum distinct stacks per profile, which bounds its memory to 128 MiB. Samples of further
/// stacks are dropped.
const STACKS_MAX: usize = 1 << 16;

/// How often the sampling thread checks whether the profile is complete or its client has
/// disconnected.
const TICK: Duration = Duration::from_millis(50);

/// Niceness of the thread while it resolves symbols, which takes about a second.
const NICENESS: i32 = 10;

/// The socket that the handler writes to; -1 before the first profile. Never closed, because a
/// signal may arrive late.
static TARGET: AtomicI32 = AtomicI32::new(-1);

/// The receiving socket. Locked for the duration of a profile.
static SAMPLES: Mutex<Option<UnixDatagram>> = Mutex::new(None);

/// Takes a profile. Dropping the future stops it early.
pub(crate) fn take(time: Duration, form: ProfileFormat) -> ProfileFuture {
    let (sender, result) = oneshot::channel();
    let work = move || {
        unpin_thread();
        let profile = sample(time, || !sender.is_canceled());
        let _ = sender.send(profile.map(|profile| {
            // On Linux this affects only the calling thread. A failure merely slows the cores down.
            let _ = setpriority_process(None, NICENESS);
            profile.encode(form)
        }));
    };
    let started = thread::Builder::new().name("profile".to_owned()).spawn(work);
    Box::pin(async move {
        started?;
        result.await.map_err(io::Error::other)?
    })
}

/// Gives this thread the main thread's CPU affinity. It was spawned by a core's thread, which may
/// be pinned, and would otherwise compete with that core.
fn unpin_thread() {
    // If this fails, the core is slower for a moment.
    let _ = sched_getaffinity(Some(getpid())).and_then(|cpus| sched_setaffinity(None, &cpus));
}

fn sample(time: Duration, is_wanted: impl Fn() -> bool) -> io::Result<Profile> {
    let mut samples =
        SAMPLES.try_lock().map_err(|_| io::Error::other("cpu profiling already in use"))?;
    let samples = match &mut *samples {
        Some(socket) => socket,
        none => none.insert(install()?),
    };
    let mut callers = Unwinder::default();
    let mut buffer = vec![0; size_of::<Registers>() + STACK_BYTES];
    let mut stacks = HashMap::new();
    let began = Instant::now();
    let began_at = SystemTime::now();
    let before = Process::read();
    set_timer(PERIOD_US);
    loop {
        let is_over = began.elapsed() >= time || !is_wanted();
        if is_over {
            set_timer(0);
        }
        match samples.recv(&mut buffer) {
            Ok(len) => {
                let stack = callers.of(&buffer[..len]);
                if stacks.len() < STACKS_MAX || stacks.contains_key(&stack) {
                    *stacks.entry(stack).or_default() += 1;
                }
            }
            // The read timed out, so all samples are drained.
            Err(_) if is_over => break,
            Err(_) => {}
        }
    }
    let cpu_seconds = (Process::read().cpu_seconds - before.cpu_seconds).max(0.0);
    let cpu = Duration::from_secs_f64(cpu_seconds);
    Ok(Profile { stacks, began_at, took: began.elapsed(), cpu })
}

/// Installs the handler. Returns the socket from which the samples are read.
fn install() -> io::Result<UnixDatagram> {
    let (target, samples) = UnixDatagram::pair()?;
    samples.set_read_timeout(Some(TICK))?;
    target.set_nonblocking(true)?;
    let handler: extern "C" fn(libc::c_int, *mut libc::siginfo_t, *mut libc::c_void) = on_sigprof;
    // SAFETY: all zeros is a valid `sigaction`, the handler is async-signal-safe, and both pointers
    // are valid during the call.
    let applied = unsafe {
        let mut action: libc::sigaction = std::mem::zeroed();
        action.sa_sigaction = handler as usize;
        action.sa_flags = libc::SA_SIGINFO | libc::SA_ONSTACK | libc::SA_RESTART;
        libc::sigaction(libc::SIGPROF, &raw const action, std::ptr::null_mut())
    };
    if applied != 0 {
        return Err(io::Error::last_os_error());
    }
    TARGET.store(target.into_raw_fd(), Relaxed);
    Ok(samples)
}

/// Stops the profiling timer. Must be called before `exec`, because the new image has no SIGPROF
/// handler and would be killed.
pub(crate) fn stop_timer() {
    set_timer(0);
}

/// Sets the CPU time between signals. 0 disables them.
fn set_timer(period_us: libc::suseconds_t) {
    let period = libc::timeval { tv_sec: 0, tv_usec: period_us };
    let timer = libc::itimerval { it_interval: period, it_value: period };
    // SAFETY: the kernel only reads `timer`. The call fails only for invalid values.
    unsafe { libc::setitimer(libc::ITIMER_PROF, &raw const timer, std::ptr::null_mut()) };
}

/// Sends the registers and the stack of the interrupted thread to [`TARGET`]. If the socket is
/// full, the sample is lost.
extern "C" fn on_sigprof(_: libc::c_int, _: *mut libc::siginfo_t, context: *mut libc::c_void) {
    // SAFETY: the kernel passes a valid context.
    let registers = registers(unsafe { &*context.cast::<libc::ucontext_t>() });
    // Save `errno` and restore it below, because the interrupted code may be about to read it.
    let errno = Errno::last_raw();
    let start = registers[STACK] as usize;
    let mut end = (start + STACK_BYTES) & !(PAGE_BYTES - 1);
    while end > start {
        let part = |start, len| libc::iovec { iov_base: start, iov_len: len };
        let mut parts = [
            part((&raw const registers).cast_mut().cast(), size_of::<Registers>()),
            part(start as *mut libc::c_void, end - start),
        ];
        // SAFETY: the kernel reads the parts. If one is not readable, the call fails with EFAULT
        // and sends nothing.
        let sent = unsafe {
            let mut message: libc::msghdr = std::mem::zeroed();
            message.msg_iov = parts.as_mut_ptr();
            message.msg_iovlen = parts.len() as _;
            libc::sendmsg(TARGET.load(Relaxed), &raw const message, libc::MSG_NOSIGNAL)
        };
        if sent >= 0 || Errno::last() != Errno::EFAULT {
            break;
        }
        // The range extends past the mapped stack, so retry with one page less.
        end -= PAGE_BYTES;
    }
    Errno::set_raw(errno);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_timer_can_be_stopped_before_exec() {
        let is_armed = || {
            // SAFETY: all zeros is a valid `itimerval`, which the kernel fills.
            let timer = unsafe {
                let mut timer: libc::itimerval = std::mem::zeroed();
                libc::getitimer(libc::ITIMER_PROF, &raw mut timer);
                timer
            };
            timer.it_interval.tv_usec != 0
        };
        let _samples = install().expect("a handler");
        set_timer(PERIOD_US);
        assert!(is_armed());
        stop_timer();
        assert!(!is_armed());
    }
}
