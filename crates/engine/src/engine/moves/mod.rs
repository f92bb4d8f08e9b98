//! Moves key ranges between shards to balance the load across cores (R10). A move is a control
//! record, and every member carries it out when it applies that record.
//!
//! ```text
//! leader's core 0   Claim ─▶ old owner      latches the range; new writes to it wait
//! leader's core 0   logs the move           nothing has moved yet
//! each core         applies the record      requests for the range now wait at the new owner
//! core 0            HandOver ─▶ old owner   unless the shards are being frozen or swapped
//! old owner         Chunk … ─▶ new owner    keys, history and watchers, in bounded chunks
//! new owner         Arrived ─▶ core 0       on a follower, it applies later records only now
//! leader's core 0   Release ─▶ old owner    the waiting writes go to the new owner
//! ```
//!
//! The hand-over needs no quorum, and outlives a change of role.

pub mod director;
pub mod loads;
pub mod steps;
