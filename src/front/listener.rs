//! A listening socket, TCP or Unix, with the protocols that it serves and whether it uses TLS.

use std::io;
use std::net::{TcpListener, TcpStream};
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::ptr::null_mut;

/// Connections that the kernel may establish before they are accepted.
const BACKLOG: libc::c_int = 4096;

/// TCP keep-alive: idle seconds before the first probe, seconds between probes, and unanswered probes before the
/// connection is closed. So a dead connection is closed after 2 minutes.
const PROBE_IDLE_S: libc::c_int = 30;
const PROBE_INTERVAL_S: libc::c_int = 30;
const PROBES: libc::c_int = 3;

/// A listening socket.
#[derive(Debug)]
pub struct Listener {
    socket: OwnedFd,
    /// The path of a Unix socket.
    path: Option<PathBuf>,
    /// The protocols that it serves.
    pub offer: Offer,
    /// Whether its clients use TLS.
    pub security: Security,
}

/// The protocols and pages that a listener serves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Offer {
    /// gRPC, JSON and pages.
    All,
    /// gRPC only.
    Grpc,
    /// JSON and pages.
    Http,
    /// Metrics and health pages only.
    Monitoring,
}

/// Whether a listener uses TLS.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Security {
    /// Never.
    Plain,
    /// Always.
    Tls,
    /// Each client chooses.
    Either,
}

impl Listener {
    /// Takes a socket that listens already, and enlarges its backlog.
    ///
    /// # Errors
    /// Those of `listen`.
    pub fn tcp(socket: TcpListener, offer: Offer, security: Security) -> io::Result<Listener> {
        Listener::new(socket.into(), None, offer, security)
    }

    /// Makes a Unix socket at `path`, and removes a file that an earlier process left there.
    ///
    /// # Errors
    /// Another process listens there, the directory is missing, or this process may not write to it.
    pub fn local(path: &Path, offer: Offer, security: Security) -> io::Result<Listener> {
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
        offer: Offer,
        security: Security,
    ) -> io::Result<Listener> {
        // SAFETY: the call takes no memory. On a socket that listens already it only sets the backlog.
        match unsafe { libc::listen(socket.as_raw_fd(), BACKLOG) } {
            0 => Ok(Listener { socket, path, offer, security }),
            _ => Err(io::Error::last_os_error()),
        }
    }

    /// Waits for the next connection. A Unix connection is returned as a `TcpStream`, too: it is read, written and
    /// closed in the same way.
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
        let listen = || Listener::local(&path, Offer::All, Security::Plain);
        // The file stays, as after `kill -9`. No listener: a child of another test could inherit it for a moment.
        drop(std::os::unix::net::UnixDatagram::bind(&path).expect("a new file"));
        let first = listen().expect("nobody listens");
        let refused = listen().expect_err("the first one listens");
        assert_eq!(refused.kind(), io::ErrorKind::AddrInUse);
        UnixStream::connect(&path).expect("it still listens");
        drop(first);
        listen().expect("it has ended");
    }
}
