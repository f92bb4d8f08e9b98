//! Operations that write to several shards: transactions and lease revocations (R9). The *directing
//! core* runs the operation. It sends each shard a claim, a request to latch (lock) some keys.
//! The table shows a transaction. Revocations (`control::revocation_batch`) and a standby's imports
//! (`coordinator::import`) use `claims` too, but imports latch nothing.
//!
//! ```text
//! who              step
//! client's core    CrossShard ─▶ the directing core, which has the lowest of the keys' lanes
//! directing core   Claim ─▶ each shard in ascending key order, which replies with the rows read
//! directing core   evaluates the transaction, takes a revision, logs one record in one lane (R3)
//! directing core   Apply ─▶ each changed shard, which replies once it has queued the events
//! directing core   Release ─▶ each shard, where the requests that waited for the latches resume
//! ```
//!
//! Latching in key order prevents deadlocks, even while ranges move.
//!
//! ```text
//! module         runs on              purpose
//! transactions   the directing core   cross-shard transactions and large deletions
//! claims         the directing core   an operation's latches and records
//! latches        each shard's core    grants claims and applies records
//! ```

pub mod claims;
pub mod latches;
pub mod transactions;
