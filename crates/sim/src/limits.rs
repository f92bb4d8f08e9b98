//! A member's limits and sizes, which the seed draws.

use cored_engine::Memory;
use cored_proto::compaction::Retention;
use cored_store::limits::Limits;
use cored_store::mvcc::checkpoint::ValueSettings;
use cored_store::watch::HubConfig;

use super::Random;
use super::draws::Draws;

/// Limits low enough that watchers fall behind after a few events, and catch up in small steps.
const HUB: HubConfig = HubConfig {
    cluster_id: 1,
    member_id: 1,
    max_request_bytes: 3 << 19,
    progress_notify_ms: 500,
    unread_bytes: 400,
    reads_max: 1,
    history_bytes: 200,
};

/// A member's configuration.
#[derive(Clone, Copy)]
pub(super) struct Sizes {
    /// The bounds on the number of cores that each start draws.
    cores_min: u16,
    pub(super) cores_max: u16,
    pub(super) limits: Limits,
    pub(super) hub: HubConfig,
    pub(super) auto_compaction: Option<Retention>,
    /// Whether each start draws a leader priority and a quota.
    pub(super) has_priorities: bool,
    /// Log bytes that trigger a checkpoint.
    pub(super) log_bytes: u64,
    /// Bytes of new versions that trigger a checkpoint.
    pub(super) memory_bytes: u64,
    /// The budget for stored data. New versions may borrow from it.
    pub(super) stored_bytes_max: u64,
    pub(super) segment_bytes: usize,
    pub(super) group_bytes: usize,
    pub(super) seal_after_ms: u64,
    /// The size of the cache, and the sizes in `ValueSettings`.
    cache_bytes: u64,
    inline_bytes: usize,
    block_bytes: usize,
    step_bytes: u64,
    value_segment_bytes: u32,
}

impl Sizes {
    pub(super) fn draw(draws: &mut Draws, cores_max: u16) -> Sizes {
        let real = HubConfig::default();
        let hub = HubConfig {
            unread_bytes: limit(draws, "watch_unread_bytes", [100, 1000, real.unread_bytes]),
            reads_max: limit(draws, "watch_reads", [1, 3, real.reads_max]),
            history_bytes: limit(draws, "watch_history_bytes", [200, 2000, real.history_bytes]),
            ..HUB
        };
        let period_ms = draws.one_of("compaction_ms", &[0, 0, 0, 0, 0, 0, 300, 3000]);
        let revisions = draws.one_of("compaction_revisions", &[0, 0, 0, 0, 0, 0, 0, 10]);
        let log_bytes = limit(draws, "checkpoint_log_bytes", [16_000, 256_000, 64 << 20]) as u64;
        let segment_bytes = draws.one_of("segment_bytes", &[16 << 10, 16 << 10, 64 << 10]) as usize;
        Sizes {
            cores_min: 1,
            cores_max,
            limits: draw_limits(draws),
            hub,
            has_priorities: draws.flag("priorities", 15),
            auto_compaction: match (period_ms, revisions) {
                (0, 0) => None,
                (0, revisions) => Some(Retention::Revisions(revisions as i64)),
                (ms, _) => Some(Retention::Period { ms }),
            },
            log_bytes,
            memory_bytes: log_bytes / 16,
            stored_bytes_max: u64::MAX,
            segment_bytes,
            group_bytes: segment_bytes / 4,
            // Much less than in the server, so that faults often hit a seal.
            seal_after_ms: 10,
            cache_bytes: limit(draws, "cache_bytes", [0, 600, 1 << 20]) as u64,
            // Most values have one to three bytes.
            inline_bytes: limit(draws, "inline_bytes", [0, 2, ValueSettings::INLINE_BYTES]),
            block_bytes: limit(draws, "block_bytes", [150, 1000, ValueSettings::BLOCK_BYTES]),
            step_bytes: limit(draws, "step_bytes", [1, 1000, ValueSettings::STEP_BYTES as usize])
                as u64,
            value_segment_bytes: limit(draws, "value_segment_bytes", [16, 100, 64 << 20]) as u32,
        }
    }

    /// The sizes for one member. Its checkpoints are up to 16 times as far apart as another's.
    pub(super) fn vary(self, random: &mut Random) -> Sizes {
        let shift = random.below(5);
        Sizes {
            log_bytes: self.log_bytes << shift,
            memory_bytes: self.memory_bytes << shift,
            ..self
        }
    }

    /// Sizes for load runs. With large values the log threshold is hit first, and with small ones
    /// the memory threshold.
    pub(super) fn large(has_large_values: bool, members: usize) -> Sizes {
        let (log_bytes, memory_bytes) =
            if has_large_values { (8 << 20, 256 << 20) } else { (256 << 20, 4 << 20) };
        Sizes {
            cores_min: 1,
            cores_max: 3,
            limits: Limits::SMALL,
            hub: HUB,
            auto_compaction: None,
            has_priorities: false,
            log_bytes,
            memory_bytes,
            // A follower can borrow about half a threshold from this. A single member must stay
            // within its budget even if it could borrow any amount.
            stored_bytes_max: if members > 1 { 2 * memory_bytes } else { u64::MAX },
            segment_bytes: 1 << 20,
            group_bytes: 64 << 10,
            seal_after_ms: cored_wal::Options::default().seal_after_ms,
            cache_bytes: 1 << 20,
            inline_bytes: ValueSettings::INLINE_BYTES,
            block_bytes: ValueSettings::BLOCK_BYTES,
            step_bytes: ValueSettings::STEP_BYTES,
            value_segment_bytes: 1 << 20,
        }
    }

