//! Disk fault injection for a single process, without root: errors, stalls, slowness and a full
//! disk.
//!
//! Seccomp user notification lets this process intercept each system call with which the server
//! writes its logs or allocates space, and either allow it or fail it. Individual io_uring
//! operations cannot be intercepted, so the server must run without io_uring, except for
//! [`Health::Busy`].

use std::io;
use std::mem::{self, MaybeUninit};
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd, RawFd};
use std::os::unix::net::UnixDatagram;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicU8, Ordering::SeqCst};
use std::sync::{Arc, OnceLock};
use std::thread;
use std::time::Duration;

use libc::{BPF_ABS, BPF_JEQ, BPF_JMP, BPF_K, BPF_LD, BPF_RET, BPF_W, sock_fprog};

use super::seccomp::{NUMBER, instruction};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Health {
    Healthy,
    /// Allocating space fails with ENOSPC as long as the server's reserve file exists. Already
    /// allocated space can be written.
    Full,
    /// Every write fails (EIO).
    Broken,
    /// Writes block until the health changes.
    Stalled,
    /// Every write takes [`SLOW`] longer.
    Slow,
    /// Every second io_uring submission fails with EAGAIN, as if the kernel were out of memory.
    Busy,
}

/// The latency of a disk that manages three writes per second.
pub const SLOW: Duration = Duration::from_millis(330);

const CALLS: [libc::c_long; 6] = [
    libc::SYS_fallocate,
    libc::SYS_pwritev2,
    libc::SYS_pwrite64,
    libc::SYS_fsync,
    libc::SYS_fdatasync,
    libc::SYS_io_uring_enter,
];

/// A handle that controls one process's disk faults.
#[derive(Clone)]
pub struct Disk {
    health: Arc<AtomicU8>,
    /// The file that the server removes when the disk is full.
    reserve: PathBuf,
}

impl Disk {
    /// Sets up `command` so that faults can be injected into the disk with this data directory. It
    /// starts out healthy.
    pub fn of(command: &mut Command, data: &Path) -> Disk {
        let (near, far) = UnixDatagram::pair().expect("a pair of sockets");
        let mut filter = vec![instruction(BPF_LD | BPF_W | BPF_ABS, 0, 0, NUMBER)];
        for call in CALLS {
            filter.push(instruction(BPF_JMP | BPF_JEQ | BPF_K, 0, 1, call as u32));
            filter.push(instruction(BPF_RET | BPF_K, 0, 0, libc::SECCOMP_RET_USER_NOTIF));
        }
        filter.push(instruction(BPF_RET | BPF_K, 0, 0, libc::SECCOMP_RET_ALLOW));
        let install = move || {
            let len = filter.len() as u16;
            let program = sock_fprog { len, filter: filter.as_ptr().cast_mut() };
            // SAFETY: the kernel only reads the filter, which outlives the calls. All other
            // arguments are integers.
            let listener = unsafe {
                if libc::prctl(libc::PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0) != 0 {
                    return Err(io::Error::last_os_error());
                }
                let mode = libc::SECCOMP_SET_MODE_FILTER;
                let flags = libc::SECCOMP_FILTER_FLAG_NEW_LISTENER;
                libc::syscall(libc::SYS_seccomp, mode, flags, &raw const program)
            };
            if listener < 0 {
                Err(io::Error::last_os_error())
            } else {
                send_descriptor(&far, listener as RawFd)
            }
        };
        // SAFETY: between fork and exec the closure allocates nothing and takes no lock.
        unsafe { command.env("CORED_IO", "threads").pre_exec(install) };
        let health = Arc::new(AtomicU8::new(Health::Healthy as u8));
        let disk = Disk { health, reserve: data.join("member/reserve") };
        let supervisor = disk.clone();
        thread::spawn(move || {
            supervisor.supervise(&receive_descriptor(&near).expect("a descriptor"))
        });
        disk
    }

    pub fn set(&self, health: Health) {
        self.health.store(health as u8, SeqCst);
    }

