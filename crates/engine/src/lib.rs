//! The state machine of one core: its shards, their Raft groups (lanes), and the protocols that
//! give all cores one order of revisions. [`Engine`] is the entry point, and `docs/design.md` has
//! the safety rules that the comments cite as R1, R2, and so on.
//!
//! **Invariants.** The engine never waits: [`Engine::step`] takes an [`Input`] and appends to
//! [`Effects`], which the caller carries out. No client sees anything above the watermark. The
//! cores of a member share only the state in [`order`]; everything else is a message. Invariants
//! are asserted, also in release builds unless the check is costly or on a hot path.
//!
//! **It must not know** about files, sockets, clocks, threads or randomness, nor whether the server
//! or the simulation drives it.
//!
//! ```text
//! lane               a Raft group and its log           order    position counter and watermark
//! shard              the keys of one lane               route    the range map, latches, balancing
//! request            requests, replies and errors       replay   merges lanes in position order
//! control_state      leases, users, alarms, range map   codec    encodes messages between members
//! checkpoint_format  manifests and snapshots            engine   the protocols built on these
//! timeouts           how long members wait for others   memory   the plan of the budgets
//! ```
#![forbid(unsafe_code)]

pub mod checkpoint_format;
pub mod codec;
pub mod control_state;
pub mod lane;
pub mod memory;
pub mod order;
pub mod replay;
pub mod request;
pub mod route;
pub mod shard;
pub mod timeouts;

mod engine;

pub use engine::*;
pub use memory::Memory;
