//! Disk fault injection for a single process, without root: errors, stalls, slowness and a full
//! disk.
//!
//! Seccomp user notification lets this process intercept each system call with which the server
//! writes its logs or allocates space, and either allow it or fail it. Individual io_uring
//! operations cannot be intercepted, so the server must run without io_uring, except for
//! [`Health::Busy`].

use std::io::{self, IoSlice, IoSliceMut};
use std::mem::{self, MaybeUninit};
use std::os::fd::{AsRawFd, BorrowedFd, OwnedFd, RawFd};
use std::os::unix::net::UnixDatagram;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering::SeqCst};
use std::thread;
use std::time::Duration;

use libc::{BPF_ABS, BPF_JEQ, BPF_JMP, BPF_K, BPF_LD, BPF_RET, BPF_W, sock_fprog};
use rustix::event::{PollFd, PollFlags, poll};
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, recvmsg, sendmsg,
};

use super::seccomp::{NUMBER, instruction};
use super::wait::hold_fault;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Health {
    Healthy,
    /// Allocating space fails with ENOSPC until the server frees some by deleting its reserve file.
    /// Already allocated space can still be written.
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
    /// The reserve file, which holds space for emergencies. The server deletes it when the disk is full.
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
                return Err(io::Error::last_os_error());
            }
            // SAFETY: the kernel has just opened it, and it stays open until `exec`.
            send_descriptor(&far, unsafe { BorrowedFd::borrow_raw(listener as RawFd) })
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
            let mut waits = [PollFd::new(listener, PollFlags::IN)];
            if poll(&mut waits, None).is_err() || !waits[0].revents().contains(PollFlags::IN) {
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
            // Notification IDs are sequential, so this is true for every second call.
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
            hold_fault(SLOW);
        }
        while self.health.load(SeqCst) == Health::Stalled as u8 {
            hold_fault(Duration::from_millis(5));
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

/// Size of a control message with one descriptor.
const CONTROL_BYTES: usize = rustix::cmsg_space!(ScmRights(1));

/// Sends a descriptor to the other process. Allocates nothing.
fn send_descriptor(socket: &UnixDatagram, descriptor: BorrowedFd) -> io::Result<()> {
    let (mut space, descriptors) = ([MaybeUninit::uninit(); CONTROL_BYTES], [descriptor]);
    let mut control = SendAncillaryBuffer::new(&mut space);
    control.push(SendAncillaryMessage::ScmRights(&descriptors));
    sendmsg(socket, &[IoSlice::new(&[0])], &mut control, SendFlags::empty())?;
    Ok(())
}

/// Receives a descriptor from the other process.
fn receive_descriptor(socket: &UnixDatagram) -> io::Result<OwnedFd> {
    let mut space = [MaybeUninit::uninit(); CONTROL_BYTES];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    recvmsg(socket, &mut [IoSliceMut::new(&mut [0])], &mut control, RecvFlags::CMSG_CLOEXEC)?;
    let taken = control.drain().find_map(|message| match message {
        RecvAncillaryMessage::ScmRights(mut descriptors) => descriptors.next(),
        _ => None,
    });
    taken.ok_or_else(|| io::ErrorKind::UnexpectedEof.into())
}
