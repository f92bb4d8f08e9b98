//! WebSocket for browsers, which cannot read a streaming answer while they send a request. A connection stands for one
//! POST request to the JSON gateway: each message of the client is a piece of its body, and each line of the answer is a
//! message. etcd does the same, with `grpc-websocket-proxy`.
//!
//! ```text
//! GET /v3/watch                           POST /v3/watch
//! Sec-WebSocket-Protocol: Bearer, TOKEN   Authorization: Bearer TOKEN
//! {"create_request":{"key":"YQ=="}}       {"create_request":{"key":"YQ=="}}
//! ```

mod frames;
mod inbox;

use std::cell::Cell;
use std::future::{Future, poll_fn};
use std::io;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::task::Poll;
use std::time::Duration;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use bytes::{Buf as _, Bytes};
use cored_api::status::{Code, Status};
use futures_lite::future::or;
use http::header::{
    AUTHORIZATION, CONNECTION, HeaderMap, HeaderName, HeaderValue, SEC_WEBSOCKET_ACCEPT,
    SEC_WEBSOCKET_KEY, SEC_WEBSOCKET_PROTOCOL, SEC_WEBSOCKET_VERSION, UPGRADE,
};
use http::request::Parts;
use http::{Method as Verb, Response, StatusCode, Version};
use http_body::Body as _;
use sha1::{Digest as _, Sha1};

use super::body::{Body, with_reservation};
use super::shutdown::{Stage, Ticket};
use super::socket::Socket;
use super::{ConnectionInfo, Front, Service, endpoints, json};
use frames::{Encoder, Reason};
use inbox::Inbox;

/// Answers are sent in pieces of about this size. The next one waits until the client has received the last.
const PIECE_BYTES: usize = 64 << 10;

/// Time for the client to answer the end of the connection.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Browsers let every page open a WebSocket to every host, and read what it sends.
const FOREIGN: Status =
    Status::fixed(Code::PermissionDenied, "pages of other sites must not open a WebSocket");

/// A connection that becomes a WebSocket after the answer to this request.
pub(super) struct Upgrade {
    /// The path of the gateway, below `/v3/`.
    path: String,
    parts: Parts,
}

/// Where [`accept`] leaves the request for the task of the connection.
pub(super) type Slot = Cell<Option<Box<Upgrade>>>;

/// Whether the client wants a WebSocket.
pub(super) fn is_wanted(parts: &Parts) -> bool {
    has_token(&parts.headers, &CONNECTION, "upgrade")
        && has_token(&parts.headers, &UPGRADE, "websocket")
}

fn has_token(headers: &HeaderMap, name: &HeaderName, token: &str) -> bool {
    let values = headers.get_all(name).iter().filter_map(|value| value.to_str().ok());
    values.flat_map(|value| value.split(',')).any(|part| part.trim().eq_ignore_ascii_case(token))
}

