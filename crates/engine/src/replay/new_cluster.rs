//! Lets a member continue alone after the rest of its cluster is lost.
//!
//! As in any single-member cluster, everything in the member's logs counts as committed: the latest
//! entries may have been acknowledged, and no other member is left to ask. Only the epochs that
//! begin after a gap are dropped, because their records can never be applied.
//!
//! In this example, revision 4 was logged in lane 1, but never reached this member. Epoch 2
//! continues from revision 4, so it is dropped in both lanes:
//!
//! ```text
//!          epoch 1           | epoch 2
//! lane 0:  2  3              | epoch record  5
//! lane 1:        (4 missing) |                  6
//! ```

use cored_store::redo::{self, Configuration, Record};

use super::Recovery;
use crate::lane::RecoveredLane;

/// How many elections the lost members are assumed to have held without this one, if the clock is
/// behind this member's own term and so cannot tell.
const MISSED_TERMS_MAX: u64 = 1_000_000;

/// The latest membership version that was logged, committed or not, or 0 if there is none.
pub fn latest_version(recovery: &Recovery) -> u64 {
    recovery.memberships.iter().map(|members| members.version).max().unwrap_or(0)
}

/// Drops the unusable epochs from all lanes, and commits `configuration` in lane 0. `configuration`
/// must list only this member. The caller must atomically replace the logs with the returned lanes.
///
/// The cluster keeps its ID, so its term must not fall. The lost members may have had later terms,
/// and so may another survivor that was forced before. The term therefore continues at `first_term`,
/// which comes from the clock, as in [`EngineSettings`](crate::EngineSettings).
pub fn force_new_cluster(
    recovery: Recovery,
    configuration: &Configuration,
    first_term: u64,
) -> Vec<RecoveredLane> {
    let Recovery { start, mut lanes, .. } = recovery;
    let own_term = lanes.iter().map(RecoveredLane::term).max().unwrap_or(0);
    let term = if first_term > own_term { first_term } else { own_term + MISSED_TERMS_MAX };
    let (last_usable_epoch, _) = start.committed.exposed;
    for lane in &mut lanes {
        lane.truncate_after(last_usable_epoch);
    }
    let mut data = Vec::new();
    let release = start.control.version.release;
    redo::encode(&mut data, &Record::Members(configuration.clone()), release);
    lanes[0].commit(term, data);
    lanes
}
