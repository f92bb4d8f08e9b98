//! WebSocket for browsers, which cannot read a streaming response while they send a request. A
//! connection represents one POST request to the JSON gateway: each client message is a chunk of
//! the request body, and each line of the response is a message. etcd does the same with
//! `grpc-websocket-proxy`.
//!
//! ```text
//! GET /v3/watch                           POST /v3/watch
//! Sec-WebSocket-Protocol: Bearer, TOKEN   Authorization: Bearer TOKEN
//! {"create_request":{"key":"YQ=="}}       {"create_request":{"key":"YQ=="}}
//! ```

mod frames;
mod inbox;
mod outbox;

use std::cell::Cell;
use std::future::{Future, poll_fn};
use std::io;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::task::Poll;
use std::time::Duration;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use futures_lite::future::or;
use http::header::{
    AUTHORIZATION, CONNECTION, HeaderMap, HeaderName, HeaderValue, SEC_WEBSOCKET_KEY,
    SEC_WEBSOCKET_PROTOCOL, SEC_WEBSOCKET_VERSION, UPGRADE,
};
use http::request::Parts;
use http::{Method as Verb, Response, StatusCode, Version};
use sha1::{Digest as _, Sha1};
use tungstenite::protocol::frame::coding::CloseCode;

use super::body::{Body, with_reservation};
use super::close_reason::CloseReason;
use super::shutdown::{Stage, Ticket};
use super::socket::Socket;
use super::{ConnectionInfo, Front, endpoints, gateway};
use inbox::Inbox;
use outbox::Outbox;

/// How long to wait for the client's close frame after sending ours.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// An accepted upgrade request. The connection becomes a WebSocket once the handshake is sent.
pub(super) struct Upgrade {
    /// The response. hyper cannot spell its header names as RFC 6455 and etcd do.
    handshake: String,
    /// The gateway path below `/v3/`.
    path: String,
    parts: Parts,
}

/// Passes the request from [`accept`] to the connection's task.
pub(super) type Slot = Cell<Option<Box<Upgrade>>>;

/// Whether the request asks for an upgrade to WebSocket.
pub(super) fn is_wanted(parts: &Parts) -> bool {
    has_token(&parts.headers, &CONNECTION, "upgrade")
        && has_token(&parts.headers, &UPGRADE, "websocket")
}

fn has_token(headers: &HeaderMap, name: &HeaderName, token: &str) -> bool {
    let values = headers.get_all(name).iter().filter_map(|value| value.to_str().ok());
    values.flat_map(|value| value.split(',')).any(|part| part.trim().eq_ignore_ascii_case(token))
}

/// Validates an upgrade request. Returns an error response, or status 101 if the connection must be
/// passed to [`serve`].
pub(super) fn accept(
    front: &Front,
    origin: &ConnectionInfo,
    path: &str,
    mut parts: Parts,
) -> Response<Body> {
    if !front.routes.contains_key(path) {
        return gateway::failed(&gateway::NOT_FOUND);
    }
    let key = parts.headers.get(SEC_WEBSOCKET_KEY).map_or(&b""[..], HeaderValue::as_bytes);
    let is_key = BASE64_STANDARD.decode(key).is_ok_and(|key| key.len() == 16);
    let version = parts.headers.get(SEC_WEBSOCKET_VERSION).map(HeaderValue::as_bytes);
    let is_valid = parts.method == Verb::GET && parts.version == Version::HTTP_11 && is_key;
    if !is_valid || version != Some(b"13") {
        let mut response = endpoints::text(StatusCode::BAD_REQUEST, "Bad Request\n");
        response.headers_mut().insert(SEC_WEBSOCKET_VERSION, HeaderValue::from_static("13"));
        return response;
    }
    let mut handshake = format!(
        "HTTP/1.1 101 Switching Protocols\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n\
         Sec-WebSocket-Accept: {}\r\n",
        accept_key(key)
    );
    if let Some(token) = token(&parts.headers) {
        handshake.push_str("Sec-WebSocket-Protocol: Bearer\r\n");
        parts.headers.insert(AUTHORIZATION, token);
    }
    handshake.push_str("\r\n");
    parts.method = Verb::POST;
    origin.upgrade.set(Some(Box::new(Upgrade { handshake, path: path.to_owned(), parts })));
    let mut response = Response::new(Body::Nothing);
    *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
    response
}

