//! One HTTP/2 request and its response.

use std::future::{Future, poll_fn};
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::task::{Context, Poll, Waker, ready};

use bytes::Bytes;
use cored_api::shares::Charge;
use cored_api::status::Status;
use cored_http2::{End, Head, NewRequest, Reason, StreamReset, TIMEOUT_HEADER};
use http::header::{CONTENT_LENGTH, HeaderName, HeaderValue};
use http::{Method as Verb, Request, Response, Uri, Version};
use http_body::{Body as HttpBody, Frame, SizeHint};

use super::Wire;
use crate::body::Body;
use crate::chunk::Chunk;
use crate::clock::Sleep;
use crate::deadline;
use crate::grpc::with_headers;

/// What a stream prepares while it waits for its turn on the connection.
const TURN_BYTES: usize = 64 << 10;

/// A handle to one stream of a connection. Clones refer to the same stream.
#[derive(Clone)]
pub(crate) struct Exchange {
    pub(super) wire: Rc<Wire>,
    pub(super) id: u32,
    /// Covers the request's headers, if they are large.
    _held: Option<Rc<Charge>>,
}

pub(crate) struct RequestBody {
    exchange: Exchange,
}

impl Exchange {
    pub(super) fn new(wire: &Rc<Wire>, id: u32, held: Option<Charge>) -> Exchange {
        Exchange { wire: Rc::clone(wire), id, _held: held.map(Rc::new) }
    }

    /// Takes the whole request body, if it has arrived.
    pub(crate) fn take_whole(&self) -> Option<Bytes> {
        self.wire.with(|connection| connection.take_whole(self.id))
    }

    /// Takes the part of the request body that has arrived.
    pub(crate) fn take_arrived(&self) -> Option<Bytes> {
        let mut cx = Context::from_waker(Waker::noop());
        match self.wire.with(|connection| connection.poll_data(self.id, &mut cx)) {
            Poll::Ready(Ok(data)) => data,
            Poll::Ready(Err(_)) | Poll::Pending => None,
        }
    }

    /// Takes the data that has arrived, and lets the client send a full window of further data.
    pub(crate) fn take_and_widen(&self) -> Option<Bytes> {
        self.wire.with(|connection| connection.take_and_widen(self.id))
    }

    /// The part of the request body that has not been taken.
    pub(crate) fn body(&self) -> RequestBody {
        RequestBody { exchange: self.clone() }
    }

    /// Waits for `work` until the call's deadline. Returns `None` if the client resets the stream
    /// first. The caller pins `work`, because passing a future by value would copy it and store it
    /// twice.
    pub(crate) async fn wait<T>(
        &self,
        due: &mut Option<Sleep>,
        mut work: Pin<&mut (impl Future<Output = Result<T, Status>> + ?Sized)>,
    ) -> Option<Result<T, Status>> {
        poll_fn(|cx| {
            if let Poll::Ready(done) = work.as_mut().poll(cx) {
                return Poll::Ready(Some(done));
            }
            if due.as_mut().is_some_and(|due| Pin::new(due).poll(cx).is_ready()) {
                return Poll::Ready(Some(Err(deadline::EXCEEDED)));
            }
            self.wire.with(|connection| connection.poll_gone(self.id, cx)).map(|_| None)
        })
        .await
    }

    /// Sends a response that is already complete.
    pub(crate) fn reply(&self, head: &Rc<Head>, chunk: Option<Chunk>, end: End) {
        self.wire.write(|connection| connection.respond(self.id, head, chunk, end));
    }

    /// Sends a response with any kind of body, at the client's pace.
    pub(crate) async fn send(&self, head: &Rc<Head>, mut body: Body) {
        if let Body::Nothing = body {
            return self.reply(head, None, End::Last);
        }
        self.reply(head, None, End::Open);
        poll_fn(|cx| self.poll_send(&mut body, cx)).await;
    }

