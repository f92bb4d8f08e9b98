//! Blocking peer connections: socket options, TLS and the hello exchange. Most are handed to a core
//! afterwards.

use std::io::{self, ErrorKind, Read, Write};
use std::net::TcpStream;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use cored_config::tls::Tls;
use cored_engine::timeouts::Timeouts;
use cored_handshake::{CLUSTER_INFO_BYTES_MAX, HELLO_BYTES, Hello, Kind, Rejection};
use cored_net::tls::{self, CertificateFault, Check, Session};
use socket2::{SockRef, TcpKeepalive};

use super::error::Error;

/// TCP keepalive idle time and probe interval.
const KEEPALIVE: Duration = Duration::from_secs(5);

/// What the other side may send in place of a hello is told apart by this many bytes, because it can be
/// shorter than a hello.
const START_BYTES: usize = 5;

const HTTP_RESPONSE: &[u8; START_BYTES] = b"HTTP/";

/// Starts the reply to a certificate that does not match its source address. The text that says what
/// was compared follows, [framed](Connection::write_framed).
const SOURCE_MISMATCH: &[u8; START_BYTES] = b"addr!";

/// Replaces [`SOURCE_MISMATCH`] if DNS was too slow to tell.
const SOURCE_UNCHECKED: &[u8; START_BYTES] = b"addr?";

/// The reply of a plaintext listener to a TLS handshake. It only must not look like TLS.
const PLAINTEXT: &[u8; START_BYTES] = b"plain";

/// The text after [`SOURCE_MISMATCH`] is truncated to this length.
const DETAIL_CHARS_MAX: usize = 1000;

/// A TLS record starts with its type, here an alert or a handshake, and with the major version.
const TLS_RECORDS: [&[u8]; 2] = [&[21, 3], &[22, 3]];

/// How the requests start with which etcd sends Raft messages to a member.
const ETCD_REQUESTS: [&[u8]; 2] = [b"GET /raft/", b"POST /raft"];

/// A blocking connection to a peer. Outside this crate, it is used to copy a checkpoint.
#[derive(Debug)]
pub struct Connection {
    pub(super) tcp: TcpStream,
    pub(super) session: Option<Box<Session>>,
    /// Deadline for all reads and writes. If `None`, only the socket's timeouts apply.
    deadline: Option<Instant>,
    timeouts: Timeouts,
    /// A second descriptor of `tcp`; see [`Connection::shutdown_handle`].
    duplicate: Option<Arc<TcpStream>>,
}

impl Connection {
    /// Prepares a socket for the exchange of hellos.
    pub(super) fn new(
        tcp: TcpStream,
        session: Option<Box<Session>>,
        timeouts: Timeouts,
    ) -> io::Result<Connection> {
        tcp.set_nodelay(true)?;
        let socket = SockRef::from(&tcp);
        socket.set_tcp_keepalive(
            &TcpKeepalive::new().with_time(KEEPALIVE).with_interval(KEEPALIVE),
        )?;
        // With a user timeout, the kernel ignores the keepalive probe count, so that is not set.
        socket.set_tcp_user_timeout(Some(Duration::from_millis(timeouts.unacknowledged_ms)))?;
        Ok(Connection {
            tcp,
            session,
            deadline: after(timeouts.hello_ms),
            timeouts,
            duplicate: None,
        })
    }

    /// A handle with which another thread can shut the socket down, for as long as `self` exists.
    pub(super) fn shutdown_handle(&mut self) -> io::Result<Weak<TcpStream>> {
        Ok(Arc::downgrade(self.duplicate.insert(Arc::new(self.tcp.try_clone()?))))
    }

