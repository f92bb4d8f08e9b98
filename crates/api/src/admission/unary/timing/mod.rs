//! Times unary calls. The slowest are recorded for `/debug/slow`, and very slow ones are also
//! logged.
//!
//! Puts and ranges are timed without reading the clock: a request arrives when its socket is read,
//! and its response is ready when the engine's turn finishes. The latency breakdown is
//! reconstructed afterwards, only for slow requests, from each core's
//! [`Progress`](cored_metrics::Progress).

use std::future::poll_fn;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::PoisonError;
use std::task::{Context, Poll};
use std::time::{Duration, Instant, SystemTime};

use bytes::Bytes;
use cored_metrics::progress::ProgressSample;
use cored_metrics::slow_requests::{self, Parts, SlowRequest};
use cored_proto::Method;
use cored_store::types::Revision;
use futures_lite::Stream;

use super::UnaryCall;
use crate::call::Call;
use crate::methods::properties;
use crate::ranges::large::{LargeResponse, Response};
use crate::request_queue::{InFlight, RequestQueue, RequestTrace};
use crate::status::Status;
use crate::{Api, wire};

/// How much of a request is searched for the keys to report.
const HEAD_BYTES: usize = 256;

/// Maximum slow requests logged per second and core.
const LOG_LINES_PER_SECOND_MAX: u64 = 10;

/// The error recorded for a call that is dropped before it completes.
const CANCELLED: &str = "the client has cancelled the request, or its deadline has passed";

/// The current threshold for recording slow requests, and the log rate limiter.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SlowFilter {
    /// The interval (time divided by `slow_requests::INTERVAL_MS`) for which `least` is valid.
    interval: u64,
    /// Requests that take less than this are not recorded.
    least: Duration,
    /// The second in which `lines` were logged.
    second: u64,
    lines: u64,
}

impl Default for SlowFilter {
    fn default() -> SlowFilter {
        SlowFilter { interval: 0, least: slow_requests::DURATION_MIN, second: 0, lines: 0 }
    }
}

#[derive(Clone, Copy)]
pub(super) struct Timer {
    arrived: Instant,
    /// The call's most recent engine request.
    trace: Option<RequestTrace>,
}

impl Timer {
    #[inline]
    pub(super) fn start(call: &Call) -> Timer {
        Timer { arrived: call.arrived.unwrap_or_else(Instant::now), trace: None }
    }

    /// Runs a part of a call, and notes its last engine request.
    pub(super) fn trace<T>(
        timer: &mut Option<Timer>,
        queue: &RequestQueue,
        mut part: Pin<&mut impl Future<Output = T>>,
    ) -> impl Future<Output = T> {
        poll_fn(move |cx| {
            // Discard another call's trace, so that one found after the poll is this call's.
            queue.take_trace();
            let polled = part.as_mut().poll(cx);
            let trace = queue.take_trace();
            if trace.is_some()
                && let Some(timer) = timer
            {
                timer.trace = trace;
            }
            polled
        })
    }

    pub(super) fn note_reply(&mut self, request: &InFlight, revision: Revision) {
        self.trace = Some(RequestTrace { number: request.number(), revision: Some(revision) });
    }
}

impl UnaryCall {
    /// Records the call's latency, if it is being timed.
    #[inline]
    pub(super) fn stop_timer(
        &mut self,
        response: Result<Response, Status>,
    ) -> Result<Response, Status> {
        let Some(timer) = self.timer.take() else { return response };
        let method = self.call.method;
        // A KV response is ready when the engine's turn finishes, which saves reading the clock.
        // Other methods may do work after their last engine request, or make none.
        let ended = match self.api.queue.view().turn_ended {
            Some(turn_ended) if properties(method).is_kv() => turn_ended,
            _ => Instant::now(),
        };
        let ended = ended.max(timer.arrived);
        let took = ended - timer.arrived;
        self.api.metrics.durations.calls[method as usize].latency.observe(took);
        match response {
            Ok(Response::Large(LargeResponse { len_bytes, chunks })) => {
                let noted = self.describe(timer, ended, None, None);
                let api = Rc::clone(&self.api);
                let chunks = Box::pin(TimedChunks { api, noted, ended, bytes: len_bytes, chunks });
                return Ok(Response::Large(LargeResponse { len_bytes, chunks }));
            }
            _ if !self.api.is_slow(took) => {}
            Ok(Response::Whole(ref message, _)) => {
                self.api.record_slow(self.describe(timer, ended, Some(message), None));
            }
            Err(ref status) => {
                let error = Some(status.message.to_string());
                self.api.record_slow(self.describe(timer, ended, None, error));
            }
        }
        response
    }

