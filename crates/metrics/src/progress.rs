//! A timeline of each core's progress. It lets a slow request's latency be broken down after the
//! fact, so that requests need not carry timestamps.
//!
//! ```text
//! at       taken  latest  logged  durable  finished  watermark
//! 10.0 ms     70      99       4        4        99         99
//! 11.2 ms     75     103       5        4        99         99   request 73 got revision 102
//! 14.9 ms     75     103       5        5        99         99   its record is on disk
//! 16.1 ms     75     103       5        5       103         99   a quorum has it
//! 17.3 ms     75     103       5        5       103        103   and the earlier ones of other lanes
//! ```

use std::collections::VecDeque;
use std::ops::Range;
use std::time::{Duration, Instant};

use cored_store::types::{Position, Revision};

use crate::waits::Wait;

/// Samples kept per core. They cover at least four seconds, and take 512 KiB.
const SAMPLES_MAX: usize = 4096;

/// Pauses kept per core. Each lasts at least 100 ms, so they cover more time than the samples must.
const PAUSES_MAX: usize = 64;

/// Turns closer together than this share a sample.
pub const SAMPLE_INTERVAL: Duration = Duration::from_millis(1);

/// A core's state at the end of a turn.
#[derive(Clone, Copy, Debug)]
pub struct ProgressSample {
    pub at: Instant,
    /// For how long before `at` the core could not react to an event: the turn's own duration, and
    /// the time by which it was overdue.
    pub occupied_us: u32,
    /// Whether the core executes new requests as the leader.
    pub leads: bool,
    /// The sequence number of the last request dequeued.
    pub taken: u64,
    /// Number of turns that produced log records.
    pub logged: u64,
    /// How many of those are durable.
    pub durable: u64,
    /// On the leader, the latest position taken. On a follower's core 0, the leader's watermark.
    pub latest: Position,
    /// On the leader, the core's own records are committed up to here. On a follower, the records up
    /// to here have been received and merged.
    pub finished: Position,
    /// On a follower's core 0: what keeps `finished` below `latest`, if it is.
    pub lag: Wait,
    /// The highest position visible to clients.
    pub watermark: Position,
    /// The latest large revision that the member has begun to apply.
    pub large_revision: Revision,
    /// The reads so far have been confirmed by a quorum once `confirmed` has reached this count.
    pub requested: u64,
    pub confirmed: u64,
}

/// One core's recent samples.
#[derive(Debug, Default)]
pub struct Progress {
    samples: VecDeque<ProgressSample>,
    /// The last entry of `samples` is overwritten until then.
    next_due: Option<Instant>,
    /// The latest periods in which the core did not run, for example after SIGSTOP.
    pauses: VecDeque<Range<Instant>>,
}

impl Progress {
    #[inline]
    pub fn record(&mut self, sample: ProgressSample) {
        if let (Some(due), Some(last)) = (self.next_due, self.samples.back_mut())
            && sample.at < due
        {
            *last =
                ProgressSample { occupied_us: last.occupied_us.max(sample.occupied_us), ..sample };
            return;
        }
        if self.samples.len() == SAMPLES_MAX {
            self.samples.pop_front();
        }
        self.next_due = Some(sample.at + SAMPLE_INTERVAL);
        self.samples.push_back(sample);
    }

    /// `pause` must end after all earlier ones.
    pub fn record_pause(&mut self, pause: Range<Instant>) {
        if self.pauses.len() == PAUSES_MAX {
            self.pauses.pop_front();
        }
        self.pauses.push_back(pause);
    }

    /// For how much of `period` the core did not run.
    pub fn paused(&self, period: Range<Instant>) -> Duration {
        let overlap = |pause: &Range<Instant>| {
            pause.end.min(period.end).saturating_duration_since(pause.start.max(period.start))
        };
        self.pauses.iter().rev().take_while(|pause| pause.end > period.start).map(overlap).sum()
    }

    /// The first sample that satisfies `holds`, beginning with the state at `from`. All later ones
    /// must satisfy it too. If the oldest sample does, the event counts as having happened at `from`.
    /// O(log samples), because an overloaded member has many slow requests.
    pub fn first(
        &self,
        from: Instant,
        holds: impl Fn(&ProgressSample) -> bool,
    ) -> Option<ProgressSample> {
        let start = self.last(|sample| sample.at <= from)?.at;
        let index = self.samples.partition_point(|sample| sample.at < start || !holds(sample));
        let sample = *self.samples.get(index)?;
        Some(if index == 0 { ProgressSample { at: sample.at.min(from), ..sample } } else { sample })
    }

    /// The last sample that satisfies `holds`, or else the oldest. All earlier ones must satisfy it
    /// too.
    pub fn last(&self, holds: impl Fn(&ProgressSample) -> bool) -> Option<ProgressSample> {
        self.samples.get(self.samples.partition_point(holds).saturating_sub(1)).copied()
    }
}

impl ProgressSample {
    /// A leader's core that has done nothing yet.
    pub fn idle(at: Instant) -> ProgressSample {
        ProgressSample {
            at,
            occupied_us: 0,
            leads: true,
            taken: 0,
            logged: 0,
            durable: 0,
            latest: Position::START,
            finished: Position::START,
            lag: Wait::Quorum,
            watermark: Position::START,
            large_revision: Revision::ZERO,
            requested: 0,
            confirmed: 0,
        }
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
        // The second and the third are less than a millisecond apart, so they share a sample.
        for (us, taken, occupied_us) in [(10_000, 70, 0), (11_100, 72, 900), (11_200, 75, 50)] {
            progress.record(ProgressSample { taken, occupied_us, ..ProgressSample::idle(at(us)) });
        }
        let when = |taken| {
            let found = progress.first(at(10_500), |sample| sample.taken >= taken);
            found.map(|it| (it.at, it.occupied_us))
        };
        assert_eq!(when(70), Some((at(10_000), 0)));
        assert_eq!(when(71), Some((at(11_200), 900)));
        assert_eq!(when(76), None);
    }

    #[test]
    fn the_timeline_is_bounded() {
        let started = Instant::now();
        let mut progress = Progress::default();
        for taken in 0..20_000 {
            let at = started + Duration::from_millis(taken);
            progress.record(ProgressSample { taken, ..ProgressSample::idle(at) });
        }
        assert_eq!(progress.samples.len(), SAMPLES_MAX);
        assert!(SAMPLES_MAX * size_of::<ProgressSample>() <= 512 << 10);
        let forgotten = progress.first(started, |sample| sample.taken >= 5);
        assert_eq!(forgotten.map(|it| it.at), Some(started));
    }
}
