//! Routing decisions: which shard owns a key, which requests must wait for a latch, and which range
//! should move. `engine` carries them out.

pub mod balance;
pub mod latch;
pub mod load;
pub mod ranges;

pub use latch::{Claim, ClaimId, Latches};
pub use ranges::RangeMap;
