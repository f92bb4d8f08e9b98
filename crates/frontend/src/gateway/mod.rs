//! The JSON gateway. `POST /v3/…` calls a method with a JSON request and returns a JSON response,
//! or one line of JSON per stream message. It behaves like etcd's gateway (grpc-gateway v2 with
//! etcd's settings). Routes and message fields are table-driven.

mod lines;

use std::future::{pending, poll_fn};
use std::rc::Rc;

use bytes::{Bytes, BytesMut};
use cored_api::shares::memory::Reservation;
use cored_api::status::{Code, Status};
use cored_api::stream;
use cored_api::{Call, Caller, LargeResponse, Response as Message};
use cored_proto::Kind;
use cored_proto::shape;
use futures_lite::future::or;
use futures_lite::stream::{StreamExt as _, iter};
use http::header::{CONTENT_TYPE, HeaderValue, WWW_AUTHENTICATE};
use http::request::Parts;
use http::{Method as Verb, Response, StatusCode};

use super::body::Body;
use super::chunked::{ChunkedBody, Format};
use super::clock::Sleep;
use super::json::encoding::{Encoding, invalid};
use super::json::split::{self, Splitter};
use super::json::{
    ChunkedJson, JsonSchema, encoding_status, error_line, error_object, read, write,
};
use super::receiving::{self, IncomingBody, RequestBuffer, UNEXPECTED_EOF};
use super::relay::Relay;
use super::{CallMeter, ConnectionInfo, Front, deadline, grpc};
use lines::Lines;

/// A request's JSON may be this many times the maximum message size. base64 adds a third; escapes
/// and whitespace rarely double it.
const JSON_PER_MESSAGE: usize = 2;

/// If a request exceeds a limit up to this size, its client gets to finish sending it. It may merely
/// have an expired token.
const DISCARDED_AFTER_BYTES: usize = 64 << 10;

/// Serves a request for `/v3/<path>`.
pub(super) async fn respond<B: IncomingBody>(
    front: &Rc<Front>,
    origin: &ConnectionInfo,
    path: &str,
    parts: Parts,
    body: B,
) -> Response<Body> {
    let Some(&method) = front.routes.get(path) else {
        return failed(&NOT_FOUND);
    };
    if parts.method != Verb::POST {
        return failed(&Status::fixed(Code::Unimplemented, "Method Not Allowed"));
    }
    let encoding = match Encoding::of(parts.uri.query()) {
        Ok(encoding) => encoding,
        Err(status) => return failed(&status),
    };
    let due = match deadline::of_json(&parts.headers) {
        Ok(timeout) => timeout.map(|timeout| front.clock.sleep(timeout)),
        Err(status) => return failed(&status),
    };
    let call = CallMeter::begin(&front.config, method);
    let shape = |name| shape::find(name).expect("messages of the API have shapes");
    let forms =
        JsonSchema { input: shape(method.input()), output: shape(method.output()), encoding };
    let values = ValueReader::new(body, origin, method.kind());
    let caller = grpc::caller(&parts.headers, origin);
    match method.kind() {
        Kind::Unary => unary(front, call, caller, values, forms, due).await,
        _ => streaming(front, call, caller, values, forms, due).await,
    }
}

/// The status for an unknown path.
pub(super) const NOT_FOUND: Status = Status::fixed(Code::NotFound, "Not Found");

