//! Logs one line when a WAL write stalls on any core, and one when the disk recovers.

use std::sync::Arc;
use std::time::Duration;

use cored_metrics::unfinished_write_ms;

pub(super) struct DiskWatch {
    cores: Arc<[Arc<cored_metrics::CoreMetrics>]>,
    /// A write counts as stalled after this long: the election timeout, after which another member
    /// takes over.
    within: Duration,
    /// When the stalled write started.
    since_ms: Option<u64>,
}

#[derive(PartialEq, Eq, Debug)]
enum Change {
    Stalled,
    /// The disk recovered after stalling for this long.
    Recovered(Duration),
}

impl DiskWatch {
    pub(super) fn new(
        cores: Arc<[Arc<cored_metrics::CoreMetrics>]>,
        within: Duration,
    ) -> DiskWatch {
        DiskWatch { cores, within, since_ms: None }
    }

    /// Called about every 100 ms.
    pub(super) fn tick(&mut self, now_ms: u64) {
        match self.poll(now_ms) {
            Some(Change::Stalled) => {
                tracing::error!("the disk has stalled: a WAL write is not completing");
            }
            Some(Change::Recovered(after)) => {
                tracing::warn!(?after, "the disk has recovered: the WAL write completed");
            }
            None => {}
        }
    }

    fn poll(&mut self, now_ms: u64) -> Option<Change> {
        let took_ms = unfinished_write_ms(&self.cores, now_ms);
        let is_stalled = Duration::from_millis(took_ms) >= self.within;
        match self.since_ms {
            None if is_stalled => {
                self.since_ms = Some(now_ms - took_ms);
                Some(Change::Stalled)
            }
            Some(since_ms) if !is_stalled => {
                self.since_ms = None;
                Some(Change::Recovered(Duration::from_millis(now_ms - since_ms)))
            }
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_change_is_reported_once() {
        let cores: Arc<[Arc<cored_metrics::CoreMetrics>]> =
            (0..2).map(|_| Arc::default()).collect();
        let mut watch = DiskWatch::new(Arc::clone(&cores), Duration::from_secs(1));
        let mut at = |now_ms, since_ms: [u64; 2]| {
            cores.iter().zip(since_ms).for_each(|(core, ms)| core.wal_unfinished_since_ms.set(ms));
            watch.poll(now_ms)
        };
        assert_eq!(at(5000, [0, 0]), None);
        assert_eq!(at(5999, [0, 5000]), None);
        assert_eq!(at(6000, [5800, 5000]), Some(Change::Stalled));
        assert_eq!(at(9000, [5800, 5000]), None, "already reported");
        // The oldest write has completed, but the other log is still stalled.
        assert_eq!(at(9100, [5800, 9100]), None);
        assert_eq!(at(9200, [9150, 0]), Some(Change::Recovered(Duration::from_millis(4200))));
        assert_eq!(at(9300, [0, 0]), None);
    }
}
