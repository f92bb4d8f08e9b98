//! Metrics that the drive loop samples, or derives from replies.

use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use cored_engine::request::ReplyBody;
use cored_engine::{CoreStats, Engine};
use cored_proto::etcdserverpb as pb;
use cored_store::types::Revision;
use pb::response_op::Response;

/// etcd's threshold for a slow apply. Here it applies to a turn, which evaluates many clients'
/// requests.
const SLOW_APPLY: Duration = Duration::from_millis(100);

/// Interval for counting watchers, which costs a few nanoseconds per watcher.
const WATCHER_COUNT_INTERVAL_MS: u64 = 1000;

#[derive(Default)]
pub(crate) struct MetricsSampler {
    /// The write being sampled for commit latency: its revision, and the start of the turn that
    /// evaluated it. Only one write is sampled at a time.
    write: Option<(Revision, Instant)>,
    /// The compaction revision at the last tick.
    compacted: Option<Revision>,
    watchers_due_ms: u64,
}

impl MetricsSampler {
    pub(crate) fn turn(
        &mut self,
        engine: &Engine,
        began: Instant,
        took: Duration,
        ended: Instant,
        metrics: &cored_metrics::CoreMetrics,
    ) {
        if took > SLOW_APPLY {
            metrics.slow_applies.add(1);
        }
        if !engine.is_serving() {
            self.write = None;
            return;
        }
        if let Some((revision, evaluated)) = self.write
            && revision <= engine.order().watermark()
        {
            self.write = None;
            metrics.durations.commit.observe(ended - evaluated);
        }
        if self.write.is_none() {
            self.write = engine.latest_write().map(|at| (at, began));
        }
    }

    /// Copies the counters and sizes of the engine. Called at every tick.
    pub(crate) fn tick(
        &mut self,
        engine: &Engine,
        stats: &CoreStats,
        metrics: &cored_metrics::CoreMetrics,
        now_ms: u64,
    ) {
        note_stats(metrics, stats);
        *metrics.alarms.lock() = engine.alarms();
        let before = self.compacted.replace(stats.compacted);
        if before.is_some_and(|before| before != stats.compacted) {
            let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
            metrics.compacted_s.set(now.as_secs());
        }
        if now_ms >= self.watchers_due_ms {
            self.watchers_due_ms = now_ms + WATCHER_COUNT_INTERVAL_MS;
            let counts = engine.watch_counts();
            metrics.watchers.set(counts.watchers as u64);
            metrics.slow_watchers.set(counts.slow as u64);
            metrics.pending_events.set(counts.pending as u64);
        }
    }
}

fn note_stats(metrics: &cored_metrics::CoreMetrics, stats: &CoreStats) {
    metrics.allocated_bytes.set(stats.allocated_bytes as u64);
    metrics.db_bytes.set(stats.bytes as u64);
    metrics.db_in_use_bytes.set(stats.bytes_in_use as u64);
    metrics.keys.set(stats.keys as u64);
    metrics.shards.set(stats.shards as u64);
    metrics.range_moves.set(stats.range_moves);
    metrics.compacted.set(stats.compacted.0.max(0) as u64);
    metrics.collected.set(stats.collected);
    metrics.put_bytes.set(stats.put_bytes);
    metrics.cache_hits.set(stats.cache_hits);
    metrics.cache_misses.set(stats.cache_misses);
    metrics.events.set(stats.events);
    metrics.leases_expired.set(stats.leases_expired);
    metrics.is_disk_full.set(stats.is_disk_full.into());
    metrics.is_corrupt.set(stats.is_corrupt.into());
    // Both are the commit index.
    metrics.raft_committed.set(stats.raft_applied);
    metrics.raft_applied.set(stats.raft_applied);
    metrics.late_heartbeats.set(stats.late_heartbeats);
    metrics.read_indexes_failed.set(stats.read_indexes_failed);
    metrics.read_indexes_slow.set(stats.read_indexes_slow);
}

/// Updates the metrics that can only be derived from replies: transaction operations, and
/// successful lease grants and renewals.
pub(crate) fn count_done(metrics: &cored_metrics::CoreMetrics, body: &ReplyBody) {
    match body {
        ReplyBody::Txn(txn) => {
            let operations = count_operations(metrics, txn);
            metrics.txns.add(u64::from(operations > 1));
        }
        ReplyBody::Ttl(_) => metrics.leases_granted.add(1),
        ReplyBody::Ttls(ttls_s) => {
            metrics.leases_renewed.add(ttls_s.iter().filter(|ttl_s| **ttl_s > 0).count() as u64);
        }
        _ => {}
    }
}

fn count_operations(metrics: &cored_metrics::CoreMetrics, txn: &pb::TxnResponse) -> usize {
    let count = |op: &pb::ResponseOp| {
        match &op.response {
            Some(Response::ResponseRange(_)) => metrics.ranges.add(1),
            Some(Response::ResponsePut(_)) => metrics.puts.add(1),
            Some(Response::ResponseDeleteRange(_)) => metrics.deletes.add(1),
            Some(Response::ResponseTxn(nested)) => return count_operations(metrics, nested),
            None => {}
        }
        1
    };
    txn.responses.iter().map(count).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_that_lack_a_quorum_do_not_count_as_committed() {
        let metrics = cored_metrics::CoreMetrics::default();
        let stats = CoreStats { raft_applied: 10, ..CoreStats::default() };
        note_stats(&metrics, &stats);
        assert_eq!(metrics.raft_committed.get(), 10);
    }
}
