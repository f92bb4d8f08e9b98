//! A single version of a key: its packed in-memory form, and the [`VersionRef`] that readers get.
//!
//! As in etcd, a field or parameter named `version` is the *version number*: the number of puts
//! since the key was created.

use super::thin_bytes::{LENGTH_BYTES, ThinBytes};
use super::value::Value;
use crate::types::{LeaseId, Revision};

/// A version's place in the global write order: revision and sub-revision.
pub type VersionId = (Revision, u32);

/// Bits in the flags byte. [`PackedVersion`] describes the layout.
const TOMBSTONE: u8 = 1;
const FIRST: u8 = 2;
const LEASED: u8 = 4;

/// Offsets of the fields that every version has.
const SUB_AT: usize = 8;
const FLAGS_AT: usize = 12;
const FIXED_BYTES: usize = 13;

/// The optional fields are `create`, `version` and `lease`, of 8 bytes each.
const HEADER_BYTES_MAX: usize = FIXED_BYTES + 24;

/// An 8-byte handle to a version's packed bytes.
pub(super) enum Version {
    /// The placeholder for a key without versions, used only inside [`super::slots`].
    Absent,
    Packed(ThinBytes),
}

const _: () = assert!(size_of::<Version>() == 8, "part of the cost of a key");

/// The properties of a version that a layer's accounting needs.
#[derive(Clone, Copy, Debug)]
pub(super) struct VersionStats {
    pub(super) live: bool,
    pub(super) value_bytes: u32,
    /// Size of its allocation.
    pub(super) block_bytes: u32,
}

/// Builds the fields that precede the value in a [`PackedVersion`].
struct Header {
    bytes: [u8; HEADER_BYTES_MAX],
    len: usize,
}

impl Header {
    fn put(at: VersionId, create: Revision, version: i64, lease: LeaseId) -> Header {
        let first = version == 1 && create == at.0;
        let mut flags = 0;
        if first {
            flags |= FIRST;
        }
        if lease.is_some() {
            flags |= LEASED;
        }
        let mut header = Header::fixed(at, flags);
        if !first {
            header.push(&create.0.to_le_bytes());
            header.push(&version.to_le_bytes());
        }
        if lease.is_some() {
            header.push(&lease.0.to_le_bytes());
        }
        header
    }

    fn fixed(at: VersionId, flags: u8) -> Header {
        let mut header = Header { bytes: [0; HEADER_BYTES_MAX], len: 0 };
        let (revision, sub) = at;
        header.push(&revision.0.to_le_bytes());
        header.push(&sub.to_le_bytes());
        header.push(&[flags]);
        header
    }

    fn bytes(&self) -> &[u8] {
        &self.bytes[..self.len]
    }

    #[inline]
    fn push(&mut self, field: &[u8]) {
        self.bytes[self.len..self.len + field.len()].copy_from_slice(field);
        self.len += field.len();
    }
}

/// The bytes of a version in a layer.
///
/// ```text
/// offset  size  field
///      0     8  modified          little-endian, like all integers here
///      8     4  sub               the sub-revision
///     12     1  flags             TOMBSTONE, FIRST, LEASED
///     13    16  create, version   omitted with TOMBSTONE or FIRST
///      .     8  lease             only with LEASED
///      .   len  value             up to the end
/// ```
///
/// `FIRST` marks the version that creates its key: `create` equals `modified`, and `version` is 1.
/// Most keys are written once and have no lease, so most headers are 13 bytes.
struct PackedVersion<'a>(&'a [u8]);

impl Version {
    pub(super) fn put(
        at: VersionId,
        create: Revision,
        version: i64,
        lease: LeaseId,
        value: &[u8],
    ) -> Version {
        Version::Packed(ThinBytes::concat(Header::put(at, create, version, lease).bytes(), value))
    }

    pub(super) fn tombstone(at: VersionId) -> Version {
        Version::Packed(ThinBytes::concat(Header::fixed(at, TOMBSTONE).bytes(), &[]))
    }

