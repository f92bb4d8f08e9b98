//! A listening TCP or Unix socket, together with the protocols it serves and its TLS mode.

use std::io;
use std::net::{TcpListener, TcpStream};
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::ptr::null_mut;

/// Maximum connections that the kernel queues for `accept`.
const BACKLOG: libc::c_int = 4096;

/// TCP keepalive: idle time before the first probe, interval between probes, and failed probes
/// before closing. A dead connection is thus closed after 2 minutes.
const PROBE_IDLE_S: libc::c_int = 30;
const PROBE_INTERVAL_S: libc::c_int = 30;
const PROBES: libc::c_int = 3;

#[derive(Debug)]
pub struct Listener {
    socket: OwnedFd,
    /// Set for a Unix socket.
    path: Option<PathBuf>,
    pub offer: Protocols,
    pub security: Security,
}

/// What a listener serves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Protocols {
    /// gRPC, JSON and the HTTP endpoints.
    All,
    Grpc,
    /// JSON and the HTTP endpoints.
    Http,
    /// Only the metrics and health endpoints.
    Monitoring,
}

/// Whether a listener uses TLS.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Security {
    Plain,
    Tls,
    /// Each client chooses.
    Either,
}

impl Listener {
    /// Wraps a socket that is already listening, and enlarges its backlog.
    pub fn tcp(socket: TcpListener, offer: Protocols, security: Security) -> io::Result<Listener> {
        Listener::new(socket.into(), None, offer, security)
    }

    /// Binds a Unix socket at `path`, replacing a stale socket file. Fails if another process is
    /// listening there.
    pub fn unix(path: &Path, offer: Protocols, security: Security) -> io::Result<Listener> {
        if UnixStream::connect(path).is_ok() {
            return Err(io::Error::from_raw_os_error(libc::EADDRINUSE));
        }
        match std::fs::remove_file(path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        Listener::new(UnixListener::bind(path)?.into(), Some(path.to_owned()), offer, security)
    }

    fn new(
        socket: OwnedFd,
        path: Option<PathBuf>,
        offer: Protocols,
        security: Security,
    ) -> io::Result<Listener> {
        // SAFETY: the call takes no pointers. On a listening socket it only sets the backlog.
        match unsafe { libc::listen(socket.as_raw_fd(), BACKLOG) } {
            0 => Ok(Listener { socket, path, offer, security }),
            _ => Err(io::Error::last_os_error()),
        }
    }

    /// Blocks until the next connection. Unix connections are also returned as a `TcpStream`, since
    /// reading, writing and closing work the same way.
    pub(super) fn accept(&self) -> io::Result<TcpStream> {
        let socket = self.socket.as_raw_fd();
        // SAFETY: with null pointers the kernel writes no address.
        let fd = unsafe { libc::accept4(socket, null_mut(), null_mut(), libc::SOCK_CLOEXEC) };
        if fd < 0 {
            return Err(io::Error::last_os_error());
        }
        // SAFETY: the descriptor is new, so nothing else owns it.
        let stream = unsafe { TcpStream::from_raw_fd(fd) };
        if self.path.is_none() {
            prepare(&stream)?;
        }
        Ok(stream)
    }

    /// Makes a blocked [`Listener::accept`] return an error.
    pub(super) fn stop(&self) {
        // SAFETY: the descriptor is open.
        unsafe { libc::shutdown(self.socket.as_raw_fd(), libc::SHUT_RD) };
    }
}

impl Drop for Listener {
    fn drop(&mut self) {
        if let Some(path) = &self.path {
            // It may have been removed already.
            let _ = std::fs::remove_file(path);
        }
    }
}

fn prepare(stream: &TcpStream) -> io::Result<()> {
    stream.set_nodelay(true)?;
    set(stream, libc::SOL_SOCKET, libc::SO_KEEPALIVE, 1)?;
    set(stream, libc::IPPROTO_TCP, libc::TCP_KEEPIDLE, PROBE_IDLE_S)?;
    set(stream, libc::IPPROTO_TCP, libc::TCP_KEEPINTVL, PROBE_INTERVAL_S)?;
    set(stream, libc::IPPROTO_TCP, libc::TCP_KEEPCNT, PROBES)
}

fn set(stream: &TcpStream, level: i32, name: i32, value: libc::c_int) -> io::Result<()> {
    let len = size_of::<libc::c_int>() as libc::socklen_t;
    // SAFETY: the option's value is an integer that outlives the call.
    let done = unsafe {
        libc::setsockopt(stream.as_raw_fd(), level, name, (&raw const value).cast(), len)
    };
    if done == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_unix_socket_is_replaced_only_if_nobody_listens() {
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path().join("socket");
        let listen = || Listener::unix(&path, Protocols::All, Security::Plain);
        // Leave a stale file, as after `kill -9`. Don't use a listener: another test's child
        // process could briefly inherit it.
        drop(std::os::unix::net::UnixDatagram::bind(&path).expect("a new file"));
        let first = listen().expect("nobody listens");
        let rejected = listen().expect_err("the first one listens");
        assert_eq!(rejected.kind(), io::ErrorKind::AddrInUse);
        UnixStream::connect(&path).expect("it still listens");
        drop(first);
        listen().expect("the first one is closed");
    }
}