    /// Performs the client side of the TLS handshake with `host`. The files of `tls` are reloaded
    /// for every connection.
    pub(super) fn secure(&mut self, tls: &Tls, host: &str) -> Result<(), Error> {
        let config = tls::member(tls)?;
        let deadline = after(self.timeouts.handshake_ms);
        let mut socket = DeadlineSocket { tcp: &self.tcp, deadline };
        let mut session = tls::connect(config, host, &mut socket)?;
        session.watch_revocations(tls);
        self.session = Some(session);
        self.expect_hello();
        Ok(())
    }

    pub(super) fn send_hello(&mut self, hello: &Hello) -> io::Result<()> {
        self.write_all(&hello.encode())
    }

    pub(super) fn receive_hello(&mut self) -> Result<Hello, Error> {
        let mut bytes = [0; HELLO_BYTES];
        let (start, rest) = bytes.split_at_mut(START_BYTES);
        self.read_exact(start)?;
        if start == HTTP_RESPONSE {
            return Err(Error::Http);
        }
        if self.session.is_none() && TLS_RECORDS.iter().any(|record| start.starts_with(record)) {
            return Err(Error::UsesTls);
        }
        if self.session.is_some() && (start == SOURCE_MISMATCH || start == SOURCE_UNCHECKED) {
            let check =
                if start == SOURCE_MISMATCH { Check::SourceAddress } else { Check::SourceLookup };
            let detail = self.read_framed()?;
            let detail = String::from_utf8_lossy(&detail);
            let printable = detail.chars().filter(|it| !it.is_control());
            return Err(Error::SourceAddress(check, printable.take(DETAIL_CHARS_MAX).collect()));
        }
        self.read_exact(rest)?;
        if ETCD_REQUESTS.iter().any(|request| bytes.starts_with(request)) {
            return Err(Error::Etcd);
        }
        Hello::decode(&bytes).ok_or(Error::NotAHello)
    }

    /// Replies to a hello with the reason why the sender's certificate does not match its address. Only
    /// this side knows the address behind a NAT, and the results of its own lookups.
    pub(super) fn send_source_mismatch(&mut self, fault: &CertificateFault) -> io::Result<()> {
        // The lookups may have used up the time.
        self.expect_hello();
        let is_unchecked = fault.check == Check::SourceLookup;
        self.write_all(if is_unchecked { SOURCE_UNCHECKED } else { SOURCE_MISMATCH })?;
        self.write_framed(fault.detail.as_bytes())
    }

    /// Replies to a TLS handshake, so that the other side sees that this port has no TLS.
    pub(super) fn send_plaintext(&mut self) -> io::Result<()> {
        self.write_all(PLAINTEXT)
    }

    /// Sends `own`, and returns the reply.
    ///
    /// Also succeeds if the peer rejects us with `Rejection::UnknownMember`, so that memberships can be
    /// exchanged, and if an applicant replies to `Kind::Join` or `Kind::Init`. The caller must still
    /// check `Hello::verdict` and call `Greeter::conclude`.
    pub(super) fn exchange_hellos(&mut self, own: &Hello) -> Result<Hello, Error> {
        // If the other side has already closed the connection, it may have sent a TLS alert that says why.
        let sent = self.send_hello(own);
        let theirs = self.receive_hello().map_err(|error| match error {
            Error::Io(error) if error.kind() == ErrorKind::TimedOut => Error::Silent,
            error => error,
        })?;
        sent?;
        match theirs.verdict() {
            Ok(()) | Err(Rejection::UnknownMember) => Ok(theirs),
            Err(Rejection::Applicant) if matches!(own.kind, Kind::Join | Kind::Init) => Ok(theirs),
            Err(rejection) => Err(rejection.into()),
        }
    }

    /// Starts the time for an exchange of hellos again, and returns its end.
    pub(super) fn expect_hello(&mut self) -> Instant {
        *self.deadline.insert(Instant::now() + Duration::from_millis(self.timeouts.hello_ms))
    }

