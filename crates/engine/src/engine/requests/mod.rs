//! The path of a client request on the leader.
//!
//! ```text
//! client's core    which shard owns the keys?     one: Request ─▶ its core
//!                                                 several: `reads` or `operations`
//!                                                 none, it changes control state: Command ─▶ core 0
//! owner's core     evaluates it, takes a revision, appends the record to its lane
//! owner's core     waits until W ≥ gate (R1)
//! owner's core     Reply ─▶ client's core         waits for leadership confirmation (R4), then responds
//! ```
//!
//! If the keys have moved to another shard, the owner's core sends the request back (`WrongOwner`).
//!
//! `dispatch::routing` routes the request, [`shard`] and [`writes`] execute it, and
//! [`backpressure`] throttles writes during a checkpoint build.

pub mod backpressure;
pub mod shard;
pub mod writes;
