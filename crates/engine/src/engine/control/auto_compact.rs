//! The automatic compaction schedule, with etcd's two modes: periodic and revision.
//!
//! Periodic mode retains the history of the last period of time, and revision mode retains a
//! number of revisions. At regular intervals, a check decides whether to compact. In periodic
//! mode, each check also records the current revision as a sample, and a compaction uses the
//! oldest sample.
//!
//! The caller passes in the time and the current revision, runs the compaction, and reports the
//! result. Followers keep their schedule up to date, so that a new leader continues where the old
//! one left off.

use std::collections::VecDeque;

use cored_proto::compaction::Retention;
use cored_store::types::Revision;

/// Interval between checks in revision mode.
const REVISIONS_INTERVAL_MS: u64 = 5 * 60 * 1000;

/// Maximum interval between periodic compactions. With a longer period, the first compaction waits
/// for the whole period, and later compactions follow at this interval.
const PERIOD_INTERVAL_MAX_MS: u64 = 60 * 60 * 1000;

/// Revision samples per period, or per hour if the period is longer.
const SAMPLES: u64 = 10;

#[derive(Debug)]
pub struct AutoCompact {
    retention: Retention,
    /// Time of the next check; `None` before the first one.
    due_ms: Option<u64>,
    running: bool,
    /// The revision of the last successful compaction.
    last: Revision,
    /// Periodic mode: time of the last successful compaction, or of the first check.
    last_ms: u64,
    /// Periodic mode: minimum delay from `last_ms` to the next compaction. Initially the whole
    /// period, later at most an hour.
    wait_ms: u64,
    /// Periodic mode: the revision at each recent check, oldest first. Covers one period when full.
    samples: VecDeque<Revision>,
}

impl AutoCompact {
    /// The schedule starts with the first call to [`AutoCompact::due`].
    pub fn new(retention: Retention) -> AutoCompact {
        let wait_ms = match retention {
            Retention::Period { ms } => ms,
            Retention::Revisions(_) => 0,
        };
        AutoCompact {
            retention,
            due_ms: None,
            running: false,
            last: Revision::ZERO,
            last_ms: 0,
            wait_ms,
            samples: VecDeque::new(),
        }
    }

    pub fn retention(&self) -> Retention {
        self.retention
    }

    /// Samples the current revision if a check is due, without compacting. Followers and standbys
    /// call this instead of [`AutoCompact::due`].
    pub fn watch(&mut self, now_ms: u64, current: Revision) {
        if self.due_ms.is_none() {
            self.last_ms = now_ms;
        }
        if self.due_ms.is_none_or(|due_ms| now_ms >= due_ms) {
            self.schedule_next_check(now_ms, current);
        }
    }

    /// Abandons the compaction in progress, whose result will not be reported.
    pub fn stop(&mut self) {
        self.running = false;
    }

    /// Returns the revision to compact now, if any. The caller must then compact and report the
    /// result to [`AutoCompact::ended`].
    pub fn due(&mut self, now_ms: u64, current: Revision) -> Option<Revision> {
        if self.running {
            return None;
        }
        if self.due_ms.is_none_or(|due_ms| now_ms < due_ms) {
            self.watch(now_ms, current);
            return None;
        }
        if let Some(target) = self.target(now_ms, current)
            && target != self.last
        {
            self.wait_ms = self.wait_ms.min(PERIOD_INTERVAL_MAX_MS);
            self.running = true;
            return Some(target);
        }
        self.schedule_next_check(now_ms, current);
        None
    }

    /// The revision up to which the retention setting allows a compaction now, if any.
    fn target(&self, now_ms: u64, current: Revision) -> Option<Revision> {
        match self.retention {
            Retention::Period { .. } => {
                let oldest = *self.samples.front()?;
                if now_ms - self.last_ms >= self.wait_ms { Some(oldest) } else { None }
            }
            Retention::Revisions(kept) => {
                let target = Revision(current.0.saturating_sub(kept));
                if target > Revision::ZERO { Some(target) } else { None }
            }
        }
    }

    /// Records the result of the compaction at `at`. `done` is true if the history is now compacted
    /// up to `at`, even if a client did it.
    pub fn ended(&mut self, at: Revision, done: bool, now_ms: u64, current: Revision) {
        self.running = false;
        if done {
            self.last = at;
            self.last_ms = now_ms;
        }
        self.schedule_next_check(now_ms, current);
    }

    /// The interval between checks, which is also the retry delay.
    pub fn interval_ms(&self) -> u64 {
        match self.retention {
            Retention::Period { ms } => (ms.min(PERIOD_INTERVAL_MAX_MS) / SAMPLES).max(1),
            Retention::Revisions(_) => REVISIONS_INTERVAL_MS,
        }
    }

