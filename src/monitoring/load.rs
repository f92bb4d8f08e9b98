//! Tracks a core's request load for `/metrics`, `/debug/hot` and `/debug/slow`.
//!
//! To keep puts and ranges fast, only a sample of requests is counted by key, and request progress
//! is recorded once per turn.

use std::sync::Arc;
use std::time::{Duration, Instant};

use cored_engine::request::Request;
use cored_engine::{Engine, Input, RequestWait, WaitCause};
use cored_metrics::hot_keys::{Access, HotKeys};
use cored_metrics::progress::ProgressSample;
use cored_metrics::waits::Wait;
use cored_proto::etcdserverpb as pb;
use cored_random::Random;
use cored_store::watch::WatchInput;
use pb::request_op::Request as Op;

/// Target number of sampled operations per second. Each costs about half a microsecond.
const SAMPLES: u64 = 1000;

const SAMPLE_INTERVAL_MAX: u32 = 1 << 20;

/// Only this many operations of one transaction are counted by key.
const TXN_SAMPLES_MAX: u64 = 256;

/// How often the sampling interval is recomputed.
const ADAPT_MS: u64 = 1000;

#[derive(Debug)]
pub(crate) struct LoadTracker {
    /// The sampling interval: on average, one in this many requests is counted by key.
    every: u32,
    /// Requests to skip before the next sample.
    left: u32,
    /// Operations sampled since `every` was last set.
    counted: u64,
    /// All operations since `adapted_ms`, estimated from the sample.
    operations: u64,
    adapted_ms: u64,
    random: Random,
    /// The number of the last request that the core has taken.
    taken: u64,
    /// Number of turns that appended to the log.
    logged: u64,
}

impl Default for LoadTracker {
    fn default() -> LoadTracker {
        LoadTracker {
            every: 1,
            left: 0,
            counted: 0,
            operations: 0,
            adapted_ms: 0,
            random: Random::new(0),
            taken: 0,
            logged: 0,
        }
    }
}

impl LoadTracker {
    /// Counts a request or an input of a watch stream.
    pub(crate) fn count(&mut self, metrics: &cored_metrics::CoreMetrics, input: &Input) {
        let request = match input {
            Input::Request(id, request) => {
                self.taken = id.number;
                request
            }
            Input::Watch(_, WatchInput::Open(_)) => return metrics.watch_streams.add(1),
            Input::Watch(_, WatchInput::Close) => return metrics.watch_streams.sub(1),
            _ => return,
        };
        match request {
            Request::Put(_) => metrics.puts.add(1),
            Request::Range(_) => metrics.ranges.add(1),
            Request::DeleteRange(_) => metrics.deletes.add(1),
            Request::LeaseRevoke { .. } => metrics.leases_revoked.add(1),
            _ => {}
        }
        if self.left > 0 {
            self.left -= 1;
        } else {
            self.sample(metrics, request);
        }
    }

    /// Counts a request by key and picks the next one to sample. The gap is random, because clients
    /// may send requests in a fixed pattern.
    fn sample(&mut self, metrics: &cored_metrics::CoreMetrics, request: &Request) {
        self.left = self.random.below(u64::from(2 * self.every - 1)) as u32;
        let mut hot = metrics.hot.lock();
        let counted = count_keys(&mut hot, request, f64::from(self.every));
        self.counted += counted;
        self.operations += counted * u64::from(self.every);
        // The request rate has jumped. Halve the sampling rate now, without waiting for `adapt`.
        if self.counted > 2 * SAMPLES {
            self.every = (2 * self.every).min(SAMPLE_INTERVAL_MAX);
            self.counted = 0;
        }
    }

    /// Recomputes the sampling interval, which bounds the cost of sampling. Call on every tick.
    pub(crate) fn adapt(&mut self, metrics: &cored_metrics::CoreMetrics, now_ms: u64) {
        if now_ms < self.adapted_ms + ADAPT_MS {
            return;
        }
        metrics.hot.lock().fade(Instant::now());
        let wanted = u32::try_from(self.operations / SAMPLES).unwrap_or(u32::MAX);
        self.every = wanted.clamp(1, SAMPLE_INTERVAL_MAX);
        self.left = self.left.min(2 * self.every);
        self.counted = 0;
        self.operations = 0;
        self.adapted_ms = now_ms;
    }

    pub(crate) fn logged(&mut self) {
        self.logged += 1;
    }

    /// Records the core's progress after a turn that ended at `at`. The last `unpersisted` logged
    /// turns are not durable yet. See [`ProgressSample::occupied_us`] for `occupied`.
    pub(crate) fn note_turn(
        &self,
        metrics: &cored_metrics::CoreMetrics,
        engine: &Engine,
        unpersisted: usize,
        occupied: Duration,
        at: Instant,
    ) {
        let progress = engine.progress();
        let lag = match progress.throttled {
            Some(cause) => wait_for(cause),
            None if engine.wants_turn() => Wait::Core,
            None => Wait::Quorum,
        };
        let sample = ProgressSample {
            at,
            occupied_us: u32::try_from(occupied.as_micros()).unwrap_or(u32::MAX),
            leads: progress.leads,
            taken: self.taken,
            logged: self.logged,
            durable: self.logged - unpersisted as u64,
            latest: progress.latest,
            finished: progress.finished,
            lag,
            watermark: progress.watermark,
            large_revision: progress.large_revision,
            requested: progress.requested,
            confirmed: progress.confirmed,
        };
        metrics.progress.lock().record(sample);
    }
}

