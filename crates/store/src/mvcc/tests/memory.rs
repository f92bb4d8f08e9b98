//! Builds checkpoints in memory for tests.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use cored_random::Random;

use crate::mvcc::Layer;
use crate::mvcc::build::{Build, Cleaning, FileOffset, Sink};
use crate::mvcc::checkpoint::{
    Checkpoint, CheckpointFile, CheckpointLoader, Contents, FileId, ReadError, SegmentId,
    ValueSettings,
};
use crate::types::Revision;

/// The latest checkpoint with its files, and the options for the next build.
pub(in crate::mvcc) struct Checkpoints {
    pub settings: ValueSettings,
    /// Whether the segments have no IDs, like those of release 0.4.
    pub omits_ids: bool,
    pub cleaning: Cleaning,
    pub allows_deltas: bool,
    pub disk: Disk,
    checkpoint: Option<Arc<Checkpoint>>,
    /// What [`Checkpoints::step`] is loading. Clearing it stands for a failure.
    pub loading: Option<Contents>,
}

impl Default for Checkpoints {
    fn default() -> Checkpoints {
        Checkpoints::of(ValueSettings::BLOCK_BYTES)
    }
}

impl Checkpoints {
    pub fn of(block_bytes: usize) -> Checkpoints {
        Checkpoints {
            settings: ValueSettings { block_bytes, ..ValueSettings::default() },
            omits_ids: false,
            cleaning: Cleaning::ORDINARY,
            allows_deltas: false,
            disk: Disk::default(),
            checkpoint: None,
            loading: None,
        }
    }

    /// Checkpoints that store values above 20 bytes in segments of 1,000 bytes.
    pub fn with_small_segments(block_bytes: usize, cache_bytes: u64) -> Checkpoints {
        let settings = ValueSettings::new(cache_bytes);
        let settings =
            ValueSettings { inline_bytes: 20, segment_bytes: 1_000, block_bytes, ..settings };
        Checkpoints { settings, ..Checkpoints::default() }
    }

    /// Sometimes changes the format, changes the cleaning, or reopens the checkpoint.
    pub fn vary(&mut self, random: &mut Random) {
        self.omits_ids ^= random.percent(if self.omits_ids { 30 } else { 10 });
        self.allows_deltas = random.percent(90);
        self.settings.workers.threads = 1 + random.index(3);
        self.cleaning = Cleaning {
            space_bytes: if random.percent(70) { u64::MAX } else { random.scaled(1 << 16) },
            defragments_through: random.percent(20).then(|| random.below(self.disk.checkpoint + 1)),
        };
        if self.checkpoint.as_ref().is_some_and(|it| !it.is_partial()) && random.percent(20) {
            self.reopen();
        }
    }

    pub fn checkpoint(&self) -> Option<&Arc<Checkpoint>> {
        self.checkpoint.as_ref()
    }

    /// Builds the checkpoint at revision `at` from `layers` and the previous checkpoint, and
    /// deletes the files that it does not use.
    pub fn build(
        &mut self,
        at: Revision,
        layers: &[&Layer],
        compacted: Revision,
    ) -> Arc<Checkpoint> {
        let contents = self.write(layers, compacted);
        let checkpoint = self.open(at, contents);
        self.disk.files.retain(|id, _| checkpoint.files().contains_key(id));
        checkpoint
    }

    /// Like [`Checkpoints::build`], but the result may be partial. The next call then continues.
    pub fn step(
        &mut self,
        at: Revision,
        layers: &[&Layer],
        compacted: Revision,
    ) -> Arc<Checkpoint> {
        let contents = self.loading.take().unwrap_or_else(|| self.write(layers, compacted));
        let checkpoint = self.loader(at, contents.clone()).step(&mut |_| ()).expect("intact");
        self.loading = checkpoint.is_partial().then_some(contents);
        Arc::clone(self.checkpoint.insert(Arc::new(checkpoint)))
    }

    /// Returns to the last complete checkpoint, as after a crash.
    pub fn reset(&mut self, checkpoint: Option<Arc<Checkpoint>>) {
        self.checkpoint = checkpoint;
        self.loading = None;
    }

    fn write(&mut self, layers: &[&Layer], compacted: Revision) -> Contents {
        let build = Build::new(self.checkpoint.as_deref(), layers, compacted, &self.settings);
        self.disk.checkpoint += 1;
        let build = Build { cleaning: self.cleaning, allows_deltas: self.allows_deltas, ..build };
        let contents = build.run(&mut self.disk);
        let mut contents = contents.expect("the data to rewrite is intact");
        if self.omits_ids {
            contents.segments.iter_mut().for_each(|segment| segment.id = None);
        }
        contents
    }