/// Answers the request for a WebSocket.
pub(super) fn accept<C>(
    front: &Front<C>,
    origin: &ConnectionInfo,
    path: &str,
    mut parts: Parts,
) -> Response<Body> {
    if !front.routes.contains_key(path) {
        return json::failed(&json::NOT_FOUND);
    }
    if front.config.access.is_cross_site(&parts) {
        return json::failed(&FOREIGN);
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
    let mut response = Response::new(Body::Nothing);
    *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
    let headers = response.headers_mut();
    headers.insert(CONNECTION, HeaderValue::from_static("Upgrade"));
    headers.insert(UPGRADE, HeaderValue::from_static("websocket"));
    headers.insert(SEC_WEBSOCKET_ACCEPT, answer_to(key));
    if let Some(token) = token(&parts.headers) {
        headers.insert(SEC_WEBSOCKET_PROTOCOL, HeaderValue::from_static("Bearer"));
        parts.headers.insert(AUTHORIZATION, token);
    }
    parts.method = Verb::POST;
    origin.upgrade.set(Some(Box::new(Upgrade { path: path.to_owned(), parts })));
    response
}

/// The proof that this server knows WebSocket (RFC 6455, 4.2.2).
fn answer_to(key: &[u8]) -> HeaderValue {
    let hash = Sha1::new().chain_update(key).chain_update("258EAFA5-E914-47DA-95CA-C5AB0DC85B11");
    HeaderValue::try_from(BASE64_STANDARD.encode(hash.finalize())).expect("ASCII")
}

/// The token that a browser sends as a protocol, because its pages cannot set other headers.
fn token(headers: &HeaderMap) -> Option<HeaderValue> {
    let protocols = headers.get(SEC_WEBSOCKET_PROTOCOL)?.to_str().ok()?;
    let (_, token) = protocols.split_once("Bearer,")?;
    HeaderValue::try_from(format!("Bearer {}", token.trim())).ok()
}

/// Serves a connection after the answer of [`accept`] was written. `early` was received together with the request.
pub(super) async fn serve<C: Service>(
    front: &Rc<Front<C>>,
    origin: &ConnectionInfo,
    upgrade: Upgrade,
    socket: Socket<Front<C>>,
    early: Bytes,
    ticket: &mut Ticket,
) -> io::Result<()> {
    let inbox = Inbox::new(socket.clone(), &early);
    let talk = async {
        let Upgrade { path, parts } = upgrade;
        let request = inbox.clone();
        let answers = async {
            let response = json::respond(front, origin, &path, parts, request).await;
            send(&socket, with_reservation(response, &origin.memory).await.into_body()).await?;
            Ok(inbox.end().unwrap_or(Reason::Normal))
        };
        let reason = or(or(answers, inbox.listen()), watch(front, &inbox, &socket)).await?;
        socket.push(|out| frames::close(reason, out));
        let answered = async { inbox.listen().await.map(drop) };
        let late = async {
            front.clock.sleep(CLOSE_TIMEOUT).await;
            Ok(())
        };
        or(answered, late).await?;
        let mut socket = socket.clone();
        poll_fn(|cx| hyper::rt::Write::poll_shutdown(Pin::new(&mut socket), cx)).await
    };
    let mut talk = pin!(talk);
    poll_fn(|cx| {
        if ticket.stage(cx) == Stage::Closing {
            return Poll::Ready(Ok(()));
        }
        socket.reset_read_budget();
        let polled = talk.as_mut().poll(cx);
        // A client that does not read gets no further answers to its pings.
        while socket.poll_send(cx)?.is_ready()
            && let Some(ping) = inbox.take_ping()
        {
            socket.push(|out| frames::pong(&ping, out));
        }
        polled
    })
    .await
}

/// Sends an answer, and waits while the client does not read.
async fn send<C>(socket: &Socket<Front<C>>, mut body: Body) -> io::Result<()> {
    let mut encoder = Encoder::default();
    while let Some(frame) = poll_fn(|cx| Pin::new(&mut body).poll_frame(cx)).await {
        let Ok(mut data) = frame.map_err(io::Error::other)?.into_data() else { continue };
        while data.has_remaining() {
            let part = &data.chunk()[..data.chunk().len().min(PIECE_BYTES)];
            let is_end = part.len() == data.remaining() && body.is_end_stream();
            socket.push(|out| encoder.encode(part, is_end, out));
            data.advance(part.len());
            poll_fn(|cx| socket.poll_send(cx)).await?;
        }
    }
    socket.push(|out| encoder.finish(out));
    Ok(())
}

/// Sends a ping whenever the client was silent for some time. Fails when it does not answer.
async fn watch<C>(
    front: &Front<C>,
    inbox: &Inbox<Front<C>>,
    socket: &Socket<Front<C>>,
) -> io::Result<Reason> {
    let (interval, timeout) =
        (front.config.limits.keepalive_interval, front.config.limits.keepalive_timeout);
    if interval.is_zero() {
        return std::future::pending().await;
    }
    loop {
        front.clock.sleep(interval).await;
        if inbox.was_heard() {
            continue;
        }
        socket.push(frames::ping);
        front.clock.sleep(timeout).await;
        if !inbox.was_heard() {
            return Err(io::ErrorKind::TimedOut.into());
        }
    }
}
