//! Reads a checkpoint's blocks into memory and verifies them, once. A block that the previous
//! checkpoint already has is shared by both. Also defines the loader's inputs, `Contents` and
//! `ValueSettings`.

use std::collections::{BTreeMap, HashMap, btree_map};
use std::io;
use std::sync::{Arc, OnceLock};

use super::super::cache::ValueCache;
use super::files::{
    self, CheckpointFile, Corruption, CorruptionKind, FileId, MissingFile, ReadError, SegmentRef,
};
use super::loaded::LoadedBlock;
use super::values::{Faults, Segment};
use super::{BlockRef, Checkpoint, FirstKeys};
use crate::types::Revision;

/// The descriptors of a checkpoint's blocks and segments, as its manifest lists them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Contents {
    /// In key order.
    pub blocks: Vec<BlockRef>,
    /// In ascending order of their numbers.
    pub segments: Vec<SegmentRef>,
}

/// How a member stores values.
#[derive(Clone, Debug)]
pub struct ValueSettings {
    pub cache: Arc<ValueCache>,
    /// A key's latest value stays in its block, and so in memory, if it has at most this many
    /// bytes. Moving so small a value to a segment would save nothing, because its location and its
    /// cache entry would take about as much memory.
    pub inline_bytes: usize,
    /// The target size of a segment. It is closed after the value that brings it to this size, or
    /// earlier if it has `SEGMENT_VALUES_MAX` values.
    pub segment_bytes: u32,
    /// The target size of a block on disk.
    pub block_bytes: usize,
    /// One [step](CheckpointLoader::step) loads blocks until they take this much memory, or 1/32 of
    /// the previous index's size if that is more.
    pub step_bytes: u64,
}

impl ValueSettings {
    pub const INLINE_BYTES: usize = 128;

    /// Small enough that a checkpoint can reuse many blocks, and large enough that the descriptors
    /// need little memory.
    pub const BLOCK_BYTES: usize = 256 << 10;

    pub const STEP_BYTES: u64 = 4 << 20;

    pub fn new(cache_bytes: u64) -> ValueSettings {
        ValueSettings {
            cache: Arc::new(ValueCache::new(cache_bytes)),
            inline_bytes: Self::INLINE_BYTES,
            segment_bytes: 64 << 20,
            block_bytes: Self::BLOCK_BYTES,
            step_bytes: Self::STEP_BYTES,
        }
    }

    /// Whether a value belongs in a segment. `is_old` means that its key has a later version. Such
    /// a value is rarely read and needs no cache entry, so it stays in its block only up to
    /// `inline_bytes / 16`. By default that is 8 bytes, about what the location of an old
    /// value takes in memory.
    pub(in crate::mvcc) fn is_stored(&self, value_bytes: usize, is_old: bool) -> bool {
        let inline_bytes_max = if is_old { self.inline_bytes / 16 } else { self.inline_bytes };
        value_bytes > inline_bytes_max
    }
}

/// The default sizes, and a cache with no capacity.
impl Default for ValueSettings {
    fn default() -> ValueSettings {
        ValueSettings::new(0)
    }
}

/// A checkpoint whose blocks are being loaded. Several threads can share that work.
pub struct CheckpointLoader<'a> {
    at: Revision,
    pub(super) contents: Contents,
    pub(super) settings: &'a ValueSettings,
    pub(super) previous: Option<&'a Checkpoint>,
    pub(super) files: BTreeMap<FileId, Arc<dyn CheckpointFile>>,
    /// The segments whose files are missing or too short.
    lost: Vec<Corruption>,
    pub(super) loaded: Vec<OnceLock<LoadedBlock>>,
    /// The blocks of `previous`, by hash. A block that has only moved to another file is found
    /// here, and shares its memory with `previous`.
    by_hash: HashMap<u64, &'a LoadedBlock>,
}

