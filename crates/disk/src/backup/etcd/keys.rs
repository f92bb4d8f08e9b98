//! Sorts the versions in an etcd snapshot by key.
//!
//! etcd stores versions in revision order. To sort them, all keys are copied into one buffer, with
//! one row per version. Values stay in the file.

use cored_store::mvcc::build::{BulkBuild, Sink};
use cored_store::mvcc::checkpoint::{Contents, ValueSettings};
use cored_store::mvcc::{REVISION_KEY_BYTES, TOMBSTONE, VersionRef};
use cored_store::types::Revision;

use super::{Error, Snapshot, version_id};
use crate::backup::key_value;

/// A cursor over a snapshot's versions, grouped by key. See [`Snapshot::by_key`].
#[derive(Debug)]
pub struct ByKey<'a> {
    bytes: &'a [u8],
    keys: Vec<u8>,
    /// Sorted by key, then by version ID.
    rows: Vec<Row>,
    next: usize,
    compacted: Revision,
}

#[derive(Clone, Copy, Debug)]
struct Row {
    key_at: u64,
    /// File offset of the entry: the revision key, followed by the value.
    entry_at: u64,
    key_bytes: u32,
    entry_bytes: u32,
}

impl<'a> ByKey<'a> {
    pub(super) fn new(snapshot: &Snapshot<'a>) -> Result<ByKey<'a>, Error> {
        let mut keys = Vec::new();
        let mut rows = Vec::new();
        for found in super::read_versions(&snapshot.keys) {
            let (entry, version) = found?;
            // The revision is that of the last entry, which need not be a version.
            if version.modified > snapshot.backup.revision {
                return Err(super::invalid("key", &entry, "it is above the last revision"));
            }
            // Each length fits in 32 bits, but their sum may not.
            let entry_bytes = u32::try_from(entry.key.len() + entry.value.len())
                .map_err(|_| super::invalid("key", &entry, "entry exceeds 4 GiB"))?;
            rows.push(Row {
                key_at: keys.len() as u64,
                entry_at: entry.at,
                key_bytes: version.key.len() as u32,
                entry_bytes,
            });
            keys.extend_from_slice(version.key);
        }
        let key = |row: &Row| &keys[row.key_at as usize..][..row.key_bytes as usize];
        // The sort is stable, so the versions of a key keep their order.
        rows.sort_by(|a, b| key(a).cmp(key(b)));
        let compacted = snapshot.backup.control.compacted;
        Ok(ByKey { bytes: snapshot.database.bytes(), keys, rows, next: 0, compacted })
    }

    /// Returns the next key, and fills `versions` with all its versions, oldest first.
    pub fn next_into(&mut self, versions: &mut Vec<VersionRef<'a>>) -> Option<&[u8]> {
        versions.clear();
        let first = *self.rows.get(self.next)?;
        let of_one_key = |row: &&Row| self.key(row) == self.key(&first);
        let count = self.rows[self.next..].iter().take_while(of_one_key).count();
        for row in &self.rows[self.next..self.next + count] {
            versions.push(self.version(row));
        }
        self.next += count;
        Some(self.key(&first))
    }

    /// Writes all keys to `sink`, as a checkpoint.
    pub fn build<S: Sink>(self, sink: &mut S) -> Result<Contents, S::Error> {
        let mut build = BulkBuild::new(sink, self.compacted, &ValueSettings::default());
        for rows in self.rows[self.next..].chunk_by(|a, b| self.key(a) == self.key(b)) {
            build.add_each(self.key(&rows[0]), rows.iter().map(|row| self.version(row)))?;
        }
        build.finish()
    }

    fn key(&self, row: &Row) -> &[u8] {
        &self.keys[row.key_at as usize..][..row.key_bytes as usize]
    }

    fn version(&self, row: &Row) -> VersionRef<'a> {
        let entry = &self.bytes[row.entry_at as usize..][..row.entry_bytes as usize];
        // A tombstone's revision key has an extra `t`. A `KeyValue` never starts with that byte, so
        // the test is unambiguous.
        let is_tombstone = entry.get(REVISION_KEY_BYTES) == Some(&TOMBSTONE);
        let (place, value) = entry.split_at(REVISION_KEY_BYTES + usize::from(is_tombstone));
        let ((modified, sub), _) = version_id(place).expect("the same bytes were read before");
        let version = key_value::decode(value).expect("the same bytes were read before");
        let version = VersionRef { modified, sub, ..version };
        if is_tombstone { super::tombstone(&version) } else { version }
    }
}
