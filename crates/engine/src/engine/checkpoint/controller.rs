//! The write controller: chooses the rate of the member's [budget](crate::order::WriteBudget) for
//! writes, so that clients write as fast as checkpoints can follow, and no faster.
//!
//! Until a checkpoint is complete, memory and the logs hold both what it has frozen and what has
//! been written since. Both have a budget, because a crash recovery must fit them in memory. What
//! the frozen part leaves of a budget is the checkpoint's *room*. Once clients have used half of it,
//! they are *paced*:
//!
//! ```text
//! rate = the room that is left / (|expected - elapsed| + expected / 2)
//! ```
//!
//! `expected` is the average duration of the recent checkpoints, and `elapsed` the age of this one.
//! Up to the expected time, that rate is constant, and uses two thirds of the room. The last third
//! is for a checkpoint that is late. The divisor then grows with the delay, so the rate keeps
//! falling, and the room is never used up:
//!
//! ```text
//! elapsed / expected    0     0.5     1     1.5     2      3
//! room used             0    33 %   67 %   83 %   89 %   93 %
//! rate              100 %   100 %  100 %   25 %   11 %    4 %
//! ```
//!
//! Under saturation, each checkpoint thus freezes 1.2 times the threshold for new versions, and the
//! next one is due by the time that it completes. If it is not, clients write at full speed until it
//! is, because a limit would only leave the background thread idle. After a short pause, the next
//! checkpoint is still paced from its start. Otherwise clients would take half of its room in a burst,
//! and leave so little for the one after it that another pause would follow.

use cored_store::types::CoreId;

use super::policy::Policy;
use super::stage::Stage;
use crate::engine::core::Core;
use crate::engine::message::checkpoint::Growth;
use crate::engine::turn::{Decision, Effects, LogEvent};
use crate::memory::{self, VERSIONS_PER_THRESHOLD};
use crate::order::MemoryState;

/// The lowest rate short of a stop: about a thousand small values. A minute at this rate adds little
/// memory.
const BYTES_PER_S_MIN: u64 = 256 << 10;

/// During a build, the logs may exceed the size that makes a checkpoint due by at least this much.
const LOG_HEADROOM_BYTES: u64 = 64 << 20;

/// A build is not hurried to a lower progress than this, in percent. Most builds reuse many blocks,
/// and finish before that without hurrying.
const HURRY_PERCENT_MIN: u64 = 33;

#[derive(Default)]
pub(super) struct WriteController {
    is_pacing: bool,
    /// Whether a rate is in force, for any reason.
    is_limiting: bool,
    /// When the checkpoint in progress began, or else when the last one completed.
    since_ms: u64,
    /// A moving average of the checkpoints' durations. 0 before the first one.
    expected_ms: u64,
}

impl WriteController {
    pub fn on_begun(&mut self, now_ms: u64) {
        self.since_ms = now_ms;
    }

    /// Called when all cores have switched to a complete checkpoint.
    pub fn on_finished(&mut self, now_ms: u64) {
        let took_ms = now_ms - self.since_ms;
        if self.expected_ms == 0 {
            self.expected_ms = took_ms;
        }
        // The upper bound lets the average recover quickly from a build that stalled for minutes.
        self.expected_ms = (3 * self.expected_ms + took_ms).div_ceil(4).min(3 * took_ms);
        self.since_ms = now_ms;
    }

    /// Writes do not wait for the retry of a failed build.
    pub fn on_failed(&mut self) {
        self.is_pacing = false;
    }

    /// The progress, in percent, that the build must have made by now to finish before clients are
    /// paced.
    pub fn build_percent(&self, policy: &Policy) -> u8 {
        if self.is_pacing || self.is_limiting {
            return 100;
        }
        let percent = (2 * used_percent(policy)).min(100);
        if percent < HURRY_PERCENT_MIN { 0 } else { percent as u8 }
    }

