//! The reporters of this member's [conditions](cored_conditions) that have to look for them.
//!
//! ```text
//! coordinator    on core 0: the engine, the peers, and a standby's source
//! cores          a thread that notices stalled cores and slow writes, also if core 0 is stuck
//! limits         a thread that compares the use of each resource with its limit. It may wait for the disk
//! certificates   when the certificates expire, for that thread
//! ```

pub(super) mod certificates;
mod coordinator;
mod cores;
mod limits;

use std::io;
use std::sync::Arc;
use std::thread;

use cored_conditions::{Finding, Kind, Reporter, of_member};
use cored_metrics::ConditionState;

use super::shared::Shared;

pub(super) use coordinator::CoordinatorWatch;

/// Says what this member is doing before it serves, such as "loading its data".
pub(crate) fn set_startup_step(step: &str) {
    let cause = format!("{} is starting, and is {step}", of_member().member());
    of_member().update(Reporter::Startup, [Finding::new(Kind::Starting, cause)]);
}

pub(super) fn end_startup() {
    of_member().update(Reporter::Startup, None);
}

/// Starts the threads, which run until the process exits.
pub(super) fn start(shared: &Arc<Shared>) -> io::Result<()> {
    let watch = cores::CoresWatch::new(Arc::clone(&shared.metrics), shared.config.election);
    let clock = shared.clock;
    thread::Builder::new().name("watch-cores".into()).spawn(move || watch.run(clock))?;
    let shared = Arc::clone(shared);
    thread::Builder::new().name("watch-limits".into()).spawn(move || limits::run(&shared))?;
    Ok(())
}

/// Every kind of condition, for `/metrics`.
pub(super) fn states() -> Vec<ConditionState> {
    let announced = of_member().announced();
    let state = |kind: &Kind| ConditionState {
        name: kind.name(),
        severity: kind.impact().severity(),
        holds: announced.iter().any(|condition| condition.finding.kind == *kind),
    };
    Kind::ALL.iter().map(state).collect()
}