    /// Sends what `body` has and the client accepts. Ready once the stream has ended.
    pub(super) fn poll_send(&self, body: &mut Body, cx: &mut Context<'_>) -> Poll<()> {
        loop {
            if ready!(self.wire.with(|it| it.poll_sent(self.id, cx))).is_err() {
                return Poll::Ready(());
            }
            body.set_window(self.wire.connection.borrow().send_window(self.id, TURN_BYTES));
            let Poll::Ready(frame) = Pin::new(&mut *body).poll_frame(cx) else {
                return self.wire.with(|it| it.poll_gone(self.id, cx)).map(drop);
            };
            let (chunk, end) = match frame {
                Some(Err(_)) => {
                    self.wire.with(|it| it.reset(self.id, Reason::INTERNAL_ERROR));
                    return Poll::Ready(());
                }
                None => (None, End::Last),
                Some(Ok(frame)) => match frame.into_data() {
                    Ok(chunk) if body.is_end_stream() => (Some(chunk), End::Last),
                    Ok(chunk) => (Some(chunk), End::Open),
                    Err(frame) => {
                        let trailers = frame.into_trailers().unwrap_or_default();
                        (None, End::Trailers(Rc::new(with_headers(Head::default(), &trailers))))
                    }
                },
            };
            let is_last = !matches!(end, End::Open);
            self.wire.write(|connection| connection.send(self.id, chunk, end));
            if is_last {
                return Poll::Ready(());
            }
        }
    }

    /// Serves a non-gRPC request.
    pub(crate) async fn respond(
        self,
        opened: NewRequest,
        reply: impl AsyncFnOnce(Request<RequestBody>) -> Response<Body>,
    ) {
        let Some(request) = request(&opened, self.body()) else {
            return self.wire.with(|it| it.reset(self.id, Reason::PROTOCOL_ERROR));
        };
        let is_head = request.method() == Verb::HEAD;
        let reply = async { Ok(reply(request).await) };
        let Some(Ok(response)) = self.wait(&mut None, pin!(reply)).await else { return };
        let (mut parts, body) = response.into_parts();
        if let Some(len) = body.size_hint().exact()
            && len > 0
        {
            parts.headers.entry(CONTENT_LENGTH).or_insert(len.into());
        }
        let head = Head::default().with(":status", parts.status.as_str());
        let body = if is_head { Body::Nothing } else { body };
        self.send(&Rc::new(with_headers(head, &parts.headers)), body).await;
    }
}

/// Builds an `http::Request` for the endpoints and the JSON gateway. Returns `None` if it contains
/// characters that HTTP forbids.
fn request(opened: &NewRequest, body: RequestBody) -> Option<Request<RequestBody>> {
    let head = &opened.head;
    let mut request = Request::new(body);
    *request.version_mut() = Version::HTTP_2;
    *request.method_mut() = Verb::from_bytes(head.get(":method")?).ok()?;
    *request.uri_mut() = Uri::try_from(head.get(":path")?).ok()?;
    for (name, value) in head.iter() {
        let name = match name {
            b":authority" => HeaderName::from_static("host"),
            [b':', ..] => continue,
            // `:authority` already provides the host.
            b"host" if head.get(":authority").is_some() => continue,
            name => HeaderName::from_bytes(name).ok()?,
        };
        request.headers_mut().append(name, HeaderValue::from_bytes(value).ok()?);
    }
    if let Some(timeout) = &opened.timeout {
        request.headers_mut().insert(TIMEOUT_HEADER, HeaderValue::from_bytes(timeout).ok()?);
    }
    Some(request)
}

impl Drop for RequestBody {
    fn drop(&mut self) {
        let Exchange { wire, id, .. } = &self.exchange;
        if !wire.streaming.is_suspending(*id) {
            wire.with(|connection| connection.ignore(*id));
        }
    }
}

impl HttpBody for RequestBody {
    type Data = Bytes;
    type Error = StreamReset;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, StreamReset>>> {
        let Exchange { wire, id, .. } = &self.exchange;
        let data = ready!(wire.with(|connection| connection.poll_data(*id, cx)));
        Poll::Ready(data.transpose().map(|data| data.map(Frame::data)))
    }

    fn size_hint(&self) -> SizeHint {
        let Exchange { wire, id, .. } = &self.exchange;
        let bytes_left = wire.connection.borrow().body_bytes_left(*id);
        bytes_left.map(SizeHint::with_exact).unwrap_or_default()
    }
}
