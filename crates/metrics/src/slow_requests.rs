//! Keeps the slowest requests from each ten-second interval of the last hour. Each core has its own
//! list, and [`report`] merges them.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use cored_proto::Method;
use parking_lot::Mutex;

use crate::waits::Waits;

/// The length of an interval: short enough to show what was slow during a latency spike.
pub const INTERVAL_MS: u64 = 10_000;

/// Intervals kept: one hour.
const INTERVALS: usize = 360;

/// Requests kept per interval, both on each core and in the merged report.
const REQUESTS_PER_INTERVAL: usize = 8;

/// Faster requests are never recorded.
pub const DURATION_MIN: Duration = Duration::from_millis(1);

/// One of the slowest requests in its interval.
#[derive(Clone, Debug)]
pub struct SlowRequest {
    /// The arrival time.
    pub since_1970_ms: u64,
    pub took: Duration,
    pub waits: Waits,
    pub method: Method,
    /// `None` for a Unix socket.
    pub client: Option<SocketAddr>,
    /// The user, if authentication is enabled.
    pub user: Option<Arc<str>>,
    /// The request's first key, truncated if it is long.
    pub key: Box<[u8]>,
    pub range_end: Box<[u8]>,
    /// The number of keys returned or deleted.
    pub keys: Option<u64>,
    pub request_bytes: u64,
    pub response_bytes: u64,
    pub error: Option<String>,
}

/// One core's slow request log.
#[derive(Debug, Default)]
pub struct SlowLog {
    /// Ascending intervals, each with its requests, slowest first.
    intervals: VecDeque<(u64, Vec<SlowRequest>)>,
}

impl SlowLog {
    /// Records a request if it is among the current interval's slowest. Returns the duration that
    /// the next one needs to qualify.
    pub fn add(&mut self, interval: u64, request: SlowRequest) -> Duration {
        if self.intervals.back().is_none_or(|(last, _)| *last != interval) {
            self.intervals.push_back((interval, Vec::new()));
            if self.intervals.len() > INTERVALS {
                self.intervals.pop_front();
            }
        }
        let (_, slowest) = self.intervals.back_mut().expect("it was just added");
        let at = slowest.partition_point(|other| other.took >= request.took);
        slowest.insert(at, request);
        slowest.truncate(REQUESTS_PER_INTERVAL);
        slowest.get(REQUESTS_PER_INTERVAL - 1).map_or(DURATION_MIN, |last| last.took)
    }
}

/// Returns the last hour's slowest requests across all cores, most recent first. `interval` is the
/// current one.
pub fn report<'a>(
    cores: impl Iterator<Item = &'a Mutex<SlowLog>>,
    interval: u64,
) -> Vec<SlowRequest> {
    let mut all = Vec::new();
    for core in cores {
        let slow = core.lock();
        // A core with no recent slow requests may still hold expired intervals.
        let recent = slow.intervals.iter().filter(|(then, _)| then + INTERVALS as u64 > interval);
        all.extend(
            recent.flat_map(|(interval, list)| list.iter().map(|it| (*interval, it.clone()))),
        );
    }
    all.sort_by_key(|(interval, request)| (*interval, std::cmp::Reverse(request.took)));
    let mut found: Vec<SlowRequest> = all
        .chunk_by(|(a, _), (b, _)| a == b)
        .flat_map(|list| {
            list.iter().take(REQUESTS_PER_INTERVAL).map(|(_, request)| request.clone())
        })
        .collect();
    found.sort_by_key(|request| std::cmp::Reverse(request.since_1970_ms));
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(took_ms: u64) -> SlowRequest {
        SlowRequest {
            since_1970_ms: took_ms,
            took: Duration::from_millis(took_ms),
            waits: Waits::default(),
            method: Method::Range,
            client: None,
            user: None,
            key: Box::default(),
            range_end: Box::default(),
            keys: None,
            request_bytes: 0,
            response_bytes: 0,
            error: None,
        }
    }

    #[test]
    fn the_slowest_requests_per_interval_are_kept_for_an_hour() {
        let cores = [Mutex::new(SlowLog::default()), Mutex::new(SlowLog::default())];
        for interval in 0..400 {
            for (core, slow) in cores.iter().enumerate() {
                let mut slow = slow.lock();
                let mut least = DURATION_MIN;
                for n in 0..50 {
                    let took_ms = 100 * interval + 2 * (n * 7 % 50) + core as u64;
                    least = slow.add(interval, request(took_ms));
                }
                assert_eq!(least, Duration::from_millis(100 * interval + 2 * 42 + core as u64));
            }
        }
        let found: Vec<u64> = report(cores.iter(), 399).iter().map(|it| it.since_1970_ms).collect();
        assert_eq!(found.len(), INTERVALS * REQUESTS_PER_INTERVAL);
        let latest: Vec<u64> = (39_992..40_000).rev().chain([39_899]).collect();
        assert_eq!(found[..9], latest);
        // Ten intervals later, with no new slow requests.
        assert_eq!(report(cores.iter(), 409).len(), (INTERVALS - 10) * REQUESTS_PER_INTERVAL);
    }
}
