//! A run's time series for the charts. The number of points is bounded, however long the run is.

use std::time::Duration;

use hdrhistogram::Histogram;
use serde_json::{Value, json};

use crate::record::KindRecord;
use crate::usage::UsageDelta;

/// Beyond this many points, adjacent pairs are merged.
const POINTS_MAX: usize = 240;
/// Latencies are counted in bands. Band `i` begins at `BAND_NS` × 2^(i / 4).
const BAND_NS: f64 = 500.0;
const BANDS_PER_DOUBLING: f64 = 4.0;
/// A shorter sample is merged into the previous point, because its rate would be too noisy.
pub(crate) const SAMPLE_MIN: Duration = Duration::from_millis(500);

/// The points of a run, in order.
#[derive(Clone, Debug)]
pub struct History {
    points: Vec<Point>,
    /// The duration that each point covers. It doubles whenever the points are merged.
    step: Duration,
}

#[derive(Clone, Debug)]
struct Point {
    start: Duration,
    length: Duration,
    ok: u64,
    failed: u64,
    spent: UsageDelta,
    /// Number of latencies in each band.
    bands: Vec<u64>,
}

impl Default for History {
    fn default() -> History {
        History { points: Vec::new(), step: Duration::from_secs(1) }
    }
}

impl History {
    /// Adds the measurements and CPU time of the interval of `length` from `start`.
    pub fn add(
        &mut self,
        start: Duration,
        length: Duration,
        record: &KindRecord,
        spent: UsageDelta,
    ) {
        let bands = bands(&record.response);
        let point = Point { start, length, ok: record.ok, failed: record.failed, spent, bands };
        match self.points.last_mut() {
            // Extend the last point until it covers a full step. The 5 % tolerance is needed
            // because samples are not exactly a second long.
            Some(last) if last.length < self.step.mul_f64(0.95) || length < SAMPLE_MIN => {
                last.add(&point);
            }
            _ => self.points.push(point),
        }
        if self.points.len() > POINTS_MAX {
            self.step *= 2;
            self.points = self
                .points
                .chunks(2)
                .map(|pair| {
                    let mut sum = pair[0].clone();
                    pair[1..].iter().for_each(|point| sum.add(point));
                    sum
                })
                .collect();
        }
    }

    /// The points for the JSON result. Leading empty bands are omitted.
    pub fn json(&self) -> Value {
        let point = |point: &Point| {
            let first = point.bands.iter().position(|&count| count > 0).unwrap_or(0);
            let wall_s = point.spent.wall.as_secs_f64();
            // No CPU time is known once a server has exited.
            let cores = |time: Duration| (wall_s > 0.0).then(|| time.as_secs_f64() / wall_s);
            json!({
                "start_s": point.start.as_secs_f64(), "length_s": point.length.as_secs_f64(),
                "ok": point.ok, "failed": point.failed,
                "server_cores": cores(point.spent.servers), "own_cores": cores(point.spent.own),
                "foreign_cores": cores(point.spent.foreign),
                "first_band": first, "bands": &point.bands[first..],
            })
        };
        json!({
            "band_ms": BAND_NS / 1e6, "bands_per_doubling": BANDS_PER_DOUBLING,
            "points": self.points.iter().map(point).collect::<Vec<_>>(),
        })
    }
}

impl Point {
    fn add(&mut self, next: &Point) {
        self.length += next.length;
        self.ok += next.ok;
        self.failed += next.failed;
        self.spent.add(&next.spent);
        self.bands.resize(self.bands.len().max(next.bands.len()), 0);
        for (mine, theirs) in self.bands.iter_mut().zip(&next.bands) {
            *mine += theirs;
        }
    }
}

fn bands(latencies: &Histogram<u64>) -> Vec<u64> {
    let mut bands = Vec::new();
    for bucket in latencies.iter_recorded() {
        let doublings = (bucket.value_iterated_to() as f64 / BAND_NS).max(1.0).log2();
        let band = (doublings * BANDS_PER_DOUBLING) as usize;
        bands.resize(bands.len().max(band + 1), 0);
        bands[band] += bucket.count_at_value();
    }
    bands
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::Record;
    use crate::workload::ResponseSummary;

    #[test]
    fn an_hour_has_few_points_and_loses_nothing() {
        let second = Duration::from_secs(1);
        let mut history = History::default();
        let mut record = Record::new(1);
        record.succeeded(0, 1_000_000, 1_000_000, &ResponseSummary::default());
        record.succeeded(0, 9_000_000, 9_000_000, &ResponseSummary::default());
        record.failed(0, "no");
        let spent = UsageDelta { wall: second, servers: second / 2, ..UsageDelta::default() };
        for i in 0..3600 {
            history.add(second * i, second, &record.total(), spent);
        }
        assert!((POINTS_MAX / 2..=POINTS_MAX).contains(&history.points.len()));
        let mut next = Duration::ZERO;
        for point in &history.points {
            assert_eq!(point.start, next);
            next += point.length;
            assert_eq!(point.failed, point.length.as_secs());
            assert_eq!((point.ok, point.bands.iter().sum()), (2 * point.failed, point.ok));
        }
        assert_eq!(next, second * 3600);
        let json = history.json();
        assert_eq!(json["points"][0]["server_cores"], 0.5);
        // 1 ms is 500 ns × 2^10.97, in band 43.
        assert_eq!(json["points"][0]["first_band"], 43);
    }

    #[test]
    fn a_short_sample_is_merged_into_the_previous_point() {
        let mut history = History::default();
        let record = Record::new(1).total();
        for (start_ms, length_ms) in [(0, 3), (3, 1000), (1003, 1000), (2003, 20)] {
            let time = Duration::from_millis;
            history.add(time(start_ms), time(length_ms), &record, UsageDelta::default());
        }
        let lengths: Vec<_> = history.points.iter().map(|point| point.length.as_millis()).collect();
        assert_eq!(lengths, [1003, 1020]);
    }
}