    fn describe(
        &self,
        timer: Timer,
        ended: Instant,
        response: Option<&Bytes>,
        error: Option<String>,
    ) -> SlowRequest {
        let method = self.call.method;
        let head = &self.request[..self.request.len().min(HEAD_BYTES)];
        let (key, range_end) = keys(method, head).unwrap_or_default();
        let since = SystemTime::now() - timer.arrived.elapsed();
        let since_1970 = since.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        SlowRequest {
            since_1970_ms: u64::try_from(since_1970.as_millis()).unwrap_or(u64::MAX),
            took: ended - timer.arrived,
            parts: self.parts(timer, ended),
            method,
            client: self.call.client,
            user: self.call.who.user().cloned(),
            key: key.into(),
            range_end: range_end.into(),
            keys: response.and_then(|response| count(method, response)),
            request_bytes: self.request.len() as u64,
            response_bytes: response.map_or(0, |response| response.len() as u64),
            error,
        }
    }

    /// Breaks the latency down by phase.
    fn parts(&self, timer: Timer, ended: Instant) -> Parts {
        let Api { queue, metrics, settings, .. } = &*self.api;
        let took = ended - timer.arrived;
        let Some(trace) = timer.trace else { return Parts { other: took, ..Parts::default() } };
        let own = metrics.progress.lock().unwrap_or_else(PoisonError::into_inner);
        if !own.reaches(timer.arrived) {
            return Parts { other: took, ..Parts::default() };
        }
        let Some(taken) = own.first(timer.arrived, |sample| sample.taken >= trace.number) else {
            return Parts { queue: took, ..Parts::default() };
        };
        let unfinished_ms =
            cored_metrics::unfinished_write_ms(&settings.cores, queue.view().now_ms);
        if Duration::from_millis(unfinished_ms) >= settings.election {
            // This member's disk is stalled, so attribute all time after queueing to the disk.
            let queue = taken.at.clamp(timer.arrived, ended) - timer.arrived;
            return Parts { queue, disk: took - queue, ..Parts::default() };
        }
        let method = self.call.method;
        let reads = matches!(method, Method::Range | Method::Txn);
        let leads = settings.leader.id() == Some(queue.identity().member_id);
        // When the request was processed, became durable and became visible.
        let mut times = [taken.at; 3];
        match trace.revision {
            Some(revision) if leads => {
                // A write is processed when the revision counter reaches its revision. A range is
                // processed when it is dequeued, and then waits for what it read to commit.
                let is_processed = |sample: &ProgressSample| {
                    method == Method::Range || sample.counter >= revision.0
                };
                let processed = own.first(taken.at, is_processed).map_or(ended, |sample| sample.at);
                let visible = own.first(processed, |sample| sample.watermark >= revision.0);
                let visible = visible.map_or(ended, |sample| sample.at);
                drop(own);
                times =
                    [processed, self.durable(processed).unwrap_or(visible).min(visible), visible];
            }
            // The write was forwarded to the leader.
            Some(_) if method.service() == Method::Put.service() && method != Method::Range => {
                times[2] = ended;
            }
            _ => {}
        }
        let [processed, durable, visible] = times.map(|time| time.clamp(timer.arrived, ended));
        let rest = ended - visible;
        Parts {
            queue: processed - timer.arrived,
            disk: durable - processed,
            replication: visible - durable,
            read: if reads { rest } else { Duration::ZERO },
            other: if reads { Duration::ZERO } else { rest },
            reply: Duration::ZERO,
        }
    }

    /// When everything logged by time `from` became durable on this member. `None` in a
    /// single-member cluster, where only the disk can delay a write.
    fn durable(&self, from: Instant) -> Option<Instant> {
        let Api { metrics, settings, .. } = &*self.api;
        let peers = metrics.peers.lock().unwrap_or_else(PoisonError::into_inner);
        if peers.is_empty() {
            return None;
        }
        let cores = settings.cores.iter().filter_map(|core| {
            core.progress.lock().unwrap_or_else(PoisonError::into_inner).durable(from)
        });
        cores.max()
    }
}

