//! Follows the writes of a core's log: records their latency, and holds them back for a disk that
//! [limits its operations](cored_disk::pacing).

use std::task::{Context, Poll};
use std::time::Instant;

use cored_disk::pacing::{DiskPacer, LogPacer};
use cored_metrics::CoreMetrics;
use cored_net::runtime::Timer;
use cored_wal::{Disk, Log, Stats};

pub(super) struct LogWrites {
    pacer: LogPacer<'static>,
    /// Most disks never need it.
    timer: Option<Timer>,
    /// The log's counters as last seen.
    seen: Stats,
}

impl LogWrites {
    pub(super) fn new(stats: &Stats, disk: &'static DiskPacer) -> LogWrites {
        LogWrites { pacer: LogPacer::new(disk), timer: None, seen: *stats }
    }

    pub(super) fn begin_turn<D: Disk>(&mut self, log: &mut Log<D>, now: Instant) {
        if !self.pacer.is_idle() {
            self.pacer.advance(now);
            self.apply(log);
        }
    }

    fn apply<D: Disk>(&self, log: &mut Log<D>) {
        log.hold_back(self.pacer.holds_back());
        log.hold_back_jobs(self.pacer.holds_back_jobs());
    }

    /// Call before a turn appends its records.
    pub(super) fn before_append<D: Disk>(&mut self, log: &mut Log<D>) {
        if log.pending() {
            self.pacer.record_queued();
            log.hold_back(self.pacer.holds_back());
        }
    }

    /// Detects started and completed writes from the log's counters. Call after anything that can
    /// start one.
    pub(super) fn note<D: Disk>(
        &mut self,
        log: &mut Log<D>,
        metrics: &CoreMetrics,
        now: impl FnOnce() -> Instant,
    ) {
        let stats = log.stats();
        let has_changed = stats.groups_started != self.seen.groups_started
            || stats.groups_finished != self.seen.groups_finished
            || stats.job_steps != self.seen.job_steps;
        if has_changed {
            self.count(&stats, metrics, now());
            self.apply(log);
        }
    }

    fn count(&mut self, stats: &Stats, metrics: &CoreMetrics, now: Instant) {
        for _ in self.seen.groups_started..stats.groups_started {
            self.pacer.write_started(now);
        }
        for _ in self.seen.groups_finished..stats.groups_finished {
            if let Some(took) = self.pacer.write_finished(now) {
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
    use std::path::Path;

    use super::*;

    #[test]
    fn each_write_is_timed_once() {
        let disk = DiskPacer::of_logs(Path::new("."), Path::new("."));
        let mut writes = LogWrites::new(&Stats::default(), disk);
        let metrics = CoreMetrics::default();
        for (groups_started, groups_finished) in [(1, 0), (2, 0), (2, 1), (2, 1), (4, 4)] {
            let stats = Stats { groups_started, groups_finished, ..Stats::default() };
            writes.count(&stats, &metrics, Instant::now());
        }
        assert_eq!(metrics.durations.wal_fsync.count(), 4);
        assert_eq!(writes.pacer.write_finished(Instant::now()), None);
    }
}
