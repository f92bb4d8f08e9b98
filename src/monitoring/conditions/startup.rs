//! Reports how far the startup has come.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use cored_conditions::{Finding, Kind, Reporter, of_member};

static IS_SEEDING: AtomicBool = AtomicBool::new(false);

/// Says what this member is doing before it serves, such as "loading its data".
pub(crate) fn set_startup_step(step: &str) {
    let cause = format!("{} is starting, and is {step}", of_member().member());
    of_member().update(Reporter::Startup, [Finding::new(Kind::Starting, cause)]);
}

pub(crate) fn end_startup() {
    of_member().update(Reporter::Startup, None);
}

/// Notes that this process copies the first data of a standby. `step` says from where.
pub(crate) fn begin_seeding(step: &str) {
    IS_SEEDING.store(true, Relaxed);
    set_startup_step(step);
}

/// Only meaningful during startup. Later, the standby's state is replicated.
pub(crate) fn is_seeding() -> bool {
    IS_SEEDING.load(Relaxed)
}
