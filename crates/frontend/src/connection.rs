//! Serves one connection. Detects HTTP/2 or HTTP/1.1 from the first bytes, and closes the
//! connection gracefully on shutdown. For HTTP/1.1, it polls hyper and flushes the output after
//! each poll.

use std::convert::Infallible;
use std::future::{Future, pending, poll_fn};
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use cored_api::shares::memory::Account;
use cored_http2::PREFACE;
use futures_lite::future::or;
use http::StatusCode;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::{HttpService, service_fn};

use super::body::Body;
use super::clock::{Alarm, Sleep};
use super::close_reason::CloseReason;
use super::connection_limit::Admission;
use super::footprint::{Footprint, HEAD_BYTES_MAX};
use super::http2::{MovedConnection, Outcome};
use super::listen::Connection;
use super::listener::Protocols;
use super::shutdown::{Stage, Ticket};
use super::socket::{Buffers, Owner, Socket, SocketParts};
use super::{ConnectionInfo, Front, http2, route, websocket};

const FLUSH_TIMEOUT: Duration = Duration::from_secs(5);

/// The kernel does not report that a send queue has drained, so a long one is measured this often.
const SEND_QUEUE_INTERVAL: Duration = Duration::from_millis(500);

impl Owner for Front {
    fn buffers(&self) -> &Buffers {
        &self.buffers
    }

    fn received(&self, count: usize) {
        self.received.set(Instant::now());
        self.config.meters.core.client_received_bytes.add(count as u64);
    }

    fn sent(&self, count: usize) {
        self.config.meters.core.client_sent_bytes.add(count as u64);
    }
}

pub(super) async fn serve(front: Rc<Front>, connection: Connection, memory: Account) {
    let Connection { socket, http2: resumed, offer, admission } = connection;
    let SocketParts { stream, session, .. } = &socket;
    let mut ticket = front.stop.join();
    let common_name = session.as_ref().and_then(|session| session.common_name().cloned());
    let origin = Rc::new(ConnectionInfo {
        offer,
        is_secure: session.is_some(),
        common_name,
        has_certificate: session.as_ref().is_some_and(|session| session.has_peer_certificate()),
        client: super::listen::remote_address(stream),
        is_loopback: super::listen::is_loopback(stream),
        memory: memory.clone(),
        footprint: Rc::new(Footprint::new(&memory)),
        upgrade: Default::default(),
    });
    let socket = match Socket::new(Rc::clone(&front), socket) {
        Ok(socket) => socket,
        Err(error) => return tracing::warn!(%error, "cannot serve a connection"),
    };
    // Declared after the socket, so that it is dropped before the descriptor can be reused.
    let admission = admission.watch(socket.fd());
    let registration = front.registry.register(&origin.footprint);
    let destination = {
        let mut served = pin!(serve_socket(&front, &origin, &socket, resumed, &mut ticket));
        let mut send_queue = SendQueue { alarm: Alarm::default(), due: Instant::now() };
        poll_fn(|cx| {
            if let Some(cause) = registration.verdict(cx) {
                CloseReason::Evicted(cause).log(&origin);
                socket.abort();
                return Poll::Ready(None);
            }
            if registration.defers() {
                return Poll::Pending;
            }
            let polled = served.as_mut().poll(cx);
            if socket.has_sent_much() || origin.footprint.kernel_bytes() > 0 {
                send_queue.measure(&front, &socket, &origin.footprint, cx);
            }
            polled
        })
        .await
    };
    if let Some(Destination { core, http2 }) = destination {
        hand_over(&front, core, socket, admission, offer, http2);
    }
}

/// Charges what the kernel holds of a connection's output.
struct SendQueue {
    alarm: Alarm,
    /// When a queue that was long is measured again.
    due: Instant,
}

impl SendQueue {
    #[cold]
    fn measure(
        &mut self,
        front: &Front,
        socket: &Socket<Front>,
        footprint: &Footprint,
        cx: &mut Context<'_>,
    ) {
        let now = Instant::now();
        if socket.has_sent_much() || now >= self.due {
            footprint.report_kernel(socket.measure_send_queue());
            self.due = now + SEND_QUEUE_INTERVAL;
        }
        if footprint.kernel_bytes() > 0 {
            self.alarm.set(&front.clock, self.due, now, cx);
        }
    }
}

/// Where a connection continues, and its state if it has spoken HTTP/2.
struct Destination {
    core: usize,
    http2: Option<Box<MovedConnection>>,
}

/// Serves a connection until it is closed, or must move to another core.
async fn serve_socket(
    front: &Rc<Front>,
    origin: &Rc<ConnectionInfo>,
    socket: &Socket<Front>,
    resumed: Option<Box<MovedConnection>>,
    ticket: &mut Ticket,
) -> Option<Destination> {
    let head = front.clock.sleep(front.config.limits.head_timeout);
    let is_http2 = resumed.is_some() || speaks_http2(socket, ticket, head).await?;
    let served = if is_http2 {
        let served = http2::serve(front, origin, socket, resumed, ticket);
        match or(served, detect_stall(&origin.memory)).await {
            Ok(Outcome::Moves(core, state)) => {
                return Some(Destination { core, http2: Some(state) });
            }
            served => served.map(drop),
        }
    } else if origin.offer == Protocols::Grpc {
        Err(CloseReason::NoGrpc)
    } else if let Some(core) = front.incoming.core_for_http1() {
        return Some(Destination { core, http2: None });
    } else {
        serve_http1(front, origin, socket, ticket).await
    };
    // Keep discarding input while closing. Otherwise a late frame such as a ping would make the OS
    // reset the connection, and the client could lose the last bytes.
    let must_discard = is_http2 && served.is_ok()
        || matches!(served, Err(CloseReason::Http2(_) | CloseReason::NoGrpc));
    if let Err(reason) = served {
        reason.log(origin);
        if let CloseReason::Stalled = reason {
            // The kernel would keep the output for minutes, and no charge would cover it.
            socket.abort();
            return None;
        }
    }
    let mut timeout = front.clock.sleep(FLUSH_TIMEOUT);
    poll_fn(|cx| match (socket.poll_close(must_discard, cx), ticket.stage(cx)) {
        (Poll::Ready(()), _) | (_, Stage::Closing) => Poll::Ready(()),
        _ => Pin::new(&mut timeout).poll(cx),
    })
    .await;
    None
}

