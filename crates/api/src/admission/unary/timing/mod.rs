//! Times unary calls. The slowest are recorded for `/debug/slow`, and very slow ones are also
//! logged.
//!
//! Puts and ranges are timed without reading the clock: a request arrives when its socket is read,
//! and its response is ready when the engine's turn finishes. The latency breakdown is
//! [reconstructed](breakdown) afterwards, and only for slow requests.

mod breakdown;

use std::future::poll_fn;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant, SystemTime};

use bytes::Bytes;
use cored_engine::request::{Needs, Request};
use cored_metrics::slow_requests::{self, SlowRequest};
use cored_metrics::waits::{Wait, Waits};
use cored_proto::Method;
use cored_store::txn::Footprint;
use cored_store::types::{KeyRange, LaneId};
use futures_lite::Stream;

use super::UnaryCall;
use crate::call::Call;
use crate::methods::properties;
use crate::ranges::large::{LargeResponse, Response};
use crate::services::kv::decode_kv;
use crate::status::Status;
use crate::trace::{self, RequestTrace, Trace};
use crate::{Api, wire};
use breakdown::Breakdown;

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

pub(super) struct Timer {
    arrived: Instant,
    /// The call's current step. Most calls have only one: a single engine request.
    step: Option<Trace>,
    /// When that step began.
    since: Instant,
    /// The waits of the steps before it.
    earlier: Option<Box<Waits>>,
}

impl Timer {
    #[inline]
    pub(super) fn start(call: &Call) -> Timer {
        let arrived = call.arrived.unwrap_or_else(Instant::now);
        let mut timer = Timer { arrived, step: None, since: arrived, earlier: None };
        if let Some(wait) = call.delayed_by
            && call.arrived.is_some()
        {
            timer.since = Instant::now().max(arrived);
            timer.earlier.insert(Box::default())[wait] = timer.since - arrived;
        }
        timer
    }

    /// Runs a part of a call, and notes its steps.
    pub(super) fn trace<T>(
        timer: &mut Option<Timer>,
        api: &Api,
        mut part: Pin<&mut impl Future<Output = T>>,
    ) -> impl Future<Output = T> {
        poll_fn(move |cx| match timer {
            Some(timer) => timer.observe(api, || part.as_mut().poll(cx)),
            None => part.as_mut().poll(cx),
        })
    }

    #[inline]
    fn observe<T>(&mut self, api: &Api, poll: impl FnOnce() -> Poll<T>) -> Poll<T> {
        // Discard another call's trace, so that one found after the poll is this call's.
        trace::take();
        let polled = poll();
        if let Some(step) = trace::take() {
            self.enter(api, step);
        }
        if polled.is_pending()
            && let None | Some(Trace::Request(RequestTrace { revision: Some(_), .. })) = self.step
        {
            // It does not wait for the engine, but for another thread, for example.
            self.enter(api, Trace::Blocked(Wait::Other));
        }
        polled
    }

    #[inline]
    fn enter(&mut self, api: &Api, step: Trace) {
        match (self.step, step) {
            (None, _) => {}
            (Some(Trace::Request(old)), Trace::Request(new)) if old.number == new.number => {}
            (Some(_), _) => self.end_step(api),
        }
        self.step = Some(step);
    }

    /// Keeps the waits of a step that is not the call's last.
    #[cold]
    fn end_step(&mut self, api: &Api) {
        let now = Instant::now();
        if now - self.since > slow_requests::DURATION_MIN {
            self.earlier = Some(Box::new(self.waits(api, None, now)));
        }
        self.since = now;
    }

    pub(super) fn note_reply(&mut self, request: RequestTrace) {
        self.step = Some(Trace::Request(request));
    }