async fn unary<B: IncomingBody>(
    front: &Rc<Front>,
    mut call: CallMeter,
    caller: Caller,
    mut values: ValueReader<B>,
    forms: JsonSchema,
    due: Option<Sleep>,
) -> Response<Body> {
    let result = async {
        let receive = async |bytes_max| {
            // An empty body is an empty message.
            let message = values.message(forms, bytes_max).await?.unwrap_or_default();
            values.have.take();
            call.message_received();
            Ok(message)
        };
        let progress = Rc::clone(&front.api).unary(Call::new(call.method, caller), receive).await;
        if progress.is_err() && values.is_unread {
            values.skip_rest().await;
        }
        let (response, mut held) = match progress?.response().await? {
            Message::Whole(response, held) => (response, held),
            Message::Large(large) => return Ok(Err(with_first_rows(large).await?)),
        };
        let mut json = to_json(&response, forms)?;
        // The text can be several times as large as the response. Without memory for it, a client that
        // leaves its responses unread would hold several times its share.
        let json_bytes = json.capacity();
        if !held.try_grow_to(json_bytes) {
            drop(json);
            held.grow_beside(response.len(), json_bytes).await;
            json = to_json(&response, forms)?;
        }
        Ok::<_, Status>(Ok((json, held)))
    };
    let timeout = async {
        match due {
            Some(due) => due.await,
            None => pending().await,
        }
        Err(deadline::EXCEEDED)
    };
    // Poll the timeout first: as in etcd, a call whose deadline has already passed never starts.
    match or(timeout, result).await {
        Ok(Ok((json, held))) => {
            call.finish(Code::Ok);
            call.messages_sent(1);
            let held = held.start_sending(json.capacity());
            succeeded(Body::Whole(json.freeze(), held))
        }
        Ok(Err(large)) => {
            let json = ChunkedJson::new(forms.output, forms.encoding);
            succeeded(Body::Chunked(Box::new(ChunkedBody::new(large, Format::Json(json), call))))
        }
        Err(status) => {
            call.finish(status.code);
            failed(&status)
        }
    }
}

/// Reads the head of a large response and its first rows, while an error can still set the HTTP status.
/// The response for a single key has no more than that.
async fn with_first_rows(large: LargeResponse) -> Result<LargeResponse, Status> {
    let mut rest = large.chunks.fuse();
    let first: Vec<Bytes> = (&mut rest).take(2).try_collect().await?;
    let chunks = Box::pin(iter(first).map(Ok).chain(rest));
    Ok(LargeResponse { chunks, ..large })
}

fn to_json(response: &[u8], forms: JsonSchema) -> Result<BytesMut, Status> {
    let mut json = BytesMut::with_capacity(2 * response.len() + 256);
    write::message(response, forms.output, forms.encoding, &mut json).map_err(encoding_status)?;
    Ok(json)
}

async fn streaming<B: IncomingBody>(
    front: &Rc<Front>,
    call: CallMeter,
    caller: Caller,
    mut values: ValueReader<B>,
    forms: JsonSchema,
    due: Option<Sleep>,
) -> Response<Body> {
    let (responses, replies) = stream::pair();
    let memory = caller.memory.clone();
    let has_one_request = call.method.kind() == Kind::ServerStream;
    // Invalid JSON fails the stream.
    let receive = async move |bytes_max| {
        if bytes_max == 0 {
            values.skip_rest().await;
            return Ok(None);
        }
        let message = values.message(forms, bytes_max).await;
        if has_one_request {
            values.have.take();
        }
        message.map_err(|status| Status {
            message: format!("Failed to decode request: {}", status.message).into(),
            ..status
        })
    };
    let handler = Rc::clone(&front.api).stream(Call::new(call.method, caller), receive, responses);
    let lines = Box::new(Lines::new(forms, memory, front));
    replies.set_window(lines::WINDOW_BYTES);
    let mut relay = Relay::new(call, Box::pin(handler), replies, lines, &front.stop, due);
    // Delay the status line until the first message, so that a stream that fails before then gets
    // an HTTP error status.
    match poll_fn(|cx| relay.poll_first(cx)).await {
        Some(Ok(())) => succeeded(Body::Stream(Box::new(relay))),
        None => Response::new(Body::Nothing),
        Some(Err(status)) => {
            let mut line = BytesMut::new();
            error_line(&status, &mut line);
            let mut response = json(Body::Whole(line.freeze(), Reservation::default()));
            *response.status_mut() = http_status(status.code);
            response
        }
    }
}

/// Splits a request body into its JSON values.
struct ValueReader<B> {
    body: B,
    /// Received bytes not yet returned.
    have: RequestBuffer,
    splitter: Splitter,
    /// Whether the client may still be sending a value that is not malformed.
    is_unread: bool,
}

