//! Elections and epoch changes (R5 to R8).
//!
//! An epoch is the period in which one member leads all lanes. Its number is lane 0's term. W is
//! the watermark, and P is the revision from which the epoch resumes: all revisions up to P are
//! committed. A member's cores exchange these messages when an epoch starts and ends (R6, R7):
//!
//! ```text
//! message    sender     when
//! Take       core 0     it leads lane 0 in term T, and an entry of T is committed there
//! Opened     each core  a lane that it has taken in T has committed an entry of T, the barrier
//!                       (when all lanes have, core 0 computes P and logs the epoch record)
//! Frontier   core 0     the epoch record is committed: all cores apply everything up to P
//! Serve      core 0     all cores have done so: the epoch starts
//!
//! Ended      any core   it has lost a lane
//! Left       each core  it has failed its pending requests
//! DropAbove  core 0     all cores have left the epoch, so W no longer moves
//! Dropped    each core  it has removed everything above W
//! Follow     core 0     all cores have done so: they start following at W
//! ```
//!
//! W does not move between the last `Left` and the first entry that the member applies as a
//! follower, so all cores remove the same revisions.
//!
//! ```text
//! change     on core 0: drives these steps       replacement   campaigns early without a leader
//! follower   applies committed records (R8)      frontier      how far followers may apply (R8)
//! ```
//!
//! Each core's steps are in `dispatch::epoch_steps`, and its elections in `core::lane_election`.
//!
//! See also [`confirmation`](super::confirmation), which checks leadership before a reply, and
//! [`transfer`](super::transfer), which hands it to another member.

pub mod change;
pub mod follower;
pub mod frontier;
pub mod replacement;
