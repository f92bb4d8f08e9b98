//! The cored server: a distributed key-value store that implements the etcd v3 API.
//!
//! This crate only assembles a member from the crates in `crates/`, which `ARCHITECTURE.md` maps.
//! Start reading at [`startup`].
//!
//! **Invariants.** The drive loop carries out the engine's effects in order and never blocks. After
//! a failed write or sync, or a panic in any thread, the process exits.
//!
//! **This crate must not decide** the content or order of data: that is the engine's job.

mod background;
mod cluster;
mod cores;
pub mod dev;
pub mod failure;
pub mod logging;
pub mod memory;
mod monitoring;
pub mod process;
mod shared;
mod standby;
pub mod startup;
mod supervisor;
mod tls;