    fn schedule_next_check(&mut self, now_ms: u64, current: Revision) {
        let interval_ms = self.interval_ms();
        // The interval is measured from now, not from when this check was due. Otherwise the
        // samples could be less than an interval apart, and the oldest would be younger than the
        // period. Compacting at that sample would discard history too early.
        self.due_ms = Some(now_ms + interval_ms);
        if let Retention::Period { ms } = self.retention {
            self.samples.push_back(current);
            if self.samples.len() as u64 > ms / interval_ms + 1 {
                self.samples.pop_front();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND_MS: u64 = 1000;
    const MINUTE_MS: u64 = 60 * SECOND_MS;
    const HOUR_MS: u64 = 60 * MINUTE_MS;

    /// Checks every `step_ms`, with one new revision per step and no failures. Returns the time and
    /// revision of each compaction.
    fn run(schedule: &mut AutoCompact, step_ms: u64, steps: u64) -> Vec<(u64, i64)> {
        let mut compacted = Vec::new();
        for step in 0..=steps {
            let (now_ms, current) = (step * step_ms, Revision(1 + step as i64));
            if let Some(at) = schedule.due(now_ms, current) {
                assert_eq!(schedule.due(now_ms, current), None, "one compaction at a time");
                schedule.ended(at, true, now_ms, current);
                compacted.push((now_ms, at.0));
            }
        }
        compacted
    }

    #[test]
    fn a_short_period_is_both_the_retention_and_the_interval() {
        let period = Retention::Period { ms: 10 * SECOND_MS };
        let compacted = run(&mut AutoCompact::new(period), SECOND_MS, 40);
        // The first compaction uses the revision from one period earlier. Later ones are one sample
        // older, as in etcd.
        let seconds = |s: u64| s * SECOND_MS;
        let expected = [(10, 1), (20, 10), (30, 20), (40, 30)].map(|(s, at)| (seconds(s), at));
        assert_eq!(compacted, expected);
    }

    #[test]
    fn a_long_period_compacts_every_hour_after_the_first() {
        let period = Retention::Period { ms: 24 * HOUR_MS };
        let compacted = run(&mut AutoCompact::new(period), 6 * MINUTE_MS, 260);
        let expected = [(24, 1), (25, 10), (26, 20)].map(|(hours, at)| (hours * HOUR_MS, at));
        assert_eq!(compacted, expected);
    }

    #[test]
    fn a_new_leader_continues_the_schedule() {
        let mut schedule = AutoCompact::new(Retention::Period { ms: 24 * HOUR_MS });
        for step in 0..=250 {
            schedule.watch(step * 6 * MINUTE_MS, Revision(1 + step as i64));
        }
        // The member becomes leader after 25 hours. The oldest sample is 24 hours old.
        let now_ms = 251 * 6 * MINUTE_MS;
        assert_eq!(schedule.due(now_ms, Revision(252)), Some(Revision(11)));
        schedule.stop();
        let (now_ms, current) = (now_ms + 6 * MINUTE_MS, Revision(253));
        assert!(schedule.due(now_ms, current).is_some(), "it is retried after a leader change");
    }

    #[test]
    fn an_unchanged_revision_is_not_compacted_again() {
        let mut schedule = AutoCompact::new(Retention::Period { ms: 10 * SECOND_MS });
        let mut compacted = Vec::new();
        for step in 0..100 {
            let current = Revision(if step < 45 { 5 } else { 6 });
            if let Some(at) = schedule.due(step * SECOND_MS, current) {
                schedule.ended(at, true, step * SECOND_MS, current);
                compacted.push((step, at.0));
            }
        }
        assert_eq!(compacted, [(10, 5), (56, 6)], "6 has to be ten seconds old");
    }

    #[test]
    fn a_failed_compaction_is_retried_after_a_tenth_of_the_period() {
        let mut schedule = AutoCompact::new(Retention::Period { ms: 10 * SECOND_MS });
        let mut tried = Vec::new();
        for step in 0..15 {
            let now_ms = step * SECOND_MS;
            if let Some(at) = schedule.due(now_ms, Revision(1 + step as i64)) {
                schedule.ended(at, false, now_ms, Revision(1 + step as i64));
                tried.push((step, at.0));
            }
        }
        assert_eq!(tried, [(10, 1), (11, 1), (12, 2), (13, 3), (14, 4)]);
    }

    #[test]
    fn late_checks_never_shorten_the_retention() {
        let mut schedule = AutoCompact::new(Retention::Period { ms: SECOND_MS });
        let mut now_ms = 0;
        for step in 0..200_u64 {
            now_ms += 40 + step % 7 * 60;
            // Using the time as the revision reveals a sample's age.
            let current = Revision(now_ms as i64);
            if let Some(at) = schedule.due(now_ms, current) {
                assert!(at.0 as u64 + SECOND_MS <= now_ms, "{at:?} at {now_ms}");
                schedule.ended(at, true, now_ms, current);
            }
        }
    }

    #[test]
    fn revision_mode_retains_n_revisions_and_checks_every_five_minutes() {
        let mut schedule = AutoCompact::new(Retention::Revisions(4));
        let compacted = run(&mut schedule, MINUTE_MS, 11);
        assert_eq!(compacted, [(5 * MINUTE_MS, 2), (10 * MINUTE_MS, 7)]);
        assert_eq!(schedule.due(15 * MINUTE_MS, Revision(11)), None, "7 is compacted already");
        let mut young = AutoCompact::new(Retention::Revisions(100));
        assert_eq!(run(&mut young, MINUTE_MS, 60), []);
    }
}
