//! The path of a client request on the leader.
//!
//! The client's core routes the request by the shards that own its keys:
//!
//! - One shard: it sends `Request` to that shard's core, the *range owner*.
//! - Several shards: see `reads` and `operations`.
//! - None, because the request changes control state: it sends `Command` to core 0.
//!
//! A write to one shard then continues as follows:
//!
//! ```text
//! core       step
//! owner      evaluates the write, takes a position, and appends the record to its lane
//! owner      waits until W has reached the gate (R1), and sends `Reply` to the client's core
//! client's   waits for a confirmation of leadership if one is needed (R4), and responds
//! ```
//!
//! If the keys have moved to another shard, the owner sends the request back (`WrongOwner`).
//!
//! `dispatch::routing` routes the request, [`shard`] and [`writes`] execute it, and
//! [`backpressure`] delays the writes that exceed the member's budget.

pub mod backpressure;
pub mod shard;
pub mod writes;