/// Passes a connection to another core.
fn hand_over(
    front: &Front,
    core: usize,
    socket: Socket<Front>,
    admission: Admission,
    offer: Protocols,
    http2: Option<Box<MovedConnection>>,
) {
    if http2.is_some() {
        tracing::debug!(core, "a connection moves to another core");
    }
    let admission = front.incoming.reassign(admission, core);
    match socket.into_parts() {
        Ok(socket) => front.incoming.pass(core, Connection { socket, http2, offer, admission }),
        Err(error) => tracing::warn!(%error, "cannot move a connection"),
    }
}

async fn serve_http1(
    front: &Rc<Front>,
    origin: &Rc<ConnectionInfo>,
    socket: &Socket<Front>,
    ticket: &mut Ticket,
) -> Result<(), CloseReason> {
    let service = service_fn(|request| {
        // Boxed, because hyper moves the future several times.
        Box::pin(async move {
            let response = route::serve(front, origin, request).await;
            if response.status() == StatusCode::SWITCHING_PROTOCOLS {
                // `websocket::serve` sends the handshake.
                pending::<()>().await;
            }
            Ok::<_, Infallible>(response)
        })
    });
    let mut connection = http1_settings(front).serve_connection(socket.clone(), service);
    let driven = drive(Pin::new(&mut connection), socket, ticket, origin);
    let Some(upgrade) = or(driven, detect_stall(&origin.memory)).await? else { return Ok(()) };
    let early = connection.into_parts().read_buf;
    let websocket = websocket::serve(front, origin, *upgrade, socket.clone(), early, ticket);
    or(websocket, detect_stall(&origin.memory)).await
}

/// Completes if the connection must be closed because its client does not receive its responses.
async fn detect_stall<T>(memory: &Account) -> Result<T, CloseReason> {
    poll_fn(|cx| memory.poll_stalled(cx)).await;
    Err(CloseReason::Stalled)
}

fn http1_settings(front: &Front) -> http1::Builder {
    let mut settings = http1::Builder::new();
    settings
        .timer(front.clock.clone())
        // Without vectored writes, hyper copies the whole response into its own buffer, which
        // releases the response's memory reservation before the client has received it.
        .writev(true)
        // Some clients recognize a header only as etcd spells it, such as `Transfer-Encoding`.
        .title_case_headers(true)
        .header_read_timeout(front.config.limits.head_timeout)
        .max_buf_size(HEAD_BYTES_MAX);
    settings
}

/// Detects HTTP/2 from the first bytes. Returns `None` on timeout, disconnect or shutdown.
async fn speaks_http2<O: Owner>(
    socket: &Socket<O>,
    ticket: &mut Ticket,
    mut timeout: Sleep,
) -> Option<bool> {
    poll_fn(|cx| {
        if ticket.stage(cx) != Stage::Serving || Pin::new(&mut timeout).poll(cx).is_ready() {
            return Poll::Ready(None);
        }
        socket.reset_read_budget();
        socket.poll_begins_with(cx, PREFACE).map(Result::ok)
    })
    .await
}

/// Polls hyper until the connection closes or is upgraded, flushing its output after each poll.
async fn drive<S>(
    mut connection: Pin<&mut http1::Connection<Socket<Front>, S>>,
    socket: &Socket<Front>,
    ticket: &mut Ticket,
    origin: &ConnectionInfo,
) -> Result<Option<Box<websocket::Upgrade>>, CloseReason>
where
    S: HttpService<Incoming, ResBody = Body>,
    S::Error: Into<Box<dyn std::error::Error + Send + Sync>>,
{
    let mut is_draining = false;
    poll_fn(|cx: &mut Context<'_>| {
        match ticket.stage(cx) {
            Stage::Serving => {}
            Stage::Draining if is_draining => {}
            Stage::Draining => {
                is_draining = true;
                connection.as_mut().graceful_shutdown();
            }
            Stage::Closing => return Poll::Ready(Err(CloseReason::Shutdown)),
        }
        socket.reset_read_budget();
        let polled = connection.as_mut().poll(cx).map_err(CloseReason::Http1);
        let sent = socket.poll_send(cx);
        origin.footprint.report(1, socket.buffer_bytes());
        match sent {
            Poll::Ready(Err(error)) => Poll::Ready(Err(CloseReason::Socket(error))),
            // hyper must first pass on what it has left of an earlier response.
            _ if polled.is_pending()
                && socket.is_flushed()
                && let Some(upgrade) = origin.upgrade.take() =>
            {
                Poll::Ready(Ok(Some(upgrade)))
            }
            _ => polled.map_ok(|()| None),
        }
    })
    .await
}
