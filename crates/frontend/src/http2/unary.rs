//! The unary gRPC calls of a connection. Its own task starts the small calls of the KV service,
//! keeps them as data while they wait for the engine, and writes their responses. A call gets a task
//! only while it waits for something else, such as the rest of its request or memory.

use std::cell::{Cell, RefCell};
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};
use std::time::Instant;

use cored_api::request_queue::Completions;
use cored_api::status::{Code, Status};
use cored_api::{ParkedCall, Progress, Response};
use cored_http2::{End, StreamTable};

use super::Exchange;
use crate::body::Body;
use crate::chunk::Chunk;
use crate::chunked::ChunkedBody;
use crate::grpc::{self, CallHeaders};
use crate::{CallMeter, deadline, gzip, spawn};

/// One check fails at most this many calls, in a few milliseconds. The next one continues.
const EXPIRED_MAX: usize = 1024;

/// The client's side of a call.
pub(crate) struct GrpcCall {
    pub(crate) meter: CallMeter,
    pub(crate) headers: Rc<CallHeaders>,
    pub(crate) due: Option<Instant>,
    pub(crate) exchange: Exchange,
}

/// A connection's calls that wait for the engine.
#[derive(Default)]
pub(super) struct ParkedCalls {
    /// By stream ID. The limit on streams bounds them.
    calls: RefCell<StreamTable<(GrpcCall, ParkedCall)>>,
    completions: Rc<Completions>,
    /// No call's deadline is earlier. It is not raised when a call ends, so that a deadline normally
    /// costs one comparison.
    pub(super) first_due: Cell<Option<Instant>>,
}

impl GrpcCall {
    /// Runs `work` in the connection's task, and gives it a task of its own if it has to wait.
    #[inline(always)]
    pub(crate) fn run<F>(self, work: impl FnOnce() -> F)
    where
        F: Future<Output = Result<Progress, Status>> + 'static,
    {
        // Allocating first lets the compiler build the future in place.
        let mut work = Box::into_pin(Box::write(Box::new_uninit(), work()));
        match work.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(progress) => self.advance(progress),
            Poll::Pending => self.spawn(work),
        }
    }

    /// Runs `work` in a task, until the call's deadline or its cancellation.
    pub(crate) fn spawn(self, mut work: Pin<Box<dyn Future<Output = Result<Progress, Status>>>>) {
        let counted = Rc::clone(&self.exchange.wire.recent_tasks.borrow());
        spawn(&self.headers.caller.memory.clone(), async move {
            let _counted = counted;
            let mut timer = self.due.map(|due| self.exchange.wire.clock.sleep_until(due));
            if let Some(progress) = self.exchange.wait(&mut timer, work.as_mut()).await {
                self.advance(progress);
            }
        });
    }

    #[inline]
    pub(crate) fn advance(self, progress: Result<Progress, Status>) {
        match progress {
            Ok(Progress::Parked(parked)) => self.park(parked),
            Ok(Progress::Done(response)) => self.respond(Ok(response)),
            Err(status) => self.respond(Err(status)),
        }
    }

    #[inline]
    fn park(self, parked: ParkedCall) {
        let wire = Rc::clone(&self.exchange.wire);
        let stream = self.exchange.id;
        if !wire.connection.borrow().is_open(stream) {
            // The client has cancelled the call while it had a task.
            return;
        }
        parked.notify(&wire.parked.completions, stream);
        if let Some(due) = self.due
            && wire.parked.first_due.get().is_none_or(|first| due < first)
        {
            wire.parked.first_due.set(Some(due));
            if let Some(waker) = wire.sender.take() {
                waker.wake();
            }
        }
        wire.parked.calls.borrow_mut().insert(stream, (self, parked));
    }

    #[inline]
    fn respond(mut self, response: Result<Response, Status>) {
        let CallHeaders { is_gzip, opening, success, caller, .. } = &*self.headers;
        match response {
            Ok(Response::Whole(message, held)) if !is_gzip || message.is_empty() => {
                self.meter.finish(Code::Ok);
                self.meter.messages_sent(1);
                let end = End::Trailers(Rc::clone(success));
                self.exchange.reply(opening, Some(Chunk::message(message, held)), end);
            }
            Ok(response) => spawn(&caller.memory.clone(), self.respond_slowly(response)),
            Err(status) => {
                self.meter.finish(status.code);
                self.exchange.reply(&grpc::failed(opening, &status).into(), None, End::Last);
            }
        }
    }

    /// Sends a response that must be compressed, or that is read while it is sent.
    async fn respond_slowly(self, response: Response) {
        let GrpcCall { mut meter, headers, exchange, .. } = self;
        match response {
            Response::Whole(message, held) => {
                meter.finish(Code::Ok);
                meter.messages_sent(1);
                let held = held.start_sending(2 * message.len() + gzip::ENCODER_BYTES);
                let message = gzip::deflate(message).await;
                let held = held.start_sending(message.len());
                let opening = headers.opening.extended().with("grpc-encoding", gzip::NAME);
                let end = End::Trailers(Rc::clone(&headers.success));
                exchange.reply(&opening.into(), Some(Chunk::compressed(message, held)), end);
            }
            Response::Large(large) => {
                let body = Body::Chunked(Box::new(ChunkedBody::grpc(large, meter)));
                exchange.send(&headers.opening, body).await;
            }
        }
    }
}

impl ParkedCalls {
    pub(super) fn len(&self) -> usize {
        self.calls.borrow().len()
    }

    /// The memory of the table, without that of the calls.
    pub(super) fn memory_bytes(&self) -> usize {
        self.calls.borrow().memory_bytes()
    }

    /// Finishes the next call whose reply has arrived. Returns the bytes of its response, as far as
    /// they have been encoded.
    #[inline]
    pub(super) fn poll_finish(&self, cx: &Context<'_>) -> Poll<usize> {
        let Poll::Ready(stream) = self.completions.poll_next(cx) else {
            return Poll::Pending;
        };
        let Some((call, mut parked)) = self.take(stream) else { return Poll::Ready(0) };
        let Some(response) = parked.try_finish() else {
            call.run(|| async { Progress::Parked(parked).response().await.map(Progress::Done) });
            return Poll::Ready(0);
        };
        let bytes = if let Ok(Response::Whole(message, _)) = &response { message.len() } else { 0 };
        call.respond(response);
        Poll::Ready(bytes)
    }

    /// Removes a stream's call. Dropping that cancels it.
    #[inline]
    pub(super) fn take(&self, stream: u32) -> Option<(GrpcCall, ParkedCall)> {
        self.calls.borrow_mut().remove(&stream)
    }

    /// Fails the calls whose deadline has passed. O(calls).
    pub(super) fn expire(&self, now: Instant) {
        let mut calls = self.calls.borrow_mut();
        let expired = calls.iter().filter(|(_, (call, _))| call.due.is_some_and(|due| due <= now));
        let expired: Vec<u32> = expired.map(|(stream, _)| *stream).take(EXPIRED_MAX).collect();
        for stream in expired {
            let (call, _) = calls.remove(&stream).expect("it was just found");
            call.respond(Err(deadline::EXCEEDED));
        }
        self.first_due.set(calls.values().filter_map(|(call, _)| call.due).min());
    }

    /// Cancels all calls. They refer to their connection, which would otherwise never be freed.
    pub(super) fn clear(&self) {
        self.calls.take();
    }
}
