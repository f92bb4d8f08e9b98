//! The io_uring executor: a wrapper around glommio, with workarounds for its bugs and limits. One
//! more workaround is `node::watchdog`, which wakes executors that sleep despite runnable tasks.
//! The *rings* are the io_uring queues, which an executor polls for completed I/O.

use std::future::Future;
use std::io;
use std::net::TcpStream;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, IntoRawFd, OwnedFd};
use std::path::Path;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::BytesMut;
use futures_lite::{AsyncRead, AsyncWrite};
use glommio::io::BufferedFile;
use glommio::{GlommioError, LocalExecutorBuilder, Placement};
use rustix::thread::{MembarrierCommand, membarrier};

/// The smallest RLIMIT_MEMLOCK under which glommio creates an executor. It suffices for any number
/// of cores: if the limit is too low to register an executor's I/O buffers with the kernel, glommio
/// uses them unregistered.
pub const MEMLOCK_BYTES: u64 = 512 << 10;

/// The interval at which glommio asks a busy task to yield. If this timer fires at the wrong
/// moment, the executor sleeps despite runnable tasks (glommio/glommio#53). One hour makes that
/// very rare, and the watchdog handles the remaining cases.
const PREEMPT_TIMER: Duration = Duration::from_secs(3600);

/// Memory per executor for glommio's registered I/O buffers. It is set to the minimum, because the
/// WAL has its own buffers and sockets do not use these. The default would lock 30 MiB.
const IO_MEMORY_BYTES: usize = 1 << 20;

/// How long `pause` sleeps. Because `PREEMPT_TIMER` is so long, the executor checks for completed
/// I/O only when no task is runnable. A task that merely yields stays runnable, so it has to sleep
/// instead.
const PAUSE: Duration = Duration::from_micros(1);

const COUNTER_BYTES: usize = 8;

/// Registers the process for expedited `membarrier` calls, which glommio makes before an executor
/// sleeps. Call this before spawning threads: registration is instant then, but would later delay
/// an executor's first sleep.
pub fn prepare() {
    // An old kernel may reject this, but glommio works without it.
    let _ = membarrier(MembarrierCommand::RegisterPrivateExpedited);
}

pub(super) fn run<F: Future>(cpu: Option<usize>, spin: Duration, main: F) -> io::Result<F::Output> {
    let executor = LocalExecutorBuilder::new(cpu.map_or(Placement::Unbound, Placement::Fixed))
        .preempt_timer(PREEMPT_TIMER)
        .io_memory(IO_MEMORY_BYTES)
        .spin_before_park(spin)
        .make()
        .map_err(|error| to_io_error(&error))?;
    Ok(executor.run(main))
}

/// Queues a task. `spawn_local` is not used because it runs the task immediately, and each response
/// would then be sent with its own system call.
pub(super) fn spawn(task: impl Future<Output = ()> + 'static) {
    let queue = glommio::executor().current_task_queue();
    let task = glommio::spawn_local_into(task, queue);
    task.expect("the queue of a running task exists").detach();
}

pub(super) async fn pause() {
    sleep(PAUSE).await;
}

pub(super) async fn sleep(duration: Duration) {
    glommio::timer::sleep(duration).await;
}

pub(super) struct Timer(glommio::timer::Timer);

impl Timer {
    pub(super) fn new() -> Timer {
        Timer(glommio::timer::Timer::new(Duration::ZERO))
    }

    /// Resets the timer and polls it exactly once. Each poll makes glommio register another timer,
    /// which stays until it fires. Such extra timers slow down the executor and wake the task
    /// needlessly.
    pub(super) fn set(&mut self, wait: Duration, cx: &mut Context<'_>) {
        self.0.reset(wait);
        // If the thread was descheduled for longer than `wait`, the timer has already expired. No
        // waker is registered then, so wake the task here.
        if Pin::new(&mut self.0).poll(cx).is_ready() {
            cx.waker().wake_by_ref();
        }
    }
}

pub(super) struct Stream(glommio::net::TcpStream);

impl Stream {
    pub(super) fn new(stream: TcpStream) -> Stream {
        Stream(socket2::Socket::from(stream).into())
    }

    pub(super) fn poll_read(
        &mut self,
        cx: &mut Context<'_>,
        buffer: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_read(cx, buffer)
    }

    pub(super) fn poll_write(
        &mut self,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write(cx, bytes)
    }

    pub(super) fn poll_close(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_close(cx)
    }
}

impl AsFd for Stream {
    fn as_fd(&self) -> BorrowedFd<'_> {
        borrow_fd(&self.0)
    }
}

/// Reads an eventfd through the executor's ring, so an event costs neither an extra system call nor
/// a thread. One read is always pending.
pub(super) struct EventFd {
    file: Rc<BufferedFile>,
    read: Option<Pin<Box<dyn Future<Output = bool>>>>,
}

impl EventFd {
    pub(super) fn new(fd: OwnedFd) -> EventFd {
        // SAFETY: the descriptor is open, and nothing else owns it any more.
        let file = unsafe { BufferedFile::from_raw_fd(fd.into_raw_fd()) };
        EventFd { file: Rc::new(file), read: None }
    }

    /// Panics if the read fails, which requires an invalid descriptor or size.
    pub(super) fn poll_event(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let mut readable = false;
        loop {
            let read = self.read.get_or_insert_with(|| {
                let file = Rc::clone(&self.file);
                Box::pin(async move { file.read_at(0, COUNTER_BYTES).await.is_ok() })
            });
            match read.as_mut().poll(cx) {
                Poll::Pending if readable => return Poll::Ready(()),
                Poll::Pending => return Poll::Pending,
                Poll::Ready(read) => {
                    assert!(read, "reading an eventfd failed");
                    self.read = None;
                    readable = true;
                }
            }
        }
    }
}

pub(super) struct File(BufferedFile);

impl File {
    pub(super) async fn open(path: &Path) -> io::Result<File> {
        BufferedFile::open(path).await.map(File).map_err(|error| to_io_error(&error))
    }

    pub(super) async fn read_at(&self, offset: u64, len: usize) -> io::Result<BytesMut> {
        let read = self.0.read_at(offset, len).await.map_err(|error| to_io_error(&error))?;
        if read.len() < len {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        Ok(BytesMut::from(&read[..]))
    }
}

impl AsFd for File {
    fn as_fd(&self) -> BorrowedFd<'_> {
        borrow_fd(&self.0)
    }
}

fn to_io_error(error: &GlommioError<()>) -> io::Error {
    match error {
        GlommioError::IoError(source) => io::Error::new(source.kind(), source.to_string()),
        GlommioError::EnhancedIoError { source, .. } => {
            io::Error::new(source.kind(), error.to_string())
        }
        other => io::Error::other(other.to_string()),
    }
}

/// glommio's streams and files do not implement `AsFd`.
fn borrow_fd(owner: &impl AsRawFd) -> BorrowedFd<'_> {
    // SAFETY: both own their descriptor, and only close it when they are dropped or consumed.
    unsafe { BorrowedFd::borrow_raw(owner.as_raw_fd()) }
}
