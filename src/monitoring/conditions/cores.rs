//! Notices from the cores' metrics that a core or a WAL write has stalled, or that writes are slow.

use std::sync::Arc;
use std::thread;
use std::time::Duration;

use cored_conditions::{Finding, Kind, Reporter, of_member};
use cored_metrics::CoreMetrics;

use super::clients::ClientsWatch;

const INTERVAL: Duration = Duration::from_millis(500);

/// An idle core takes a turn every second. Looks are counted, and not time, because this thread may
/// have been paused together with the core.
const STALLED_LOOKS: u32 = 10;

/// The disk is slow once writes that take this long on average have added up to `SLOW_TOTAL`.
const SLOW_WRITE: Duration = Duration::from_millis(25);
const SLOW_TOTAL: Duration = Duration::from_secs(2);

/// A volume that is over its limit lets most writes through, and holds a few until its next period.
/// The disk is therefore also slow if half of the last `RECENT_LOOKS` have found a write this long.
const LONG_WRITE: Duration = Duration::from_millis(32);
const RECENT_LOOKS: u32 = 20;

/// Without writes, nothing says any more that the disk is slow.
const IDLE_LOOKS: u32 = 20;

pub(super) struct CoresWatch {
    cores: Arc<[Arc<CoreMetrics>]>,
    /// A write has stalled after the election timeout, when another member takes over.
    stall: Duration,
    /// For each core, its turns, and the looks since they last grew.
    turns: Vec<(u64, u32)>,
    writes: Writes,
}

#[derive(Default)]
struct Writes {
    /// The totals at the last look.
    count: u64,
    took: Duration,
    idle_looks: u32,
    /// The average in the last interval that had any.
    latency: Duration,
    /// The time of all writes since an interval had quick ones.
    slow_total: Duration,
    /// The number of long writes at the last look.
    long_count: u64,
    /// A bit for each recent look, which is set if it found a new long write.
    long_looks: u32,
}

impl CoresWatch {
    pub(super) fn new(cores: Arc<[Arc<CoreMetrics>]>, stall: Duration) -> CoresWatch {
        CoresWatch { turns: vec![(0, 0); cores.len()], cores, stall, writes: Writes::default() }
    }

    pub(super) fn run(mut self) {
        let mut clients = ClientsWatch::default();
        loop {
            thread::sleep(INTERVAL);
            of_member().update(Reporter::Cores, self.look());
            clients.look();
            of_member().tick();
        }
    }

    fn look(&mut self) -> Vec<Finding> {
        let own = of_member().member();
        let mut found = Vec::new();
        let mut unfinished = Duration::ZERO;
        for (core, (turns, looks)) in self.turns.iter_mut().enumerate() {
            let now = self.cores[core].turns.get();
            // A core that has had no turn yet is starting.
            *looks = if now == *turns && now > 0 { looks.saturating_add(1) } else { 0 };
            *turns = now;
            // A core measures its write in each turn, and leaves out its pauses. If it is stuck, the
            // looks continue that. The first of them may directly follow a pause of this thread.
            let measured = Duration::from_millis(self.cores[core].wal_unfinished_ms.get());
            if !measured.is_zero() {
                unfinished = unfinished.max(measured + INTERVAL * looks.saturating_sub(1));
            }
            if *looks >= STALLED_LOOKS {
                let cause =
                    format!("core {core} of {own} has not run for {:.0?}", INTERVAL * *looks);
                found.push(Finding::about(Kind::CoreStalled, core.to_string(), cause));
            }
        }
        if unfinished >= self.stall {
            let cause = format!("a disk write on {own} has been stalled for {unfinished:.1?}");
            found.push(Finding::new(Kind::DiskStalled, cause));
        }
        let stalls_repeatedly = self.writes.stall_repeatedly(&self.cores);
        if let Some(latency) = self.writes.slow_latency(&self.cores) {
            let cause = format!("{own}'s disk takes {} ms per write", latency.as_millis());
            found.push(Finding::new(Kind::DiskSlow, cause));
        } else if stalls_repeatedly {
            let cause =
                format!("{own}'s disk stalls repeatedly, and may need a limit in --disk-iops");
            found.push(Finding::new(Kind::DiskSlow, cause));
        }
        found
    }
}

