//! Times unary calls. The slowest are recorded for `/debug/slow`, and very slow ones are also
//! logged.
//!
//! Puts and ranges are timed without reading the clock: a request arrives when its socket is read,
//! and its response is ready when the engine's turn finishes. The latency breakdown is
//! reconstructed afterwards, only for slow requests, from each core's
//! [`Progress`](cored_metrics::Progress).

use std::future::poll_fn;
use std::net::SocketAddr;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::{Arc, PoisonError};
use std::task::{Context, Poll};
use std::time::{Duration, Instant, SystemTime};

use bytes::Bytes;
use cored_metrics::progress::ProgressSample;
use cored_metrics::slow_requests::{self, Parts, SlowRequest};
use cored_proto::Method;
use futures_lite::Stream;

use crate::admission::Call;
use crate::ranges::large::{LargeResponse, Response};
use crate::request_queue::RequestTrace;
use crate::status::Status;
use crate::{Api, wire};

/// How much of a request is copied so that its keys can be reported later. Keeping the request
/// itself would pin the connection's read buffer.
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

pub(crate) struct CallTimer<'a> {
    api: &'a Rc<Api>,
    method: Method,
    arrived: Instant,
    client: Option<SocketAddr>,
    user: Option<Arc<str>>,
    head: [u8; HEAD_BYTES],
    request_bytes: usize,
    /// This call's most recent engine request.
    trace: Option<RequestTrace>,
    is_responded: bool,
}

