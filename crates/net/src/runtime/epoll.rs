//! The epoll executor: a single-threaded tokio runtime.

use std::io;
use std::os::fd::OwnedFd;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::runtime::{Builder, LocalOptions};
use tokio::task;
use tokio::time::{Instant, Sleep};

/// Runs `main` on a new runtime, exempt from tokio's cooperative budget. When that budget is used
/// up, even a ready future returns `Pending`. [`Timer::set`] polls its timer only once, so it could
/// miss an expiry.
pub(super) fn run<F: Future>(main: F) -> io::Result<F::Output> {
    let runtime = Builder::new_current_thread()
        .enable_io()
        .enable_time()
        .build_local(LocalOptions::default())?;
    Ok(runtime.block_on(task::unconstrained(main)))
}

pub(super) struct Timer(Pin<Box<Sleep>>);

impl Timer {
    pub(super) fn new() -> Timer {
        Timer(Box::pin(tokio::time::sleep(Duration::ZERO)))
    }

    pub(super) fn set(&mut self, wait: Duration, cx: &mut Context<'_>) {
        self.0.as_mut().reset(Instant::now() + wait);
        if self.0.as_mut().poll(cx).is_ready() {
            cx.waker().wake_by_ref();
        }
    }
}

/// An eventfd watched with edge-triggered epoll. Its counter is never read, which saves a system
/// call per event. This works because epoll reports every increment, and the counter overflows only
/// after 2⁶⁴ of them.
pub(super) struct EventFd(AsyncFd<OwnedFd>);

impl EventFd {
    /// Panics if epoll rejects the descriptor.
    pub(super) fn new(fd: OwnedFd) -> EventFd {
        // SAFETY: the descriptor is open, and no other code closes it.
        let watched = unsafe { AsyncFd::register_with_interest(fd, Interest::READABLE) };
        EventFd(watched.expect("an eventfd can be watched"))
    }

    pub(super) fn poll_event(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let mut event = ready!(self.0.poll_read_ready(cx)).expect("the runtime is running");
        event.clear_ready();
        Poll::Ready(())
    }
}
