//! Starts the gRPC calls of an HTTP/2 connection, and resumes those that were suspended.

use std::rc::Rc;
use std::time::Instant;

use bytes::{Buf, Bytes};
use cored_api::handover::Handover;
use cored_api::methods::properties;
use cored_api::status::{Code, Status};
use cored_api::stream::{self, MessageRun};
use cored_api::{Call, Caller};
use cored_http2::End;
use cored_proto::Kind;

use super::exchange::{Exchange, RequestBody};
use super::moving::{CallOptions, SuspendedCall};
use super::unary::GrpcCall;
use crate::frames::FRAME_HEAD_BYTES;
use crate::grpc::{CallHeaders, Messages, check_size, rejected};
use crate::relay::{Frames, Relay};
use crate::{CallMeter, ConnectionInfo, Front, deadline, spawn};

/// A larger request is decoded in a task, so that its owner can run out of credit before that.
const INLINE_BYTES_MAX: usize = 64 << 10;

/// Starts a call. Returns the bytes of its request that it has decoded so far.
#[inline]
pub(super) fn start(
    front: &Rc<Front>,
    headers: Rc<CallHeaders>,
    timeout: Option<&[u8]>,
    arrived: Instant,
    exchange: Exchange,
) -> usize {
    let due = match deadline::of(timeout) {
        Ok(timeout) => timeout.map(|timeout| arrived + timeout),
        Err(status) => {
            exchange.reply(&rejected("400", &status).into(), None, End::Last);
            return 0;
        }
    };
    let method = headers.method;
    let mut call = Call::new(method, Rc::clone(&headers.caller));
    let early = match method.kind() {
        Kind::ServerStream => exchange.take_arrived().map(first_frame),
        // A client may send thousands of requests before it reads a response. The handler then stops
        // in the middle of the first chunk, so the window must not depend on it asking for the second.
        Kind::BidiStream => exchange.take_and_widen(),
        Kind::Unary | Kind::ClientStream => exchange.take_whole(),
    };
    let early = early.unwrap_or_default();
    let client =
        GrpcCall { meter: CallMeter::begin(&front.config, method), headers, due, exchange };
    if due == Some(arrived) {
        client.advance(Err(deadline::EXCEEDED));
    } else if method.kind() == Kind::Unary && is_one_message(&early) {
        call.arrived = Some(arrived);
        return call_with_message(front, call, client, early);
    } else {
        call_with_body(front, call, client, early);
    }
    0
}

/// Starts a unary call whose only frame has arrived.
#[inline]
fn call_with_message(front: &Rc<Front>, call: Call, client: GrpcCall, mut message: Bytes) -> usize {
    message.advance(FRAME_HEAD_BYTES);
    let method = call.method;
    let len_bytes = message.len();
    let meters = Rc::clone(&front.config.meters);
    // The call may have to wait before it receives the message, and charges it only then.
    let held = match call.memory.hold_request(len_bytes) {
        Ok(held) => held,
        Err(status) => {
            client.advance(Err(status));
            return 0;
        }
    };
    let large = held.map(|held| Box::new((call.memory.partial_request(), held)));
    let receive = async move |len_max| {
        check_size(len_bytes, len_max)?;
        if let Some(large) = large {
            let (mut request, _held) = *large;
            Box::pin(request.reserve(len_bytes, 0)).await?;
        }
        meters.of(method).received.add(1);
        Ok(message)
    };
    let start = || Rc::clone(&front.api).unary(call, receive);
    if properties(method).is_kv() && len_bytes <= INLINE_BYTES_MAX {
        client.run(start);
        return len_bytes;
    }
    client.spawn(Box::pin(start()));
    0
}

