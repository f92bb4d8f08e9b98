//! Deterministic simulation of a whole cluster in one thread: cores, logs on faulty disks, the
//! network, clients and crashes.
//!
//! **Invariant.** A run depends on nothing but its seed and flags. **It must not know** about
//! executors, sockets or real files; it runs the server's engine, with limits that the seed draws.
//!
//! A seed determines every choice (which core runs next, which write completes, when the power
//! fails), so any failure can be reproduced from its seed. Afterwards, `checker` compares
//! everything that clients observed with a model. Invariants check the members'
//! state and logs in between, and `world::triggers` aims faults at the moments that matter.
//! Some runs upgrade and downgrade members between this release and the next (`Release::own`).
//!
//! A core's turn is split into steps, between which other cores can run, as in production: begin,
//! process inputs, write records, deliver each cross-core message, and carry out the remaining
//! effects. This finds bugs that depend on how cores interleave.
#![forbid(unsafe_code)]

mod attribution;
mod checker;
mod client;
mod clock;
mod confirmations;
mod counts;
mod data_directory;
mod draws;
mod file_system;
mod history;
mod job;
mod leases;
mod limits;
mod malformed;
mod member;
mod model;
mod network;
mod plan;
mod replicator;
mod restarts;
mod seeds;
mod shards;
mod slices;
mod source;
mod states;
mod statistics;
mod stream_checker;
mod trace;
mod transport;
mod users;
mod verdicts;
mod violation;
mod wal_model;
mod watch_checker;
mod world;
mod write_volume;

use cored_random::Random;
pub use counts::{Cost, Counter, Counts};
pub use draws::Draws;
pub use plan::Plan;
pub use seeds::{Batch, FailedSeed, Report};
pub use statistics::{Category, Statistics};
pub use violation::Violation;
pub use world::{World, count_work};

/// The result of a run.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Outcome {
    /// A hash of all steps, which is the same for the same seed.
    pub fingerprint: u64,
    pub statistics: Statistics,
}

/// Runs one seed and checks everything that clients observed. Fails with the first violation.
pub fn run(seed: u64, plan: Plan) -> Result<Outcome, Violation> {
    if plan.costs {
        world::check_costs(seed);
        return Ok(Outcome::default());
    }
    World::new(seed, plan).run()
}

#[cfg(test)]
mod tests;
