//! Reads a checkpoint's stored values, those in segments, and tracks which files are corrupt.
//!
//! A file never changes, not even to repair it. A file with any corruption is marked *faulty*, and
//! the next checkpoint moves the live data out of it. For a *lost value*, one that is unreadable on
//! disk, that checkpoint uses the cached copy, or one that a peer has
//! [supplied](Checkpoint::supply). Without a copy, the value keeps its place, and the faulty file
//! remains.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use bytes::Bytes;
use parking_lot::Mutex;

use super::super::cache::ValueCache;
use super::super::stored_value::{StoredValue, ValueId};
use super::super::value::Place;
use super::super::version::{VersionId, VersionRef};
use super::block::SegmentUse;
use super::files::{self, Corruption, CorruptionKind, FileId, ReadError, SegmentId, SegmentRef};
use super::{Checkpoint, VersionAt};
use crate::probe::visit_entries;
use crate::types::Revision;

/// A reader tracks this many interleaved sequential runs: series of reads at nearby, ascending
/// offsets of one segment.
const WINDOWS_MAX: usize = 32;

/// Their windows take at most this much, unless there is only one. Otherwise those of the runs that
/// have ended would add up to 16 MiB.
const WINDOWS_BYTES_MAX: usize = 3 * READAHEAD_BYTES_MAX as usize;

/// A read continues a run if it starts in the run's `Window`, or less than this far past its end.
const GAP_BYTES_MAX: u64 = 64 << 10;

/// Readahead doubles with each disk read of a run, up to this size. The limit exists because a
/// write to the WAL may have to wait for such a read.
const READAHEAD_BYTES_MAX: u64 = 512 << 10;

/// What a repair holds for each value besides its key and its bytes: its place in the request, and in
/// the map of supplied values.
const REPAIR_OVERHEAD_BYTES: usize = 256;

/// A segment's location, and how much of it is still in use.
#[derive(Clone)]
pub(in crate::mvcc) struct Segment {
    pub(in crate::mvcc) id: Option<SegmentId>,
    pub(in crate::mvcc) file: FileId,
    /// The segment's byte range in `file`.
    pub(in crate::mvcc) file_range: Range<u64>,
    /// The bytes that are not garbage: the segment's ID, and each value that a block refers to,
    /// including the value's tag.
    pub(in crate::mvcc) live_bytes: u64,
    pub(in crate::mvcc) live_values: u64,
}

impl Segment {
    pub(super) fn of(descriptor: &SegmentRef) -> Segment {
        let live_bytes = if descriptor.id.is_some() { SegmentId::BYTES as u64 } else { 0 };
        Segment {
            id: descriptor.id,
            file: descriptor.file_id(),
            file_range: descriptor.file_range(),
            live_bytes,
            live_values: 0,
        }
    }

    pub(super) fn add_live(&mut self, used: SegmentUse) {
        self.live_bytes += used.bytes + used.values * self.tag_bytes();
        self.live_values += used.values;
    }

    pub(super) fn remove_live(&mut self, used: SegmentUse) {
        self.live_bytes -= used.bytes + used.values * self.tag_bytes();
        self.live_values -= used.values;
    }

    fn tag_bytes(&self) -> u64 {
        if self.id.is_some() { SegmentId::TAG_BYTES as u64 } else { 0 }
    }

    /// The offset after the value at `place` and its tag.
    fn end_of(&self, place: Place) -> u64 {
        place.end().saturating_add(self.tag_bytes())
    }

    /// Checks the CRC and the tag of `value`, and returns its bytes. `stored` is the segment's
    /// contents from the value's offset on.
    fn verify<'a>(&self, value: &StoredValue, stored: &'a [u8]) -> Option<&'a [u8]> {
        let (bytes, rest) = stored.split_at_checked(value.place.len as usize)?;
        let has_tag = self.id.is_none_or(|id| rest.starts_with(&id.tag(value.version, bytes)));
        (has_tag && value.place.matches(bytes)).then_some(bytes)
    }

    pub(in crate::mvcc) fn len_bytes(&self) -> u64 {
        self.file_range.end - self.file_range.start
    }
}

