//! The file operations of a log, and the interface of the two backends that execute them.

use std::ffi::c_char;
use std::io;
use std::os::fd::{FromRawFd, OwnedFd, RawFd};
use std::time::Duration;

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
        /// Whether the bytes must be durable when the operation ends.
        durable: bool,
    },
    Sync {
        file: RawFd,
    },
    /// Creates a new file and opens it for reading and writing.
    Create {
        directory: RawFd,
        name: *const c_char,
    },
    /// Allocates or releases blocks. `mode` is that of `fallocate`.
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

// SAFETY: the addresses are used only as the caller of `Backend::start` has promised.
unsafe impl Send for Operation {}

/// Executes operations without blocking the caller. They end in any order.
pub(super) trait Backend: Send {
    /// Starts an operation. `id` is returned with its result. After an error, the operation counts
    /// as `under_way` only if a result will follow.
    ///
    /// # Safety
    /// All memory and descriptors that `operation` names must stay valid until its result was
    /// returned by [`Backend::next`].
    unsafe fn start(&mut self, id: u64, operation: Operation) -> io::Result<()>;

    /// The id and result of an operation that has ended. If there is none, returns at once without
    /// a system call; with `wait`, waits if any is running.
    fn next(&mut self, wait: bool) -> io::Result<Option<(u64, io::Result<usize>)>>;

    /// Waits until an operation has ended, at most for `at_most`.
    fn wait(&mut self, at_most: Duration) -> io::Result<()>;

    /// Number of operations whose result was not returned yet.
    fn under_way(&self) -> usize;

    /// A blocking eventfd that is signalled whenever an operation has ended.
    fn wake_fd(&self) -> RawFd;
}

/// Whether the kernel or the file system does not support an operation.
pub(super) fn is_unsupported(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(libc::EOPNOTSUPP | libc::ENOSYS))
}

/// An eventfd that blocks, so that a read through another ring waits instead of failing.
pub(super) fn eventfd() -> io::Result<OwnedFd> {
    // SAFETY: the call uses no memory of ours, and no other code has the returned descriptor.
    unsafe {
        match libc::eventfd(0, libc::EFD_CLOEXEC) {
            -1 => Err(io::Error::last_os_error()),
            fd => Ok(OwnedFd::from_raw_fd(fd)),
        }
    }
}