/// Records the start or the end of a wait with the core of the request's client.
pub(crate) fn note_wait(cores: &[Arc<cored_metrics::CoreMetrics>], wait: RequestWait, at: Instant) {
    let delayed = &cores[usize::from(wait.core.0)].delayed;
    let mut delayed = delayed.lock();
    match wait.cause {
        Some(cause) => delayed.begin(wait.number, wait_for(cause), at),
        None => delayed.end(wait.number, at),
    }
}

fn wait_for(cause: WaitCause) -> Wait {
    match cause {
        WaitCause::Latch => Wait::Latch,
        WaitCause::Value => Wait::Value,
        WaitCause::Backpressure => Wait::Backpressure,
        WaitCause::Memory => Wait::Memory,
    }
}

/// Counts each operation of a request, and returns their number.
fn count_keys(hot: &mut HotKeys, request: &Request, weight: f64) -> u64 {
    match request {
        Request::Put(put) => hot.count(&put.key, b"", Access::Write, weight),
        Request::Range(range) if is_probe(range) => return 0,
        Request::Range(range) => hot.count(&range.key, &range.range_end, Access::Read, weight),
        Request::DeleteRange(delete) => {
            hot.count(&delete.key, &delete.range_end, Access::Write, weight);
        }
        // Count the success branch: the outcome is not known yet, and the failure branch is usually
        // empty or read-only.
        Request::Txn(txn) => return count_operations(hot, &txn.success, weight, 0),
        _ => return 0,
    }
    1
}

/// Returns `count` plus the number of operations that it has counted.
fn count_operations(hot: &mut HotKeys, ops: &[pb::RequestOp], weight: f64, mut count: u64) -> u64 {
    for operation in ops.iter().filter_map(|op| op.request.as_ref()) {
        match operation {
            _ if count >= TXN_SAMPLES_MAX => break,
            Op::RequestPut(put) => hot.count(&put.key, b"", Access::Write, weight),
            Op::RequestRange(range) => {
                hot.count(&range.key, &range.range_end, Access::Read, weight);
            }
            Op::RequestDeleteRange(delete) => {
                hot.count(&delete.key, &delete.range_end, Access::Write, weight);
            }
            Op::RequestTxn(nested) => {
                count = count_operations(hot, &nested.success, weight, count);
                continue;
            }
        }
        count += 1;
    }
    count
}

/// Returns whether this is the read issued by `/health`, `/livez` or `/readyz`.
fn is_probe(range: &pb::RangeRequest) -> bool {
    range.keys_only && range.limit == 1 && range.key == b"\0"[..] && range.range_end.is_empty()
}

#[cfg(test)]
mod tests {
    use parking_lot::Mutex;

    use cored_engine::request::RequestId;
    use cored_metrics::hot_keys::report;

    use super::*;

    fn input(number: u64, request: Request) -> Input {
        Input::Request(RequestId::of_member(number), request)
    }

    fn put(key: &'static str) -> pb::PutRequest {
        pb::PutRequest { key: key.into(), ..Default::default() }
    }

    #[test]
    fn a_sample_is_bounded_and_shows_the_true_rates() {
        let (metrics, mut load) = (cored_metrics::CoreMetrics::default(), LoadTracker::default());
        for second in 0..20_u64 {
            load.adapt(&metrics, second * 1000);
            for number in 0..20_000 {
                let key = if number % 4 == 0 { "busy" } else { "busier" };
                load.count(&metrics, &input(number, Request::Put(put(key))));
            }
            // The interval doubles three times in the first second. In later seconds, `adapt` has
            // already set it to about 20.
            let expected = if second == 0 { 8..9 } else { 17..24 };
            assert!(expected.contains(&load.every), "{second}: {load:?}");
            assert!((17_000..23_000).contains(&load.operations), "{second}: {load:?}");
        }
        assert_eq!(metrics.puts.get(), 400_000);
        let keys = report([&metrics.hot].into_iter(), b"", Instant::now()).keys;
        let [busier, busy] = &keys[..] else { panic!("{keys:?}") };
        assert!(&*busier.key == b"busier" && &*busy.key == b"busy");
        let share = busy.rate.writes / busier.rate.writes;
        assert!((0.28..0.39).contains(&share), "{share}");
    }

    #[test]
    fn transaction_operations_are_counted_and_probes_are_not() {
        let hot = Mutex::new(HotKeys::default());
        let nested = pb::TxnRequest {
            success: vec![pb::RequestOp { request: Some(Op::RequestPut(put("a"))) }],
            ..Default::default()
        };
        let range = pb::RangeRequest { key: "a".into(), ..Default::default() };
        let success = vec![
            pb::RequestOp { request: Some(Op::RequestTxn(nested)) },
            pb::RequestOp { request: Some(Op::RequestRange(range)) },
        ];
        let probe =
            pb::RangeRequest { key: "\0".into(), limit: 1, keys_only: true, ..Default::default() };
        let txn = pb::TxnRequest { success, ..Default::default() };
        let counts = |request| count_keys(&mut hot.lock(), &request, 1.0);
        assert_eq!([counts(Request::Txn(txn)), counts(Request::Range(probe))], [2, 0]);
        let keys = report([&hot].into_iter(), b"", Instant::now()).keys;
        assert_eq!((keys.len(), &*keys[0].key), (1, &b"a"[..]));
        assert_eq!((keys[0].rate.reads, keys[0].rate.writes), (1.0, 1.0));
    }
}