/// A version whose value is in a segment.
pub(in crate::mvcc) struct StoredVersion<'a> {
    pub(in crate::mvcc) at: VersionAt,
    pub(in crate::mvcc) version: VersionRef<'a>,
    pub(in crate::mvcc) value: StoredValue,
    /// The revision of the key's next version, or `None` for its latest version.
    pub(in crate::mvcc) next: Option<Revision>,
}

/// The corruption found in a checkpoint's files, and the state of their repair.
#[derive(Default)]
pub(super) struct Faults {
    /// The first value that could not be read.
    pub(super) bad_value: OnceLock<Corruption>,
    /// Whether a new checkpoint has been requested, to replace the faulty files. A build clears this
    /// when it starts, even if some faulty files will remain, because an immediate retry would repair
    /// nothing more. A request that is made during a build thus needs another one.
    needs_repair: AtomicBool,
    repairs: Mutex<Repairs>,
}

#[derive(Default)]
struct Repairs {
    faulty: BTreeSet<FileId>,
    /// The first value that could not be read in each file.
    bad_values: BTreeMap<FileId, Corruption>,
    supplied: BTreeMap<ValueId, SuppliedValue>,
}

/// A peer's copy of a lost value.
#[derive(Clone)]
struct SuppliedValue {
    /// The file in which the value was lost.
    file: FileId,
    key: Bytes,
    version: VersionId,
    bytes: Bytes,
}

impl Faults {
    /// Records that a value cannot be read.
    pub(super) fn add_lost(&self, corruption: Corruption) {
        let mut repairs = self.repairs.lock();
        if repairs.faulty.insert(corruption.file) {
            self.needs_repair.store(true, Relaxed);
        }
        repairs.bad_values.entry(corruption.file).or_insert(corruption);
        self.bad_value.get_or_init(|| corruption);
    }
}

/// Reads values with blocking calls, so a core must not use it. It reads ahead once it notices that
/// the values are in file order.
pub struct ValueReader<'a> {
    checkpoint: &'a Checkpoint,
    /// The latest read of each run, most recent first.
    windows: VecDeque<Window>,
    /// The segment offset that the next disk read should reach, as announced by `expect`. 0 if
    /// none.
    expected_end: u64,
}

/// The bytes of a segment that one read returned, from `offset` on.
struct Window {
    segment: u32,
    offset: u64,
    bytes: Bytes,
}

/// The state of a [`ValueReader`], without the borrow of the checkpoint.
#[derive(Default)]
pub struct Readahead(VecDeque<Window>);