    /// Waits for the hello on a fallback connection, for as long as the peer responds to TCP's probes.
    pub(super) fn await_hello(&mut self) -> Result<Hello, Error> {
        self.deadline = None;
        self.tcp.set_read_timeout(None)?;
        let theirs = self.receive_hello()?;
        self.expect_hello();
        Ok(theirs)
    }

    /// Reads a payload that is prefixed with its length and checksum.
    pub(super) fn read_framed(&mut self) -> io::Result<Vec<u8>> {
        let mut head = [0; 8];
        self.read_exact(&mut head)?;
        let (len, crc) = head.split_at(4);
        let number = |bytes: &[u8]| u32::from_le_bytes(bytes.try_into().expect("four bytes"));
        if number(len) as usize > CLUSTER_INFO_BYTES_MAX {
            return Err(io::ErrorKind::InvalidData.into());
        }
        let mut response = vec![0; number(len) as usize];
        self.read_exact(&mut response)?;
        let is_intact = crc32c::crc32c(&response) == number(crc);
        if is_intact { Ok(response) } else { Err(io::ErrorKind::InvalidData.into()) }
    }

    pub(super) fn write_framed(&mut self, bytes: &[u8]) -> io::Result<()> {
        let len = bytes.len() as u32;
        let crc = crc32c::crc32c(bytes);
        self.write_all(&[&len.to_le_bytes(), &crc.to_le_bytes(), bytes].concat())
    }

    /// Replaces the deadline: a read or write now fails after [`Timeouts::copy_ms`] without progress.
    pub(super) fn for_copy(self) -> io::Result<Connection> {
        let silence = Some(Duration::from_millis(self.timeouts.copy_ms));
        self.tcp.set_read_timeout(silence)?;
        self.tcp.set_write_timeout(silence)?;
        Ok(Connection { deadline: None, ..self })
    }

    /// Makes the socket non-blocking, for use by a core.
    pub(super) fn prepare_for_core(&self) -> io::Result<()> {
        self.tcp.set_read_timeout(None)?;
        self.tcp.set_write_timeout(None)?;
        self.tcp.set_nonblocking(true)
    }
}

fn after(ms: u64) -> Option<Instant> {
    Some(Instant::now() + Duration::from_millis(ms))
}

impl Read for Connection {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let mut socket = DeadlineSocket { tcp: &self.tcp, deadline: self.deadline };
        match &mut self.session {
            Some(session) => session.read(&mut socket, buffer),
            None => socket.read(buffer),
        }
    }
}

impl Write for Connection {
    /// With TLS, all of `bytes` is written.
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let mut socket = DeadlineSocket { tcp: &self.tcp, deadline: self.deadline };
        let Some(session) = &mut self.session else { return socket.write(bytes) };
        let mut sealed = Vec::new();
        session.seal(bytes, &mut sealed)?;
        socket.write_all(&sealed)?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// A blocking socket whose reads and writes fail at the deadline.
struct DeadlineSocket<'a> {
    tcp: &'a TcpStream,
    deadline: Option<Instant>,
}

impl DeadlineSocket<'_> {
    fn limit(&self, set: fn(&TcpStream, Option<Duration>) -> io::Result<()>) -> io::Result<()> {
        let Some(deadline) = self.deadline else { return Ok(()) };
        match deadline.saturating_duration_since(Instant::now()) {
            Duration::ZERO => Err(ErrorKind::TimedOut.into()),
            left => set(self.tcp, Some(left)),
        }
    }
}

impl Read for DeadlineSocket<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.limit(TcpStream::set_read_timeout)?;
        self.tcp.read(buffer).map_err(timed_out)
    }
}

impl Write for DeadlineSocket<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.limit(TcpStream::set_write_timeout)?;
        self.tcp.write(bytes).map_err(timed_out)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// A blocking socket reports a timeout as `WouldBlock`.
fn timed_out(error: io::Error) -> io::Error {
    if error.kind() == ErrorKind::WouldBlock { ErrorKind::TimedOut.into() } else { error }
}
