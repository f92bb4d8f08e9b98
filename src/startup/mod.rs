//! Starts a member in stages, each of which takes the result of the one before it. Only the stages
//! wire the parts of the server together, and nothing that runs afterwards knows them.
//!
//! A result lists its fields from the latest to the earliest, which is the order in which a failure
//! drops them. The logs thus close before the data directory is unlocked.

mod assemble;
mod auth;
mod launch;
mod listen;
mod open;
mod prepare;
mod recover;
mod standby;

use cored_config::Config;

use crate::failure::Failure;
use crate::process::restart::restart_process;
use crate::supervisor;
use open::applicant;

/// Runs a member until it is stopped by a signal or fails. Must be called once, after
/// [`init`](crate::process::init). Acknowledged writes are durable even if this returns an error.
pub fn run(config: Config) -> Result<(), Failure> {
    cored_disk::pacing::set_limit(config.disk_iops);
    let first_seen = applicant::directory_id(&config);
    let Err(failure) = run_member(config.clone()) else { return Ok(()) };
    let Some(why) = applicant::reason_to_apply(&config, &failure) else { return Err(failure) };
    tracing::warn!(error = why, "this member cannot use its data; restarting to get a new ID");
    // A directory that did not exist then was created by this process, and watched since.
    let judged = first_seen.or_else(|| applicant::directory_id(&config)).unwrap_or_default();
    Err(restart_process(Some(&format!("{judged} {why}"))))
}

fn run_member(config: Config) -> Result<(), Failure> {
    let prepared = prepare::prepare(config)?;
    let opened = open::open(prepared)?;
    let recovered = recover::recover(opened)?;
    let assembled = assemble::assemble(recovered)?;
    let running = launch::launch(assembled)?;
    supervisor::supervise(running)
}