impl ValueReader<'_> {
    /// See [`Checkpoint::resume_reader`].
    pub fn pause(self) -> Readahead {
        Readahead(self.windows)
    }

    /// Returns a verified value from the cache or the disk, without adding it to the cache. If the
    /// value is corrupt on disk, returns the copy that a peer has supplied. Without one, fails and
    /// marks the file as faulty; see also [fault](Checkpoint::fault).
    pub fn read(&mut self, value: &StoredValue) -> Result<Bytes, ReadError> {
        if let Some(cached) = self.checkpoint.cache().peek(value) {
            return Ok(Bytes::from_owner(cached));
        }
        let corruption = match self.read_from_disk(value) {
            Err(ReadError::Corrupt(corruption)) => corruption,
            read => return read,
        };
        let faults = &self.checkpoint.faults;
        if let Some(supplied) = faults.repairs.lock().supplied.get(&value.id()) {
            return Ok(supplied.bytes.clone());
        }
        faults.add_lost(corruption);
        Err(corruption.into())
    }

    /// Loads the value of `version` if it is stored, and passes the version to the closure `read`.
    pub fn read_with<T>(
        &mut self,
        version: VersionRef<'_>,
        read: impl FnOnce(VersionRef<'_>) -> T,
    ) -> Result<T, ReadError> {
        let Some(value) = version.stored() else { return Ok(read(version)) };
        Ok(read(version.with_value(&self.read(&value)?)))
    }

    /// Announces the values that will be read next, so that a single disk read fetches them all.
    /// They must be in one segment, in file order.
    pub(in crate::mvcc) fn expect(&mut self, values: &[StoredValue]) {
        if let Some(last) = values.last() {
            self.expected_end = self.checkpoint.segments[&last.place.segment].end_of(last.place);
        }
    }

    fn read_from_disk(&mut self, value: &StoredValue) -> Result<Bytes, ReadError> {
        let place = value.place;
        let segment = &self.checkpoint.segments[&place.segment];
        let value_end = segment.end_of(place);
        let offset = segment.file_range.start.saturating_add(place.offset);
        let corrupt = |why| Corruption { file: segment.file, offset, why };
        if value_end > segment.len_bytes() {
            return Err(corrupt(CorruptionKind::Truncated).into());
        }
        let continues = |window: &Window| {
            let reach = window.bytes.len() as u64 + GAP_BYTES_MAX;
            window.segment == place.segment
                && (window.offset..window.offset + reach).contains(&place.offset)
        };
        let run = match self.windows.iter().position(continues) {
            Some(index) => self.windows.remove(index),
            None => None,
        };
        let window = match run {
            Some(window) if value_end <= window.offset + window.bytes.len() as u64 => window,
            run => {
                let previous_bytes = run.map_or(0, |window| window.bytes.len() as u64);
                let readahead_end = place.offset + READAHEAD_BYTES_MAX.min(2 * previous_bytes);
                let expected_end = std::mem::take(&mut self.expected_end);
                let end = value_end.max(readahead_end).max(expected_end).min(segment.len_bytes());
                let handle = &*self.checkpoint.files[&segment.file];
                let read =
                    |end| files::read(handle, segment.file, offset..segment.file_range.start + end);
                let bytes = match read(end) {
                    // The bad sector may be in the readahead, so retry with only this value.
                    Err(ReadError::Corrupt(_)) if end > value_end => read(value_end),
                    read => read,
                };
                Window { segment: place.segment, offset: place.offset, bytes: bytes? }
            }
        };
        let start = (place.offset - window.offset) as usize;
        let bytes = segment.verify(value, &window.bytes[start..]);
        let bytes = bytes.map(|bytes| window.bytes.slice_ref(bytes));
        self.windows.push_front(window);
        let mut sum_bytes = 0;
        let fits = |window: &&Window| {
            sum_bytes += window.bytes.len();
            sum_bytes <= WINDOWS_BYTES_MAX
        };
        let fitting = self.windows.iter().take_while(fits).count();
        self.windows.truncate(fitting.clamp(1, WINDOWS_MAX));
        bytes.ok_or_else(|| corrupt(CorruptionKind::Checksum).into())
    }
}

