//! Moves key ranges between this member's shards to balance the load across cores (R10).
//!
//! ```text
//! core 0      Claim ─▶ old owner      latches the range; new requests for it wait
//! core 0      Settle ─▶ old owner     replies when everything in the range is committed
//! core 0      logs the new range map  it takes effect on all cores like any control record
//! old owner   Chunk … ─▶ new owner    keys, history and watchers, in bounded chunks
//! new owner   Arrived ─▶ core 0       has all of them, and the range map
//! core 0      Release ─▶ old owner    the waiting requests go to the new owner
//! ```
//!
//! A move is mutually exclusive with operations over all shards and with checkpoints that have
//! frozen the shards; see [`Coordinator`](crate::engine::coordinator::Coordinator). A move is
//! cancelled if its epoch ends before the new range map takes effect.

pub mod director;
pub mod steps;
