//! Wakes cores that are asleep although they have runnable tasks.
//!
//! Only io_uring executors need this. If glommio's preempt timer fires at the wrong moment, the
//! executor sleeps with runnable tasks until unrelated I/O arrives (glommio/glommio#53). With the
//! preempt timer set to an hour this is rare but possible, for example after the process was
//! paused. The watchdog thread checks each core's heartbeat and wakes (*kicks*) the core if it is
//! late. A waker called from another thread always wakes an executor; its own timers may not.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, PoisonError};
use std::task::Waker;
use std::thread::JoinHandle;
use std::time::Duration;

use cored_os::Clock;

/// A core's tick interval, and so the maximum time between its heartbeats.
pub(super) const BEAT_MS: u64 = 100;

const CHECK_INTERVAL_MS: u64 = 20;

/// A core is late after this long without a heartbeat. Half a tick of slack allows for late timers.
const LATE_MS: u64 = BEAT_MS + BEAT_MS / 2;

/// If the watchdog itself oversleeps by this much, the whole process or its VM was paused.
const PAUSE_THRESHOLD_MS: u64 = 60;

/// After the process was paused, all cores are woken for this many checks, even if they are not
/// late. Executors are most likely to oversleep then, and one with a recent heartbeat would not
/// count as late for a while. A spurious wake-up costs one turn.
const CHECKS_AFTER_PAUSE: u32 = 10;

/// Minimum time between log lines. Every kick is still counted.
const LOG_INTERVAL_MS: u64 = 1000;

#[derive(Debug, Default)]
#[repr(align(128))]
pub(super) struct Heartbeat {
    turns: AtomicU64,
    beat_ms: AtomicU64,
    /// Wakes the core's drive loop. `None` while the loop is not running.
    drive: Mutex<Option<Waker>>,
    kicks: AtomicU64,
}

impl Heartbeat {
    /// Called by the core at each turn.
    pub(super) fn beat(&self, now_ms: u64) {
        self.turns.store(self.turns.load(Relaxed) + 1, Relaxed);
        self.beat_ms.store(now_ms, Relaxed);
    }

    /// Sets the waker to call when heartbeats are late. `None` stops watching.
    pub(super) fn watch(&self, drive: Option<Waker>, now_ms: u64) {
        self.beat_ms.store(now_ms, Relaxed);
        *self.drive.lock().unwrap_or_else(PoisonError::into_inner) = drive;
    }

    /// Number of times that the watchdog had to wake this core.
    pub(super) fn kicks(&self) -> u64 {
        self.kicks.load(Relaxed)
    }

    fn kick(&self) -> bool {
        let nudged = self.nudge();
        if nudged {
            self.kicks.fetch_add(1, Relaxed);
        }
        nudged
    }

    /// Wakes the core without counting it. Returns whether there is a drive loop to wake.
    fn nudge(&self) -> bool {
        let drive = self.drive.lock().unwrap_or_else(PoisonError::into_inner);
        drive.as_ref().map(Waker::wake_by_ref).is_some()
    }
}

/// Detects that the process was recently paused.
#[derive(Default)]
struct PauseDetector {
    checked_ms: Option<u64>,
    checks_left: u32,
}

impl PauseDetector {
    fn check(&mut self, now_ms: u64) -> bool {
        let slept_ms = now_ms - self.checked_ms.replace(now_ms).unwrap_or(now_ms);
        if slept_ms > CHECK_INTERVAL_MS + PAUSE_THRESHOLD_MS {
            self.checks_left = CHECKS_AFTER_PAUSE;
        }
        let after = self.checks_left > 0;
        self.checks_left = self.checks_left.saturating_sub(1);
        after
    }
}

#[derive(Clone, Copy, Default)]
struct LastCheck {
    turns: u64,
    /// Whether messages were pending for the core.
    waiting: bool,
}

impl LastCheck {
    /// Returns whether the core must be woken: its heartbeat is late, or messages have been pending
    /// since the last check without a turn.
    fn check(&mut self, pulse: &Heartbeat, now_ms: u64, waiting: bool) -> bool {
        let turns = pulse.turns.load(Relaxed);
        let has_no_turn = turns == self.turns;
        let late = now_ms.saturating_sub(pulse.beat_ms.load(Relaxed)) > LATE_MS;
        let is_stalled = self.waiting && waiting && has_no_turn;
        *self = LastCheck { turns, waiting };
        late || is_stalled
    }
}

