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

/// The lost members may have held elections without this one. Clients such as Patroni remember the
/// highest term of a cluster, and ignore a member with a lower one.
const MISSED_TERMS_MAX: u64 = 1_000_000;

/// The latest membership version that was logged, committed or not, or 0 if there is none.
pub fn latest_version(recovery: &Recovery) -> u64 {
    recovery.memberships.iter().map(|members| members.version).max().unwrap_or(0)
}

/// Drops the unusable epochs from all lanes, and commits `configuration` in lane 0. `configuration`
/// must list only this member. The caller must atomically replace the logs with the returned lanes.
pub fn force_new_cluster(recovery: Recovery, configuration: &Configuration) -> Vec<RecoveredLane> {
    let Recovery { start, mut lanes, .. } = recovery;
    let term = lanes.iter().map(RecoveredLane::term).max().unwrap_or(0) + MISSED_TERMS_MAX;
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
