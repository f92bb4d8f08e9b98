//! Marker files that track the repair of a corrupt checkpoint across restarts.
//!
//! ```text
//! repaired     a corrupt checkpoint was replaced, but its CORRUPT alarm is not cleared yet
//! unreadable   a page that the disk could not read: file and offset, as `mapped` writes them
//! ```

use std::path::{Path, PathBuf};

use super::Checkpoints;
use crate::file_system::Access;

const REPAIRED: &str = "repaired";
const UNREADABLE: &str = "unreadable";

impl Checkpoints {
    /// Records that the latest checkpoint replaced a corrupt one. If this fails, an operator has to
    /// clear the alarm.
    pub(super) fn note_repair(&self) {
        let noted = self
            .fs
            .open(&self.path.join(REPAIRED), Access::Create)
            .and_then(|_| self.fs.remove_if_exists(&self.unreadable()))
            .and_then(|()| self.fs.sync_directory(&self.path));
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

    /// The file in which `mapped` records a page that the disk cannot read.
    pub fn unreadable(&self) -> PathBuf {
        self.path.join(UNREADABLE)
    }

    /// If the previous process died on an unreadable page, marks that page's block as corrupt
    /// without reading it. A read would kill this process too, before the checkpoint could be
    /// replaced.
    pub fn avoid_unreadable(&self) {
        let Ok(bytes) = self.fs.read(&self.unreadable()) else { return };
        let text = String::from_utf8_lossy(&bytes);
        let Some((offset, path)) = text.split_once(' ') else { return };
        let name = Path::new(path).file_name().unwrap_or_default().to_string_lossy();
        let file = name.split('.').next().and_then(|number| number.parse().ok());
        if let (Some(found), Some(file), Ok(offset)) = (&self.latest, file, offset.parse()) {
            found.base.mark_unreadable(file, offset);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::{block_file, tests::TestDirectory};

    #[test]
    fn an_unreadable_page_is_treated_as_corrupt_until_repaired() {
        let (disk, checkpoints) = TestDirectory::with(3000);
        let block = checkpoints.latest().expect("made").manifest.blocks[1].clone();
        let path = block_file(&checkpoints.path, block.file);
        let text = format!("{} {}", block.offset + 5, path.display());
        std::fs::write(checkpoints.unreadable(), text).expect("writable");
        drop(checkpoints);

        let checkpoints = disk.open();
        checkpoints.avoid_unreadable();
        let base = &checkpoints.latest().expect("still there").base;
        let fault = base.fault().expect("the block was not read, but is marked corrupt");
        assert_eq!((fault.file, fault.offset, base.bad_reads()), (block.file, block.offset, 1));

        checkpoints.note_repair();
        assert!(checkpoints.is_repaired() && !checkpoints.unreadable().exists());
        checkpoints.clear_repair_marker();
        assert!(!checkpoints.is_repaired());
    }
}
