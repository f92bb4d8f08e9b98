//! A cache of the key counts that shards have reported to this core. A client lists a large range
//! in pages, which are requests with a limit, all at one revision. Each page's response includes
//! the count of its whole range, and waking every core for that would cost more than reading the
//! rows.
//!
//! A count at a committed revision never changes, so the later pages of a list can reuse it. The
//! count also stays valid at later revisions, as long as the same shard owns the range and neither
//! creates nor deletes a key. The first page of a new list can then reuse it too.

use std::collections::BTreeMap;

use cored_store::mvcc::KeySetRevision;
use cored_store::types::{KeyRange, Revision};

/// The cache is cleared when it exceeds this size, which is enough for about 4,000 counts.
const BYTES_MAX: usize = 1 << 20;

/// The approximate memory of a count, excluding the bounds of its range.
const COUNT_BYTES: usize = 200;

#[derive(Default)]
pub(super) struct ReportedCounts {
    /// The counts of each range, by ascending revision.
    ranges: BTreeMap<KeyRange, Vec<ReportedCount>>,
    bytes: usize,
}

pub(super) struct ReportedCount {
    pub(super) at: Revision,
    pub(super) count: i64,
    /// The version of the range map at revision `at`, if it is known.
    pub(super) map_version: Option<u64>,
    /// The revision at which the reporting shard last created or deleted a key. The shard keeps
    /// updating this shared value.
    pub(super) key_set: KeySetRevision,
}

impl ReportedCounts {
    /// The number of keys in `range` at revision `at`, if it is known. `map_version` is the version
    /// of this core's range map.
    ///
    /// This core must have reached `at`. Only then is the range's owner certain to have updated
    /// `key_set` for all writes up to `at`.
    pub(super) fn get(&self, range: &KeyRange, at: Revision, map_version: u64) -> Option<i64> {
        let counts = self.ranges.get(range)?;
        let known = counts[..counts.partition_point(|known| known.at <= at)].last()?;
        if known.at == at {
            return Some(known.count);
        }
        let is_unchanged =
            known.map_version == Some(map_version) && known.key_set.get() <= known.at;
        if is_unchanged { Some(known.count) } else { None }
    }

    pub(super) fn insert(&mut self, range: &KeyRange, reported: ReportedCount) {
        if self.bytes > BYTES_MAX {
            *self = ReportedCounts::default();
        }
        self.bytes += COUNT_BYTES + range.start.len() + range.end.as_ref().map_or(0, Vec::len);
        let counts = self.ranges.entry(range.clone()).or_default();
        match counts.binary_search_by_key(&reported.at, |known| known.at) {
            Ok(index) => counts[index] = reported,
            Err(index) => counts.insert(index, reported),
        }
    }
}
