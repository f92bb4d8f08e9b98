//! A core's single-threaded executor, with timers, sockets and files.
//!
//! Two executors share one interface. [`Driver::Uring`] uses io_uring and is the default.
//! [`Driver::Epoll`] is for machines where io_uring is forbidden, by a container's seccomp profile
//! or by `kernel.io_uring_disabled`. The functions here use the calling task's executor.
//!
//! Tasks stay on their core. A `Waker` may be used from any thread.

mod epoll;
mod glommio;
mod ring;

#[cfg(test)]
mod tests;

use std::cell::Cell;
use std::io;
use std::net::TcpStream;
use std::os::fd::{AsFd, BorrowedFd};
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use rustix::net::{Shutdown, shutdown};
use rustix::thread::{CpuSet, sched_setaffinity};
use tokio::io::{AsyncRead as _, AsyncWrite as _, ReadBuf};

pub use glommio::prepare;

/// How an executor waits for sockets, timers and files.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Driver {
    Uring,
    /// Files are read on helper threads.
    Epoll,
}

thread_local! {
    static DRIVER: Cell<Option<Driver>> = const { Cell::new(None) };
}

fn current() -> Driver {
    DRIVER.get().expect("must be called by a task of an executor")
}

/// Runs `main` to completion on a new executor on this thread, then drops all other tasks. Pins the
/// thread to `cpu`, if given and permitted. Fails if the executor cannot be created.
pub fn run<F: Future>(driver: Driver, cpu: Option<usize>, main: F) -> io::Result<F::Output> {
    if let Some(cpu) = cpu {
        let mut cpus = CpuSet::new();
        cpus.set(cpu);
        if let Err(error) = sched_setaffinity(None, &cpus) {
            tracing::warn!(cpu, %error, "cannot pin a core to its CPU");
        }
    }
    DRIVER.set(Some(driver));
    match driver {
        Driver::Uring => glommio::run(main),
        Driver::Epoll => epoll::run(main),
    }
}

/// Spawns a task. It runs after the tasks that are already runnable, never inside this call.
/// Responses that become ready together can thus be sent with one system call.
pub fn spawn(task: impl Future<Output = ()> + 'static) {
    match current() {
        Driver::Uring => glommio::spawn(task),
        // Dropping the handle detaches the task.
        Driver::Epoll => drop(tokio::task::spawn_local(task)),
    }
}

/// Yields until the executor has checked for socket, timer and file events. A task that is always
/// busy must call this regularly.
pub async fn pause() {
    match current() {
        Driver::Uring => glommio::pause().await,
        // Yielding suffices, because tokio polls its sockets before it resumes a yielding task.
        // Sleeping instead would take at least a millisecond.
        Driver::Epoll => tokio::task::yield_now().await,
    }
}

/// Completes after `duration`, possibly a few milliseconds late.
pub async fn sleep(duration: Duration) {
    match current() {
        Driver::Uring => glommio::sleep(duration).await,
        Driver::Epoll => tokio::time::sleep(duration).await,
    }
}

/// A one-shot timer that can be reset at any time.
pub struct Timer(TimerOf);

enum TimerOf {
    Uring(glommio::Timer),
    Epoll(epoll::Timer),
}

impl Timer {
    #[expect(clippy::new_without_default, reason = "it needs an executor")]
    pub fn new() -> Timer {
        Timer(match current() {
            Driver::Uring => TimerOf::Uring(glommio::Timer::new()),
            Driver::Epoll => TimerOf::Epoll(epoll::Timer::new()),
        })
    }

    /// Wakes the task after `wait`, at least a millisecond from now. Replaces the old deadline.
    pub fn set(&mut self, wait: Duration, cx: &mut Context<'_>) {
        match &mut self.0 {
            TimerOf::Uring(timer) => timer.set(wait, cx),
            TimerOf::Epoll(timer) => timer.set(wait, cx),
        }
    }
}

/// A connected socket. One task may read and one may write at a time.
pub struct Stream(StreamOf);

enum StreamOf {
    Uring(ring::Stream),
    Epoll(tokio::net::TcpStream),
}

impl Stream {
    /// Registers a connected socket with the executor.
    pub fn new(stream: TcpStream) -> io::Result<Stream> {
        Ok(Stream(match current() {
            Driver::Uring => StreamOf::Uring(ring::Stream::new(glommio::ring(), stream)),
            Driver::Epoll => {
                stream.set_nonblocking(true)?;
                StreamOf::Epoll(tokio::net::TcpStream::from_std(stream)?)
            }
        }))
    }

    /// Unregisters the socket, so that another executor can take it.
    pub fn into_socket(self) -> io::Result<TcpStream> {
        match self.0 {
            StreamOf::Uring(stream) => Ok(stream.into_socket()),
            StreamOf::Epoll(stream) => stream.into_std(),
        }
    }

    /// Reads available bytes into `buffer`. 0 means that the peer has closed its side.
    pub fn poll_read(
        &mut self,
        cx: &mut Context<'_>,
        buffer: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        match &mut self.0 {
            StreamOf::Uring(stream) => stream.poll_read(cx, buffer),
            StreamOf::Epoll(stream) => {
                let mut buffer = ReadBuf::new(buffer);
                Pin::new(stream).poll_read(cx, &mut buffer).map_ok(|()| buffer.filled().len())
            }
        }
    }

    /// Writes as many of `bytes` as the socket accepts now, and returns how many.
    pub fn poll_write(&mut self, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        match &mut self.0 {
            StreamOf::Uring(stream) => stream.poll_write(cx, bytes),
            StreamOf::Epoll(stream) => Pin::new(stream).poll_write(cx, bytes),
        }
    }

    /// Shuts down the sending side.
    pub fn poll_close(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(shutdown(self.as_fd(), Shutdown::Write)?))
    }
}

impl AsFd for Stream {
    fn as_fd(&self) -> BorrowedFd<'_> {
        match &self.0 {
            StreamOf::Uring(stream) => stream.socket.as_fd(),
            StreamOf::Epoll(stream) => stream.as_fd(),
        }
    }
}

/// An eventfd that wakes a task. Events between polls are coalesced.
pub struct EventFd(EventFdOf);

enum EventFdOf {
    Uring(ring::EventFd),
    Epoll(epoll::EventFd),
}

impl EventFd {
    /// Watches a duplicate of `fd`, which must be blocking and have no other reader. Panics if the
    /// process is out of file descriptors.
    pub fn new(fd: BorrowedFd) -> EventFd {
        let own = fd.try_clone_to_owned().expect("duplicate an eventfd");
        EventFd(match current() {
            Driver::Uring => EventFdOf::Uring(ring::EventFd::new(&glommio::ring(), own)),
            Driver::Epoll => EventFdOf::Epoll(epoll::EventFd::new(own)),
        })
    }

    /// Returns `Ready` if the eventfd was signaled since this last returned `Ready`. Otherwise the
    /// next signal wakes the task.
    pub fn poll_event(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        match &mut self.0 {
            EventFdOf::Uring(event) => event.poll_event(cx),
            EventFdOf::Epoll(event) => event.poll_event(cx),
        }
    }
}
