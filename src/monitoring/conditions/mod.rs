//! The reporters of this member's [conditions](cored_conditions) that have to look for them.

pub(crate) mod certificates;
mod clients;
mod coordinator;
mod cores;
mod handshakes;
mod limits;
pub(crate) mod startup;

use std::io;
use std::sync::Arc;
use std::thread;

use cored_conditions::{Kind, of_member};
use cored_metrics::ConditionState;

use crate::shared::Shared;

pub(crate) use coordinator::CoordinatorWatch;

/// Starts the threads, which run until the process exits. There are several, so that stalls are noticed
/// while core 0 is stuck, and while another look waits for the disk or the network.
pub(crate) fn start(shared: &Arc<Shared>) -> io::Result<()> {
    let watch = cores::CoresWatch::new(Arc::clone(&shared.metrics), shared.config.election);
    thread::Builder::new().name("watch-cores".into()).spawn(move || watch.run())?;
    if handshakes::are_needed(&shared.config) {
        let config = shared.config.clone();
        thread::Builder::new().name("watch-tls".into()).spawn(move || handshakes::run(&config))?;
    }
    let shared = Arc::clone(shared);
    thread::Builder::new().name("watch-limits".into()).spawn(move || limits::run(&shared))?;
    Ok(())
}

/// Every kind of condition, for `/metrics`.
pub(crate) fn states() -> Vec<ConditionState> {
    let announced = of_member().announced();
    let state = |kind: &Kind| ConditionState {
        name: kind.name(),
        severity: kind.impact().severity(),
        holds: announced.iter().any(|condition| condition.finding.kind == *kind),
    };
    Kind::ALL.iter().map(state).collect()
}
