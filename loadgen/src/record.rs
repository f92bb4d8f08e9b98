//! Histograms and counters, one set per kind of operation. Each thread fills a record, and the main
//! thread (see `run.rs`) collects it once per second.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use hdrhistogram::Histogram;
use parking_lot::{Mutex, MutexGuard};

use crate::client::CallError;
use crate::workload::ResponseSummary;

/// Shorter latencies are clamped to this.
const LATENCY_MIN_NS: u64 = 500;
/// Longer latencies are clamped to this.
const LATENCY_MAX_NS: u64 = 600_000_000_000;
/// Three significant digits: an error below 0.1 %.
const DIGITS: u8 = 3;
/// Maximum number of distinct error messages. Further ones are counted as "other".
const ERROR_TEXTS_MAX: usize = 20;

/// An empty histogram of nanoseconds.
pub fn latencies() -> Histogram<u64> {
    Histogram::new_with_bounds(LATENCY_MIN_NS, LATENCY_MAX_NS, DIGITS)
        .expect("the bounds are constants that fit")
}

/// The latency at this quantile, or `None` if there are too few samples for one to lie above it.
/// For example, a p99 needs 100 samples: that of fewer would only be their maximum, which is the
/// quantile 1.
pub fn quantile_ns(latencies: &Histogram<u64>, quantile: f64) -> Option<u64> {
    let needed = if quantile < 1.0 { (1.0 / (1.0 - quantile)).round() as u64 } else { 1 };
    (latencies.len() >= needed).then(|| latencies.value_at_quantile(quantile))
}

/// The results of one kind of operation.
#[derive(Clone, Debug)]
pub struct KindRecord {
    /// Nanoseconds from when the operation was due until its response: the latency that a user
    /// sees.
    pub response: Histogram<u64>,
    /// Nanoseconds from sending until the response. Equal to `response` in a closed loop.
    pub service: Histogram<u64>,
    pub ok: u64,
    pub failed: u64,
    /// See [`ResponseSummary::keys`].
    pub keys: u64,
    /// Ranges and deletions that found no key.
    pub missed: u64,
    /// Operations that had no effect: a failed compare, an expired lease, or a compacted list.
    pub rejected: u64,
}

impl KindRecord {
    fn new() -> KindRecord {
        KindRecord {
            response: latencies(),
            service: latencies(),
            ok: 0,
            failed: 0,
            keys: 0,
            missed: 0,
            rejected: 0,
        }
    }

    pub fn sum(kinds: &[KindRecord]) -> KindRecord {
        let mut total = KindRecord::new();
        for kind in kinds {
            total.add(kind);
        }
        total
    }

    pub fn add(&mut self, other: &KindRecord) {
        const ALIKE: &str = "all histograms have the same bounds";
        self.response.add(&other.response).expect(ALIKE);
        self.service.add(&other.service).expect(ALIKE);
        self.ok += other.ok;
        self.failed += other.failed;
        self.keys += other.keys;
        self.missed += other.missed;
        self.rejected += other.rejected;
    }
}

/// The results of all kinds, and the errors.
#[derive(Clone, Debug)]
pub struct Record {
    /// In the order of the mix.
    pub kinds: Vec<KindRecord>,
    /// Error messages and how often each occurred.
    pub errors: BTreeMap<String, u64>,
}

impl Record {
    pub fn new(kinds: usize) -> Record {
        Record { kinds: vec![KindRecord::new(); kinds], errors: BTreeMap::new() }
    }

    pub fn succeeded(
        &mut self,
        kind: usize,
        response_ns: u64,
        service_ns: u64,
        response: &ResponseSummary,
    ) {
        let record = &mut self.kinds[kind];
        record.response.saturating_record(response_ns);
        record.service.saturating_record(service_ns);
        record.ok += 1;
        record.keys += response.keys;
        record.missed += u64::from(response.is_miss);
        record.rejected += u64::from(response.compare_failed);
    }

    /// Records `times` watch events of the same age.
    pub fn seen(&mut self, kind: usize, age_ns: u64, times: u64) {
        let record = &mut self.kinds[kind];
        record.response.saturating_record_n(age_ns, times);
        record.ok += times;
    }

    /// Records a failed operation, without its latency.
    pub fn failed(&mut self, kind: usize, error: &str) {
        self.kinds[kind].failed += 1;
        self.count_error(error, 1);
    }

    /// Records an operation that was due but still unsent at the end of the run. The time it had
    /// waited by then counts as its latency.
    pub fn unsent(&mut self, kind: usize, age_ns: u64) {
        self.kinds[kind].response.saturating_record(age_ns);
    }

    fn count_error(&mut self, error: &str, times: u64) {
        if let Some(count) = self.errors.get_mut(error) {
            *count += times;
        } else if self.errors.len() < ERROR_TEXTS_MAX {
            self.errors.insert(error.to_owned(), times);
        } else {
            *self.errors.entry("other".to_owned()).or_default() += times;
        }
    }

    pub fn add(&mut self, other: &Record) {
        for (mine, theirs) in self.kinds.iter_mut().zip(&other.kinds) {
            mine.add(theirs);
        }
        for (error, times) in &other.errors {
            self.count_error(error, *times);
        }
    }

    pub fn total(&self) -> KindRecord {
        KindRecord::sum(&self.kinds)
    }

    /// Resets all counts but keeps the allocations.
    pub fn clear(&mut self) {
        for kind in &mut self.kinds {
            kind.response.reset();
            kind.service.reset();
            kind.ok = 0;
            kind.failed = 0;
            kind.keys = 0;
            kind.missed = 0;
            kind.rejected = 0;
        }
        self.errors.clear();
    }
}