    /// Handles seccomp notifications until the process exits.
    fn supervise(&self, listener: &OwnedFd) {
        let fd = listener.as_raw_fd();
        loop {
            let mut waits = libc::pollfd { fd, events: libc::POLLIN, revents: 0 };
            // SAFETY: the pointer refers to one valid `pollfd`.
            unsafe { libc::poll(&raw mut waits, 1, -1) };
            if waits.revents & libc::POLLIN == 0 {
                return;
            }
            // SAFETY: all zeros is valid for this plain-data structure, and the kernel requires it.
            let mut notification: libc::seccomp_notif = unsafe { mem::zeroed() };
            // SAFETY: the kernel fills the structure.
            if unsafe { libc::ioctl(fd, libc::SECCOMP_IOCTL_NOTIF_RECV, &raw mut notification) }
                != 0
            {
                // The call was interrupted, or its process has exited.
                continue;
            }
            if !self.wait(fd, notification.id) {
                continue;
            }
            // Notification IDs are sequential.
            let is_second = notification.id.is_multiple_of(2);
            let error =
                self.error(i64::from(notification.data.nr), notification.data.args[1], is_second);
            let flags = if error == 0 { libc::SECCOMP_USER_NOTIF_FLAG_CONTINUE as u32 } else { 0 };
            let response =
                libc::seccomp_notif_resp { id: notification.id, val: 0, error: -error, flags };
            // SAFETY: the kernel only reads the structure. The call fails only if the process has
            // exited.
            unsafe { libc::ioctl(fd, libc::SECCOMP_IOCTL_NOTIF_SEND, &raw const response) };
        }
    }

    /// Delays a system call according to the disk's health. Returns false if its process has
    /// exited.
    fn wait(&self, fd: RawFd, call: u64) -> bool {
        if self.health.load(SeqCst) == Health::Slow as u8 {
            thread::sleep(SLOW);
        }
        while self.health.load(SeqCst) == Health::Stalled as u8 {
            thread::sleep(Duration::from_millis(5));
            // SAFETY: the kernel only reads the ID.
            if unsafe { libc::ioctl(fd, libc::SECCOMP_IOCTL_NOTIF_ID_VALID, &raw const call) } != 0
            {
                return false;
            }
        }
        true
    }

    /// The errno to inject into a system call whose second argument is `second`, or 0.
    fn error(&self, call: libc::c_long, second: u64, is_second: bool) -> i32 {
        // `fallocate` with a mode releases space.
        let allocates = call == libc::SYS_fallocate && second == 0;
        match self.health.load(SeqCst) {
            health if health == Health::Broken as u8 => libc::EIO,
            health if health == Health::Full as u8 && allocates && self.reserve.exists() => {
                libc::ENOSPC
            }
            health if health == Health::Busy as u8 && is_second => match call {
                libc::SYS_io_uring_enter => libc::EAGAIN,
                _ => 0,
            },
            _ => 0,
        }
    }
}

/// Space for the header of a control message and one descriptor.
type Control = [u64; 4];

/// Calls `use_message` with a message of one byte and space for a descriptor.
fn with_message(use_message: impl FnOnce(&mut libc::msghdr) -> isize) -> io::Result<()> {
    let (mut byte, mut control) = (0_u8, Control::default());
    let mut part = libc::iovec { iov_base: (&raw mut byte).cast(), iov_len: 1 };
    // SAFETY: all zeros is valid for this structure.
    let mut message: libc::msghdr = unsafe { MaybeUninit::zeroed().assume_init() };
    message.msg_iov = &raw mut part;
    message.msg_iovlen = 1;
    message.msg_control = control.as_mut_ptr().cast();
    // SAFETY: this only computes a size.
    message.msg_controllen = unsafe { libc::CMSG_SPACE(size_of::<RawFd>() as u32) } as _;
    match use_message(&mut message) {
        -1 => Err(io::Error::last_os_error()),
        _ => Ok(()),
    }
}

/// Sends a descriptor to the other process. Allocates nothing.
fn send_descriptor(socket: &UnixDatagram, descriptor: RawFd) -> io::Result<()> {
    with_message(|message| {
        // SAFETY: the message has space for one control message with a descriptor.
        unsafe {
            let header = libc::CMSG_FIRSTHDR(message);
            (*header).cmsg_level = libc::SOL_SOCKET;
            (*header).cmsg_type = libc::SCM_RIGHTS;
            (*header).cmsg_len = libc::CMSG_LEN(size_of::<RawFd>() as u32) as _;
            libc::CMSG_DATA(header).cast::<RawFd>().write_unaligned(descriptor);
            libc::sendmsg(socket.as_raw_fd(), message, 0)
        }
    })
}

/// Receives a descriptor from the other process.
fn receive_descriptor(socket: &UnixDatagram) -> io::Result<OwnedFd> {
    let taken = OnceLock::new();
    with_message(|message| {
        // SAFETY: the kernel fills the message. If there is a control message, it has one
        // descriptor, which nobody else owns.
        unsafe {
            let received = libc::recvmsg(socket.as_raw_fd(), message, libc::MSG_CMSG_CLOEXEC);
            let header = libc::CMSG_FIRSTHDR(message);
            if received == 1 && !header.is_null() {
                let descriptor = libc::CMSG_DATA(header).cast::<RawFd>().read_unaligned();
                let _ = taken.set(OwnedFd::from_raw_fd(descriptor));
            }
            received
        }
    })?;
    taken.into_inner().ok_or_else(|| io::ErrorKind::UnexpectedEof.into())
}
