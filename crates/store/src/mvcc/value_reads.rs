//! How a core gets the values that are stored in checkpoint files, without waiting for the disk.
//!
//! An operation runs with the values that are in memory, and the store records which values were
//! missing. If any were, the caller discards the result, has another thread read them, and runs the
//! operation again. Each such execution is an *attempt*. For an operation that needs the values a,
//! b and c:
//!
//! ```text
//! thread   call             effect
//! core     read_value       a is in the cache; b and c are recorded as missing
//! core     end_attempt      returns a, and the disk reads for b and c
//! reader   ValueRead::run   reads b and c
//! core     hold(a, b, c)    the operation runs again, and finds all its values
//! ```
//!
//! An operation can hold its values between attempts, so it completes even if the cache evicts
//! them. Frequent writes to its keys cannot cause endless retries either, because versions newer
//! than the checkpoint are always in memory.

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::ops::Range;
use std::sync::Arc;

use bytes::BytesMut;
use elsa::FrozenMap;
use foldhash::fast::FixedState;

use super::checkpoint::{Checkpoint, ReadError};
use super::extents::{EXTENT_BYTES, Extents};
use super::stored_value::{StoredValue, ValueId};
use super::{Store, VersionRef};

/// An attempt stops recording missing values once it has this many, or once they total
/// `MISSING_BYTES_MAX`. Later attempts request the rest.
const MISSING_MAX: usize = 2048;
const MISSING_BYTES_MAX: usize = 4 << 20;

/// Values share a disk read if at most `GAP_BYTES_MAX` lie between neighbors, and the read spans at
/// most `READ_BYTES_MAX`, gaps included.
const GAP_BYTES_MAX: u64 = 16 << 10;
pub const READ_BYTES_MAX: u64 = 256 << 10;

/// Values that an operation keeps in memory between attempts.
#[derive(Debug, Default)]
pub struct HeldValues(HashMap<ValueId, Arc<[u8]>, FixedState>);

impl HeldValues {
    pub fn add(&mut self, more: HeldValues) {
        self.0.extend(more.0);
    }

    /// The size of the values.
    pub fn bytes(&self) -> u64 {
        self.0.values().map(|value| value.len() as u64).sum()
    }
}

/// The values that an attempt needed but did not find in memory.
#[derive(Debug)]
pub struct MissingValues {
    /// The disk reads that fetch the missing values. Never empty.
    pub reads: Vec<ValueRead>,
    /// The values that the attempt held: those from `Store::hold`, and those that
    /// `Store::read_value` found in the cache.
    pub held: HeldValues,
    /// Whether the attempt began with values that were read for an earlier one.
    pub is_retry: bool,
}

impl MissingValues {
    /// The size of the missing values.
    pub fn read_bytes(&self) -> u64 {
        self.reads.iter().map(ValueRead::bytes).sum()
    }

    /// The size of the values that the next attempt would hold.
    pub fn needed_bytes(&self) -> u64 {
        self.held.bytes() + self.read_bytes()
    }
}

/// One read from the disk, of values that are close together. Their file is not deleted while the
/// read exists.
#[derive(Debug)]
pub struct ValueRead {
    checkpoint: Arc<Checkpoint>,
    /// In file order.
    values: Vec<StoredValue>,
    /// A read for a part of a value has these instead of `values`.
    extents: Option<Extents>,
    /// Whether the values are added to the cache.
    pub fills_cache: bool,
}

impl ValueRead {
    /// The size of the values.
    pub fn bytes(&self) -> u64 {
        if let Some(extents) = &self.extents {
            return extents.part().len() as u64;
        }
        self.values.iter().map(|value| u64::from(value.place.len)).sum()
    }

    /// How much a read of whole values takes from the file, including the gaps between them.
    fn span_bytes(&self) -> u64 {
        self.values[self.values.len() - 1].place.end() - self.values[0].place.offset
    }

    /// Whether `value`, which is after this read's values in file order, is close enough to share
    /// the read.
    fn can_include(&self, value: &StoredValue) -> bool {
        let first = self.values[0].place;
        let last = self.values[self.values.len() - 1].place;
        last.segment == value.place.segment
            && value.place.offset <= last.end() + GAP_BYTES_MAX
            && value.place.end() <= first.offset + READ_BYTES_MAX
    }

