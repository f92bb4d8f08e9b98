//! The compact in-memory form of a block's old versions, those that are not their key's latest. On
//! disk, an old version whose value is in a segment takes 57 bytes. Here it takes 8 to 15, because
//! the versions of a block have similar fields, and a `Table` stores only their differences.

use super::super::search::partition_point;
use super::super::value::{Place, Value};
use super::super::version::{VersionId, VersionRef};
use super::table::Table;
use crate::types::{LeaseId, Revision};

/// The IDs and the revision order of all of a block's versions, and the contents of its old ones.
/// An *old version* is one that is not the latest of its key in this block.
///
/// `k` is the index of a key in the block, and `v` that of a version. Both are the same as on disk:
/// versions are sorted by key, and then by version ID.
#[derive(PartialEq)]
pub(super) struct PackedHistory {
    /// For each key, the index of its first version. A final row holds the number of versions.
    firsts: Table<1>,
    /// For each version: revision, sub-revision.
    ids: Table<2>,
    /// Lists the versions in revision order. If version v comes i-th in that order, row i holds
    /// `v - i`. That difference is always zero, and takes no space, if the versions are already in
    /// revision order, as in a block with a single key.
    order: Table<1>,
    /// For each old version: its row in `runs`, whether its value is stored in a segment, and
    /// where the value is. Version v of key k has row v - k, because the latest versions of the k
    /// earlier keys have no row.
    ///
    /// ```text
    ///                      run  stored  segment  offset     length  CRC
    /// value in a segment   run  1       segment  in it      length  CRC
    /// value in `heap`      run  0       0        in `heap`  length  0
    /// ```
    old: Table<6>,
    /// For each run: create revision, etcd's `version` field minus the version's index v, lease. As
    /// in run-length encoding, a run is a sequence of consecutive old versions in which all three
    /// are equal. An update of a key increments both `version` and v, so updates with the same
    /// lease share one row.
    runs: Table<3>,
    /// The old values that are not in segments.
    heap: Box<[u8]>,
}

/// The contents of an old version, before it is packed.
#[derive(Clone, Copy)]
pub(super) struct OldVersion {
    pub(super) create: Revision,
    pub(super) version: i64,
    pub(super) lease: LeaseId,
    pub(super) is_stored: bool,
    /// Unless `is_stored`, only the offset and the length are set, and refer to the heap.
    pub(super) place: Place,
}

impl PackedHistory {
    /// Packs the versions of a block. `ends` has the index after each key's last version, `ids` has
    /// the ID of each version, and `order` lists the versions in revision order.
    pub(super) fn new(
        ends: impl Iterator<Item = u32> + Clone,
        ids: impl Iterator<Item = VersionId> + Clone,
        order: &[u32],
        old: &[OldVersion],
        heap: &[u8],
    ) -> PackedHistory {
        let mut runs = Vec::new();
        let mut run_of = Vec::with_capacity(old.len());
        let mut first = 0;
        for end in ends.clone() {
            for v in first..end - 1 {
                let version = &old[run_of.len()];
                let run = [version.create.0, version.version - i64::from(v), version.lease.0];
                if runs.last() != Some(&run) {
                    runs.push(run);
                }
                run_of.push(runs.len() as u32 - 1);
            }
            first = end;
        }
        let old_row = |(version, run): (&OldVersion, &u32)| {
            let Place { segment, offset, len, crc } = version.place;
            let is_stored = version.is_stored.into();
            [(*run).into(), is_stored, segment.into(), offset as i64, len.into(), crc.into()]
        };
        let distances = order.iter().enumerate().map(|(rank, v)| [i64::from(*v) - rank as i64]);
        PackedHistory {
            firsts: Table::of([0].into_iter().chain(ends).map(|first| [first.into()])),
            ids: Table::of(ids.map(|(revision, sub)| [revision.0, sub.into()])),
            order: Table::of(distances),
            old: Table::of(old.iter().zip(&run_of).map(old_row)),
            runs: Table::of(runs.iter().copied()),
            heap: heap.into(),
        }
    }

    pub(super) fn memory_bytes(&self) -> usize {
        size_of::<PackedHistory>()
            + self.firsts.heap_bytes()
            + self.ids.heap_bytes()
            + self.order.heap_bytes()
            + self.old.heap_bytes()
            + self.runs.heap_bytes()
            + self.heap.len()
    }

    pub(super) fn versions(&self) -> usize {
        self.ids.len()
    }

    /// The index of key `k`'s first version, or the number of versions if `k` is past the last key.
    #[inline]
    pub(super) fn first(&self, k: usize) -> usize {
        self.firsts.get(k).map_or(self.versions(), |[first]| first as usize)
    }

    /// The index of the key that version `v` belongs to.
    pub(super) fn key_of(&self, v: usize) -> usize {
        partition_point(1..self.firsts.len(), |k| self.first(k) <= v) - 1
    }

    #[inline]
    pub(super) fn id(&self, v: usize) -> Option<VersionId> {
        let [revision, sub] = self.ids.get(v)?;
        Some((Revision(revision), sub as u32))
    }

    /// The index of the version that comes `rank`-th in revision order.
    #[inline]
    pub(super) fn ordered(&self, rank: usize) -> Option<usize> {
        let [distance] = self.order.get(rank)?;
        Some((rank as i64 + distance) as usize)
    }

    /// For each old version in turn, the number of the segment with its value, if it is in one.
    pub(super) fn segments(&self) -> impl Iterator<Item = Option<u32>> {
        let rows = (0..).map_while(|row| self.old.get(row));
        rows.map(|[_, is_stored, segment, ..]| (is_stored == 1).then_some(segment as u32))
    }

    /// Version `v`, which must be an old version of `key`, whose index is `k`.
    pub(super) fn old<'a>(&'a self, key: &'a [u8], k: usize, v: usize) -> Option<VersionRef<'a>> {
        let (modified, sub) = self.id(v)?;
        let [run, is_stored, segment, offset, len, crc] = self.old.get(v - k)?;
        let [create, version_minus_v, lease] = self.runs.get(run as usize)?;
        let value = if is_stored == 1 {
            let place = Place {
                segment: segment as u32,
                offset: offset as u64,
                len: len as u32,
                crc: crc as u32,
            };
            Value::Stored(place.encode())
        } else {
            Value::Loaded(&self.heap[offset as usize..][..len as usize])
        };
        Some(VersionRef {
            key,
            value,
            create: Revision(create),
            modified,
            sub,
            version: version_minus_v + v as i64,
            lease: LeaseId(lease),
        })
    }
}