    /// Publishes the rate and the state of the memory.
    pub fn update(&mut self, core: &mut Core, policy: &Policy, stage: &Stage, fx: &mut Effects) {
        let elapsed_ms = core.now_ms() - self.since_ms;
        let is_pause = stage.is_idle() && policy.due_for_growth().is_none();
        if is_pause && elapsed_ms >= self.expected_ms / 2 {
            self.is_pacing = false;
        } else if stage.is_building() && used_percent(policy) >= 50 {
            self.is_pacing = true;
        }
        let mut bytes_per_s = emergency_bytes_per_s(policy, core.is_leading());
        if bytes_per_s.is_none() && self.is_pacing && !is_pause {
            bytes_per_s = self.paced_bytes_per_s(policy, core.is_leading(), elapsed_ms);
        }
        if self.is_limiting != bytes_per_s.is_some() {
            self.is_limiting = bytes_per_s.is_some();
            fx.log_events.push(LogEvent::Decision(Decision::Backpressure { on: self.is_limiting }));
            if !self.is_limiting {
                // Their throttled writes need not wait for the next grant.
                fx.wake.extend((1..core.core_count).map(CoreId));
                core.want_turn();
            }
        }
        core.order.write_budget().set_bytes_per_s(bytes_per_s, core.now_ms());
        core.order.usage().memory.publish(memory_state(policy));
    }

    fn paced_bytes_per_s(&self, policy: &Policy, is_leading: bool, elapsed_ms: u64) -> Option<u64> {
        let room = room(policy);
        let grown = policy.grown();
        let log_left = room.log_bytes.saturating_sub(grown.log_bytes);
        if !is_leading {
            // Dropped entries slow down no client, and the follower only falls behind. So it drops
            // none while its logs have room, and its versions can borrow memory.
            return if log_left == 0 { Some(BYTES_PER_S_MIN) } else { None };
        }
        // The rate is in bytes of memory, so convert the logs' room at the ratio observed so far.
        let pending_log_bytes = policy.frozen().log_bytes + grown.log_bytes;
        let ratio = policy.pending_memory_bytes() as f64 / pending_log_bytes.max(1) as f64;
        let memory_left = room.memory_bytes.saturating_sub(grown.memory_bytes);
        let left = memory_left.min((log_left as f64 * ratio) as u64);
        let horizon_ms = self.expected_ms.abs_diff(elapsed_ms) + self.expected_ms / 2;
        Some((left.saturating_mul(1000) / horizon_ms.max(1)).max(BYTES_PER_S_MIN))
    }
}

/// The limit of a member that has run out of memory or disk space, whatever its checkpoints do.
fn emergency_bytes_per_s(policy: &Policy, is_leading: bool) -> Option<u64> {
    // If checkpoints fail, waiting would not help. The member is full instead, and a leader rejects
    // writes. A follower cannot, so it stops at what it could still start with.
    if (policy.overflows() && !policy.has_failed()) || (!is_leading && policy.is_exhausted()) {
        return Some(0);
    }
    // At full speed, clients could take the room that a deletion of their keys needs before the
    // checkpoint has shown that the disk is full.
    if policy.memory.is_short || policy.disk_may_be_full {
        return Some(BYTES_PER_S_MIN);
    }
    None
}

/// What may be written between this checkpoint's freeze and its completion: what the budgets have
/// beyond one threshold, less whatever the checkpoint has frozen beyond that threshold.
///
/// A checkpoint that has frozen less gets no more room for that. What is written now is frozen
/// next, and would leave the following checkpoint without any.
fn room(policy: &Policy) -> Growth {
    let due = policy.thresholds();
    let frozen = policy.frozen();
    let log_bytes = due.log_bytes.max(LOG_HEADROOM_BYTES);
    let memory_bytes = due.memory_bytes.saturating_mul(VERSIONS_PER_THRESHOLD - 1);
    let log_excess = frozen.log_bytes.saturating_sub(due.log_bytes);
    let memory_excess = frozen.memory_bytes.saturating_sub(due.memory_bytes);
    let beside_deletion = policy.memory.versions_beside_deletion(policy.stored_bytes());
    Growth {
        log_bytes: log_bytes.saturating_sub(log_excess),
        // Range deletions then fit after every checkpoint, so that other writes cannot starve them.
        memory_bytes: memory_bytes.saturating_sub(memory_excess).min(beside_deletion),
    }
}

/// How much of the room is used, in memory or in the logs, whichever is more. At most 100.
fn used_percent(policy: &Policy) -> u64 {
    let percent = |used: u64, room: u64| used.saturating_mul(100).checked_div(room).unwrap_or(100);
    let room = room(policy);
    let grown = policy.grown();
    let memory_percent = percent(grown.memory_bytes, room.memory_bytes);
    memory_percent.max(percent(grown.log_bytes, room.log_bytes)).min(100)
}

