//! What the kernel knows about a TCP connection.

use std::io;
use std::net::TcpStream;
use std::os::fd::{AsFd, AsRawFd as _, RawFd};
use std::time::{Duration, Instant};

/// A connection's retransmissions.
#[derive(Clone, Copy, Debug, Default)]
pub struct Retransmissions {
    /// Consecutive timeouts of the oldest unacknowledged segment. The first takes at least 200 ms,
    /// and each further one twice as long.
    pub timeouts: u8,
    /// Segments sent again, and all data segments sent, since the connection was opened. Both wrap.
    pub segments: u32,
    pub sent_segments: u32,
}

/// The bytes written to `socket` that its peer has not acknowledged, whether or not they were sent.
pub fn unacknowledged_bytes(socket: &impl AsFd) -> io::Result<usize> {
    let mut bytes: libc::c_int = 0;
    // SAFETY: the descriptor is open, and this request writes one `int`.
    match unsafe { libc::ioctl(socket.as_fd().as_raw_fd(), libc::TIOCOUTQ, &raw mut bytes) } {
        0 => Ok(bytes as usize),
        _ => Err(io::Error::last_os_error()),
    }
}

pub fn retransmissions(socket: &TcpStream) -> io::Result<Retransmissions> {
    let info = info(socket.as_raw_fd())?;
    Ok(Retransmissions {
        timeouts: info.tcpi_retransmits,
        segments: info.tcpi_total_retrans,
        sent_segments: info.tcpi_data_segs_out,
    })
}

/// When data was last sent or received. `None` unless `socket` is an open TCP socket.
pub fn last_data(socket: RawFd) -> Option<Instant> {
    let info = info(socket).ok()?;
    let silent_ms = info.tcpi_last_data_recv.min(info.tcpi_last_data_sent);
    Instant::now().checked_sub(Duration::from_millis(silent_ms.into()))
}

fn info(socket: RawFd) -> io::Result<libc::tcp_info> {
    let mut len = size_of::<libc::tcp_info>() as libc::socklen_t;
    // SAFETY: all zeros is a valid `tcp_info`, of which the kernel writes at most `len` bytes.
    let (result, info) = unsafe {
        let mut info: libc::tcp_info = std::mem::zeroed();
        let out = (&raw mut info).cast();
        (libc::getsockopt(socket, libc::IPPROTO_TCP, libc::TCP_INFO, out, &raw mut len), info)
    };
    if result == 0 { Ok(info) } else { Err(io::Error::last_os_error()) }
}
