//! Chooses the old files that a build *empties*: it copies their live data to new files, so that
//! the new checkpoint no longer refers to them.
//!
//! Compactions leave garbage in the segments. *Cleaning* copies the live values out of the emptiest
//! segments, so that their files can be deleted. The copies take disk space before any is freed, so
//! a build cleans only as much as fits on the disk. The next build can then use the freed space.
//! *Defragmenting* is cleaning until almost no garbage is left.
//!
//! *Block files*, which hold the blocks of the index, are emptied too. A file is faulty if any
//! part of it is known to be corrupt.

use std::collections::{BTreeMap, BTreeSet};

use super::super::checkpoint::{Checkpoint, FileId, SegmentUse};
use super::segments::SEGMENT_VALUES_MAX;

/// Cleaning keeps the segments' total size at this percentage of their live bytes. Under uniform
/// updates, it then copies about 0.7 bytes per byte written. A target of 125 % would raise that to
/// 1.6 bytes.
const SPACE_PERCENT: u64 = 150;

/// If the segments' total size exceeds this percentage of their live bytes, plus
/// `SPACE_SLACK_BYTES`, cleaning does not wait for the next regular checkpoint.
const SPACE_PERCENT_MAX: u64 = 175;
const SPACE_SLACK_BYTES: u64 = 1 << 20;

/// Defragmenting leaves a file alone if at most this fraction (1/n) of it is garbage.
const GARBAGE_DIVISOR: u64 = 32;

/// A build's *copy budget* for cleaning is the larger of: the size of this many full segments, and
/// twice the size of the build's new values. With a much larger budget, a build would take so long
/// that writes would be throttled.
const CLEANED_SEGMENTS_MIN: u64 = 4;

/// Cleaning takes memory for each value that it moves. A build stops choosing segments once their
/// live values reach the largest of: this number, twice the number of values that it adds, and the
/// number of all versions divided by `MOVED_VALUES_DIVISOR`.
const MOVED_VALUES_MIN: u64 = 2 * SEGMENT_VALUES_MAX;
const MOVED_VALUES_DIVISOR: u64 = 128;

/// If there are more block files than this, the smallest are emptied, which merges them. The same
/// applies separately to small segments. A segment is small if it has less than a quarter of the
/// bytes and less than a quarter of the values of a full one.
const SMALL_FILES_MAX: usize = 32;

/// How much a build copies in order to free files.
#[derive(Clone, Copy, Debug)]
pub struct Cleaning {
    /// The disk space that the build may use, including that for its new versions.
    pub space_bytes: u64,
    /// If set, defragment the files written by the checkpoints up to this number. Newer files are
    /// excluded, because otherwise a defragmentation would never finish while clients write.
    pub defragments_through: Option<u64>,
}

impl Cleaning {
    pub const NONE: Cleaning = Cleaning { space_bytes: 0, defragments_through: None };
    pub const ORDINARY: Cleaning = Cleaning { space_bytes: u64::MAX, defragments_through: None };

    /// Whether a defragmentation is in progress, and has to empty `file`.
    fn defragments(self, file: &FileUse) -> bool {
        let Some(through) = self.defragments_through else { return false };
        file.id.checkpoint <= through && file.is_fragmented()
    }
}

/// How much of a block file or a segment is still live.
#[derive(Clone, Copy)]
struct FileUse {
    id: FileId,
    bytes: u64,
    live_bytes: u64,
    live_values: u64,
    /// Whether this is a segment without a `SegmentId`. Cleaning rewrites it even without garbage,
    /// so that its values get tags that can be verified (R17).
    is_outdated: bool,
}

impl FileUse {
    fn garbage_bytes(&self) -> u64 {
        self.bytes.saturating_sub(self.live_bytes)
    }

    /// The live share of the file, in units of 2^-32. `| 1` avoids a division by zero.
    fn live_fraction(&self) -> u128 {
        (u128::from(self.live_bytes) << 32) / u128::from(self.bytes | 1)
    }

