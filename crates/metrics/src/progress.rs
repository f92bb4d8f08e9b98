//! A timeline of each core's progress. It lets a slow request's latency be broken down after the
//! fact, so that requests need not carry timestamps.
//!
//! ```text
//! at       taken  counter  logged  durable  watermark
//! 10.0 ms     70       99       4        4         99
//! 11.2 ms     75      103       5        4         99     request 73 was dequeued and got revision 102
//! 14.9 ms     75      103       5        5         99     its record is on disk
//! 16.1 ms     75      103       5        5        103     a majority has it, and all earlier ones
//! ```

use std::collections::VecDeque;
use std::time::{Duration, Instant};

/// Samples kept per core. At one per millisecond they cover eight seconds, longer than a request
/// may wait for a leader.
const SAMPLES_MAX: usize = 8192;

/// Turns closer together than this share a sample.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(1);

/// A core's state at the end of a turn.
#[derive(Clone, Copy, Debug)]
pub struct ProgressSample {
    pub at: Instant,
    /// The sequence number of the last request dequeued.
    pub taken: u64,
    /// The global revision counter.
    pub counter: i64,
    /// Number of turns that produced log records.
    pub logged: u64,
    /// How many of those are durable.
    pub durable: u64,
    /// The highest revision visible to clients.
    pub watermark: i64,
}

/// One core's recent samples.
#[derive(Debug, Default)]
pub struct Progress {
    samples: VecDeque<ProgressSample>,
    /// The last entry of `samples` is overwritten until then.
    next_due: Option<Instant>,
}

impl Progress {
    pub fn record(&mut self, sample: ProgressSample) {
        if let (Some(due), Some(last)) = (self.next_due, self.samples.back_mut())
            && sample.at < due
        {
            *last = sample;
            return;
        }
        if self.samples.len() == SAMPLES_MAX {
            self.samples.pop_front();
        }
        self.next_due = Some(sample.at + SAMPLE_INTERVAL);
        self.samples.push_back(sample);
    }

    /// Whether the samples go back as far as `at`.
    pub fn reaches(&self, at: Instant) -> bool {
        self.samples.front().is_some_and(|sample| sample.at <= at)
    }

    /// The first sample at or after `from` that satisfies `holds`.
    pub fn first(
        &self,
        from: Instant,
        holds: impl Fn(&ProgressSample) -> bool,
    ) -> Option<ProgressSample> {
        let start = self.samples.partition_point(|sample| sample.at < from);
        self.samples.range(start..).find(|sample| holds(sample)).copied()
    }

    /// When everything the core had logged at `from` became durable.
    pub fn durable(&self, from: Instant) -> Option<Instant> {
        let logged = self.first(from, |_| true)?.logged;
        self.first(from, |sample| sample.durable >= logged).map(|sample| sample.at)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_when_each_stage_completed() {
        let started = Instant::now();
        let at = |us| started + Duration::from_micros(us);
        let mut progress = Progress::default();
        let rows = [
            (10_000, 70, 99, 4, 4, 99),
            // Less than a millisecond apart, so only the second is kept.
            (11_100, 72, 101, 5, 4, 99),
            (11_200, 75, 103, 5, 4, 99),
            (14_900, 75, 103, 5, 5, 99),
            (16_100, 75, 103, 5, 5, 103),
        ];
        for (us, taken, counter, logged, durable, watermark) in rows {
            progress.record(ProgressSample {
                at: at(us),
                taken,
                counter,
                logged,
                durable,
                watermark,
            });
        }
        let when =
            |holds: fn(&ProgressSample) -> bool| progress.first(at(10_500), holds).map(|it| it.at);
        assert_eq!(when(|sample| sample.taken >= 73), Some(at(11_200)));
        assert_eq!(when(|sample| sample.taken >= 70), Some(at(11_200)));
        assert_eq!(when(|sample| sample.watermark >= 102), Some(at(16_100)));
        assert_eq!(when(|sample| sample.watermark >= 104), None);
        assert_eq!(progress.durable(at(10_500)), Some(at(14_900)));
        assert_eq!(progress.durable(at(9000)), Some(at(10_000)));
        assert_eq!(progress.durable(at(20_000)), None);
    }

    #[test]
    fn the_timeline_is_bounded() {
        let started = Instant::now();
        let mut progress = Progress::default();
        for ms in 0..20_000 {
            let at = started + Duration::from_millis(ms);
            let (taken, counter, logged, durable, watermark) = (ms, 0, 0, 0, 0);
            progress.record(ProgressSample { at, taken, counter, logged, durable, watermark });
        }
        assert_eq!(progress.samples.len(), SAMPLES_MAX);
    }
}