    #[inline]
    fn packed(&self) -> PackedVersion<'_> {
        match self {
            Version::Packed(bytes) => PackedVersion(bytes),
            Version::Absent => unreachable!("placeholders are never read"),
        }
    }

    pub(super) fn modified(&self) -> Revision {
        self.id().0
    }

    pub(super) fn id(&self) -> VersionId {
        self.packed().id()
    }

    pub(super) fn is_live(&self) -> bool {
        self.packed().is_live()
    }

    /// The version as readers see it. As in etcd, a tombstone has only a key and a mod revision.
    #[inline]
    pub(super) fn view<'a>(&'a self, key: &'a [u8]) -> VersionRef<'a> {
        self.packed().view(key)
    }

    pub(super) fn stats(&self) -> VersionStats {
        let packed = self.packed();
        let block_bytes = block_bytes(LENGTH_BYTES + packed.0.len()) as u32;
        let value_bytes = (packed.0.len() - packed.value_offset()) as u32;
        VersionStats { live: packed.is_live(), value_bytes, block_bytes }
    }
}

impl<'a> PackedVersion<'a> {
    fn id(&self) -> VersionId {
        let sub = self.0[SUB_AT..FLAGS_AT].try_into().expect("four bytes");
        (Revision(self.number(0)), u32::from_le_bytes(sub))
    }

    fn is_live(&self) -> bool {
        self.0[FLAGS_AT] & TOMBSTONE == 0
    }

    fn lease(&self) -> LeaseId {
        match self.0[FLAGS_AT] & LEASED {
            0 => LeaseId::NONE,
            _ => LeaseId(self.number(self.value_offset() - 8)),
        }
    }

    #[inline]
    fn view(&self, key: &'a [u8]) -> VersionRef<'a> {
        let flags = self.0[FLAGS_AT];
        let (modified, sub) = self.id();
        let (create, version) = match flags & (FIRST | TOMBSTONE) {
            0 => (Revision(self.number(FIXED_BYTES)), self.number(FIXED_BYTES + 8)),
            FIRST => (modified, 1),
            _ => (Revision::ZERO, 0),
        };
        let value = Value::Loaded(&self.0[self.value_offset()..]);
        VersionRef { key, value, create, modified, sub, version, lease: self.lease() }
    }

    fn value_offset(&self) -> usize {
        let flags = self.0[FLAGS_AT];
        FIXED_BYTES
            + if flags & (FIRST | TOMBSTONE) == 0 { 16 } else { 0 }
            + if flags & LEASED == 0 { 0 } else { 8 }
    }

    fn number(&self, at: usize) -> i64 {
        i64::from_le_bytes(self.0[at..at + 8].try_into().expect("eight bytes"))
    }
}

/// The memory that an allocation of `len` bytes really takes: `len` rounded up to mimalloc's next
/// size class. There are four classes between two powers of two, at least 8 bytes apart.
pub(super) fn block_bytes(len: usize) -> usize {
    let step = (len.next_power_of_two() / 8).max(8);
    (len + step - 1) & !(step - 1)
}

/// A version as readers see it, borrowed from the store.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct VersionRef<'a> {
    pub key: &'a [u8],
    /// Empty for a tombstone, but a live version's value can be empty too.
    pub value: Value<'a>,
    /// Revision at which the key was created; zero for a tombstone.
    pub create: Revision,
    pub modified: Revision,
    /// The sub-revision: the index of this change within revision `modified`.
    pub sub: u32,
    /// Number of puts since the key was created, including this one; zero for a tombstone.
    pub version: i64,
    pub lease: LeaseId,
}

impl VersionRef<'_> {
    pub fn is_tombstone(&self) -> bool {
        self.version == 0
    }

    pub fn id(&self) -> VersionId {
        (self.modified, self.sub)
    }
}
