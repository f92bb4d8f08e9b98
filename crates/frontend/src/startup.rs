//! Responds to probes and scrapes while a member starts, which can take minutes.
//!
//! One thread peeks at each new connection. It serves a `GET` of a monitoring endpoint, and parks any
//! other connection until the [`Acceptor`](crate::Acceptor) takes over. To a gRPC client, the member
//! is thus not connected yet: its calls wait, or go to other members.
//!
//! TLS hides the request until it is too late to park the connection. A client that offers HTTP/1.1
//! therefore always gets a response, which is an error unless it is a probe.

use std::io::{self, Read as _, Write as _};
use std::net::{Shutdown, TcpStream};
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use cored_net::tls::{self, Handshakes, Priority, Session};
use http::header::{HOST, HeaderValue};
use http::{Request, StatusCode};
use httparse::EMPTY_HEADER;
use rustix::event::{PollFd, PollFlags, Timespec, poll};

use super::Page;
use super::access::{Access, Sender};
use super::endpoints::{TEXT, is_monitoring};
use super::listen::is_loopback;
use super::listener::{Listener, Protocols, Security};

/// A start that takes less keeps probes waiting, instead of failing them.
const DELAY: Duration = Duration::from_millis(500);

/// Beyond this many parked connections of a listener, the oldest is closed. Its client reconnects.
const PARKED_MAX: usize = 256;

/// A connection is parked if it has sent nothing for this long, or if this many newer ones are silent.
const SILENCE: Duration = Duration::from_secs(1);
const SILENT_MAX: usize = 64;

/// The most of a request that is read.
const HEAD_BYTES_MAX: usize = 8 << 10;

/// The most headers of a request, as in hyper.
const HEADERS_MAX: usize = 100;

/// The most TLS connections at a time, and how long each has for its handshake, and for its request.
const SECURE_MAX: usize = 64;
const SECURE_TIMEOUT: Duration = Duration::from_secs(5);

/// Renders the monitoring endpoint at a path, and an error at any other.
type Render = fn(&str) -> Page;

/// Owns the listeners during startup.
pub struct StartupServer {
    /// Shutting it down stops the thread.
    stop: UnixStream,
    thread: Option<JoinHandle<Vec<Listener>>>,
}

/// A connection that has sent nothing yet.
struct Silent {
    listener: usize,
    stream: TcpStream,
    accepted: Instant,
}

impl StartupServer {
    /// Without `tls`, which must not offer HTTP/2, all TLS connections wait.
    pub fn start(
        listeners: Vec<Listener>,
        tls: Option<tls::Server>,
        access: Access,
        page: Render,
    ) -> io::Result<StartupServer> {
        let handshakes =
            tls.map(|it| Handshakes::start(it, SECURE_TIMEOUT, SECURE_MAX)).transpose()?;
        let secure = handshakes.map(|handshakes| SecureProbes { handshakes, page: Arc::new(page) });
        let (stop, stopped) = UnixStream::pair()?;
        let run = move || {
            serve(&listeners, &stopped, secure.as_ref(), &access, page);
            listeners
        };
        let thread = thread::Builder::new().name("startup".into()).spawn(run)?;
        Ok(StartupServer { stop, thread: Some(thread) })
    }

    /// Returns the listeners, which accept their parked connections first.
    pub fn finish(mut self) -> Vec<Listener> {
        self.join()
    }

    fn join(&mut self) -> Vec<Listener> {
        // This fails only if the thread has ended.
        let _ = self.stop.shutdown(Shutdown::Both);
        let join = |thread: JoinHandle<_>| thread.join().expect("the thread does not panic");
        self.thread.take().map(join).unwrap_or_default()
    }
}

impl Drop for StartupServer {
    /// Closes the listeners, which removes the files of Unix sockets.
    fn drop(&mut self) {
        self.join();
    }
}

/// Returns which sockets are readable after at most `timeout`.
fn wait(mut sockets: Vec<PollFd<'_>>, timeout: Duration) -> Vec<bool> {
    let timeout = Timespec::try_from(timeout).expect("a short time");
    // After an error, such as an interruption, none is readable.
    let _ = poll(&mut sockets, Some(&timeout));
    sockets.iter().map(|socket| !socket.revents().is_empty()).collect()
}