/// Starts a call that reads its request body, beginning with `early`.
fn call_with_body(front: &Rc<Front>, call: Call, client: GrpcCall, early: Bytes) {
    let method = call.method;
    let memory = call.memory.clone();
    let held = memory.partial_request_of(method.kind());
    let mut messages = Messages::new(client.exchange.body(), held);
    messages.set_chunk(early);
    if let Err(status) = messages.keep_chunk() {
        return client.advance(Err(status));
    }
    messages.is_gzip = client.headers.is_gzip;
    if method.kind() == Kind::Unary {
        let api = Rc::clone(&front.api);
        let meters = Rc::clone(&front.config.meters);
        let receive = async move |len_max| {
            let mut messages = messages;
            let message = messages.next(len_max).await?;
            let message = message.ok_or(Status::fixed(Code::Unknown, "EOF"))?;
            meters.of(method).received.add(1);
            Ok(message)
        };
        return client.spawn(Box::pin(api.unary(call, receive)));
    }
    let GrpcCall { meter, headers, due, exchange } = client;
    exchange.reply(&headers.opening, None, End::Open);
    let options = CallOptions { method, is_gzip: headers.is_gzip, due };
    let stream = StreamingCall { call, options, meter, exchange, messages };
    stream.spawn(front, Handover::default(), Vec::new());
}

/// Continues a streaming call that was suspended, on this core or another.
pub(super) fn resume(
    front: &Rc<Front>,
    origin: &ConnectionInfo,
    suspended: SuspendedCall,
    exchange: Exchange,
) {
    let SuspendedCall { options, began, state, unsent, .. } = suspended;
    let caller =
        Caller { memory: origin.memory.clone(), client: origin.client, ..Caller::default() };
    let held = origin.memory.partial_request_of(options.method.kind());
    let mut messages = Messages::new(exchange.body(), held);
    messages.is_gzip = options.is_gzip;
    let meter = CallMeter::resume(&front.config, options.method, began);
    let stream = StreamingCall {
        call: Call::new(options.method, caller),
        options,
        meter,
        exchange,
        messages,
    };
    stream.spawn(front, Handover::resuming(state), unsent);
}

/// A streaming call whose response headers have been sent.
struct StreamingCall {
    call: Call,
    options: CallOptions,
    meter: CallMeter,
    exchange: Exchange,
    messages: Messages<RequestBody>,
}

impl StreamingCall {
    /// Starts its task, which first sends the responses in `unsent`.
    fn spawn(self, front: &Rc<Front>, handover: Handover, unsent: Vec<MessageRun>) {
        let StreamingCall { call, options, meter, exchange, mut messages } = self;
        let memory = call.memory.clone();
        let handover = Rc::new(handover);
        let (mut responses, output) = stream::pair();
        for run in unsent {
            responses.push_run(run);
        }
        responses.set_handover(Rc::clone(&handover));
        messages.handover = Some(Rc::clone(&handover));
        let mut messages = Some(messages);
        let receive = async move |len_max| {
            if len_max == 0 {
                return Ok(None);
            }
            let Some(reader) = &mut messages else { return Ok(None) };
            let message = reader.next(len_max).await;
            if options.method.kind() == Kind::ServerStream {
                // The call has only one request, so discard whatever follows.
                messages = None;
            }
            message
        };
        let handler = Box::pin(Rc::clone(&front.api).stream(call, receive, responses));
        let timer = options.due.map(|due| front.clock.sleep_until(due));
        let relay = Relay::new(meter, handler, output, Box::new(Frames), &front.stop, timer);
        spawn(&memory, exchange.relay(relay, options, handover));
    }
}

/// Discards what follows the first frame of `body`.
fn first_frame(body: Bytes) -> Bytes {
    let Some(&[_, ref len @ ..]) = body.first_chunk::<FRAME_HEAD_BYTES>() else { return body };
    let frame_bytes = FRAME_HEAD_BYTES + u32::from_be_bytes(*len) as usize;
    if frame_bytes >= body.len() {
        return body;
    }
    Bytes::copy_from_slice(&body[..frame_bytes])
}

/// Whether `body` consists of exactly one uncompressed frame.
fn is_one_message(body: &[u8]) -> bool {
    let Some((&[0, ref len @ ..], message)) = body.split_first_chunk::<FRAME_HEAD_BYTES>() else {
        return false;
    };
    u32::from_be_bytes(*len) as usize == message.len()
}
