//! The compact in-memory form of a block's old versions, those that are not their key's latest. On
//! disk, an old version whose value is in a segment takes 57 bytes. Here it takes 8 to 15, because
//! the versions of a block have similar fields, and a `Table` stores only their differences.

use super::super::search::partition_point;
use super::super::value::{Place, Value};
use super::super::version::{VersionId, VersionRef};
use super::block::BlockView;
use super::table::Table;
use crate::types::{LeaseId, Revision};

/// The IDs and the revision order of all of a block's versions, and the contents of its old ones. A
/// version is *old* if it is not the latest of its key in this block.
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
    /// For each old version: its row in `runs`, whether its value is *stored* in a segment, and
    /// where the value is. Version v of key k has row v - k, because the latest versions of the k
    /// earlier keys have no row.
    ///
    /// ```text
    ///                      run  stored  segment  offset     length  CRC
    /// value in a segment   run  1       segment  in it      length  CRC
    /// value in `heap`      run  0       0        in `heap`  length  0
    /// ```
    old: Table<6>,
    /// For each run: create revision, etcd's `version` field minus the version's index v, lease. A
    /// *run* is a sequence of consecutive old versions in which all three are equal. An update of a
    /// key increments both `version` and v, so updates with the same lease share one row.
    runs: Table<3>,
    /// The old values that are not in segments.
    heap: Box<[u8]>,
}

impl PackedHistory {
    /// Packs a verified block.
    pub(super) fn of(block: BlockView<'_>) -> PackedHistory {
        let mut old = Vec::with_capacity(block.versions() - block.keys());
        let mut runs = Vec::new();
        let mut heap = Vec::new();
        for k in 0..block.keys() {
            let versions = block.versions_of(k);
            for v in versions.start..versions.end - 1 {
                let version = block.version(k, v).expect("verified");
                let run = [version.create.0, version.version - v as i64, version.lease.0];
                if runs.last() != Some(&run) {
                    runs.push(run);
                }
                let run = runs.len() as i64 - 1;
                old.push(match version.value {
                    Value::Stored(place) => {
                        let Place { segment, offset, len, crc } = Place::decode(&place);
                        [run, 1, segment.into(), offset as i64, len.into(), crc.into()]
                    }
                    Value::Loaded(bytes) => {
                        let offset = heap.len() as i64;
                        heap.extend_from_slice(bytes);
                        [run, 0, 0, offset, bytes.len() as i64, 0]
                    }
                });
            }
        }
        let first = |k| [block.versions_of(k).start as i64];
        let id = |v| block.id(v).map(|(revision, sub)| [revision.0, sub.into()]);
        let ordered = |rank| block.ordered(rank).map(|v| [v as i64 - rank as i64]);
        PackedHistory {
            firsts: Table::of(&(0..=block.keys()).map(first).collect::<Vec<_>>()),
            ids: Table::of(&(0..).map_while(id).collect::<Vec<_>>()),
            order: Table::of(&(0..).map_while(ordered).collect::<Vec<_>>()),
            old: Table::of(&old),
            runs: Table::of(&runs),
            heap: heap.as_slice().into(),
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
