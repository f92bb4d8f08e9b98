//! Identifies the value of a version whose bytes are in a checkpoint file.

use super::value::{Place, Value};
use super::version::{VersionId, VersionRef};

/// A version's value in a checkpoint file. Sorts by its place.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct StoredValue {
    pub place: Place,
    pub version: VersionId,
}

/// Identifies a stored value in the cache and in the other in-memory maps of values. Unlike a
/// [`Place`], it stays the same when a checkpoint moves the value to another segment.
///
/// It combines the [`VersionId`] with the value's CRC. The CRC alone would not identify a value,
/// because clients can choose different values with the same CRC.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub(super) struct ValueId(
    /// The revision.
    i64,
    /// The sub-revision in the upper half, and the value's CRC in the lower.
    u64,
);

impl StoredValue {
    #[inline]
    pub(super) fn id(&self) -> ValueId {
        let (revision, sub) = self.version;
        ValueId(revision.0, u64::from(sub) << 32 | u64::from(self.place.crc))
    }

    /// The ID of one of the value's [extents](super::extents). It differs from that of any value,
    /// because its revision is negative.
    pub(super) fn extent_id(&self, number: usize) -> ValueId {
        let ValueId(revision, rest) = self.id();
        ValueId(!revision, rest ^ number as u64)
    }
}

impl<'a> VersionRef<'a> {
    /// Where the value is on disk, or `None` if it is loaded.
    #[inline]
    pub fn stored(&self) -> Option<StoredValue> {
        let Value::Stored(place) = self.value else { return None };
        Some(StoredValue { place: Place::decode(&place), version: self.id() })
    }

    #[inline]
    pub fn with_value(self, bytes: &'a [u8]) -> VersionRef<'a> {
        VersionRef { value: Value::Loaded(bytes), ..self }
    }
}