impl<'a> CheckpointLoader<'a> {
    /// Opens the files of `contents`, which has revision `at`. If it was built from `previous`,
    /// their common files and blocks are not opened again.
    ///
    /// # Errors
    /// If `open` fails, or a file of blocks is missing or too short. A missing or short segment is
    /// not an error: it is recorded as the checkpoint's [fault](Checkpoint::fault).
    pub fn new(
        at: Revision,
        contents: Contents,
        (settings, previous): (&'a ValueSettings, Option<&'a Checkpoint>),
        open: &dyn Fn(FileId) -> io::Result<Arc<dyn CheckpointFile>>,
    ) -> Result<CheckpointLoader<'a>, ReadError> {
        let mut files = BTreeMap::new();
        let mut lost = Vec::new();
        let blocks = contents.blocks.iter().map(|row| (row.file_id(), row.part()));
        let segments = contents.segments.iter().map(|row| (row.file_id(), row.part()));
        for (file, range) in blocks.chain(segments) {
            if let Some(known) = previous.and_then(|checkpoint| checkpoint.files.get(&file)) {
                files.insert(file, Arc::clone(known));
                continue;
            }
            let mut why = CorruptionKind::Truncated;
            if let btree_map::Entry::Vacant(entry) = files.entry(file) {
                entry.insert(match open(file) {
                    Ok(handle) => handle,
                    Err(error) if error.kind() == io::ErrorKind::NotFound => {
                        why = CorruptionKind::Missing;
                        Arc::new(MissingFile)
                    }
                    Err(source) => return Err(ReadError::Io { file, source }),
                });
            }
            if range.end > files[&file].len_bytes() {
                let corruption = Corruption { file, offset: range.start, why };
                if file.segment.is_none() {
                    return Err(corruption.into());
                }
                lost.push(corruption);
            }
        }
        // The blocks that are already in memory, by their location on disk.
        let mut known = HashMap::new();
        if let Some(previous) = previous {
            known.reserve(previous.loaded.len());
            for (row, block) in previous.blocks().iter().zip(&previous.loaded) {
                known.insert((row.file, row.offset), block);
            }
        }
        let share = |row: &BlockRef| match known.get(&(row.file, row.offset)) {
            Some(loaded) => OnceLock::from((*loaded).clone()),
            None => OnceLock::new(),
        };
        let loaded = contents.blocks.iter().map(share).collect();
        let by_hash = known.into_values().map(|block| (block.hash, block)).collect();
        Ok(CheckpointLoader { at, contents, settings, previous, files, lost, loaded, by_hash })
    }

    /// The numbers of the blocks that are not loaded yet.
    pub fn unloaded(&self) -> Vec<usize> {
        (0..self.loaded.len()).filter(|number| self.loaded[*number].get().is_none()).collect()
    }

    /// Reads and verifies a block, and returns the memory that it adds. Performs blocking I/O.
    pub fn load(&self, number: usize) -> Result<u64, ReadError> {
        let row = &self.contents.blocks[number];
        let bytes = files::read(&*self.files[&row.file_id()], row.file_id(), row.part())?;
        let block = LoadedBlock::new(bytes, row, self.at).map_err(|why| row.corruption(why))?;
        if let Some(&known) = self.by_hash.get(&block.hash)
            && known.has_same_versions(&block)
        {
            self.loaded[number].get_or_init(|| known.clone());
            return Ok(0);
        }
        Ok(self.loaded[number].get_or_init(|| block).memory_bytes())
    }

    /// Loads the remaining blocks.
    ///
    /// # Errors
    /// If a block is corrupt, cannot be read or refers to an unknown segment, or if the blocks
    /// overlap or are out of order.
    pub fn finish(mut self) -> Result<Checkpoint, ReadError> {
        for number in self.unloaded() {
            self.load(number)?;
        }
        let loaded = std::mem::take(&mut self.loaded).into_iter();
        let loaded: Vec<_> =
            loaded.map(|cell| cell.into_inner().expect("all are loaded")).collect();
        // The manifest omits long first keys, so they are taken from the blocks.
        for (row, block) in self.contents.blocks.iter_mut().zip(&loaded) {
            if let Some(long_key) = row.long_key {
                row.first_key = long_key.of_verified(block.bytes());
            }
        }
        let rows = &self.contents.blocks;
        check_order(rows)?;
        let mut segments = self.segments();
        for (index, (row, block)) in rows.iter().zip(&loaded).enumerate() {
            let mismatch = row.corruption(CorruptionKind::Row);
            let last_key = block.view(&row.first_key).keys.last_key();
            // Blocks must not overlap, unless a key continues in the next block (`keys == 0`).
            if row.keys > 0
                && let Some(next) = rows.get(index + 1)
                && last_key >= &next.first_key[..]
            {
                return Err(mismatch.into());
            }
            for (number, used) in &*block.stored {
                segments.get_mut(number).ok_or(mismatch)?.add_live(*used);
            }
        }
        Ok(self.assemble(loaded, segments))
    }

    fn segments(&self) -> BTreeMap<u32, Segment> {
        self.contents.segments.iter().map(|row| (row.number, Segment::of(row))).collect()
    }

    fn assemble(self, loaded: Vec<LoadedBlock>, segments: BTreeMap<u32, Segment>) -> Checkpoint {
        let CheckpointLoader { at, contents, settings, previous, files, lost, .. } = self;
        let rows = &contents.blocks;
        assert_eq!(loaded.len(), rows.len(), "each descriptor must have a loaded block");
        debug_assert!(
            rows.iter().all(|row| files.contains_key(&row.file_id())),
            "the file of a block is not open"
        );
        debug_assert!(
            segments.values().all(|segment| files.contains_key(&segment.file)),
            "the file of a segment is not open"
        );
        let sum = |field: fn(&BlockRef) -> u64| rows.iter().map(field).sum();
        let mut live_before = vec![0];
        let mut live = 0;
        for row in rows {
            live += u64::from(row.live);
            live_before.push(live);
        }
        let faults = Faults::inherit(previous, &files);
        for corruption in lost {
            faults.add_lost(corruption);
        }
        // The blocks from which a compaction at `at` would remove nothing. Such a compaction
        // removes all tombstones below `at`, so every tombstone in these blocks is at `at`.
        let compacted = rows.iter().filter(|row| row.garbage_from > at);
        Checkpoint {
            at,
            latest: at,
            partial: None,
            first_keys: FirstKeys::of(rows),
            live_before,
            keys: sum(|row| row.keys.into()),
            versions: sum(|row| row.versions.into()),
            logical_bytes: sum(|row| row.bytes),
            block_bytes: sum(|row| row.len.into()),
            index_bytes: loaded.iter().map(LoadedBlock::memory_bytes).sum(),
            live_key_bytes: loaded.iter().map(|block| block.live_key_bytes).sum(),
            last_deleted_bytes: compacted.map(BlockRef::deleted_bytes).sum(),
            faults,
            is_defragmentation_requested: false.into(),
            settings: settings.clone(),
            contents,
            loaded,
            segments,
            files,
        }
    }
}

/// Checks that the first keys ascend, except that a block whose key continues (`keys == 0`) must be
/// followed by a block with the same key.
fn check_order(rows: &[BlockRef]) -> Result<(), Corruption> {
    for (row, next) in rows.iter().zip(rows.iter().skip(1)) {
        let has_next_part = row.keys == 0;
        let is_in_order = if has_next_part {
            row.first_key == next.first_key
        } else {
            row.first_key < next.first_key
        };
        if !is_in_order {
            return Err(next.corruption(CorruptionKind::OutOfOrder));
        }
    }
    if let Some(last) = rows.last()
        && last.keys == 0
    {
        return Err(last.corruption(CorruptionKind::OutOfOrder));
    }
    Ok(())
}
