//! Reads a checkpoint's blocks into memory and verifies them, once. A block that the previous
//! checkpoint already has is shared with it.

use std::collections::{BTreeMap, HashMap, btree_map};
use std::io;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;

use super::super::cache::ValueCache;
use super::block::{BlockView, SegmentUse};
use super::files::{self, Corruption, CorruptionKind, FileId, ReadError, SegmentRef, Source};
use super::values::{Faults, Segment};
use super::{BlockRef, Checkpoint, FirstKeys};
use crate::types::Revision;

/// The contents of a checkpoint's files.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Contents {
    /// In key order.
    pub blocks: Vec<BlockRef>,
    /// In ascending order of their numbers.
    pub segments: Vec<SegmentRef>,
    pub format: Format,
}

/// The format of a checkpoint. Its discriminant is the version of the manifest.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Format {
    /// All values are in the blocks, and would be in memory, so a member
    /// [converts](crate::mvcc::build::BulkBuild) such a checkpoint first. Backups before 0.4 have
    /// this format, and so does a directory that 0.4 has restored, until its next checkpoint.
    Inline = 2,
    /// For release 0.4. The files are those of the current format, but the manifest omits the IDs
    /// of segments and the hashes of blocks. So neither an upgrade nor a downgrade copies data.
    Anonymous = 3,
    #[default]
    Current = 4,
}

impl Contents {
    /// Changes the format to [`Format::Anonymous`].
    pub fn omit_ids(&mut self) {
        assert_eq!(self.format, Format::Current);
        self.format = Format::Anonymous;
        self.blocks.iter_mut().for_each(|row| row.hash = None);
        self.segments.iter_mut().for_each(|row| row.id = None);
    }
}

/// How a member stores values.
#[derive(Clone, Debug)]
pub struct ValueSettings {
    pub cache: Arc<ValueCache>,
    /// A value up to this size stays in its block, and so in memory. A place and a cache entry
    /// would need as much.
    pub inline_bytes: usize,
    /// A segment ends with the value that reaches this size.
    pub segment_bytes: u32,
}

impl ValueSettings {
    pub const INLINE_BYTES: usize = 128;

    pub fn new(cache_bytes: u64) -> ValueSettings {
        let cache = Arc::new(ValueCache::new(cache_bytes));
        ValueSettings { cache, inline_bytes: Self::INLINE_BYTES, segment_bytes: 64 << 20 }
    }
}

/// Without a cache.
impl Default for ValueSettings {
    fn default() -> ValueSettings {
        ValueSettings::new(0)
    }
}

/// A verified block in memory.
#[derive(Clone)]
pub(super) struct LoadedBlock {
    pub(super) bytes: Bytes,
    /// The values that it refers to, by segment number.
    pub(super) stored: Arc<[(u32, SegmentUse)]>,
}

/// A checkpoint whose blocks are being loaded. Several threads can share that work.
pub struct CheckpointLoader<'a> {
    at: Revision,
    contents: Contents,
    settings: &'a ValueSettings,
    previous: Option<&'a Checkpoint>,
    files: BTreeMap<FileId, Arc<dyn Source>>,
    loaded: Vec<OnceLock<Result<LoadedBlock, CorruptionKind>>>,
}

