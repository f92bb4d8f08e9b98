//! Follows the writes of a core's log: records their latency, and holds them back until they are
//! [due](cored_disk::pacing).

use std::task::{Context, Poll};
use std::time::Instant;

use cored_disk::pacing::{DiskPacer, LogPacer};
use cored_metrics::CoreMetrics;
use cored_net::runtime::Timer;
use cored_wal::{Disk, Log, Stats};

pub(super) struct LogWrites {
    pacer: LogPacer<'static>,
    /// Created when it is first needed.
    timer: Option<Timer>,
    /// The log's counters as last seen.
    seen: Stats,
    /// The latency of the writes before the one with this number is not recorded.
    first_timed: u64,
}

impl LogWrites {
    pub(super) fn new(stats: &Stats, disk: Option<&'static DiskPacer>) -> LogWrites {
        LogWrites { pacer: LogPacer::new(disk), timer: None, seen: *stats, first_timed: 0 }
    }

    /// Returns whether the log's records have waited for `--disk-iops`, and not for the disk, since
    /// the last turn.
    pub(super) fn begin_turn<D: Disk>(&mut self, log: &mut Log<D>, now: Instant) -> bool {
        if self.pacer.is_idle() {
            return false;
        }
        let is_paced = self.is_paced(log);
        self.pacer.advance(now);
        self.apply(log);
        is_paced
    }

    /// Records without a write in flight wait either for the slot of their write, or for the next
    /// segment, whose creation takes slots too. If the disk stalls in a step of that creation, no
    /// further step takes one. If it has no room for the segment, the limit is not the cause.
    fn is_paced<D: Disk>(&self, log: &Log<D>) -> bool {
        if !log.pending() || log.in_flight() > 0 {
            return false;
        }
        self.pacer.holds_back() || (self.pacer.limits_jobs() && !log.is_prepare_blocked())
    }

    fn apply<D: Disk>(&self, log: &mut Log<D>) {
        log.hold_back(self.pacer.holds_back());
        log.hold_back_jobs(self.pacer.holds_back_jobs(log.is_prepare_behind()));
    }

    /// Detects started and completed writes from the log's counters. Call after anything that can
    /// start one. Returns whether a write has completed.
    pub(super) fn note<D: Disk>(
        &mut self,
        log: &mut Log<D>,
        metrics: &CoreMetrics,
        now: impl FnOnce() -> Instant,
    ) -> bool {
        let stats = log.stats();
        let has_finished = stats.groups_finished != self.seen.groups_finished;
        let has_changed = stats.groups_started != self.seen.groups_started
            || has_finished
            || stats.job_steps != self.seen.job_steps;
        if has_changed {
            self.count(&stats, metrics, now());
            self.apply(log);
        }
        has_finished
    }

    /// Called after a pause of this core. Nobody knows when the writes in flight have completed.
    pub(super) fn discard_latencies(&mut self) {
        self.first_timed = self.seen.groups_started;
    }

    fn count(&mut self, stats: &Stats, metrics: &CoreMetrics, now: Instant) {
        let started = stats.groups_started - self.seen.groups_started;
        for _ in 0..started {
            self.pacer
                .write_started((stats.bytes_started - self.seen.bytes_started) / started, now);
        }
        for number in self.seen.groups_finished..stats.groups_finished {
            if let Some(took) = self.pacer.write_finished(now)
                && number >= self.first_timed
            {
                metrics.durations.wal_fsync.observe(took);
                metrics.durations.wal_fsync_fine.observe(took);
            }
        }
        for _ in self.seen.job_steps..stats.job_steps {
            self.pacer.job_step_started(now);
        }
        self.seen = *stats;
    }

    /// Ready when the pacer needs a turn.
    pub(super) fn poll_due<D: Disk>(&mut self, log: &Log<D>, cx: &mut Context<'_>) -> Poll<()> {
        if self.pacer.is_idle() {
            return Poll::Pending;
        }
        let Some(due) = self.pacer.turn_due(log.is_holding_back()) else { return Poll::Pending };
        let wait = due - Instant::now();
        if wait.is_zero() {
            return Poll::Ready(());
        }
        self.timer.get_or_insert_with(Timer::new).set(wait, cx);
        Poll::Pending
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_write_is_timed_once() {
        let mut writes = LogWrites::new(&Stats::default(), None);
        let metrics = CoreMetrics::default();
        for (groups_started, groups_finished) in [(1, 0), (2, 0), (2, 1), (2, 1), (4, 4)] {
            let stats = Stats { groups_started, groups_finished, ..Stats::default() };
            writes.count(&stats, &metrics, Instant::now());
        }
        assert_eq!(metrics.durations.wal_fsync.count(), 4);
        assert_eq!(writes.pacer.write_finished(Instant::now()), None);
    }

    #[test]
    fn a_write_that_spans_a_pause_is_not_timed() {
        let mut writes = LogWrites::new(&Stats::default(), None);
        let metrics = CoreMetrics::default();
        writes.count(&Stats { groups_started: 1, ..Stats::default() }, &metrics, Instant::now());
        writes.discard_latencies();
        let stats = Stats { groups_started: 2, groups_finished: 2, ..Stats::default() };
        writes.count(&stats, &metrics, Instant::now());
        assert_eq!(metrics.durations.wal_fsync.count(), 1);
    }
}