    /// Reads and verifies the values. Blocks, so a core must not call it. The checkpoint records
    /// any corruption.
    pub fn run(self) -> Result<HeldValues, ReadError> {
        let mut reader = self.checkpoint.reader();
        let mut held = HeldValues::default();
        if let Some(extents) = &self.extents {
            extents.read(&self.checkpoint, |id, bytes| drop(held.0.insert(id, bytes)))?;
        }
        reader.expect(&self.values);
        for value in &self.values {
            let bytes: Arc<[u8]> = reader.read(value)?[..].into();
            if self.fills_cache {
                self.checkpoint.cache().insert(value, Arc::clone(&bytes));
            }
            held.0.insert(value.id(), bytes);
        }
        Ok(held)
    }
}

/// The state of the current attempt.
#[derive(Default)]
pub(super) struct Attempt {
    held: FrozenMap<ValueId, Arc<[u8]>, FixedState>,
    missing: RefCell<Vec<StoredValue>>,
    missing_extents: RefCell<Vec<Extents>>,
    missing_bytes: Cell<usize>,
    /// Whether `held` or `missing` may have entries.
    is_used: Cell<bool>,
    is_retry: bool,
    cache_hits: Cell<u64>,
    cache_misses: Cell<u64>,
}

impl Store {
    /// Returns `version` with its value, which stays in memory until [`Store::end_attempt`]. If
    /// the value is only on the disk, notes it as missing and returns `None`.
    #[inline]
    pub fn read_value<'a>(&'a self, version: VersionRef<'a>) -> Option<VersionRef<'a>> {
        let Some(value) = version.stored() else { return Some(version) };
        let held = &self.attempt.held;
        if let Some(bytes) = held.get(&value.id()) {
            return Some(version.with_value(bytes));
        }
        self.attempt.is_used.set(true);
        let cached = self.look_up(value)?;
        let bytes = held.insert(value.id(), cached);
        Some(version.with_value(bytes))
    }

