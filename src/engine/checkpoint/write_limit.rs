//! How much clients may write while a checkpoint is built. Until it is ready, the versions that it will contain and those
//! that were written since are in memory and in the log. Both have a limit, so a start after a crash finds no more than
//! it has memory for.

use super::growth::Growth;

/// The logs may have this much more than makes a checkpoint due, even if that is little.
const LOG_MORE_BYTES: u64 = 64 << 20;

/// Clients may write so much that the rest of memory and log lasts for this time. A longer time delays writes earlier,
/// and less. For small values it is about twice as long, because their requests count by the estimate of the quota.
const REST_MS: u64 = 2_000;

/// The clients of each core may always write this many bytes in a second, which is about a thousand small values. In a
/// minute that adds little to the memory.
pub const WRITE_BYTES_MIN: u64 = 256 << 10;

/// How many bytes the clients of each core may write in a second while a checkpoint is built: in [`REST_MS`] they would
/// use what is left of memory or log. So writes get slower and slower, but do not stop. `None` if there is enough left.
///
/// A checkpoint is due when `due` was used. `frozen` is what the checkpoint that is being built will replace, and `grown`
/// was used since it was begun.
pub fn bytes_per_s(due: Growth, frozen: Growth, grown: Growth, cores: u16) -> Option<u64> {
    let Growth { log_bytes, memory_bytes } = grown;
    let memory_max = (due.memory_bytes.saturating_mul(3).saturating_sub(frozen.memory_bytes))
        .min(due.memory_bytes.saturating_add(due.memory_bytes / 2));
    let log_max = due.log_bytes.saturating_add(due.log_bytes.max(LOG_MORE_BYTES));
    let log_max = log_max.saturating_sub(frozen.log_bytes);
    if memory_bytes < memory_max / 2 && log_bytes < log_max / 2 {
        return None;
    }
    let memory_left = memory_max.saturating_sub(memory_bytes);
    // As much memory as the versions need for which the log still has space.
    let log_left = log_max.saturating_sub(log_bytes);
    let log_left = log_left as f64 * memory_bytes as f64 / log_bytes.max(1) as f64;
    let left = memory_left.min(log_left as u64);
    Some((left * 1000 / REST_MS / u64::from(cores)).max(WRITE_BYTES_MIN))
}

/// How much of a checkpoint should be built when `grown` was used, so that it is ready before writes are limited. That
/// usually begins at three quarters of the memory that makes a checkpoint `due`, or at half of the log. 0 until a quarter
/// of either is used: most checkpoints reuse many blocks, and are ready by then.
pub fn build_percent(due: Growth, grown: Growth) -> u8 {
    let percent = |grown: u64, due: u64| grown.saturating_mul(100) / due.max(1);
    let memory = percent(grown.memory_bytes, due.memory_bytes);
    let log = percent(grown.log_bytes, due.log_bytes);
    if memory.max(log) < 25 { 0 } else { (memory * 4 / 3).max(log * 2).min(100) as u8 }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DUE: Growth = Growth { log_bytes: 256 << 20, memory_bytes: 64 << 20 };

    fn limit(frozen_mib: (u64, u64), grown_mib: (u64, u64)) -> Option<u64> {
        let growth = |(log, memory)| Growth { log_bytes: log << 20, memory_bytes: memory << 20 };
        bytes_per_s(DUE, growth(frozen_mib), growth(grown_mib), 1).map(|bytes| bytes >> 20)
    }

    #[test]
    fn writes_get_slower_the_less_memory_is_left() {
        let limits = [0, 47, 48, 72, 95].map(|memory| limit((64, 64), (0, memory)));
        assert_eq!(limits, [None, None, Some(24), Some(12), Some(0)]);
        let least = bytes_per_s(DUE, DUE, Growth { memory_bytes: u64::MAX, ..DUE }, 1);
        assert_eq!(least, Some(WRITE_BYTES_MIN), "they never stop");
    }

    #[test]
    fn a_checkpoint_should_be_ready_when_writes_would_be_limited() {
        let percent = |(log, memory): (u64, u64)| {
            build_percent(DUE, Growth { log_bytes: log << 20, memory_bytes: memory << 20 })
        };
        let grown = [(0, 15), (0, 16), (0, 32), (0, 48), (64, 0), (128, 0), (999, 999)];
        assert_eq!(grown.map(percent), [0, 33, 66, 100, 50, 100, 100]);
    }

    /// After a crash, the first checkpoint has everything that was written while another one was built.
    #[test]
    fn crashes_while_a_checkpoint_is_built_do_not_add_up() {
        let limits = [96, 128, 160, 192].map(|frozen| limit((0, frozen), (0, 40)));
        assert_eq!(limits, [None, Some(12), Some(0), Some(0)]);
    }

    #[test]
    fn the_logs_have_at_most_twice_what_makes_a_checkpoint_due() {
        let limits = [100, 200, 256].map(|log| limit((256, 0), (log, 10)).is_some());
        assert_eq!(limits, [false, true, true]);
        assert_eq!(limit((256, 0), (256, 10)), Some(0));
    }
}