/// Computes `Sec-WebSocket-Accept` (RFC 6455, section 4.2.2).
fn accept_key(key: &[u8]) -> String {
    let hash = Sha1::new().chain_update(key).chain_update("258EAFA5-E914-47DA-95CA-C5AB0DC85B11");
    BASE64_STANDARD.encode(hash.finalize())
}

/// Extracts the auth token. Browsers send it as a subprotocol, since scripts cannot set headers.
fn token(headers: &HeaderMap) -> Option<HeaderValue> {
    let protocols = headers.get(SEC_WEBSOCKET_PROTOCOL)?.to_str().ok()?;
    let (_, token) = protocols.split_once("Bearer,")?;
    HeaderValue::try_from(format!("Bearer {}", token.trim())).ok()
}

/// Sends the handshake, and serves the connection. `early` holds the bytes that arrived along with the
/// upgrade request.
pub(super) async fn serve(
    front: &Rc<Front>,
    origin: &ConnectionInfo,
    upgrade: Upgrade,
    socket: Socket<Front>,
    early: Bytes,
    ticket: &mut Ticket,
) -> Result<(), CloseReason> {
    let inbox = Inbox::new(socket.clone(), &early);
    let outbox = Outbox::new(&socket, &inbox);
    let session = async {
        let Upgrade { handshake, path, parts } = upgrade;
        socket.push(|out| out.extend_from_slice(handshake.as_bytes()));
        let request = inbox.clone();
        let respond = async {
            let response = gateway::respond(front, origin, &path, parts, request).await;
            let body = with_reservation(response, &origin.memory).await.into_body();
            outbox.send(body, origin.memory.partial_request()).await?;
            Ok(inbox.close_code().unwrap_or(CloseCode::Normal))
        };
        let code = or(or(respond, inbox.listen()), keep_alive(front, &inbox, &outbox)).await?;
        outbox.close(code);
        let closed = async { inbox.listen().await.map(drop) };
        let timeout = async {
            front.clock.sleep(CLOSE_TIMEOUT).await;
            Ok(())
        };
        or(closed, timeout).await?;
        let mut socket = socket.clone();
        poll_fn(|cx| hyper::rt::Write::poll_shutdown(Pin::new(&mut socket), cx)).await
    };
    let mut session = pin!(session);
    poll_fn(|cx| {
        if ticket.stage(cx) == Stage::Closing {
            return Poll::Ready(Ok(()));
        }
        socket.reset_read_budget();
        let polled = session.as_mut().poll(cx).map_err(CloseReason::Socket);
        origin.footprint.report(1, socket.buffer_bytes() + inbox.buffer_bytes());
        // A client that does not read gets no further pongs, which bounds the send buffer.
        while socket.poll_send(cx).map_err(CloseReason::Socket)?.is_ready() && outbox.pong() {}
        polled
    })
    .await
}

/// Pings the client whenever it has been idle for an interval. Fails if it does not respond.
async fn keep_alive(
    front: &Front,
    inbox: &Inbox<Front>,
    outbox: &Outbox<'_>,
) -> io::Result<CloseCode> {
    let interval = front.config.limits.keepalive_interval;
    let timeout = front.config.limits.keepalive_timeout;
    if interval.is_zero() {
        return std::future::pending().await;
    }
    loop {
        front.clock.sleep(interval).await;
        // A client that stalls in the middle of a frame is closed for its unread response instead.
        if inbox.take_activity() || !outbox.ping() {
            continue;
        }
        front.clock.sleep(timeout).await;
        if !inbox.take_activity() {
            return Err(io::ErrorKind::TimedOut.into());
        }
    }
}
