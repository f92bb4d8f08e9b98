//! Tells the cores how fast clients may write and delete, so that checkpoints can keep up. The
//! cores enforce the write limit in [`backpressure`](crate::engine::requests::backpressure).

use super::policy::Policy;
use super::stage::Stage;
use super::write_limit;
use crate::engine::core::Core;
use crate::engine::message::checkpoint::Message;
use crate::engine::turn::{Decision, Effects, LogEvent};

/// A core runs one large or cross-shard range deletion at a time, plus one for each multiple of
/// this much free memory.
const ROOM_PER_DELETION_BYTES: u64 = 64 << 20;

/// If the free memory allows this many additional deletions, their number is not limited at all.
const DELETIONS_UNLIMITED: u64 = 64;

/// The limits that were last sent to the cores.
pub(super) struct Throttle {
    /// The per-core client write limit, if any.
    write_bytes_per_s: Option<u64>,
    /// See `Core::deletions_max`.
    deletions_max: usize,
}

impl Throttle {
    pub fn unlimited() -> Throttle {
        Throttle { write_bytes_per_s: None, deletions_max: usize::MAX }
    }

    pub fn limits_writes(&self) -> bool {
        self.write_bytes_per_s.is_some()
    }

    /// Recomputes both limits, and sends those that have changed.
    pub fn update(&mut self, core: &mut Core, policy: &Policy, stage: &Stage, fx: &mut Effects) {
        let deletions_max = deletions_max(policy, stage);
        if deletions_max != self.deletions_max {
            self.deletions_max = deletions_max;
            core.send_to_all(|| Message::Deletions(deletions_max), fx);
        }

        let limit = write_bytes_per_s(policy, stage, core.core_count);
        if limit.is_some() != self.limits_writes() {
            fx.log_events.push(LogEvent::Decision(Decision::Backpressure { on: limit.is_some() }));
        }
        if limit != self.write_bytes_per_s {
            self.write_bytes_per_s = limit;
            core.send_to_all(|| Message::Backpressure(limit), fx);
        }
    }
}

/// How many large or cross-shard range deletions a core may run concurrently. The write limit does
/// not restrain them, because a small request can delete many keys. The result is 0 while memory is
/// short and uncheckpointed versions use at least twice the checkpoint threshold, which pauses all
/// range deletions and lease revocations. After a failed build, deletions are allowed even then:
/// the disk may be full, and deleting is the way to free it.
fn deletions_max(policy: &Policy, stage: &Stage) -> usize {
    let has_failed = matches!(stage, Stage::Building { retry_at_ms: Some(_), .. });
    let is_overdue = policy.pending_memory_bytes() / 2 >= policy.thresholds().memory_bytes;
    if policy.is_memory_short() && is_overdue && !has_failed {
        return 0;
    }
    let additional = policy.memory.room_bytes / ROOM_PER_DELETION_BYTES;
    if additional >= DELETIONS_UNLIMITED { usize::MAX } else { 1 + additional as usize }
}

fn write_bytes_per_s(policy: &Policy, stage: &Stage, cores: u16) -> Option<u64> {
    let for_build = if stage.is_building() {
        write_limit::bytes_per_s(policy.thresholds(), policy.frozen(), policy.grown(), cores)
    } else {
        None
    };
    if !policy.is_memory_short() {
        return for_build;
    }
    let for_room = write_limit::bytes_per_s_for_room(policy.memory.room_bytes, cores);
    Some(for_room.min(for_build.unwrap_or(u64::MAX)))
}