impl<'a> CheckpointLoader<'a> {
    /// Opens the files of `contents`, which has revision `at`. If it was built from `previous`,
    /// their common files and blocks are not opened again.
    ///
    /// # Errors
    /// If `open` fails, or a file is too short.
    pub fn new(
        at: Revision,
        contents: Contents,
        (settings, previous): (&'a ValueSettings, Option<&'a Checkpoint>),
        open: &dyn Fn(FileId) -> io::Result<Arc<dyn Source>>,
    ) -> Result<CheckpointLoader<'a>, ReadError> {
        let mut files = BTreeMap::new();
        let blocks = contents.blocks.iter().map(|row| (row.file_id(), row.part()));
        let segments = contents.segments.iter().map(|row| (row.file_id(), row.part()));
        for (file, part) in blocks.chain(segments) {
            if let btree_map::Entry::Vacant(entry) = files.entry(file) {
                let known = previous.and_then(|checkpoint| checkpoint.files.get(&file)).cloned();
                let source = known.map_or_else(|| open(file), Ok);
                entry.insert(source.map_err(|source| ReadError::Io { file, source })?);
            }
            if part.end > files[&file].len_bytes() {
                let why = CorruptionKind::Truncated;
                return Err(Corruption { file, offset: part.start, why }.into());
            }
        }
        let known = previous
            .into_iter()
            .flat_map(|checkpoint| checkpoint.contents.blocks.iter().zip(&checkpoint.loaded));
        let known: HashMap<_, _> = known.map(|(row, it)| ((row.file, row.offset), it)).collect();
        let share = |row: &BlockRef| match known.get(&(row.file, row.offset)) {
            Some(loaded) => OnceLock::from((*loaded).clone()),
            None => OnceLock::new(),
        };
        let loaded = contents.blocks.iter().map(share).collect();
        Ok(CheckpointLoader { at, contents, settings, previous, files, loaded })
    }

    /// The numbers of the blocks that are not loaded yet.
    pub fn unloaded(&self) -> Vec<usize> {
        (0..self.loaded.len()).filter(|number| self.loaded[*number].get().is_none()).collect()
    }

    /// Reads and verifies a block. Blocks. If it is corrupt, this fails, but the checkpoint can
    /// still be finished.
    pub fn load(&self, number: usize) -> Result<(), ReadError> {
        let row = &self.contents.blocks[number];
        let loaded = match self.read(row) {
            Ok(bytes) => self.verify(row, bytes),
            Err(ReadError::Corrupt(corruption)) => Err(corruption.why),
            Err(error) => return Err(error),
        };
        match self.loaded[number].get_or_init(|| loaded) {
            Ok(_) => Ok(()),
            Err(why) => Err(row.corruption(*why).into()),
        }
    }

    fn read(&self, row: &BlockRef) -> Result<Bytes, ReadError> {
        files::read(&*self.files[&row.file_id()], row.file_id(), row.part())
    }

    fn verify(&self, row: &BlockRef, bytes: Bytes) -> Result<LoadedBlock, CorruptionKind> {
        let stored = BlockView::check(&bytes, row, self.at)?;
        Ok(LoadedBlock { stored: stored.into_iter().collect(), bytes })
    }

    /// Loads the remaining blocks. Those that are corrupt become the checkpoint's
    /// [fault](Checkpoint::fault).
    ///
    /// # Errors
    /// If the blocks are not in order, or a long first key is corrupt. No key could be located.
    pub fn finish(mut self) -> Result<Checkpoint, ReadError> {
        for number in self.unloaded() {
            if let Err(error @ ReadError::Io { .. }) = self.load(number) {
                return Err(error);
            }
        }
        let loaded = std::mem::take(&mut self.loaded).into_iter();
        let mut loaded: Vec<_> =
            loaded.map(|it| it.into_inner().expect("all are loaded")).collect();
        for (number, block) in loaded.iter().enumerate() {
            let row = &self.contents.blocks[number];
            if let Some(long_key) = row.long_key {
                let key = match block {
                    Ok(block) => Some(long_key.of_verified(&block.bytes)),
                    Err(_) => long_key.read(&self.read(row)?),
                };
                let key = key.ok_or_else(|| row.corruption(CorruptionKind::Checksum))?;
                self.contents.blocks[number].first_key = key;
            }
        }
        check_order(&self.contents.blocks)?;
        let mut segments = self.segments();
        for (number, result) in loaded.iter_mut().enumerate() {
            let Ok(block) = result else { continue };
            let (row, next) = (&self.contents.blocks[number], self.contents.blocks.get(number + 1));
            let last_key = BlockView::trusted(block, &row.first_key).last_key();
            if next.is_some_and(|next| row.keys > 0 && last_key >= &next.first_key[..])
                || block.stored.iter().any(|(id, _)| !segments.contains_key(id))
            {
                *result = Err(CorruptionKind::Row);
                continue;
            }
            for (number, used) in &*block.stored {
                segments.entry(*number).and_modify(|segment| segment.add_live(*used));
            }
        }
        Ok(self.assemble(loaded, segments))
    }

    fn segments(&self) -> BTreeMap<u32, Segment> {
        self.contents.segments.iter().map(|row| (row.number, Segment::of(row))).collect()
    }

    fn assemble(
        self,
        loaded: Vec<Result<LoadedBlock, CorruptionKind>>,
        segments: BTreeMap<u32, Segment>,
    ) -> Checkpoint {
        let CheckpointLoader { at, contents, settings, previous, files, .. } = self;
        let rows = &contents.blocks;
        let sum = |field: fn(&BlockRef) -> u64| rows.iter().map(field).sum();
        let mut live_before = vec![0];
        for row in rows {
            live_before.push(live_before[live_before.len() - 1] + u64::from(row.live));
        }
        let mut failures = rows.iter().zip(&loaded);
        let bad_block = failures.find_map(|(row, it)| Some(row.corruption(*it.as_ref().err()?)));
        let compacted = rows.iter().filter(|row| row.garbage_from > at);
        Checkpoint {
            at,
            first_keys: FirstKeys::of(rows),
            live_before,
            keys: sum(|row| row.keys.into()),
            versions: sum(|row| row.versions.into()),
            bytes: sum(|row| row.bytes),
            block_bytes: sum(|row| row.len.into()),
            index_bytes: loaded.iter().flatten().map(|block| block.bytes.len() as u64).sum(),
            last_deleted_bytes: compacted.map(BlockRef::deleted_bytes).sum(),
            bad_block,
            bad_reads: 0.into(),
            faults: Faults::inherit(previous, &files),
            settings: settings.clone(),
            contents,
            loaded,
            segments,
            files,
        }
    }
}

fn check_order(rows: &[BlockRef]) -> Result<(), Corruption> {
    let is_misplaced = |two: &&[BlockRef]| match two[0].keys {
        0 => two[0].first_key != two[1].first_key,
        _ => two[0].first_key >= two[1].first_key,
    };
    let misplaced = rows.windows(2).find(is_misplaced).map(|two| &two[1]);
    let misplaced = misplaced.or(rows.last().filter(|last| last.keys == 0));
    misplaced.map_or(Ok(()), |row| Err(row.corruption(CorruptionKind::OutOfOrder)))
}
