//! How tests use the real clock. A test must pass on a machine of any speed, so it never sleeps for
//! an event and never asserts that something was fast. `tests/tidy/main.rs` enforces this.
//!
//! | to | use |
//! |---|---|
//! | wait for an event | [`wait_until`], [`wait_for`], or a [`Deadline`] |
//! | keep a fault or a load going | [`hold_fault`], [`pace`], or a [`Period`] |
//! | print a timing, or assert that something was not early | a [`Stopwatch`] |

use std::fmt;
use std::time::{Duration, Instant};

use crate::runtime;

/// The timeout of everything that must happen. Only a failing test waits this long.
pub const TIMEOUT: Duration = Duration::from_secs(120);

const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Polls until `holds` returns true. Panics after [`TIMEOUT`].
#[track_caller]
pub fn wait_until(what: &str, mut holds: impl FnMut() -> bool) {
    wait_for(what, || holds().then_some(()));
}

/// Polls until `attempt` returns a value. Panics after [`TIMEOUT`].
#[track_caller]
pub fn wait_for<T>(what: &str, mut attempt: impl FnMut() -> Option<T>) -> T {
    let deadline = Deadline::start();
    loop {
        if let Some(value) = attempt() {
            return value;
        }
        deadline.check(what);
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// [`TIMEOUT`] after its start, for a wait that cannot use [`wait_until`].
pub struct Deadline(Instant);

impl Deadline {
    pub fn start() -> Deadline {
        Deadline(Instant::now() + TIMEOUT)
    }

    pub fn left(&self) -> Duration {
        self.0.saturating_duration_since(Instant::now())
    }

    /// Panics if the deadline has passed.
    #[track_caller]
    pub fn check(&self, what: &str) {
        assert!(!self.left().is_zero(), "timed out waiting until {what}");
    }

    /// Like [`Deadline::check`], and then lets the executor's other tasks run until the next poll.
    pub async fn next_poll(&self, what: &str) {
        self.check(what);
        runtime::sleep(POLL_INTERVAL).await;
    }
}

/// Lets an injected fault last at least this long. The test must also pass if it lasts longer.
pub fn hold_fault(duration: Duration) {
    std::thread::sleep(duration);
}

/// Like [`hold_fault`], while the executor's other tasks run.
pub async fn hold_fault_in_task(duration: Duration) {
    runtime::sleep(duration).await;
}

/// Spaces out the requests of a load, or the faults of a series, by at least `interval`.
pub fn pace(interval: Duration) {
    std::thread::sleep(interval);
}

/// How long a load runs. The test must pass however little gets done in that time.
pub struct Period(Instant);

impl Period {
    pub fn of(duration: Duration) -> Period {
        Period(Instant::now() + duration)
    }

    pub fn is_over(&self) -> bool {
        Instant::now() >= self.0
    }
}

#[derive(Clone, Copy)]
pub struct Stopwatch(Instant);

impl Stopwatch {
    pub fn start() -> Stopwatch {
        Stopwatch(Instant::now())
    }

    pub fn read(&self) -> Timing {
        Timing(self.0.elapsed())
    }

    /// Asserts a lower bound, which a slow machine cannot violate.
    #[track_caller]
    pub fn assert_at_least(&self, duration: Duration, what: &str) {
        let took = self.0.elapsed();
        assert!(took >= duration, "{what} after {took:?}, before {duration:?}");
    }
}

/// A measured time, for printing. It cannot be compared with a `Duration`.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Timing(Duration);

impl fmt::Debug for Timing {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}