    /// The server's sizes, except for smaller segments, with a fixed number of cores.
    pub(super) fn like_server(cores: u16, limits: Limits) -> Sizes {
        Sizes {
            cores_min: cores,
            cores_max: cores,
            limits,
            hub: HubConfig::default(),
            auto_compaction: None,
            has_priorities: false,
            log_bytes: 1 << 30,
            memory_bytes: 1 << 30,
            stored_bytes_max: u64::MAX,
            segment_bytes: 128 << 10,
            group_bytes: 32 << 10,
            seal_after_ms: cored_wal::Options::default().seal_after_ms,
            cache_bytes: 1 << 20,
            inline_bytes: ValueSettings::INLINE_BYTES,
            block_bytes: ValueSettings::BLOCK_BYTES,
            step_bytes: ValueSettings::STEP_BYTES,
            value_segment_bytes: 1 << 20,
        }
    }

    /// Like the server with one core, but with small files for a small threshold of new versions.
    pub(super) fn scaled_down(memory_bytes: u64) -> Sizes {
        Sizes {
            memory_bytes,
            block_bytes: 32 << 10,
            step_bytes: 256 << 10,
            value_segment_bytes: 256 << 10,
            ..Sizes::like_server(1, Limits::SERVER)
        }
    }

    pub(super) fn with_threshold(self, memory_bytes: u64) -> Sizes {
        Sizes { memory_bytes, ..self }
    }

    /// Includes a new, empty cache.
    pub(super) fn value_settings(self) -> ValueSettings {
        ValueSettings {
            inline_bytes: self.inline_bytes,
            segment_bytes: self.value_segment_bytes,
            block_bytes: self.block_bytes,
            step_bytes: self.step_bytes,
            ..ValueSettings::new(self.cache_bytes)
        }
    }

    pub(super) fn draw_cores(self, random: &mut Random) -> u16 {
        self.cores_min + random.below(u64::from(self.cores_max - self.cores_min) + 1) as u16
    }

    /// Whether the clients can fill a lane, which then rejects their writes.
    pub(super) fn limits_in_flight_records(self) -> bool {
        self.limits.in_flight_bytes < Limits::SERVER.in_flight_bytes
    }

    /// The engine's budgets, without a fault.
    pub(super) fn memory(self) -> Memory {
        Memory { stored_bytes_max: self.stored_bytes_max, ..Memory::ample(self.memory_bytes) }
    }

    pub(super) fn suit_large_values(self) -> bool {
        self.memory_bytes > self.log_bytes
    }
}

/// Draws a limit: tiny in half of the seeds, otherwise a middle value or the server's.
fn limit(draws: &mut Draws, name: &'static str, [tiny, middle, real]: [usize; 3]) -> usize {
    draws.one_of(name, &[tiny, tiny, middle, real].map(|value| value as u64)) as usize
}

fn draw_limits(draws: &mut Draws) -> Limits {
    let tiny = Limits::SMALL;
    let real = Limits::SERVER;
    macro_rules! draw {
        ($($field:ident: $tiny:expr, $middle:expr;)*) => {
            Limits {
                $($field: {
                    let values = [$tiny as _, $middle, real.$field as _];
                    limit(draws, stringify!($field), values) as _
                },)*
                // A transaction beyond one of its limits is rejected, so the model must know them.
                ..tiny
            }
        };
    }
    draw! {
        chunk_writes: tiny.chunk_writes, 4;
        parts_window_bytes: tiny.parts_window_bytes, 2000;
        applying_ms: tiny.applying_ms, 1000;
        history_events: tiny.history_events, 6;
        copied_key_bytes: tiny.copied_key_bytes, 1;
        adopted_entries: tiny.adopted_entries, 2;
        lease_keys: tiny.lease_keys, 5;
        lease_key_bytes: 2, tiny.lease_key_bytes;
        lease_batch_keys: tiny.lease_batch_keys, 4;
        apply_bytes: tiny.apply_bytes, 2000;
        election_entries_bytes: 300, tiny.election_entries_bytes;
        log_backlog_bytes: tiny.log_backlog_bytes, 16 << 10;
        in_flight_bytes: 3000, 20_000;
        batch_bytes: 1, 300;
        raft_message_bytes: 1, 2000;
        raft_in_flight: 2, 8;
        raft_committed_bytes: 1, 2000;
        digest_versions: tiny.digest_versions, 16;
        value_reads: 1, 3;
        held_value_bytes: 1, 2000;
        turn_deliveries: 2, 12;
        turn_work_keys: 2, 12;
        sealed_layers: 1, 2;
        shards_min: 1, 3;
    }
}
