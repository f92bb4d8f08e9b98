//! A listening TCP or Unix socket, together with the protocols it serves and its TLS mode.

use std::collections::VecDeque;
use std::io;
use std::net::{Shutdown, TcpListener, TcpStream};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use socket2::{Socket, TcpKeepalive};

/// Maximum connections that the kernel queues for `accept`.
const BACKLOG: i32 = 4096;

/// TCP keepalive: idle time before the first probe, interval between probes, and failed probes
/// before closing. A dead connection is thus closed after 2 minutes.
const KEEPALIVE: TcpKeepalive = TcpKeepalive::new()
    .with_time(Duration::from_secs(30))
    .with_interval(Duration::from_secs(30))
    .with_retries(3);

#[derive(Debug)]
pub struct Listener {
    socket: Socket,
    /// Set for a Unix socket.
    path: Option<PathBuf>,
    pub offer: Protocols,
    pub security: Security,
    /// Connections that were accepted during startup, and have not been served.
    parked: Mutex<VecDeque<TcpStream>>,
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

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Security {
    Plain,
    Tls,
    /// Both TLS and plaintext connections are accepted.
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
        socket: Socket,
        path: Option<PathBuf>,
        offer: Protocols,
        security: Security,
    ) -> io::Result<Listener> {
        // On a listening socket, this only sets the backlog.
        socket.listen(BACKLOG)?;
        Ok(Listener { socket, path, offer, security, parked: Mutex::default() })
    }

    /// Blocks until the next connection. Unix connections are also returned as a `TcpStream`, since
    /// reading, writing and closing work the same way.
    pub(super) fn accept(&self) -> io::Result<TcpStream> {
        let parked = self.parked().pop_front();
        match parked {
            Some(stream) => Ok(stream),
            None => self.accept_new(),
        }
    }

    pub(super) fn parked(&self) -> MutexGuard<'_, VecDeque<TcpStream>> {
        self.parked.lock()
    }

    /// Like [`Listener::accept`], but ignores the parked connections.
    pub(super) fn accept_new(&self) -> io::Result<TcpStream> {
        let (stream, _) = self.socket.accept()?;
        if self.path.is_none() {
            stream.set_tcp_nodelay(true)?;
            stream.set_tcp_keepalive(&KEEPALIVE)?;
        }
        Ok(stream.into())
    }

    /// Makes a blocked [`Listener::accept`] return an error.
    pub(super) fn stop(&self) {
        // This fails only if it has already stopped.
        let _ = self.socket.shutdown(Shutdown::Read);
    }
}

impl AsFd for Listener {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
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
