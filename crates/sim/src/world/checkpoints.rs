//! Checks the files of each checkpoint that a member has built.
//!
//! The index in memory is compared with the history elsewhere. But a build only merges its own delta
//! into that index, so a mistake in the files would stay hidden until a restart happens to load
//! exactly this checkpoint. Files that only grow would never show in a response at all.

use std::path::Path;
use std::sync::Arc;

use cored_disk::checkpoints::{Checkpoints, StoredCheckpoint};
use cored_store::mvcc::checkpoint::{Checkpoint, Contents, Delta};
use cored_store::mvcc::{Value, VersionRef};
use cored_store::types::{KeyRange, Revision};
use cored_wal::testing::Crash;

use crate::data_directory::MEMBER_DIR;
use crate::member::Member;

impl Member {
    /// Called after a build, whose files must be intact. Does nothing if the build has steps left.
    /// `has_lacked_space` says whether a job of any member has ever found its disk full.
    pub(super) fn check_built_checkpoint(&self, has_lacked_space: bool) {
        let StoredCheckpoint { manifest, checkpoint } = self.checkpoints.latest().expect("built");
        if checkpoint.is_partial() {
            return;
        }
        let what = format!("member {}: the checkpoint at {}", self.id, manifest.at);
        let inline_bytes = self.sizes.value_settings().inline_bytes;
        for version in versions(checkpoint) {
            let is_needed = checkpoint.keeps(&version, manifest.compacted);
            assert!(is_needed, "{what} has {version:?}, which its compaction removes");
            let is_large =
                matches!(version.value, Value::Loaded(bytes) if bytes.len() > inline_bytes);
            assert!(!is_large, "{what} has {version:?}, whose value belongs in a segment");
        }

        let restarted = self.read_checkpoints();
        let loaded = restarted.checkpoint().expect("the checkpoint is published");
        assert!(versions(loaded).eq(versions(checkpoint)), "{what} differs after a restart");
        // A file is deleted only once it is closed.
        let has_listed_files = loaded.files().keys().eq(checkpoint.files().keys());
        assert!(has_listed_files, "{what} keeps a file open that its manifest does not list");

        // The deltas may be larger while the disk has no room for the blocks.
        if !has_lacked_space {
            assert!(deltas_fit(&manifest.contents), "{what} has more deltas than blocks");
        }
    }

    /// Loads the latest checkpoint as startup would, from a copy of the files.
    ///
    /// # Panics
    /// If its manifest, a block or a delta is corrupt.
    pub(super) fn read_checkpoints(&self) -> Checkpoints {
        let fs = Arc::new(self.directory.fs.crash(Crash::Kill));
        let identity = self.directory.identity();
        let settings = self.sizes.value_settings();
        let read = || Checkpoints::read(fs, Path::new(MEMBER_DIR), &identity, &settings);
        self.release.run(read).expect("the latest checkpoint loads")
    }
}

/// All versions, each with its value or the place of that value.
fn versions(checkpoint: &Checkpoint) -> impl Iterator<Item = VersionRef<'_>> {
    checkpoint.history(&[KeyRange::all()], Revision::ZERO, checkpoint.at())
}

/// Whether the deltas are no larger than the blocks. The latest one does not count, because the
/// build could only estimate its size.
fn deltas_fit(contents: &Contents) -> bool {
    let block_bytes: u64 = contents.blocks.iter().map(|block| u64::from(block.len)).sum();
    let delta_bytes: u64 = contents.deltas.iter().rev().skip(1).map(Delta::len_bytes).sum();
    delta_bytes <= block_bytes
}