    /// Whether defragmenting should empty this file.
    fn is_fragmented(&self) -> bool {
        self.garbage_bytes() > self.bytes / GARBAGE_DIVISOR || self.is_outdated
    }
}

/// The files chosen so far, and the remaining budgets of disk space and moved values.
struct Selection {
    files: BTreeSet<FileId>,
    space_bytes: u64,
    values: u64,
}

impl Selection {
    /// Chooses `file`, and charges it to the budgets. Returns false instead if the file was chosen
    /// before, its live data does not fit, or the budget of moved values is exhausted.
    fn add(&mut self, file: &FileUse) -> bool {
        let fits = file.live_bytes <= self.space_bytes && self.values > 0;
        if !fits || self.files.contains(&file.id) {
            return false;
        }
        self.files.insert(file.id);
        self.space_bytes -= file.live_bytes;
        self.values = self.values.saturating_sub(file.live_values);
        true
    }

    /// Chooses the smallest of `files` until only [`SMALL_FILES_MAX`] are left, as far as the
    /// budgets allow.
    fn add_smallest(&mut self, mut files: Vec<FileUse>) {
        files.sort_unstable_by_key(|file| (file.live_bytes, file.id));
        files.truncate(files.len().saturating_sub(SMALL_FILES_MAX));
        for file in &files {
            self.add(file);
        }
    }
}

impl Checkpoint {
    /// The total size of the segments, including their garbage.
    pub fn segment_bytes(&self) -> u64 {
        self.segments().values().map(|segment| segment.len_bytes()).sum()
    }

    /// The size of the live values in the segments.
    pub fn live_segment_bytes(&self) -> u64 {
        self.segments().values().map(|segment| segment.live_bytes).sum()
    }

    /// The garbage in the segments.
    pub fn garbage_bytes(&self) -> u64 {
        self.segment_bytes().saturating_sub(self.live_segment_bytes())
    }

    /// Whether a checkpoint is worthwhile just to clean the segments. Always false while a value is
    /// known to be unreadable, because cleaning cannot empty that value's segment.
    pub fn needs_cleaning(&self) -> bool {
        let bytes_max = self.live_segment_bytes() * SPACE_PERCENT_MAX / 100 + SPACE_SLACK_BYTES;
        self.fault().is_none() && self.segment_bytes() > bytes_max
    }

    /// Whether a [defragmentation](Cleaning::defragments_through) of the files written by the
    /// checkpoints up to number `through` has anything to do. Faulty files do not count, because a
    /// file with lost values cannot be emptied.
    pub fn is_fragmented(&self, through: u64) -> bool {
        let cleaning = Cleaning { defragments_through: Some(through), ..Cleaning::ORDINARY };
        let faulty = self.faulty_files();
        let mut files = self.block_files().into_iter().chain(self.segment_files());
        files.any(|file| cleaning.defragments(&file) && !faulty.contains(&file.id))
    }

    /// The files that the next checkpoint should empty. `added` is the count and size of the new
    /// values that this next checkpoint writes. Faulty files are always included, whatever the
    /// budgets.
    pub(super) fn files_to_empty(&self, added: SegmentUse, cleaning: Cleaning) -> BTreeSet<FileId> {
        let space_bytes = cleaning.space_bytes.saturating_sub(added.bytes);
        let values =
            MOVED_VALUES_MIN.max(2 * added.values).max(self.versions() / MOVED_VALUES_DIVISOR);
        let mut chosen = Selection { files: self.faulty_files(), space_bytes, values };
        self.choose_block_files(&mut chosen, cleaning);
        self.choose_segments(&mut chosen, added, cleaning);
        chosen.files
    }