/// Finds the longest time in which no request succeeded. Unlike the highest latency, it does not
/// include the time that a request spends in the queue of a saturated server.
#[derive(Debug, Default)]
struct Stops {
    last_success: Option<Instant>,
    longest: Duration,
}

impl Stops {
    fn note_success(&mut self, now: Instant) {
        if let Some(last) = self.last_success.replace(now) {
            self.longest = self.longest.max(now - last);
        }
    }

    /// Includes a stop that lasts until `end`. `None` if no request has succeeded.
    fn longest_until(&self, end: Instant) -> Option<Duration> {
        Some(self.longest.max(end.saturating_duration_since(self.last_success?)))
    }
}

/// The results of a running thread, which the coordinator reads.
#[derive(Debug)]
pub struct ThreadStats {
    record: Mutex<Record>,
    stops: Mutex<Stops>,
    completed: AtomicU64,
    writes: AtomicU64,
    written_at: AtomicI64,
}

impl ThreadStats {
    pub fn new(kinds: usize) -> ThreadStats {
        ThreadStats {
            record: Mutex::new(Record::new(kinds)),
            stops: Mutex::default(),
            completed: AtomicU64::new(0),
            writes: AtomicU64::new(0),
            written_at: AtomicI64::new(0),
        }
    }

    /// The measurements since the coordinator last collected them.
    pub fn record(&self) -> MutexGuard<'_, Record> {
        self.record.lock()
    }

    /// Successful requests so far, warm-up included.
    pub fn completed(&self) -> u64 {
        self.completed.load(Ordering::Relaxed)
    }

    /// The successful requests that have written, warm-up included.
    pub fn writes(&self) -> u64 {
        self.writes.load(Ordering::Relaxed)
    }

    /// Counts a response. `latencies` are those since the request was due and since it was sent, or
    /// `None` during the warm-up.
    pub fn add(
        &self,
        kind: usize,
        reply: Result<ResponseSummary, CallError>,
        latencies: Option<(Duration, Duration)>,
    ) {
        if let Ok(reply) = &reply {
            self.completed.fetch_add(1, Ordering::Relaxed);
            if let Some(revision) = reply.written_at {
                self.writes.fetch_add(1, Ordering::Relaxed);
                self.written_at.fetch_max(revision, Ordering::Relaxed);
            }
        }
        let Some((response, service)) = latencies else { return };
        let response_ns = response.as_nanos() as u64;
        let service_ns = service.as_nanos() as u64;
        match reply {
            Ok(reply) => {
                self.record().succeeded(kind, response_ns, service_ns, &reply);
                self.stops.lock().note_success(Instant::now());
            }
            Err(error) => self.record().failed(kind, &error.to_string()),
        }
    }

    /// The longest time from a successful request after the warm-up to the next one, or to `end`.
    pub fn longest_stop(&self, end: Instant) -> Option<Duration> {
        self.stops.lock().longest_until(end)
    }

    /// The highest revision of a write so far, or 0.
    pub fn written_at(&self) -> i64 {
        self.written_at.load(Ordering::Relaxed)
    }

    /// Swaps the measurements with an empty record.
    pub fn take(&self, empty: &mut Record) {
        std::mem::swap(&mut *self.record(), empty);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records_add_up_and_clear() {
        let mut one = Record::new(2);
        one.succeeded(
            0,
            2_000_000,
            1_000_000,
            &ResponseSummary { keys: 3, ..ResponseSummary::default() },
        );
        one.failed(1, "no");
        let mut sum = Record::new(2);
        sum.add(&one);
        sum.add(&one);
        let total = sum.total();
        assert_eq!((total.ok, total.failed, total.keys), (2, 2, 6));
        assert_eq!(sum.errors["no"], 2);
        let p50 = total.response.value_at_quantile(0.5);
        assert!((1_998_000..=2_002_000).contains(&p50), "{p50}");
        sum.clear();
        assert_eq!((sum.total().ok, sum.total().response.len(), sum.errors.len()), (0, 0, 0));
    }

    #[test]
    fn the_longest_stop_is_the_longest_time_between_two_successes() {
        let start = Instant::now();
        let mut stops = Stops::default();
        assert_eq!(stops.longest_until(start), None);
        for at_ms in [500, 501, 541, 550] {
            stops.note_success(start + Duration::from_millis(at_ms));
        }
        let until = |end_ms| stops.longest_until(start + Duration::from_millis(end_ms));
        assert_eq!(until(560), Some(Duration::from_millis(40)));
        assert_eq!(until(900), Some(Duration::from_millis(350)), "the server never recovered");
    }

    #[test]
    fn a_percentile_needs_a_sample_above_it() {
        for (quantile, needed) in [(1.0, 1), (0.5, 2), (0.9, 10), (0.99, 100), (0.999, 1000)] {
            let mut samples = latencies();
            samples.saturating_record_n(1_000_000, needed - 1);
            assert_eq!(quantile_ns(&samples, quantile), None);
            samples.saturating_record(1_000_000);
            assert_eq!(quantile_ns(&samples, quantile), Some(samples.max()));
        }
    }

    #[test]
    fn error_texts_are_bounded() {
        let mut record = Record::new(1);
        for i in 0..100 {
            record.failed(0, &format!("error {i}"));
        }
        assert_eq!(record.errors.len(), ERROR_TEXTS_MAX + 1);
        assert_eq!(record.errors["other"], 100 - ERROR_TEXTS_MAX as u64);
    }
}
