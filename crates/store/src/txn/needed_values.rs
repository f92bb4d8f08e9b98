//! Scans for a transaction that holds its latches, and so can pause at a value that is on the disk.
//! The caller charges the disk reads that a scan requests.

use crate::mvcc::{Store, VersionRef};
use crate::types::{KeyRange, Revision};
use crate::work::{BYTES_PER_KEY, Meter};

/// Which values a scan reads.
pub(super) struct NeededValues<'f> {
    pub(super) needs_value: &'f dyn Fn(&VersionRef<'_>) -> bool,
    /// The most rows that the caller can use. No more values than this are prefetched.
    pub(super) rows_max: usize,
    /// How far a prefetch looks ahead, in keys of work.
    pub(super) prefetch_keys: usize,
}

impl NeededValues<'_> {
    /// Like [`Store::scan_metered`], but also pauses at the first row whose value is not in memory.
    /// It then requests the values of the next rows too, so that they are read together.
    pub(super) fn scan<'a>(
        &self,
        store: &'a Store,
        range: &'a KeyRange,
        at: Option<Revision>,
        meter: &Meter,
        each: &mut dyn FnMut(VersionRef<'a>) -> bool,
    ) -> Option<KeyRange> {
        let read = |row| if (self.needs_value)(&row) { store.read_value(row) } else { Some(row) };
        let mut missing = None;
        let rest = store.scan_metered(range, at, meter, &mut |row| {
            let Some(with_value) = read(row) else {
                missing = Some(row.key);
                return false;
            };
            each(with_value)
        });
        let Some(key) = missing else { return rest };
        let rest = KeyRange { start: key.to_vec(), end: range.end.clone() };
        let at = at.unwrap_or(Revision::MAX);
        let mut bytes = 0;
        store.scan_some(&rest, at, self.rows_max.min(self.prefetch_keys), &mut |row| {
            bytes += row.value.len();
            if (self.needs_value)(&row) {
                store.prefetch(row);
            }
            bytes < self.prefetch_keys * BYTES_PER_KEY
        });
        Some(rest)
    }
}
