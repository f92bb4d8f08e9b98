//! The rows that a multi-shard or large transaction has [read](super::reads) under latches.
//!
//! They implement [`State`], so the same evaluation code runs on them as on a single shard. Writes
//! are buffered, to be logged and applied later. For a range that is deleted without `prev_kv`, no
//! rows are gathered: its keys are only listed, as encoded tombstones.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Bound::{Included, Unbounded};

use bytes::Bytes;

use super::State;
use crate::limits::Limits;
use crate::mvcc::{Value, VersionRef};
use crate::redo::{Change, Chunk, Chunks, Write};
use crate::types::{KeyRange, LeaseId, Revision};
use crate::work::Meter;

/// An owned copy of a key's version.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct OwnedRow {
    /// Empty if the transaction does not need the value.
    pub value: Bytes,
    pub create: Revision,
    pub modified: Revision,
    /// Number of puts since the key was created, including this one.
    pub version: i64,
    pub lease: LeaseId,
}

impl OwnedRow {
    pub(super) fn to_version<'a>(&'a self, key: &'a [u8]) -> VersionRef<'a> {
        VersionRef {
            key,
            value: Value::Loaded(&self.value),
            create: self.create,
            modified: self.modified,
            // Transactions do not use the sub-revision.
            sub: 0,
            version: self.version,
            lease: self.lease,
        }
    }
}

/// What a transaction has read from its shards.
#[derive(Clone, Debug, Default)]
pub struct GatheredState {
    /// The latest live rows, including the effect of the transaction's own writes so far.
    pub latest: BTreeMap<Bytes, OwnedRow>,
    /// The live rows at old revisions, by revision.
    pub past: BTreeMap<Revision, BTreeMap<Bytes, OwnedRow>>,
    /// For each `RequestRange`, in execution order: the number of keys in its range that are
    /// missing from the gathered rows, for example because of a limit. `count` adds this to the
    /// rows that it finds. Keys that an earlier operation writes are not included.
    pub omitted: VecDeque<i64>,
    /// For each delete operation, in execution order: the tombstones for its keys in
    /// `listed_ranges`, in key order. No earlier operation writes a key between a chunk's first and
    /// last key, so `delete` never has to split a chunk.
    pub listed: VecDeque<Vec<Chunk>>,
    /// Disjoint ranges that are deleted without reading their rows. Maps each start to its end
    /// (`None` if unbounded).
    pub listed_ranges: BTreeMap<Vec<u8>, Option<Vec<u8>>>,
    /// Of the leases that the transaction's puts refer to, those that exist.
    pub leases: BTreeSet<LeaseId>,
    pub compacted: Revision,
    /// See [`State::current`].
    pub current: Revision,
    /// The highest revision applied in the shards that were read. The response waits until the
    /// watermark reaches it, so that the client sees nothing that may still be lost (R1).
    pub highest: Revision,
    /// The transaction's writes, in sub-revision order.
    pub writes: Chunks,
    /// The keys that the transaction has put so far.
    pub put_keys: BTreeSet<Bytes>,
    pub limits: Limits,
}

impl GatheredState {
    /// Adds a range's rows. If two operations have read the same row, the copy with a value is
    /// kept.
    pub(super) fn add(&mut self, at: Option<Revision>, added: Vec<(Bytes, OwnedRow)>) {
        let rows = match at {
            None => &mut self.latest,
            Some(at) => self.past.entry(at).or_default(),
        };
        if rows.is_empty() {
            // The rows are sorted, so bulk construction is much faster than inserting them one by
            // one.
            *rows = added.into_iter().collect();
            return;
        }
        for (key, row) in added {
            if !row.value.is_empty() || !rows.contains_key(&key) {
                rows.insert(key, row);
            }
        }
    }

    fn is_listed(&self, key: &[u8]) -> bool {
        let last = self.listed_ranges.range::<[u8], _>((Unbounded, Included(key))).next_back();
        last.is_some_and(|(_, end)| end.as_deref().is_none_or(|end| key < end))
    }

