//! Operations that write to several shards: transactions and lease revocations (R9). The *directing
//! core* runs the operation. It sends each shard a *claim*, a request to latch (lock) some keys.
//!
//! ```text
//! client's core     CrossShard ─▶ core of the lowest lane whose shard has keys: it directs the operation
//! directing core    Claim ─▶ each shard, in ascending key order; it replies with what the operation reads there
//! directing core    evaluates the transaction, takes a revision, logs one record in one lane (R3)
//! directing core    Apply ─▶ each shard that the record changes; it replies when it has queued the events
//! directing core    Release ─▶ each shard: requests waiting for the latches resume
//! ```
//!
//! Latching in key order prevents deadlocks, even while ranges move.
//!
//! ```text
//! transactions   on the directing core: cross-shard transactions and large deletions
//! claims         on the directing core: an operation's latches and records
//! latches        on each shard's core: grants claims and applies records
//! ```

pub mod claims;
pub mod latches;
pub mod transactions;
