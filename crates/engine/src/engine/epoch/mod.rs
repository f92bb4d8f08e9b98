//! Elections and epoch changes (R5 to R8).
//!
//! An epoch is the period in which one member leads all lanes. Its number is lane 0's term. W is
//! the watermark, and P (`Epoch::resume`) is the position from which the epoch resumes: the end of
//! the gap-free history of committed records. A member's cores exchange these messages before an
//! epoch starts (R5, R6):
//!
//! ```text
//! message    sender     when
//! Take       core 0     it leads lane 0 in term T, and an entry of T is committed there
//! Opened     each core  a lane that it has taken in T has committed an entry of T, the barrier
//!                       (when all lanes have, core 0 computes P and logs the epoch record)
//! Apply      core 0     the epoch record is committed: the cores apply everything up to P
//! ```
//!
//! Once all cores have done so, they become leaders together. When any of them loses a lane, they
//! become followers together (R7). Both changes are in `dispatch::role_change`.
//!
//! ```text
//! change     on core 0: drives these steps       replacement   campaigns early without a leader
//! follower   on core 0: merges the lanes (R8)    frontier      how far followers may apply (R8)
//! applier    on each core: applies its records
//! ```
//!
//! Each core's steps are in `dispatch::epoch_steps`, and its elections in `core::lane_election`.
//!
//! See also [`confirmation`](super::confirmation), which checks leadership before a reply, and
//! [`transfer`](super::transfer), which hands it to another member.

pub mod applier;
pub mod change;
pub mod follower;
pub mod frontier;
pub mod replacement;