impl<'a> CallTimer<'a> {
    pub(crate) fn begin(api: &'a Rc<Api>, call: &Call, request: &Bytes) -> CallTimer<'a> {
        let mut head = [0; HEAD_BYTES];
        let len = request.len().min(HEAD_BYTES);
        head[..len].copy_from_slice(&request[..len]);
        CallTimer {
            api,
            method: call.method,
            arrived: call.arrived.unwrap_or_else(Instant::now),
            client: call.client,
            user: call.who.user().cloned(),
            head,
            request_bytes: request.len(),
            trace: None,
            is_responded: false,
        }
    }

    /// For a call that blocks by design.
    pub(crate) fn skip(mut self) {
        self.is_responded = true;
    }

    /// Drives `call` to completion and records its latency.
    pub(crate) async fn run(
        &mut self,
        mut call: Pin<&mut (impl Future<Output = Result<Response, Status>> + ?Sized)>,
    ) -> Result<Response, Status> {
        let queue = &self.api.queue;
        let response = poll_fn(|cx| {
            // Discard another call's trace, so that one found after the poll is this call's.
            queue.take_trace();
            let polled = call.as_mut().poll(cx);
            self.trace = queue.take_trace().or(self.trace);
            polled
        })
        .await;
        self.finish(response)
    }

    fn finish(&mut self, response: Result<Response, Status>) -> Result<Response, Status> {
        self.is_responded = true;
        let method = self.method;
        // A KV response is ready when the engine's turn finishes, which saves reading the clock.
        // Other methods may do work after their last engine request, or make none.
        let turn =
            self.api.queue.turn_ended().filter(|_| method.service() == Method::Put.service());
        let ended = turn.unwrap_or_else(Instant::now).max(self.arrived);
        let took = ended - self.arrived;
        self.api.metrics.durations.calls[method as usize].latency.observe(took);
        match response {
            Ok(Response::Large(large)) => {
                let noted = self.describe(ended, None, None);
                let api = Rc::clone(self.api);
                let reply =
                    TimedChunks { api, noted, ended, bytes: large.len_bytes, chunks: large.chunks };
                let chunks = Box::pin(reply);
                Ok(Response::Large(LargeResponse { len_bytes: large.len_bytes, chunks }))
            }
            response if !self.api.is_slow(took) => response,
            response => {
                let (message, error) = match &response {
                    Ok(Response::Whole(message, _)) => (Some(message), None),
                    Err(status) => (None, Some(status.message.to_string())),
                    Ok(Response::Large(_)) => unreachable!("matched above"),
                };
                self.api.record_slow(self.describe(ended, message, error));
                response
            }
        }
    }

    fn describe(
        &self,
        ended: Instant,
        response: Option<&Bytes>,
        error: Option<String>,
    ) -> SlowRequest {
        let method = self.method;
        let head = &self.head[..self.request_bytes.min(HEAD_BYTES)];
        let (key, range_end) = keys(method, head).unwrap_or_default();
        let since = SystemTime::now() - self.arrived.elapsed();
        let since_1970 = since.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        SlowRequest {
            since_1970_ms: u64::try_from(since_1970.as_millis()).unwrap_or(u64::MAX),
            took: ended - self.arrived,
            parts: self.parts(ended),
            method,
            client: self.client,
            user: self.user.clone(),
            key: key.into(),
            range_end: range_end.into(),
            keys: response.and_then(|response| count(method, response)),
            request_bytes: self.request_bytes as u64,
            response_bytes: response.map_or(0, |response| response.len() as u64),
            error,
        }
    }

    /// Breaks the latency down by phase.
    fn parts(&self, ended: Instant) -> Parts {
        let Api { queue, metrics, settings, .. } = &**self.api;
        let took = ended - self.arrived;
        let Some(trace) = self.trace else { return Parts { other: took, ..Parts::default() } };
        let own = metrics.progress.lock().unwrap_or_else(PoisonError::into_inner);
        if !own.reaches(self.arrived) {
            return Parts { other: took, ..Parts::default() };
        }
        let Some(taken) = own.first(self.arrived, |sample| sample.taken >= trace.number) else {
            return Parts { queue: took, ..Parts::default() };
        };
        if self.api.disk_stall().is_some() {
            // This member's disk is stalled, so attribute all time after queueing to the disk.
            let queue = taken.at.clamp(self.arrived, ended) - self.arrived;
            return Parts { queue, disk: took - queue, ..Parts::default() };
        }
        let method = self.method;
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
        let [processed, durable, visible] = times.map(|time| time.clamp(self.arrived, ended));
        let rest = ended - visible;
        Parts {
            queue: processed - self.arrived,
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
        let Api { metrics, settings, .. } = &**self.api;
        let peers = metrics.peers.lock().unwrap_or_else(PoisonError::into_inner);
        if peers.iter().all(|peer| peer.is_known.get() == 0) {
            return None;
        }
        let cores = settings.cores.iter().filter_map(|core| {
            core.progress.lock().unwrap_or_else(PoisonError::into_inner).durable(from)
        });
        cores.max()
    }
}

impl Drop for CallTimer<'_> {
    fn drop(&mut self) {
        if self.is_responded {
            return;
        }
        let ended = Instant::now().max(self.arrived);
        if self.api.is_slow(ended - self.arrived) {
            self.api.record_slow(self.describe(ended, None, Some(CANCELLED.to_owned())));
        }
    }
}

impl Api {
    /// Whether a request with this latency must be recorded or logged.
    fn is_slow(&self, took: Duration) -> bool {
        let noted = self.slow_filter.get();
        let is_current = noted.interval == self.queue.now_ms() / slow_requests::INTERVAL_MS;
        let least = if is_current { noted.least } else { slow_requests::DURATION_MIN };
        took > least.min(self.settings.slow_request)
    }

    fn record_slow(&self, request: SlowRequest) {
        let now_ms = self.queue.now_ms();
        let (interval, second) = (now_ms / slow_requests::INTERVAL_MS, now_ms / 1000);
        let mut noted = self.slow_filter.get();
        if request.took > self.settings.slow_request {
            if noted.second != second {
                (noted.second, noted.lines) = (second, 0);
            }
            noted.lines += 1;
            if noted.lines <= LOG_LINES_PER_SECOND_MAX {
                (self.settings.log_slow)(&request);
            }
        }
        if request.took > slow_requests::DURATION_MIN {
            let mut slow = self.metrics.slow.lock().unwrap_or_else(PoisonError::into_inner);
            (noted.interval, noted.least) = (interval, slow.add(interval, request));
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
