//! Lets a member continue alone after the rest of its cluster is lost.
//!
//! As in any single-member cluster, everything in its logs counts as committed: the latest entries
//! may have been acknowledged, and no one is left to ask. Only what cannot be ordered is dropped:
//! epochs whose record is missing here, and epochs that resume above a missing revision.
//!
//! ```text
//! lane 0:  2  3 | epoch 2 with P = 4  5        4 was logged in lane 1, and never arrived here. Nothing above it
//! lane 1:       | 6                            can be used, so epoch 2 is dropped in both lanes
//! ```

use cored_store::redo::{self, Configuration, Reader, Record, RecordRef};
use cored_store::types::Revision;

use super::{RecoverError, Recovery, epochs_in};
use crate::lane::RecoveredLane;
use crate::order::EpochRecord;

/// The latest membership version in lane 0, committed or not, or 0 if there is none.
pub fn latest_version(recovery: &Recovery) -> u64 {
    let entries = recovery.lanes.first().into_iter().flat_map(|lane| lane.group.entries());
    let versions = entries.filter_map(|(_, _, data)| match Reader::new(data).record() {
        Ok(Some(RecordRef::Other(Record::Members(members)))) => Some(members.version),
        _ => None,
    });
    versions.max().unwrap_or(0)
}

/// Returns the lanes without the unusable epochs, and with `configuration` committed, whose only
/// member is this one. They must replace the logs atomically.
///
/// # Errors
/// [`RecoverError::Lost`] if the checkpoint's own epoch resumes above a missing revision.
pub fn force_new_cluster(
    recovery: Recovery,
    configuration: &Configuration,
) -> Result<Vec<RecoveredLane>, RecoverError> {
    let kept = latest_usable_epoch(&recovery)?;
    let mut lanes: Vec<_> = recovery.lanes.into_iter().map(|lane| lane.group).collect();
    let term = lanes.iter().map(RecoveredLane::term).max().unwrap_or(0) + 1;
    lanes.iter_mut().for_each(|lane| lane.truncate_after(kept));
    let (mut data, release) = (Vec::new(), recovery.start.control.version.release);
    redo::encode(&mut data, &Record::Members(configuration.clone()), release);
    lanes[0].commit(term, data);
    Ok(lanes)
}

/// The latest epoch with no revision missing up to its resume revision.
fn latest_usable_epoch(recovery: &Recovery) -> Result<u64, RecoverError> {
    let first = recovery.start.epochs.last().cloned().unwrap_or_default();
    let logged = epochs_in(&recovery.lanes[0].entries(u64::MAX)).collect::<Vec<_>>();
    let logged = logged.into_iter().filter(|epoch| epoch.epoch > first.epoch).rev();
    let mut held = Revision::ZERO;
    for EpochRecord { epoch, resume_revision, .. } in logged.chain([first.clone()]) {
        held = recovery.merge(epoch).resume_revision();
        if held >= resume_revision {
            return Ok(epoch);
        }
    }
    Err(RecoverError::Lost { served: first.resume_revision, held })
}