impl Writes {
    fn stall_repeatedly(&mut self, cores: &[Arc<CoreMetrics>]) -> bool {
        let count = cores.iter().map(|core| core.durations.wal_fsync.count_above(LONG_WRITE)).sum();
        let has_new = count > std::mem::replace(&mut self.long_count, count);
        self.long_looks = (self.long_looks << 1 | u32::from(has_new)) % (1 << RECENT_LOOKS);
        self.long_looks.count_ones() >= RECENT_LOOKS / 2
    }

    /// Returns the current latency, if the disk is slow.
    fn slow_latency(&mut self, cores: &[Arc<CoreMetrics>]) -> Option<Duration> {
        let histograms = || cores.iter().map(|core| &core.durations.wal_fsync);
        let count: u64 = histograms().map(|it| it.count()).sum();
        let took: Duration = histograms().map(|it| it.total()).sum();
        if count == self.count {
            self.idle_looks = self.idle_looks.saturating_add(1);
        } else {
            let new_time = took.saturating_sub(self.took);
            self.latency = new_time.div_f64((count - self.count) as f64);
            self.slow_total += new_time;
            self.idle_looks = 0;
            self.count = count;
            self.took = took;
        }
        if self.latency < SLOW_WRITE || self.idle_looks >= IDLE_LOOKS {
            self.slow_total = Duration::ZERO;
        }
        (self.slow_total >= SLOW_TOTAL).then_some(self.latency)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn watch() -> (Arc<CoreMetrics>, CoresWatch) {
        let core = Arc::new(CoreMetrics::default());
        (Arc::clone(&core), CoresWatch::new(Arc::new([core]), Duration::from_secs(1)))
    }

    fn kinds(watch: &mut CoresWatch) -> Vec<Kind> {
        watch.look().into_iter().map(|finding| finding.kind).collect()
    }

    #[test]
    fn a_write_stalls_after_an_election_timeout_and_a_core_after_several_idle_ticks() {
        let (core, mut watch) = watch();
        core.turns.add(1);
        core.wal_unfinished_ms.set(999);
        assert_eq!(kinds(&mut watch), []);
        core.wal_unfinished_ms.set(1000);
        assert_eq!(kinds(&mut watch), [Kind::DiskStalled]);
        core.wal_unfinished_ms.set(999);
        assert_eq!(kinds(&mut watch), [Kind::DiskStalled], "the core is stuck with its write");
        core.wal_unfinished_ms.set(0);
        (3..STALLED_LOOKS).for_each(|_| assert_eq!(kinds(&mut watch), []));
        assert_eq!(kinds(&mut watch), [Kind::CoreStalled]);
        core.turns.add(1);
        assert_eq!(kinds(&mut watch), []);
    }

    #[test]
    fn repeated_stalls_among_quick_writes_name_the_flag_until_they_stop() {
        let (core, mut watch) = watch();
        let mut write = |longest_ms| {
            core.turns.add(1);
            (0..100).for_each(|_| core.durations.wal_fsync.observe(Duration::from_millis(1)));
            core.durations.wal_fsync.observe(Duration::from_millis(longest_ms));
            watch.look().pop().map(|finding| finding.cause)
        };
        for look in 0..100 {
            assert_eq!(write(if look % 4 == 0 { 80 } else { 30 }), None, "they are too rare");
        }
        let cause = (0..RECENT_LOOKS / 2).find_map(|_| write(80));
        assert!(cause.is_some_and(|cause| cause.contains("--disk-iops")));
        assert!((0..RECENT_LOOKS).any(|_| write(1).is_none()));
    }

    #[test]
    fn a_long_history_of_quick_writes_does_not_hide_a_slow_disk() {
        let (core, mut watch) = watch();
        let mut write = |count, ms| {
            core.turns.add(1);
            (0..count).for_each(|_| core.durations.wal_fsync.observe(Duration::from_millis(ms)));
            watch.look().pop().map(|finding| finding.cause)
        };
        assert_eq!(write(10_000, 1), None);
        assert_eq!(write(1, 1000), None, "one slow write is noise");
        assert_eq!(write(0, 0), None);
        assert!(
            write(1, 1000).is_some_and(|cause| cause.ends_with("disk takes 1000 ms per write"))
        );
        assert_eq!(write(5, 2), None);
    }
}