impl<B: IncomingBody> ValueReader<B> {
    fn new(body: B, origin: &ConnectionInfo, kind: Kind) -> ValueReader<B> {
        let have = RequestBuffer::new(origin.memory.partial_request_of(kind));
        ValueReader { body, have, splitter: Splitter::default(), is_unread: true }
    }

    /// Returns the next value as an encoded message of at most `bytes_max`, or `None` at the end.
    async fn message(
        &mut self,
        forms: JsonSchema,
        bytes_max: usize,
    ) -> Result<Option<Bytes>, Status> {
        self.is_unread = false;
        let Some(value) = self.next(bytes_max).await? else { return Ok(None) };
        let message = read::message(&value, forms.input, forms.encoding).map_err(invalid)?;
        grpc::check_size(message.len(), bytes_max)?;
        // It was allocated for its JSON, but is charged by its length.
        Ok(Some(message.into_boxed_slice().into()))
    }

    /// Returns the next value without surrounding whitespace, or `None` at the end.
    async fn next(&mut self, bytes_max: usize) -> Result<Option<BytesMut>, Status> {
        loop {
            let value = self.splitter.next(&mut self.have.bytes).map_err(invalid)?;
            if self.have.bytes.is_empty() {
                self.have.take();
            }
            let len = value.as_ref().unwrap_or(&self.have.bytes).len();
            if len > JSON_PER_MESSAGE * bytes_max {
                split::validate_prefix(value.as_ref().unwrap_or(&self.have.bytes))
                    .map_err(invalid)?;
                self.is_unread = value.is_none() && bytes_max <= DISCARDED_AFTER_BYTES;
                grpc::check_size(len, bytes_max)?;
            }
            if value.is_some() {
                self.have.keep_rest()?;
                return Ok(value);
            }
            match receiving::next_chunk(&mut self.body, &self.have.held, UNEXPECTED_EOF).await? {
                Some(chunk) => {
                    self.have.append(&chunk, &self.body, JSON_PER_MESSAGE * bytes_max).await?
                }
                None if self.have.bytes.is_empty() => return Ok(None),
                None => return Err(UNEXPECTED_EOF),
            }
        }
    }

    async fn skip_rest(&mut self) {
        self.have.take();
        receiving::discard(&mut self.body).await;
    }
}

fn json(body: Body) -> Response<Body> {
    let mut response = Response::new(body);
    let value = HeaderValue::from_static("application/json");
    response.headers_mut().insert(CONTENT_TYPE, value);
    response
}

fn succeeded(body: Body) -> Response<Body> {
    let mut response = json(body);
    let value = HeaderValue::from_static("application/grpc");
    response.headers_mut().insert("grpc-metadata-content-type", value);
    response
}

/// The error response for a call that failed before producing a message.
pub(super) fn failed(status: &Status) -> Response<Body> {
    let mut out = BytesMut::with_capacity(status.text().len() + 64);
    error_object(status, &mut out);
    let mut response = json(Body::Whole(out.freeze(), Reservation::default()));
    *response.status_mut() = http_status(status.code);
    if status.code == Code::Unauthenticated
        && let Ok(value) = HeaderValue::from_bytes(status.message.as_bytes())
    {
        response.headers_mut().insert(WWW_AUTHENTICATE, value);
    }
    response
}

/// Maps a gRPC code to an HTTP status, as grpc-gateway does.
fn http_status(code: Code) -> StatusCode {
    let status = match code {
        Code::Ok => 200,
        Code::Canceled => 499,
        Code::InvalidArgument | Code::FailedPrecondition | Code::OutOfRange => 400,
        Code::DeadlineExceeded => 504,
        Code::NotFound => 404,
        Code::AlreadyExists | Code::Aborted => 409,
        Code::PermissionDenied => 403,
        Code::Unauthenticated => 401,
        Code::ResourceExhausted => 429,
        Code::Unimplemented => 501,
        Code::Unavailable => 503,
        Code::Unknown | Code::Internal | Code::DataLoss => 500,
    };
    StatusCode::from_u16(status).expect("a valid status")
}
