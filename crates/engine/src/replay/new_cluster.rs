//! Lets a member continue alone after the rest of its cluster is lost.
//!
//! As in any single-member cluster, everything in its logs counts as committed: the latest entries
//! may have been acknowledged, and no one is left to ask. Only what cannot be ordered is dropped:
//! the epochs after the end of the gap-free history.
//!
//! ```text
//! lane 0:  2  3 | epoch 2 with P = 4  5        4 was logged in lane 1, and never arrived here. Nothing above it
//! lane 1:       | 6                            can be used, so epoch 2 is dropped in both lanes
//! ```

use cored_store::redo::{self, Configuration, Record};

use super::Recovery;
use crate::lane::RecoveredLane;

/// The latest membership version that was logged, committed or not, or 0 if there is none.
pub fn latest_version(recovery: &Recovery) -> u64 {
    recovery.memberships.iter().map(|members| members.version).max().unwrap_or(0)
}

/// Returns the lanes without the unusable epochs, and with `configuration` committed, whose only
/// member is this one. They must replace the logs atomically.
pub fn force_new_cluster(recovery: Recovery, configuration: &Configuration) -> Vec<RecoveredLane> {
    let Recovery { start, mut lanes, .. } = recovery;
    let term = lanes.iter().map(RecoveredLane::term).max().unwrap_or(0) + 1;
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
