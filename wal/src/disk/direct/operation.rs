//! The file operations that a log performs, and the trait for the two backends that execute them:
//! `Ring` (io_uring) and `Threads`.

use std::ffi::c_char;
use std::io;
use std::os::fd::{BorrowedFd, OwnedFd, RawFd};

use rustix::event::EventfdFlags;

/// Flags and mode for [`Operation::Create`]. Only the owner may read a log: it contains the
/// clients' data.
pub(super) const CREATE_FLAGS: i32 =
    libc::O_RDWR | libc::O_CREAT | libc::O_EXCL | libc::O_NOFOLLOW | libc::O_CLOEXEC;
pub(super) const FILE_MODE: u32 = 0o600;

/// One operation on a file, with the arguments of its system call.
///
/// Its result is that of the system call: bytes read or written, the new descriptor, or 0.
#[derive(Clone, Copy, Debug)]
pub(super) enum Operation {
    Read {
        file: RawFd,
        offset_bytes: u64,
        start: *mut u8,
        bytes: u32,
    },
    Write {
        file: RawFd,
        offset_bytes: u64,
        start: *const u8,
        bytes: u32,
        /// Whether the bytes must be durable on completion.
        durable: bool,
    },
    Sync {
        file: RawFd,
    },
    Create {
        directory: RawFd,
        name: *const c_char,
    },
    /// Allocates or frees blocks. `mode` is passed to `fallocate`.
    Allocate {
        file: RawFd,
        mode: i32,
        offset_bytes: u64,
        bytes: u64,
    },
    Rename {
        directory: RawFd,
        from: *const c_char,
        to: *const c_char,
    },
    Unlink {
        directory: RawFd,
        name: *const c_char,
    },
}

// SAFETY: the caller of `Backend::start` guarantees that the pointers stay valid.
unsafe impl Send for Operation {}

/// Executes operations without blocking the caller. They complete in any order.
pub(super) trait Backend: Send {
    /// Starts an operation, whose result is later returned with `id`. The operation may run even if
    /// this call fails. In that case `in_flight` counts it, and `next` returns its result.
    ///
    /// # Safety
    /// All memory and descriptors that `operation` refers to must stay valid until
    /// [`Backend::next`] has returned its result.
    unsafe fn start(&mut self, id: u64, operation: Operation) -> io::Result<()>;

    /// Returns the ID and result of a completed operation. If there is none and `wait` is false,
    /// returns `None` immediately. With `wait`, blocks for one unless no operation is in flight.
    fn next(&mut self, wait: bool) -> io::Result<Option<(u64, io::Result<usize>)>>;

    /// The number of operations whose result has not been returned yet.
    fn in_flight(&self) -> usize;

    /// A blocking eventfd that is signalled on every completion.
    fn wake_fd(&self) -> BorrowedFd<'_>;
}

/// Whether the kernel or the file system does not support an operation.
pub(super) fn is_unsupported(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(libc::EOPNOTSUPP | libc::ENOSYS))
}

/// Whether a request was cancelled or interrupted, and must be resubmitted. The kernel cancels a
/// request when the thread that submitted it exits.
pub(super) fn is_cancelled(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(libc::ECANCELED | libc::EINTR))
}

/// Creates an eventfd in blocking mode, so that a caller that reads it through its own io_uring
/// waits for a signal instead of getting `EAGAIN`.
pub(super) fn eventfd() -> io::Result<OwnedFd> {
    Ok(rustix::event::eventfd(0, EventfdFlags::CLOEXEC)?)
}