    /// Like [`Store::read_value`], for a value that is needed only during `read`. This is faster,
    /// because the attempt does not hold the value.
    #[inline]
    pub fn read_with<T>(
        &self,
        version: VersionRef<'_>,
        read: impl FnOnce(VersionRef<'_>) -> T,
    ) -> Option<T> {
        let Some(value) = version.stored() else { return Some(read(version)) };
        if self.attempt.is_used.get()
            && let Some(bytes) = self.attempt.held.get(&value.id())
        {
            return Some(read(version.with_value(bytes)));
        }
        Some(read(version.with_value(&self.look_up(value)?)))
    }

    /// Like [`Store::read_with`], for a caller that cannot wait for the disk. If the value is not
    /// in the cache, it returns `None` without recording the value as missing.
    #[inline]
    pub fn read_cached<T>(
        &self,
        version: VersionRef<'_>,
        read: impl FnOnce(VersionRef<'_>) -> T,
    ) -> Option<T> {
        let Some(value) = version.stored() else { return Some(read(version)) };
        let bytes = self.checkpoint.get()?.cache().get(value.id())?;
        Some(read(version.with_value(&bytes)))
    }

    /// Appends the bytes `part` of the value of `version` to `out`, at a cost in proportion to `part`.
    /// If they are only on the disk, notes them as missing.
    pub(super) fn read_part(
        &self,
        version: VersionRef<'_>,
        part: Range<usize>,
        out: &mut BytesMut,
    ) {
        if part.is_empty() {
            return;
        }
        let needs_most = 2 * part.len().max(EXTENT_BYTES) >= version.value.len();
        let value = match version.stored() {
            Some(value) if !needs_most => value,
            _ => {
                self.read_with(version, |loaded| {
                    out.extend_from_slice(&loaded.value.bytes()[part])
                });
                return;
            }
        };
        let attempt = &self.attempt;
        let checkpoint = self.checkpoint.get().expect("stored values belong to the checkpoint");
        if let Some(whole) = checkpoint.cache().get(value.id()) {
            attempt.cache_hits.update(|hits| hits + 1);
            return out.extend_from_slice(&whole[part]);
        }
        attempt.is_used.set(true);
        let extents = Extents::covering(value, &part);
        for number in extents.numbers.clone() {
            let Some(extent) = attempt.held.get(&value.extent_id(number)) else {
                attempt.missing_bytes.update(|bytes| bytes + extents.part().len());
                attempt.cache_misses.update(|misses| misses + 1);
                return attempt.missing_extents.borrow_mut().push(extents);
            };
            let start = number * EXTENT_BYTES;
            let end = extent.len().min(part.end - start);
            out.extend_from_slice(&extent[part.start.saturating_sub(start)..end]);
        }
    }

    /// Requests the value of `version` for the next attempt, unless it is in the cache. This is for
    /// an operation that drops its held values while it waits, so a held value is requested too.
    /// Otherwise two sets of values could evict each other from a small cache in turns, and the
    /// operation would advance by only one row for each set that it reads.
    pub fn prefetch(&self, version: VersionRef<'_>) {
        let Some(value) = version.stored() else { return };
        if self.attempt.held.get(&value.id()).is_some() {
            self.note_missing(value);
        } else {
            self.look_up(value);
        }
    }

    /// Looks for `value` in the cache, and notes it as missing if it is not there.
    #[inline]
    fn look_up(&self, value: StoredValue) -> Option<Arc<[u8]>> {
        let checkpoint = self.checkpoint.get().expect("stored values belong to the checkpoint");
        let found = checkpoint.cache().get(value.id());
        if found.is_some() {
            self.attempt.cache_hits.update(|hits| hits + 1);
        } else {
            self.note_missing(value);
        }
        found
    }

    fn note_missing(&self, value: StoredValue) {
        let Attempt { missing, missing_bytes, is_used, cache_misses, .. } = &self.attempt;
        if self.can_miss_more() {
            missing.borrow_mut().push(value);
            missing_bytes.update(|bytes| bytes + value.place.len as usize);
            cache_misses.update(|misses| misses + 1);
            is_used.set(true);
        }
    }

    /// How much the disk must read for the whole values that the current attempt lacks.
    pub fn missing_disk_bytes(&self) -> u64 {
        self.missing_reads().iter().map(ValueRead::span_bytes).sum()
    }

    /// Whether the current attempt lacks a value.
    #[inline]
    pub fn has_missed(&self) -> bool {
        self.attempt.missing_bytes.get() > 0
    }

    fn can_miss_more(&self) -> bool {
        self.attempt.missing.borrow().len() < MISSING_MAX
            && self.attempt.missing_bytes.get() < MISSING_BYTES_MAX
    }

    /// Provides values for the next attempt.
    pub fn hold(&mut self, values: HeldValues) {
        *self.attempt.held.as_mut() = values.0;
        self.attempt.is_retry = true;
        self.attempt.is_used.set(true);
    }

    /// Ends the attempt, and releases the values that the store held for it. If any value was
    /// missing, returns the disk reads to run, together with the released values. Must be called
    /// after every operation that reads values, before the checkpoint changes.
    #[inline]
    pub fn end_attempt(&mut self) -> Option<MissingValues> {
        if !self.attempt.is_used.get() {
            return None;
        }
        self.attempt.is_used.set(false);
        self.take_missing()
    }

    fn take_missing(&mut self) -> Option<MissingValues> {
        let held = HeldValues(std::mem::take(self.attempt.held.as_mut()));
        let is_retry = std::mem::take(&mut self.attempt.is_retry);
        let has_missed = self.has_missed();
        let mut reads = self.missing_reads();
        self.attempt.missing.take();
        self.attempt.missing_bytes.set(0);
        for extents in self.attempt.missing_extents.take() {
            reads.push(ValueRead {
                checkpoint: Arc::clone(self.checkpoint.get()?),
                values: Vec::new(),
                extents: Some(extents),
                fills_cache: true,
            });
        }
        debug_assert_eq!(has_missed, !reads.is_empty(), "an attempt must know that it has missed");
        if reads.is_empty() {
            return None;
        }
        Some(MissingValues { reads, held, is_retry })
    }

    /// Groups the missing values into disk reads.
    fn missing_reads(&self) -> Vec<ValueRead> {
        let mut missing = self.attempt.missing.borrow_mut();
        missing.sort_unstable();
        missing.dedup();
        let mut reads = Vec::<ValueRead>::new();
        let Some(checkpoint) = self.checkpoint.get() else { return reads };
        for &value in missing.iter() {
            match reads.last_mut() {
                Some(read) if read.can_include(&value) => read.values.push(value),
                _ => reads.push(ValueRead {
                    checkpoint: Arc::clone(checkpoint),
                    values: vec![value],
                    extents: None,
                    fills_cache: true,
                }),
            }
        }
        reads
    }

    /// How many stored values this store has found in the cache.
    pub fn cache_hits(&self) -> u64 {
        self.attempt.cache_hits.get()
    }

    /// How many stored values this store has requested from the disk.
    pub fn cache_misses(&self) -> u64 {
        self.attempt.cache_misses.get()
    }
}