    /// Chooses the block files that are mostly garbage or must be defragmented, and the smallest
    /// ones beyond `SMALL_FILES_MAX`.
    fn choose_block_files(&self, chosen: &mut Selection, cleaning: Cleaning) {
        let unwritten = self.blocks().iter().filter(|descriptor| !descriptor.is_written());
        let unwritten_bytes: u64 = unwritten.map(|descriptor| u64::from(descriptor.len)).sum();
        chosen.space_bytes = chosen.space_bytes.saturating_sub(unwritten_bytes);
        let blocks = self.block_files();
        for file in &blocks {
            if 2 * file.live_bytes < file.bytes || cleaning.defragments(file) {
                chosen.add(file);
            }
        }
        chosen.add_smallest(blocks.iter().copied().filter(|file| file.live_bytes > 0).collect());
        // Moving a value rewrites its block, which can be in any file. So also reserve space for
        // the blocks of the files that were not chosen.
        let staying = blocks.iter().filter(|file| !chosen.files.contains(&file.id));
        let staying_bytes: u64 = staying.map(|file| file.live_bytes).sum();
        chosen.space_bytes = chosen.space_bytes.saturating_sub(staying_bytes);
    }

    /// Chooses the small segments beyond `SMALL_FILES_MAX`. Then chooses segments, emptiest first,
    /// that are needed to reach `SPACE_PERCENT`, are outdated, or must be defragmented.
    fn choose_segments(&self, chosen: &mut Selection, added: SegmentUse, cleaning: Cleaning) {
        let full_bytes = u64::from(self.settings().segment_bytes);
        let mut segments = self.segment_files();
        let is_small = |file: &FileUse| {
            file.bytes < full_bytes / 4 && file.live_values < SEGMENT_VALUES_MAX / 4
        };
        chosen.add_smallest(segments.iter().copied().filter(is_small).collect());
        segments.sort_by_key(FileUse::live_fraction);
        let mut total_bytes = self.segment_bytes();
        let live_bytes = self.live_segment_bytes();
        let mut copy_budget = (2 * added.bytes).max(CLEANED_SEGMENTS_MIN * full_bytes);
        if cleaning.defragments_through.is_some() {
            // Moving values can rewrite every block of the index. So let a build copy at least as
            // many bytes of values as the index has. Otherwise a large store would rewrite its
            // whole index for every few segments that it cleans.
            copy_budget = copy_budget.max(self.block_bytes());
        }
        for segment in &segments {
            let is_needed =
                total_bytes > live_bytes * SPACE_PERCENT / 100 && segment.garbage_bytes() > 0;
            let is_wanted = is_needed || segment.is_outdated || cleaning.defragments(segment);
            if !is_wanted || copy_budget == 0 {
                continue;
            }
            if chosen.add(segment) {
                total_bytes -= segment.garbage_bytes();
                copy_budget = copy_budget.saturating_sub(segment.live_bytes);
            }
        }
    }

    fn block_files(&self) -> Vec<FileUse> {
        // A delta counts as garbage, and so does a block that it has changed. The next build that
        // writes all changed blocks frees both.
        let mut live: BTreeMap<FileId, u64> =
            self.contents().all_blocks().map(|descriptor| (descriptor.file_id(), 0)).collect();
        for descriptor in self.blocks().iter().filter(|descriptor| descriptor.is_written()) {
            // Blocks are aligned to 4 KiB in their file, and the padding is not garbage.
            *live.entry(descriptor.file_id()).or_default() +=
                u64::from(descriptor.len).next_multiple_of(4096);
        }
        let file = |(id, live_bytes)| FileUse {
            id,
            bytes: self.file_bytes(id),
            live_bytes,
            live_values: 0,
            is_outdated: false,
        };
        live.into_iter().map(file).collect()
    }

    fn segment_files(&self) -> Vec<FileUse> {
        let files = self.segments().values().map(|segment| FileUse {
            id: segment.file,
            bytes: segment.len_bytes(),
            live_bytes: segment.live_bytes,
            live_values: segment.live_values,
            is_outdated: segment.id.is_none(),
        });
        files.collect()
    }
}