    /// Loads the latest checkpoint as after a restart.
    pub fn reopen(&mut self) -> Arc<Checkpoint> {
        let checkpoint = self.checkpoint.take().expect("built");
        self.open(checkpoint.at(), checkpoint.contents().clone())
    }

    /// Loads `contents` as after a restart, and leaves the latest checkpoint as it is.
    pub fn load(&self, at: Revision, contents: Contents) -> Result<Checkpoint, ReadError> {
        let open = |id| Ok(Arc::clone(&self.disk.files[&id]) as Arc<dyn CheckpointFile>);
        CheckpointLoader::new(at, contents, (&self.settings, None), &open)?.finish()
    }

    fn open(&mut self, at: Revision, contents: Contents) -> Arc<Checkpoint> {
        let checkpoint = self.loader(at, contents).finish().expect("the builder's rows are valid");
        Arc::clone(self.checkpoint.insert(Arc::new(checkpoint)))
    }

    fn loader(&self, at: Revision, contents: Contents) -> CheckpointLoader<'_> {
        let open = |id| Ok(Arc::clone(&self.disk.files[&id]) as Arc<dyn CheckpointFile>);
        CheckpointLoader::new(at, contents, (&self.settings, self.checkpoint.as_deref()), &open)
            .expect("all files exist")
    }
}

/// A sink with a separate file for each segment, and for the blocks of each checkpoint.
#[derive(Default)]
pub(in crate::mvcc) struct Disk {
    files: BTreeMap<FileId, Arc<File>>,
    /// The number of the latest build.
    pub checkpoint: u64,
    /// The values that were appended to segments, with their tags.
    pub appended: Vec<u8>,
    segments: u64,
}

impl Disk {
    pub fn flip_bit(&self, file: FileId, offset: u64) {
        self.files[&file].bytes.lock().unwrap()[offset as usize] ^= 1;
    }

    pub fn change(&self, file: FileId, change: impl FnOnce(&mut Vec<u8>)) {
        change(&mut self.files[&file].bytes.lock().unwrap());
    }

    /// The number of reads since the last call.
    pub fn take_reads(&self) -> usize {
        self.files.values().map(|file| file.reads.swap(0, Relaxed)).sum()
    }

    /// The bytes that were read since the last call.
    pub fn take_read_bytes(&self) -> usize {
        self.files.values().map(|file| file.read_bytes.swap(0, Relaxed)).sum()
    }

    /// Returns the offset of `bytes`.
    fn write(&mut self, segment: Option<u32>, bytes: &[u8], alignment: usize) -> u64 {
        let file = self.files.entry(FileId { checkpoint: self.checkpoint, segment }).or_default();
        let mut file = file.bytes.lock().unwrap();
        let offset = file.len().next_multiple_of(alignment);
        file.resize(offset, 0);
        file.extend_from_slice(bytes);
        offset as u64
    }
}

impl Sink for Disk {
    type Error = ReadError;

    fn block(&mut self, bytes: &[u8]) -> Result<FileOffset, ReadError> {
        Ok(FileOffset { file: self.checkpoint, offset: self.write(None, bytes, 4096) })
    }

    fn random(&mut self) -> u64 {
        self.segments += 1;
        self.segments
    }

    fn append(&mut self, segment: u32, bytes: &[u8]) -> Result<(), ReadError> {
        self.write(Some(segment), bytes, 1);
        if bytes.len() > SegmentId::BYTES {
            self.appended.extend_from_slice(bytes);
        }
        Ok(())
    }

    fn end_segment(&mut self) -> Result<FileOffset, ReadError> {
        Ok(FileOffset { file: self.checkpoint, offset: 0 })
    }
}

#[derive(Default)]
struct File {
    bytes: Mutex<Vec<u8>>,
    reads: AtomicUsize,
    read_bytes: AtomicUsize,
}

impl CheckpointFile for File {
    fn len_bytes(&self) -> u64 {
        self.bytes.lock().unwrap().len_bytes()
    }

    fn read(&self, part: Range<u64>) -> io::Result<Bytes> {
        self.reads.fetch_add(1, Relaxed);
        self.read_bytes.fetch_add((part.end - part.start) as usize, Relaxed);
        self.bytes.lock().unwrap().read(part)
    }
}
