//! Elections and epoch changes (R5 to R8).
//!
//! An epoch is the period in which one member leads all lanes. Its number is lane 0's term. W is
//! the watermark, and P (`Epoch::resume`) is the position from which the epoch resumes: the end of
//! the gap-free history of committed records. A lane's *barrier* is its first entry of a term. A
//! member's cores exchange these messages before an epoch starts (R5, R6):
//!
//! ```text
//! message    sender     when, and with what effect
//! Take       core 0     it leads lane 0 in term T, and has committed that lane's barrier.
//!                       Each core now takes its lanes, by campaigning for them in term T
//! Opened     each core  a lane that it has won in T has committed its barrier.
//!                       Once all lanes have, core 0 computes P and logs the epoch record
//! Apply      core 0     the epoch record is committed. The cores apply everything up to P
//! ```
//!
//! Once all cores have applied the epoch record, they become leaders together. When any of them
//! loses a lane, they become followers together (R7). Both changes are in `dispatch::role_change`.
//!
//! ```text
//! module       runs on    purpose
//! change       core 0     drives the steps above
//! replacement  core 0     campaigns early if there is probably no leader
//! frontier     core 0     tells the followers how far they may apply (R8)
//! follower     core 0     merges the lanes' committed records (R8)
//! applier      each core  applies the merged records for its shards
//! admission    each core  takes only the entries that fit in memory
//! ```
//!
//! Each core's steps are in `dispatch::epoch_steps`, and its elections in `core::lane_election`.
//!
//! See also [`confirmation`](super::confirmation), which checks leadership before a reply, and
//! [`transfer`](super::transfer), which hands it to another member.

pub mod admission;
pub mod applier;
pub mod change;
pub mod follower;
pub mod frontier;
pub mod replacement;