fn memory_state(policy: &Policy) -> MemoryState {
    let stored_bytes = policy.stored_bytes();
    let versions_bytes = policy.pending_memory_bytes();
    let unused_bytes = memory::unused_bytes(policy.memory.stored_bytes_max, stored_bytes);
    let borrowed_bytes = versions_bytes.saturating_sub(policy.memory.versions_budget_bytes());
    MemoryState {
        stored_bytes,
        unused_bytes: unused_bytes.saturating_sub(borrowed_bytes),
        headroom_bytes: policy.headroom_bytes(),
        forwarded_bytes_max: policy.memory.forwarded_bytes_max,
        is_full: policy.full_memory().is_some(),
        is_short: policy.memory.is_short,
        // Deletions do not wait for a checkpoint that has failed: the disk may be full, and deleting
        // is the way to free it.
        holds_deletions: !policy.has_failed()
            && versions_bytes > policy.memory.versions_beside_deletion(stored_bytes),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::memory::Memory;

    fn growth(log_mib: u64, memory_mib: u64) -> Growth {
        Growth { log_bytes: log_mib << 20, memory_bytes: memory_mib << 20 }
    }

    /// A checkpoint is due at 256 MiB of logs, or 64 MiB of new versions.
    fn policy(frozen: Growth, grown: Growth) -> Policy {
        let memory = Memory { stored_bytes_max: 1 << 30, ..Memory::ample(64 << 20) };
        let mut policy = Policy::new(256 << 20, true, memory);
        policy.add_growth(frozen);
        policy.on_frozen();
        policy.add_growth(grown);
        policy
    }

    fn pacing(expected_ms: u64) -> WriteController {
        WriteController { is_pacing: true, expected_ms, ..WriteController::default() }
    }

    fn mib_per_s(frozen: Growth, grown: Growth, elapsed_ms: u64) -> u64 {
        let rate = pacing(1000).paced_bytes_per_s(&policy(frozen, grown), true, elapsed_ms);
        rate.expect("a limit") >> 20
    }

    #[test]
    fn the_rate_is_constant_until_the_checkpoint_is_late() {
        let rate = |(ms, grown_mib)| mib_per_s(growth(0, 72), growth(0, grown_mib), ms);
        let course = [(0, 0), (500, 40), (1000, 80), (1500, 100), (3000, 112)];
        assert_eq!(course.map(rate), [80, 80, 80, 20, 3]);
    }

    /// The first checkpoint after a crash also covers everything written during the interrupted
    /// build.
    #[test]
    fn repeated_crashes_during_builds_do_not_accumulate_memory() {
        let rate = |frozen_mib| mib_per_s(growth(0, frozen_mib), growth(0, 32), 500);
        assert_eq!([0, 64, 128, 160, 200].map(rate), [96, 96, 32, 0, 0]);
    }

    #[test]
    fn the_logs_grow_to_at_most_twice_the_checkpoint_threshold() {
        let rate = |log_mib| mib_per_s(growth(256, 16), growth(log_mib, log_mib / 16), 500);
        assert_eq!([0, 128, 256].map(rate), [16, 8, 0]);
    }

    #[test]
    fn a_follower_is_limited_only_once_it_has_nothing_left() {
        let rate = |grown| {
            let policy = policy(growth(64, 64), grown);
            let paced = pacing(1000).paced_bytes_per_s(&policy, false, 9000);
            emergency_bytes_per_s(&policy, false).or(paced)
        };
        let grown = [growth(255, 200), growth(256, 200), growth(255, 900)];
        assert_eq!(grown.map(rate), [None, Some(BYTES_PER_S_MIN), Some(0)]);
    }

    #[test]
    fn a_checkpoint_should_be_ready_when_clients_would_be_paced() {
        let percent = |(log_mib, memory_mib)| {
            let policy = policy(growth(64, 64), growth(log_mib, memory_mib));
            WriteController::default().build_percent(&policy)
        };
        let grown = [(0, 16), (0, 32), (0, 64), (64, 0), (128, 0), (999, 999)];
        assert_eq!(grown.map(percent), [0, 50, 100, 50, 100, 100]);
    }

    #[test]
    fn one_stalled_build_is_soon_forgotten() {
        let mut controller = WriteController::default();
        let expected_ms = [1000, 601_000, 1000, 1000].map(|took_ms| {
            controller.on_begun(0);
            controller.on_finished(took_ms);
            controller.expected_ms
        });
        assert_eq!(expected_ms, [1000, 151_000, 3000, 2500]);
    }
}