fn serve(
    listeners: &[Listener],
    stopped: &UnixStream,
    secure: Option<&SecureProbes>,
    access: &Access,
    page: Render,
) {
    let stop = || PollFd::new(stopped, PollFlags::IN);
    let is_served = |at: &usize| {
        let listener = &listeners[*at];
        (secure.is_some() || listener.security != Security::Tls)
            && listener.offer != Protocols::Grpc
    };
    let mut silent: Vec<Silent> = Vec::new();
    wait(vec![stop()], DELAY);
    loop {
        let served: Vec<usize> = (0..listeners.len()).filter(is_served).collect();
        let mut sockets = vec![stop()];
        sockets.extend(served.iter().map(|at| PollFd::new(&listeners[*at], PollFlags::IN)));
        sockets.extend(silent.iter().map(|it| PollFd::new(&it.stream, PollFlags::IN)));
        let is_readable = wait(sockets, SILENCE);
        let is_stopped = is_readable[0];
        let (can_accept, has_spoken) = is_readable[1..].split_at(served.len());
        let excess = silent.len().saturating_sub(SILENT_MAX);
        for (at, connection) in std::mem::take(&mut silent).into_iter().enumerate() {
            let listener = &listeners[connection.listener];
            let mut head = [0; HEAD_BYTES_MAX];
            let len_bytes =
                if has_spoken[at] { connection.stream.peek(&mut head).unwrap_or(0) } else { 0 };
            let head = &head[..len_bytes];
            // A long URL could push the host out of a head that fills the buffer.
            if listener.security != Security::Tls
                && len_bytes < HEAD_BYTES_MAX
                && let Some(Probe { path, request }) = Probe::parse(head)
            {
                let sender = Sender {
                    is_loopback: is_loopback(&connection.stream),
                    is_monitoring: listener.offer == Protocols::Monitoring,
                    has_certificate: false,
                };
                let page = match access.rejection(&request, path, sender) {
                    Some(text) => {
                        let status = StatusCode::MISDIRECTED_REQUEST.as_u16();
                        Page { status, content_type: TEXT, body: text.into() }
                    }
                    None => page(path),
                };
                // The client may be gone.
                let _ = respond(&connection.stream, &page);
            } else if let Some(secure) = secure
                && listener.security != Security::Plain
                && !is_stopped
                && !head.is_empty()
                && tls::may_be_http1(head)
            {
                secure.serve(connection.stream);
            } else if has_spoken[at]
                || is_stopped
                || at < excess
                || connection.accepted.elapsed() >= SILENCE
            {
                let mut parked = listener.parked();
                if parked.len() == PARKED_MAX {
                    parked.pop_front();
                }
                parked.push_back(connection.stream);
            } else {
                silent.push(connection);
            }
        }
        if is_stopped {
            return;
        }
        for (listener, _) in served.iter().zip(can_accept).filter(|(_, can_accept)| **can_accept) {
            match listeners[*listener].accept_new() {
                Ok(stream) => {
                    silent.push(Silent { listener: *listener, stream, accepted: Instant::now() })
                }
                // Out of descriptors, the listener would be readable again immediately.
                Err(_) => drop(wait(vec![stop()], DELAY)),
            }
        }
    }
}

/// A `GET` of a monitoring endpoint.
struct Probe<'a> {
    path: &'a str,
    /// Has only the `Host` header.
    request: Request<()>,
}

impl Probe<'_> {
    /// `head` may be incomplete, but must include the request line.
    fn parse(head: &[u8]) -> Option<Probe<'_>> {
        let mut headers = [EMPTY_HEADER; HEADERS_MAX];
        let mut parsed = httparse::Request::new(&mut headers);
        parsed.parse(head).ok()?;
        let path = parsed.path?.split('?').next()?;
        if parsed.method != Some("GET") || parsed.version.is_none() || !is_monitoring(path) {
            return None;
        }
        let mut request = Request::new(());
        for header in parsed.headers.iter().filter(|it| it.name.eq_ignore_ascii_case("host")) {
            request.headers_mut().append(HOST, HeaderValue::from_bytes(header.value).ok()?);
        }
        Some(Probe { path, request })
    }
}

fn is_incomplete(head: &[u8]) -> bool {
    let mut headers = [EMPTY_HEADER; HEADERS_MAX];
    httparse::Request::new(&mut headers).parse(head).is_ok_and(|status| status.is_partial())
}