impl Drop for UnaryCall {
    fn drop(&mut self) {
        let Some(timer) = self.timer else { return };
        let ended = Instant::now().max(timer.arrived);
        if self.api.is_slow(ended - timer.arrived) {
            self.api.record_slow(self.describe(timer, ended, None, Some(CANCELLED.to_owned())));
        }
    }
}

impl Api {
    /// Whether a request with this latency must be recorded or logged.
    fn is_slow(&self, took: Duration) -> bool {
        let noted = self.slow_filter.get();
        let is_current = noted.interval == self.queue.view().now_ms / slow_requests::INTERVAL_MS;
        let least = if is_current { noted.least } else { slow_requests::DURATION_MIN };
        took > least.min(self.settings.slow_request)
    }

    fn record_slow(&self, request: SlowRequest) {
        let now_ms = self.queue.view().now_ms;
        let interval = now_ms / slow_requests::INTERVAL_MS;
        let second = now_ms / 1000;
        let mut noted = self.slow_filter.get();
        if request.took > self.settings.slow_request {
            if noted.second != second {
                noted.second = second;
                noted.lines = 0;
            }
            noted.lines += 1;
            if noted.lines <= LOG_LINES_PER_SECOND_MAX {
                (self.settings.log_slow)(&request);
            }
        }
        if request.took > slow_requests::DURATION_MIN {
            let mut slow = self.metrics.slow.lock().unwrap_or_else(PoisonError::into_inner);
            noted.least = slow.add(interval, request);
            noted.interval = interval;
        }
        self.slow_filter.set(noted);
    }
}

/// Wraps a large response's chunks. When the client has received them or disconnected, the request
/// is recorded if it was slow.
struct TimedChunks {
    api: Rc<Api>,
    noted: SlowRequest,
    /// When the first chunk was ready.
    ended: Instant,
    bytes: u32,
    chunks: Pin<Box<dyn Stream<Item = Result<Bytes, Status>>>>,
}

impl Stream for TimedChunks {
    type Item = Result<Bytes, Status>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let polled = self.chunks.as_mut().poll_next(cx);
        if let Poll::Ready(Some(Err(status))) = &polled {
            self.noted.error = Some(status.message.to_string());
        }
        polled
    }
}

impl Drop for TimedChunks {
    fn drop(&mut self) {
        let reply = self.ended.elapsed();
        let mut request = self.noted.clone();
        request.took += reply;
        request.parts.reply = reply;
        request.response_bytes = u64::from(self.bytes);
        if self.api.is_slow(request.took) {
            self.api.record_slow(request);
        }
    }
}

/// Extracts a request's first key and range end. `head` may be a truncated request.
fn keys(method: Method, head: &[u8]) -> Option<(&[u8], &[u8])> {
    let range =
        |message| Some((wire::bytes(message, 1)?, wire::bytes(message, 2).unwrap_or_default()));
    match method {
        Method::Range | Method::DeleteRange => range(head),
        Method::Put => Some((wire::bytes(head, 1)?, b"")),
        Method::Txn => {
            // The first operation of the success branch: a range, put, delete or transaction.
            let operation = wire::bytes(head, 2).and_then(|operation| {
                match wire::fields(operation).next()? {
                    (1 | 3, wire::Value::Bytes(message)) => range(message),
                    (2, wire::Value::Bytes(message)) => Some((wire::bytes(message, 1)?, b"")),
                    _ => None,
                }
            });
            // Otherwise the key of the first compare.
            operation.or_else(|| Some((wire::bytes(wire::bytes(head, 1)?, 3)?, b"")))
        }
        _ => None,
    }
}

/// The number of keys read or deleted, or of operations in a transaction.
fn count(method: Method, response: &[u8]) -> Option<u64> {
    match method {
        Method::Range => Some(wire::number(response, 4)),
        Method::DeleteRange => Some(wire::number(response, 2)),
        Method::Txn => {
            Some(wire::fields(response).filter(|(number, _)| *number == 3).count() as u64)
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests;
