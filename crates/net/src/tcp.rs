//! What the kernel knows about the sending side of a TCP connection.

use std::io;
use std::net::TcpStream;
use std::os::fd::AsRawFd as _;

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
pub fn unacknowledged_bytes(socket: &TcpStream) -> io::Result<usize> {
    let mut bytes: libc::c_int = 0;
    // SAFETY: the descriptor is open, and this request writes one `int`.
    match unsafe { libc::ioctl(socket.as_raw_fd(), libc::TIOCOUTQ, &raw mut bytes) } {
        0 => Ok(bytes as usize),
        _ => Err(io::Error::last_os_error()),
    }
}

pub fn retransmissions(socket: &TcpStream) -> io::Result<Retransmissions> {
    let mut len = size_of::<libc::tcp_info>() as libc::socklen_t;
    // SAFETY: all zeros is a valid `tcp_info`, of which the kernel writes at most `len` bytes.
    let (result, info) = unsafe {
        let mut info: libc::tcp_info = std::mem::zeroed();
        let (fd, out) = (socket.as_raw_fd(), (&raw mut info).cast());
        (libc::getsockopt(fd, libc::IPPROTO_TCP, libc::TCP_INFO, out, &raw mut len), info)
    };
    if result != 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(Retransmissions {
        timeouts: info.tcpi_retransmits,
        segments: info.tcpi_total_retrans,
        sent_segments: info.tcpi_data_segs_out,
    })
}