/// Never blocks: the pages are far smaller than a new socket's buffer.
fn respond(mut stream: &TcpStream, page: &Page) -> io::Result<()> {
    stream.set_nonblocking(true)?;
    // Closing with unread data would reset the connection.
    let _request_bytes = stream.read(&mut [0; HEAD_BYTES_MAX])?;
    stream.write_all(&encode(page))
}

fn encode(page: &Page) -> Vec<u8> {
    let head = format!(
        "HTTP/1.1 {}\r\nContent-Type: {}\r\nContent-Length: {}\r\nConnection: close\r\n\r\n",
        StatusCode::from_u16(page.status).unwrap_or_default(),
        page.content_type,
        page.body.len()
    );
    [head.as_bytes(), &page.body].concat()
}

/// Serves one request on each TLS connection, from a thread of its own.
struct SecureProbes {
    handshakes: Handshakes,
    /// Each connection holds a reference, so their number counts the connections.
    page: Arc<Render>,
}

impl SecureProbes {
    fn serve(&self, stream: TcpStream) {
        let page = Arc::clone(&self.page);
        let done = move |stream, outcome: io::Result<Option<Box<Session>>>| {
            if let Ok(Some(mut session)) = outcome
                && Arc::strong_count(&page) <= SECURE_MAX
            {
                let run = move || respond_securely(&stream, &mut session, *page);
                // Any failure closes the connection, which tells the client.
                let _ = thread::Builder::new().name("probe".into()).spawn(run);
            }
        };
        self.handshakes.accept(stream, Priority::Normal, false, Box::new(done));
    }
}

fn respond_securely(mut stream: &TcpStream, session: &mut Session, page: Render) -> io::Result<()> {
    stream.set_nonblocking(true)?;
    let began = Instant::now();
    let mut head = [0; HEAD_BYTES_MAX];
    let mut len_bytes = 0;
    while is_incomplete(&head[..len_bytes]) {
        match session.read(&mut stream, &mut head[len_bytes..]) {
            Ok(0) => break,
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                let left = SECURE_TIMEOUT.checked_sub(began.elapsed()).ok_or(error)?;
                wait(vec![PollFd::new(stream, PollFlags::IN)], left);
            }
            read => len_bytes += read?,
        }
    }
    let path = Probe::parse(&head[..len_bytes]).map_or("/", |probe| probe.path);
    let mut sealed = Vec::new();
    session.seal(&encode(&page(path)), &mut sealed)?;
    session.close(&mut sealed);
    stream.write_all(&sealed)
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    #[test]
    fn probes_get_a_response_while_other_connections_wait_for_the_server() {
        let socket = TcpListener::bind("127.0.0.1:0").expect("a free port");
        let address = socket.local_addr().expect("bound");
        let listener = Listener::tcp(socket, Protocols::All, Security::Plain).expect("it listens");
        let page = |path: &str| Page {
            status: 503,
            content_type: "text/plain",
            body: path.to_owned().into(),
        };
        let server =
            StartupServer::start(vec![listener], None, Access::default(), page).expect("a thread");
        let send = |request: &[u8]| {
            let mut stream = TcpStream::connect(address).expect("it listens");
            stream.write_all(request).expect("sent");
            stream
        };
        let _waiting = [send(b"PRI * HTTP/2.0"), send(b"")];
        let mut response = String::new();
        send(b"GET /readyz?verbose HTTP/1.1\r\n\r\n")
            .read_to_string(&mut response)
            .expect("a response");
        assert!(
            response.starts_with("HTTP/1.1 503 ") && response.ends_with("\r\n\r\n/readyz"),
            "{response}"
        );
        assert!(response.contains("\r\nContent-Length: 7\r\n"), "{response}");

        for (path, host, status) in [
            ("/metrics", "localhost:1", "503"),
            ("/metrics", "rebound.example:1", "421"),
            ("/readyz", "balancer.example:1", "503"),
        ] {
            response.clear();
            let request = format!("GET {path} HTTP/1.1\r\nHost: {host}\r\n\r\n");
            send(request.as_bytes()).read_to_string(&mut response).expect("a response");
            assert!(response.starts_with(&format!("HTTP/1.1 {status} ")), "{response}");
        }

        let listeners = server.finish();
        let mut preface = [0; 14];
        listeners[0].accept().expect("the first").read_exact(&mut preface).expect("unread");
        assert_eq!(&preface, b"PRI * HTTP/2.0");
        listeners[0].accept().expect("the silent one");
    }
}
