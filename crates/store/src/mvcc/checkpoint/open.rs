//! Reads a checkpoint's blocks into memory and verifies them, once. A block that the previous
//! checkpoint already has is shared by both. Also defines the loader's input, `Contents`.

use std::collections::{BTreeMap, BTreeSet, HashMap, btree_map};
use std::io;
use std::ops::Range;
use std::sync::{Arc, OnceLock};

use super::block::read_block;
use super::builder::{BlockSlice, Blocks};
use super::deltas::{Delta, DeltaCursor, DeltaMerge};
use super::files::{
    CheckpointFile, Corruption, CorruptionKind, FileId, MissingFile, ReadError, SegmentRef,
};
use super::loaded::LoadedBlock;
use super::open_block::OpenBlock;
use super::settings::ValueSettings;
use super::values::{Faults, Segment};
use super::{BlockRef, Checkpoint, FirstKeys};
use crate::types::Revision;

/// Startup merges as many deltas in one pass over the index as have this fraction (1/n) of its size.
/// All their versions can be in the range of one block, and are then in memory twice. The memory
/// that a member needs in order to start has room for that much.
const PASS_DIVISOR: u64 = 8;

/// The descriptors of a checkpoint's blocks and segments, as its manifest lists them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Contents {
    /// In key order. With deltas, they are those of an earlier checkpoint.
    pub blocks: Vec<BlockRef>,
    /// The changes since `blocks`, oldest first.
    pub deltas: Vec<Delta>,
    /// In ascending order of their numbers.
    pub segments: Vec<SegmentRef>,
}

impl Contents {
    /// `blocks`, and then those of each delta.
    pub fn all_blocks(&self) -> impl DoubleEndedIterator<Item = &BlockRef> {
        self.blocks.iter().chain(self.deltas.iter().flat_map(|delta| &delta.blocks))
    }

    /// Like [`Contents::all_blocks`].
    pub fn all_blocks_mut(&mut self) -> impl Iterator<Item = &mut BlockRef> {
        self.blocks.iter_mut().chain(self.deltas.iter_mut().flat_map(|delta| &mut delta.blocks))
    }

    /// The file and the byte range of each block and segment.
    pub fn file_ranges(&self) -> impl Iterator<Item = (FileId, Range<u64>)> {
        let blocks =
            self.all_blocks().map(|descriptor| (descriptor.file_id(), descriptor.file_range()));
        blocks.chain(
            self.segments.iter().map(|descriptor| (descriptor.file_id(), descriptor.file_range())),
        )
    }

    /// The size of all blocks and segments.
    pub fn len_bytes(&self) -> u64 {
        self.file_ranges().map(|(_, range)| range.end - range.start).sum()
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
    /// One for each of `contents.blocks`. Empty if the last delta is merged into `previous` instead.
    pub(super) loaded: Vec<OnceLock<LoadedBlock>>,
    /// The blocks of `previous`. A block that has only been written to another file is found here,
    /// and shares its memory with `previous`.
    by_summary: HashMap<BlockSummary, &'a LoadedBlock>,
}

/// A block's number of versions, and their lowest and highest revision.
type BlockSummary = (u32, Revision, Revision);

fn summary_of(descriptor: &BlockRef) -> BlockSummary {
    (descriptor.versions, descriptor.oldest, descriptor.latest)
}

impl<'a> CheckpointLoader<'a> {
    /// Opens the files of `contents`, which has revision `at`. If it was built from `previous`,
    /// their common files and blocks are not opened again, and only its last delta is read.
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
        for (file, range) in contents.file_ranges() {
            if let Some(known) = previous.and_then(|checkpoint| checkpoint.files.get(&file)) {
                files.entry(file).or_insert_with(|| Arc::clone(known));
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
        let mut loaded = Vec::new();
        let mut by_summary = HashMap::new();
        if previous.is_none() || contents.deltas.is_empty() {
            // The blocks that are already in memory, by their location on disk.
            let mut known = HashMap::new();
            let index = previous.map(Checkpoint::index).unwrap_or_default();
            for (descriptor, block) in index.descriptors.iter().zip(index.loaded) {
                known.insert((descriptor.file, descriptor.offset), block);
                by_summary.insert(summary_of(descriptor), block);
            }
            let share =
                |descriptor: &BlockRef| match known.get(&(descriptor.file, descriptor.offset)) {
                    Some(loaded) if descriptor.is_written() => OnceLock::from((*loaded).clone()),
                    _ => OnceLock::new(),
                };
            loaded = contents.blocks.iter().map(share).collect();
        }
        Ok(CheckpointLoader { at, contents, settings, previous, files, lost, loaded, by_summary })
    }

    /// The numbers of the blocks that are not loaded yet.
    pub fn unloaded(&self) -> Vec<usize> {
        (0..self.loaded.len()).filter(|number| self.loaded[*number].get().is_none()).collect()
    }

    /// Reads and verifies a block, and returns the memory that it adds. Performs blocking I/O.
    pub fn load(&self, number: usize) -> Result<u64, ReadError> {
        let descriptor = &self.contents.blocks[number];
        let (archive, stored) = read_block(&self.files, descriptor, self.at)?;
        let view = archive.view(&[]);
        let block = if view.versions() > view.keys() {
            OpenBlock::pack(view)
        } else {
            let live_key_bytes = view.live_key_bytes();
            let stored = stored.into_iter().collect();
            LoadedBlock { latest: archive, history: None, stored, live_key_bytes }
        };
        if let Some(&known) = self.by_summary.get(&summary_of(descriptor))
            && known.has_same_versions(&block)
        {
            self.loaded[number].get_or_init(|| known.clone());
            return Ok(0);
        }
        Ok(self.loaded[number].get_or_init(|| block).memory_bytes())
    }

    /// Loads the remaining blocks, and merges the deltas.
    ///
    /// # Errors
    /// If a block is corrupt, cannot be read or refers to an unknown segment, or if the blocks
    /// overlap or are out of order.
    pub fn finish(mut self) -> Result<Checkpoint, ReadError> {
        if let Some(previous) = self.delta_base() {
            return self.merge_delta(previous, u64::MAX, &mut |_| ());
        }
        for number in self.unloaded() {
            self.load(number)?;
        }
        let mut index = self.take_loaded(self.loaded.len());
        let mut deltas = &self.contents.deltas[..];
        if !deltas.is_empty() {
            check_order(index.as_slice(), 0..index.descriptors.len())?;
        }
        while !deltas.is_empty() {
            let merged = self.merge_pass(&mut index, deltas)?;
            deltas = &deltas[merged..];
        }
        self.assemble(index, true)
    }

    /// The checkpoint into which the last delta must be merged, if that is how this one is loaded.
    pub(super) fn delta_base(&self) -> Option<&'a Checkpoint> {
        if self.contents.deltas.is_empty() { None } else { self.previous }
    }