    /// The waits so far whose cause is known. If the current step writes keys, `lane` logs them.
    fn waits(&self, api: &Api, lane: Option<LaneId>, ended: Instant) -> Waits {
        let mut waits = self.earlier.as_deref().copied().unwrap_or_default();
        match self.step {
            Some(Trace::Request(request)) => {
                let breakdown =
                    Breakdown::new(&api.settings.cores, &api.metrics, self.since, ended);
                waits += breakdown.of(request, lane);
            }
            Some(Trace::Blocked(wait)) => {
                waits[wait] += ended.saturating_duration_since(self.since)
            }
            None => {}
        }
        waits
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
            Ok(Response::Large(LargeResponse { len_bytes, window, chunks })) => {
                let noted = self.describe(&timer, ended, None, None);
                let api = Rc::clone(&self.api);
                let step = Some(Trace::Blocked(Wait::Client));
                let timer = Timer { arrived: ended, step, since: ended, earlier: None };
                let chunks = Box::pin(TimedChunks { api, noted, timer, bytes: len_bytes, chunks });
                return Ok(Response::Large(LargeResponse { len_bytes, window, chunks }));
            }
            _ if !self.api.is_slow(took) => {}
            Ok(Response::Whole(ref message, _)) => {
                self.api.record_slow(self.describe(&timer, ended, Some(message), None));
            }
            Err(ref status) => {
                let error = Some(status.message.to_string());
                self.api.record_slow(self.describe(&timer, ended, None, error));
            }
        }
        response
    }

    fn describe(
        &self,
        timer: &Timer,
        ended: Instant,
        response: Option<&Bytes>,
        error: Option<String>,
    ) -> SlowRequest {
        let method = self.call.method;
        let head = &self.request[..self.request.len().min(HEAD_BYTES)];
        let (key, range_end) = keys(method, head).unwrap_or_default();
        let since = SystemTime::now() - timer.arrived.elapsed();
        let since_1970 = since.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        let took = ended - timer.arrived;
        let mut waits = timer.waits(&self.api, self.lane(timer), ended);
        // Between its waits, a read or a write of keys is queued or running on a core.
        let rest = if properties(method).is_kv() { Wait::Core } else { Wait::Other };
        let rest_time = took.saturating_sub(waits.total());
        waits[rest] += rest_time;
        SlowRequest {
            since_1970_ms: u64::try_from(since_1970.as_millis()).unwrap_or(u64::MAX),
            took,
            waits,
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

    /// The lane that evaluates a write or a transaction: the lowest that owns some of its keys.
    /// `None` for any other call.
    fn lane(&self, timer: &Timer) -> Option<LaneId> {
        let Some(Trace::Request(RequestTrace { needs: Needs::Commit | Needs::Leader, .. })) =
            timer.step
        else {
            return None;
        };
        let ranges = match decode_kv(self.call.method, &self.request).ok()? {
            Request::Put(put) => vec![KeyRange::single(&put.key)],
            Request::DeleteRange(it) => vec![KeyRange::from_request(&it.key, &it.range_end)],
            Request::Txn(txn) => Footprint::of(&txn).ranges,
            _ => return None,
        };
        let view = self.api.queue.view();
        ranges.iter().flat_map(|range| view.map.split(range)).map(|(_, lane)| lane).min()
    }
}

impl Drop for UnaryCall {
    fn drop(&mut self) {
        let Some(timer) = &self.timer else { return };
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
            self.metrics.slow_requests[request.waits.longest() as usize].add(1);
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
            let mut slow = self.metrics.slow.lock();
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
    /// Runs from when the first chunk was ready.
    timer: Timer,
    bytes: u32,
    chunks: Pin<Box<dyn Stream<Item = Result<Bytes, Status>>>>,
}

impl Stream for TimedChunks {
    type Item = Result<Bytes, Status>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let TimedChunks { api, noted, timer, chunks, .. } = &mut *self;
        let polled = timer.observe(api, || chunks.as_mut().poll_next(cx));
        if polled.is_ready() {
            timer.enter(api, Trace::Blocked(Wait::Client));
        }
        if let Poll::Ready(Some(Err(status))) = &polled {
            noted.error = Some(status.message.to_string());
        }
        polled
    }
}

impl Drop for TimedChunks {
    fn drop(&mut self) {
        let ended = Instant::now();
        let mut request = self.noted.clone();
        request.took += ended.saturating_duration_since(self.timer.arrived);
        request.waits += self.timer.waits(&self.api, None, ended);
        let rest_time = request.took.saturating_sub(request.waits.total());
        request.waits[Wait::Core] += rest_time;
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