    fn rows(&self, at: Option<Revision>) -> Option<&BTreeMap<Bytes, OwnedRow>> {
        match at {
            None => Some(&self.latest),
            Some(at) => self.past.get(&at),
        }
    }

    pub(super) fn within(
        &self,
        range: &KeyRange,
        at: Option<Revision>,
    ) -> impl Iterator<Item = (&Bytes, &OwnedRow)> {
        let bounds = range.bounds();
        // `BTreeMap::range` panics on an inverted range.
        let rows = if range.is_empty() { None } else { self.rows(at) };
        rows.into_iter().flat_map(move |rows| rows.range::<[u8], _>(bounds))
    }
}

impl State for GatheredState {
    fn limits(&self) -> &Limits {
        &self.limits
    }

    fn get(&self, key: &[u8]) -> Option<VersionRef<'_>> {
        self.latest.get_key_value(key).map(|(key, row)| row.to_version(key))
    }

    fn read_value<'a>(&'a self, row: VersionRef<'a>) -> Option<VersionRef<'a>> {
        Some(row)
    }

    fn scan<'a>(
        &'a self,
        range: &'a KeyRange,
        at: Option<Revision>,
        meter: &Meter,
        visit: &mut dyn FnMut(VersionRef<'a>) -> bool,
    ) {
        for row in self.within(range, at).map(|(key, row)| row.to_version(key)) {
            let is_within_budget = meter.keys(1) && meter.bytes(row.key.len());
            if !is_within_budget || !visit(row) {
                return;
            }
        }
    }

    fn meter_count(&self, range: &KeyRange, at: Option<Revision>, _: usize, meter: &Meter) {
        meter.keys(self.within(range, at).count());
    }

    fn count(&mut self, range: &KeyRange, at: Option<Revision>) -> i64 {
        self.within(range, at).count() as i64 + self.omitted.pop_front().unwrap_or(0)
    }

    fn has_lease(&self, lease: LeaseId) -> bool {
        self.leases.contains(&lease)
    }

    fn compacted(&self) -> Revision {
        self.compacted
    }

    fn current(&self) -> Revision {
        self.current
    }

    fn put(&mut self, at: Revision, key: &Bytes, value: &Bytes, lease: LeaseId) {
        let key = Bytes::copy_from_slice(key);
        let value = Bytes::copy_from_slice(value);
        let before = self.latest.get(&key);
        let create = before.map_or(at, |row| row.create);
        let version = before.map_or(1, |row| row.version + 1);
        let change = Change::Put { value: value.clone(), create, version, lease };
        self.writes.push(&Write { key: key.clone(), change }, &self.limits);
        self.put_keys.insert(key.clone());
        self.latest.insert(key, OwnedRow { value, create, modified: at, version, lease });
    }

    fn delete(&mut self, take_revision: &mut dyn FnMut() -> Revision, range: &KeyRange) -> usize {
        let keys: Vec<Bytes> = self.within(range, None).map(|(key, _)| key.clone()).collect();
        let mut listed = self.listed.pop_front().unwrap_or_default().into_iter().peekable();
        let mut deleted = 0;
        // The keys to delete come from the gathered rows and from the listed chunks. Merge the two,
        // so that the tombstones are in key order.
        for key in keys {
            let is_before =
                |chunk: &Chunk| chunk.writes().next().is_none_or(|(first, _)| first < &key[..]);
            while let Some(chunk) = listed.next_if(is_before) {
                deleted += chunk.count();
                self.writes.append(chunk, &self.limits);
            }
            self.latest.remove(&key);
            // Write a tombstone unless a chunk already has one. A key in a listed range has a row
            // if another operation has read or put it. The chunks contain the keys that were only
            // read, but not those that this transaction has put.
            if !self.is_listed(&key) || self.put_keys.contains(&key) {
                deleted += 1;
                self.writes.push(&Write { key, change: Change::Delete }, &self.limits);
            }
        }
        for chunk in listed {
            deleted += chunk.count();
            self.writes.append(chunk, &self.limits);
        }
        if deleted > 0 {
            take_revision();
        }
        deleted
    }
}