    pub(super) fn delta_merge<'s>(
        &'s self,
        deltas: &'s [Delta],
        cursors: Vec<DeltaCursor>,
    ) -> DeltaMerge<'s> {
        DeltaMerge { deltas, cursors, at: self.at, files: &self.files, settings: self.settings }
    }

    /// Merges the first of `deltas` into `index`, and returns how many. Nothing else refers to the
    /// old blocks, so each step frees them.
    fn merge_pass(&self, index: &mut Blocks, deltas: &[Delta]) -> Result<usize, ReadError> {
        let index_bytes: u64 = index.loaded.iter().map(LoadedBlock::memory_bytes).sum();
        let step_bytes = self.settings.step_bytes_for(index_bytes);
        let mut sum_bytes = 0;
        let fits = |delta: &&Delta| {
            sum_bytes += delta.len_bytes();
            sum_bytes <= step_bytes.max(index_bytes / PASS_DIVISOR)
        };
        let count = deltas.iter().take_while(fits).count().max(1);
        let mut merge = self.delta_merge(&deltas[..count], vec![DeltaCursor::default(); count]);
        let mut from = Some(Vec::new());
        while let Some(key) = from {
            let (old, new) = merge.step(index.as_slice(), &key, step_bytes, &mut |_| ())?;
            from = index.descriptors.get(old.end).map(|descriptor| descriptor.first_key.to_vec());
            index.splice(old, new);
        }
        Ok(count)
    }

    /// The first `count` blocks, which must be loaded.
    pub(super) fn take_loaded(&mut self, count: usize) -> Blocks {
        let mut blocks = Blocks::default();
        let cells = std::mem::take(&mut self.loaded).into_iter().take(count);
        for (descriptor, cell) in self.contents.blocks.iter().zip(cells) {
            let block = cell.into_inner().expect("it is loaded");
            let mut descriptor = descriptor.clone();
            // The manifest omits long first keys, so they are taken from the blocks.
            if let Some(long_key) = descriptor.long_key {
                descriptor.first_key = long_key.of_verified(block.bytes());
            }
            blocks.push(descriptor, block);
        }
        blocks
    }

    /// Verifies that the blocks of `index` fit together, and returns what each segment holds for them.
    /// It skips the blocks at both ends that are those of the previous checkpoint, so the steps of a
    /// build together visit each block about once.
    fn count_values(&self, index: BlockSlice<'_>) -> Result<BTreeMap<u32, Segment>, Corruption> {
        let old = self.previous.map_or(&[][..], |previous| &previous.loaded);
        let is_same = |(old, new): &(&LoadedBlock, &LoadedBlock)| old.is(new);
        let before = old.iter().zip(index.loaded).take_while(is_same).count();
        let from_end = old[before..].iter().rev().zip(index.loaded[before..].iter().rev());
        let after = from_end.take_while(is_same).count();
        let changed = before..index.loaded.len() - after;
        check_order(index, before.saturating_sub(1)..changed.end)?;

        let mut segments = self.previous.map(|it| it.segments.clone()).unwrap_or_default();
        for (number, used) in old[before..old.len() - after].iter().flat_map(|it| &*it.stored) {
            segments.get_mut(number).expect("it was counted").remove_live(*used);
        }
        for descriptor in &self.contents.segments {
            segments.entry(descriptor.number).or_insert_with(|| Segment::of(descriptor));
        }
        for block in changed {
            let mismatch = index.descriptors[block].corruption(CorruptionKind::Descriptor);
            for (number, used) in &*index.loaded[block].stored {
                segments.get_mut(number).ok_or(mismatch)?.add_live(*used);
            }
        }
        Ok(segments)
    }

    /// The checkpoint with these blocks in memory. If it `is_complete`, it keeps only the files that
    /// it needs.
    pub(super) fn assemble(
        self,
        index: Blocks,
        is_complete: bool,
    ) -> Result<Checkpoint, ReadError> {
        let mut segments = self.count_values(index.as_slice())?;
        let CheckpointLoader { at, mut contents, settings, previous, mut files, lost, .. } = self;
        let Blocks { descriptors, loaded } = index;
        let index_bytes = loaded.iter().map(LoadedBlock::memory_bytes).sum();
        // A build learns only now which segments it has emptied.
        if is_complete && previous.is_some() {
            segments.retain(|_, segment| segment.live_values > 0);
            contents.segments.retain(|descriptor| segments.contains_key(&descriptor.number));
            let needed: BTreeSet<FileId> = contents.file_ranges().map(|(file, _)| file).collect();
            files.retain(|file, _| needed.contains(file));
            if let Some(delta) = contents.deltas.last_mut() {
                delta.index_bytes = index_bytes;
            }
        }
        debug_assert!(
            descriptors
                .iter()
                .all(|descriptor| !descriptor.is_written()
                    || files.contains_key(&descriptor.file_id())),
            "the file of a block is not open"
        );
        debug_assert!(
            segments.values().all(|segment| files.contains_key(&segment.file)),
            "the file of a segment is not open"
        );
        let sum = |field: fn(&BlockRef) -> u64| descriptors.iter().map(field).sum();
        let mut live_before = vec![0];
        let mut live = 0;
        for descriptor in &descriptors {
            live += u64::from(descriptor.live);
            live_before.push(live);
        }
        // The blocks from which a compaction at `at` would remove nothing. Such a compaction
        // removes all tombstones below `at`, so every tombstone in these blocks is at `at`.
        let compacted = descriptors.iter().filter(|descriptor| descriptor.garbage_from > at);
        let checkpoint = Checkpoint {
            at,
            latest: at,
            partial: None,
            first_keys: FirstKeys::of(&descriptors),
            live_before,
            keys: sum(|descriptor| descriptor.keys.into()),
            versions: sum(|descriptor| descriptor.versions.into()),
            logical_bytes: sum(|descriptor| descriptor.bytes),
            block_bytes: sum(|descriptor| descriptor.len.into()),
            index_bytes,
            live_key_bytes: loaded.iter().map(|block| block.live_key_bytes).sum(),
            last_deleted_bytes: compacted.map(BlockRef::deleted_bytes).sum(),
            faults: Faults::default(),
            is_defragmentation_requested: false.into(),
            settings: settings.clone(),
            contents,
            blocks: descriptors,
            loaded,
            segments,
            files,
        };
        if let Some(previous) = previous {
            checkpoint.inherit_faults(previous);
        }
        for corruption in lost {
            checkpoint.faults.add_lost(corruption);
        }
        Ok(checkpoint)
    }
}

/// Checks that each of the blocks `numbers` comes before the next one. If its key continues
/// (`keys == 0`), the next block must have only newer versions of that key.
fn check_order(index: BlockSlice<'_>, numbers: Range<usize>) -> Result<(), Corruption> {
    for number in numbers {
        let descriptor = &index.descriptors[number];
        let overflows = descriptor.keys == 0;
        let Some(next) = index.descriptors.get(number + 1) else {
            if overflows {
                return Err(descriptor.corruption(CorruptionKind::OutOfOrder));
            }
            break;
        };
        let view = index.view(number);
        let is_in_order = if overflows {
            let following = index.view(number + 1);
            descriptor.first_key == next.first_key
                && following.keys.keys() == 1
                && view.id(view.versions() - 1) < following.id(0)
        } else {
            descriptor.first_key < next.first_key
        };
        if !is_in_order {
            return Err(next.corruption(CorruptionKind::OutOfOrder));
        }
        if !overflows && view.keys.last_key() >= &next.first_key[..] {
            return Err(descriptor.corruption(CorruptionKind::Descriptor));
        }
    }
    Ok(())
}