/// The watchdog thread, which stops on drop.
pub(super) struct Watchdog {
    over: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl Watchdog {
    /// Spawns the thread. `is_waiting` returns whether a core has pending messages.
    pub(super) fn start(
        pulses: Arc<[Heartbeat]>,
        clock: Clock,
        is_waiting: impl Fn(usize) -> bool + Send + 'static,
    ) -> std::io::Result<Watchdog> {
        let over = Arc::new(AtomicBool::new(false));
        let should_stop = Arc::clone(&over);
        let watch = move || {
            let mut seen = vec![LastCheck::default(); pulses.len()];
            let (mut logged_ms, mut pause_detector) = (0, PauseDetector::default());
            while !should_stop.load(Relaxed) {
                std::thread::park_timeout(Duration::from_millis(CHECK_INTERVAL_MS));
                let now_ms = clock.now_ms();
                let was_paused = pause_detector.check(now_ms);
                for (core, pulse) in pulses.iter().enumerate() {
                    let kick = seen[core].check(pulse, now_ms, is_waiting(core));
                    if was_paused && !kick {
                        pulse.nudge();
                    }
                    if kick && pulse.kick() && now_ms.saturating_sub(logged_ms) >= LOG_INTERVAL_MS {
                        logged_ms = now_ms;
                        let late_ms = now_ms.saturating_sub(pulse.beat_ms.load(Relaxed));
                        let kicks = pulse.kicks();
                        tracing::warn!(core, late_ms, kicks, "woke a core with a late heartbeat");
                    }
                }
            }
        };
        let thread = std::thread::Builder::new().name("watchdog".into()).spawn(watch)?;
        Ok(Watchdog { over, thread: Some(thread) })
    }
}

impl Drop for Watchdog {
    fn drop(&mut self) {
        self.over.store(true, Relaxed);
        if let Some(thread) = self.thread.take() {
            thread.thread().unpark();
            // If the thread panicked, that has already been reported.
            let _ = thread.join();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_core_with_timely_heartbeats_is_not_woken() {
        let (pulse, mut seen) = (Heartbeat::default(), LastCheck::default());
        for now_ms in (0..1000).step_by(20) {
            if now_ms % BEAT_MS == 0 {
                pulse.beat(now_ms);
            }
            assert!(!seen.check(&pulse, now_ms, false), "at {now_ms}");
        }
    }

    #[test]
    fn a_late_heartbeat_is_detected_without_pending_work() {
        let (pulse, mut seen) = (Heartbeat::default(), LastCheck::default());
        pulse.beat(100);
        assert!(!seen.check(&pulse, 240, false));
        assert!(seen.check(&pulse, 260, false));
    }

    #[test]
    fn pending_work_without_a_turn_between_checks_is_a_stall() {
        let (pulse, mut seen) = (Heartbeat::default(), LastCheck::default());
        pulse.beat(0);
        assert!(!seen.check(&pulse, 0, true), "it may have only just arrived");
        assert!(seen.check(&pulse, 20, true));
        pulse.beat(30);
        assert!(!seen.check(&pulse, 40, true), "there was a turn");
    }

    #[test]
    fn cores_are_woken_for_several_checks_after_a_pause() {
        let mut pause_detector = PauseDetector::default();
        let checks = |pause_detector: &mut PauseDetector, first_ms: u64| {
            (0..20).filter(|n| pause_detector.check(first_ms + n * CHECK_INTERVAL_MS)).count()
        };
        assert_eq!(checks(&mut pause_detector, 0), 0);
        assert_eq!(checks(&mut pause_detector, 700), CHECKS_AFTER_PAUSE as usize);
        assert_eq!(checks(&mut pause_detector, 700 + 20 * CHECK_INTERVAL_MS), 0);
    }

    #[test]
    fn only_a_watched_core_is_kicked() {
        let pulse = Heartbeat::default();
        assert!(!pulse.kick());
        pulse.watch(Some(Waker::noop().clone()), 7);
        assert!(pulse.kick());
        assert_eq!(pulse.kicks(), 1);
        pulse.watch(None, 8);
        assert!(!pulse.kick());
    }
}
