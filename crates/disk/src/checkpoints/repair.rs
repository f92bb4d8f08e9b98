//! The marker file `repaired`: a corrupt checkpoint was replaced, but its `CORRUPT` alarm is not
//! cleared yet. The member restarts in between.

use super::Checkpoints;
use crate::file_system::Access;

const REPAIRED: &str = "repaired";

impl Checkpoints {
    /// Records that the latest checkpoint replaced a corrupt one. If this fails, an operator has to
    /// clear the alarm.
    pub(super) fn note_repair(&self) {
        let noted = self
            .fs
            .open(&self.path.join(REPAIRED), Access::Create)
            .and_then(|_| self.fs.sync_directory(&self.path));
        if let Err(error) = noted {
            tracing::warn!(%error, "cannot record that the checkpoint was replaced; disarm the CORRUPT alarm manually");
        }
    }

    pub fn is_repaired(&self) -> bool {
        self.fs.open(&self.path.join(REPAIRED), Access::Read).is_ok()
    }

    /// Removes the repair marker, once the alarm has been cleared.
    pub fn clear_repair_marker(&self) {
        if self.is_replaced {
            // The marker may be that of another repair, whose alarm the next process has to clear.
            return;
        }
        let removed = self
            .fs
            .remove_if_exists(&self.path.join(REPAIRED))
            .and_then(|()| self.fs.sync_directory(&self.path));
        if let Err(error) = removed {
            tracing::warn!(%error, "cannot remove the checkpoint repair marker");
        }
    }
}
