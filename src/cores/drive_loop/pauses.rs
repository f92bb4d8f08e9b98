//! Keeps the time in which a core did not run out of everything that detects a stall.
//!
//! The monotonic clock continues while the process is stopped by SIGSTOP, or frozen with its cgroup
//! or its virtual machine. Without a correction, the member would blame its disk and its peers:
//!
//! ```text
//!  0.000 s  the core starts a write, which takes a millisecond
//!  0.001 s  SIGSTOP
//! 10.001 s  SIGCONT. The write seems to have taken 10 s, and no peer was heard for as long
//! ```
//!
//! A core has a turn at least once per tick, so a much longer gap between two turns is a *pause*.
//! Leases, tokens and the timeouts of requests are promises about real time, and do count pauses.

use std::time::{Duration, Instant};

use cored_engine::Input;
use cored_wal::Disk;

use super::DriveLoop;

/// A gap between two turns is a pause if it exceeds the tick interval by this much. A shorter delay
/// is common on a busy machine, and is far from any timeout for a stall.
pub(super) const PAUSE_MS_MIN: u64 = 100;

impl<D: Disk> DriveLoop<D> {
    /// Called before the turn that `began` at `now_ms`, if the last one began more than [`PAUSE_MS_MIN`]
    /// earlier.
    #[cold]
    pub(super) fn skip_pause(&mut self, began: Instant, now_ms: u64) {
        let parts = &mut self.parts;
        let pause_ms = (now_ms - self.turned_ms).saturating_sub(parts.engine.tick_interval_ms());
        if pause_ms < PAUSE_MS_MIN {
            return;
        }
        if let Some(start) = began.checked_sub(Duration::from_millis(now_ms - self.turned_ms)) {
            let progress = &parts.metrics.progress;
            progress.lock().record_pause(start..began);
        }
        self.writes.discard_latencies();
        parts.log.skip_pause(pause_ms, now_ms);
        parts.links.skip_pause(pause_ms);
        if let Some(conditions) = &mut parts.conditions {
            conditions.skip_pause(pause_ms);
        }
        parts.engine.step(Input::Paused { pause_ms }, now_ms, &mut self.effects);
    }
}