impl Checkpoint {
    pub fn reader(&self) -> ValueReader<'_> {
        self.resume_reader(Readahead::default())
    }

    /// Resumes a paused reader. It must have been created on this checkpoint.
    pub fn resume_reader(&self, Readahead(windows): Readahead) -> ValueReader<'_> {
        ValueReader { checkpoint: self, windows, expected_end: 0 }
    }

    #[inline]
    pub fn cache(&self) -> &ValueCache {
        &self.settings.cache
    }

    /// The file and the byte range of a value, excluding its tag.
    pub fn locate(&self, place: Place) -> (FileId, Range<u64>) {
        let Segment { file, file_range, .. } = &self.segments[&place.segment];
        (
            *file,
            file_range.start.saturating_add(place.offset)
                ..file_range.start.saturating_add(place.end()),
        )
    }

    /// Reads the bytes `part` of the value at `place`. The caller must verify them.
    pub(in crate::mvcc) fn read_unverified(
        &self,
        place: Place,
        part: Range<usize>,
    ) -> Result<Bytes, ReadError> {
        let (file, Range { start, .. }) = self.locate(place);
        files::read(&*self.files[&file], file, start + part.start as u64..start + part.end as u64)
    }

    /// Finds and verifies a value in `file`, which is the entire contents of the value's file.
    pub fn value_in<'a>(
        &self,
        file: &'a [u8],
        value: &StoredValue,
    ) -> Result<&'a [u8], Corruption> {
        let (name, file_range) = self.locate(value.place);
        let stored = file.get(file_range.start as usize..).unwrap_or_default();
        let corrupt =
            Corruption { file: name, offset: file_range.start, why: CorruptionKind::Checksum };
        self.segments[&value.place.segment].verify(value, stored).ok_or(corrupt)
    }

    #[cfg(test)]
    pub(in crate::mvcc) fn read_file(
        &self,
        file: FileId,
        range: Range<u64>,
    ) -> Result<Bytes, ReadError> {
        files::read(&*self.files[&file], file, range)
    }

    /// Visits the stored values of these `blocks` that are in the segments that `is_wanted` selects.
    pub(in crate::mvcc) fn visit_stored<'a>(
        &'a self,
        blocks: Range<usize>,
        is_wanted: impl Fn(u32) -> bool,
        mut each: impl FnMut(StoredVersion<'a>),
    ) {
        for block in blocks {
            let segments = self.loaded[block].stored.iter().map(|(number, _)| *number);
            let wanted: Vec<u32> = segments.filter(|number| is_wanted(*number)).collect();
            if wanted.is_empty() {
                continue;
            }
            let view = self.view(block);
            visit_entries(view.versions());
            for (k, v) in view.stored_in(|number| wanted.binary_search(&number).is_ok()) {
                let version = view.version(k, v).expect("verified");
                let next = if v + 1 < view.first(k + 1) {
                    view.id(v + 1).map(|(revision, _)| revision)
                } else {
                    self.next_block_from(block)
                };
                let at = VersionAt { block: block as u32, k: k as u32, v: v as u32 };
                let value = version.stored().expect("it is in a segment");
                each(StoredVersion { at, version, value, next });
            }
        }
    }

    /// Reads each key's latest value into the cache, if that value is in a segment. Does nothing
    /// unless all of these values fit. Calls `pause` after each read, with the value's size in
    /// bytes, and stops if it returns false.
    pub fn warm_cache(&self, pause: &mut dyn FnMut(usize) -> bool) -> Result<(), ReadError> {
        let mut values = Vec::new();
        let capacity_bytes = self.cache().capacity_bytes();
        let mut needed_bytes = 0;
        let add = |StoredVersion { value, next, .. }| {
            if next.is_none() {
                needed_bytes += ValueCache::entry_bytes(value.place.len.into());
                if needed_bytes <= capacity_bytes {
                    values.push(value);
                }
            }
        };
        self.visit_stored(0..self.blocks.len(), |_| true, add);
        if needed_bytes > capacity_bytes {
            return Ok(());
        }
        values.retain(|value| self.cache().peek(value).is_none());
        values.sort_unstable();
        let mut reader = self.reader();
        for value in &values {
            self.cache().insert(value, reader.read(value)?[..].into());
            if !pause(value.place.len as usize) {
                break;
            }
        }
        Ok(())
    }

    /// Records that a part of `file` is corrupt, so that the next checkpoint replaces the file.
    pub fn report_faulty(&self, file: FileId) {
        self.faults.repairs.lock().faulty.insert(file);
        self.request_repair();
    }

    /// Asks for a checkpoint that tries again to replace the faulty files.
    pub fn request_repair(&self) {
        self.faults.needs_repair.store(true, Relaxed);
    }

    pub fn needs_repair(&self) -> bool {
        self.faults.needs_repair.load(Relaxed)
    }

    /// Called by a build before it reads the [faulty files](Checkpoint::faulty_files).
    pub(in crate::mvcc) fn begin_repair(&self) {
        self.faults.needs_repair.store(false, Relaxed);
    }

    /// Adds the faults of `previous` whose files this checkpoint still uses. Faults are reported to
    /// `previous` until this checkpoint has replaced it, so the call must be repeated then.
    pub fn inherit_faults(&self, previous: &Checkpoint) {
        let remains = |file: &FileId| self.files.contains_key(file);
        let old = previous.faults.repairs.lock();
        let mut new = self.faults.repairs.lock();
        new.faulty.extend(old.faulty.iter().filter(|file| remains(file)));
        // A file remains until its last value is repaired, which can take many checkpoints.
        let supplied = old.supplied.iter().filter(|(_, value)| self.is_still_lost(value));
        new.supplied.extend(supplied.map(|(id, value)| (*id, value.clone())));
        new.bad_values.extend(old.bad_values.iter().filter(|(file, _)| remains(file)));
        if let Some(fault) = new.bad_values.values().next() {
            self.faults.bad_value.get_or_init(|| *fault);
        }
        if previous.needs_repair() && !new.faulty.is_empty() {
            self.request_repair();
        }
    }

    fn is_still_lost(&self, value: &SuppliedValue) -> bool {
        let stored = self.version_at(&value.key, value.version).and_then(|it| it.stored());
        stored.is_some_and(|stored| self.locate(stored.place).0 == value.file)
    }

    /// The memory of the values that peers have supplied, and that no checkpoint has stored yet.
    pub fn supplied_bytes(&self) -> usize {
        let repairs = self.faults.repairs.lock();
        let bytes = |it: &SuppliedValue| it.key.len() + it.bytes.len() + REPAIR_OVERHEAD_BYTES;
        repairs.supplied.values().map(bytes).sum()
    }

    pub fn faulty_files(&self) -> BTreeSet<FileId> {
        self.faults.repairs.lock().faulty.clone()
    }

    /// Returns the values in faulty files that this member cannot read, with their keys. Stops once
    /// they would take `bytes_max` of memory if they were supplied. Performs blocking I/O.
    pub fn lost_values(&self, bytes_max: usize) -> Vec<(Bytes, StoredValue)> {
        let faulty = self.faulty_files();
        let mut reader = self.reader();
        let mut lost = Vec::new();
        let mut bytes = 0;
        // One segment at a time, because a list of all their values could be as large as the index.
        for (number, _) in self.segments.iter().filter(|(_, it)| faulty.contains(&it.file)) {
            let mut suspects = Vec::new();
            let is_wanted = |other| other == *number;
            self.visit_stored(0..self.blocks.len(), is_wanted, |it| {
                suspects.push((it.value, it.version.key))
            });
            suspects.sort_unstable();
            for (value, key) in suspects {
                if bytes >= bytes_max {
                    return lost;
                }
                if reader.read(&value).is_err() {
                    bytes += key.len() + value.place.len as usize + REPAIR_OVERHEAD_BYTES;
                    lost.push((Bytes::copy_from_slice(key), value));
                }
            }
        }
        lost
    }

    /// Keeps a peer's copy of a lost value in memory, until a checkpoint has stored it. Returns
    /// false if `bytes` do not have the length and the CRC that the index records for the value.
    pub fn supply(&self, key: Bytes, value: &StoredValue, bytes: Bytes) -> bool {
        if !value.place.matches(&bytes) {
            return false;
        }
        let (file, _) = self.locate(value.place);
        let supplied = SuppliedValue { file, key, version: value.version, bytes };
        self.faults.repairs.lock().supplied.insert(value.id(), supplied);
        true
    }
}
