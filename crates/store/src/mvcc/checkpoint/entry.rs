//! How a version is encoded in a block's heap, as a *heap entry*. The documentation of `Block` has
//! its layout.

use super::super::value::Value;
use super::super::version::VersionRef;

// Bits in an entry's flags byte.
pub(super) const TOMBSTONE: u8 = 1;
/// The version created its key. It need not be the key's first version in the block.
pub(super) const FIRST: u8 = 2;
pub(super) const LEASED: u8 = 4;
pub(super) const STORED: u8 = 8;

/// What a block's descriptor needs to know about a valid entry that starts with a key.
pub(super) struct EntrySummary<'a> {
    pub(super) key: &'a [u8],
    pub(super) is_live: bool,
    pub(super) is_leased: bool,
    pub(super) value: Value<'a>,
}

impl<'a> EntrySummary<'a> {
    #[inline(always)]
    pub(super) fn of(entry: &'a [u8]) -> EntrySummary<'a> {
        let (key, rest) = split_key(entry).expect("verified");
        let flags = rest[0];
        let rest = &rest[header_len(flags)..];
        let value = match flags & STORED {
            0 => Value::Loaded(rest),
            _ => Value::Stored(rest.try_into().expect("verified")),
        };
        EntrySummary { key, is_live: flags & TOMBSTONE == 0, is_leased: flags & LEASED != 0, value }
    }
}

/// The size of an entry between its key and its value.
#[inline]
fn header_len(flags: u8) -> usize {
    let counts_len = if flags & (FIRST | TOMBSTONE) == 0 { 16 } else { 0 };
    let lease_len = if flags & LEASED == 0 { 0 } else { 8 };
    1 + counts_len + lease_len
}

#[inline]
fn flags_of(version: &VersionRef<'_>) -> u8 {
    let tombstone = version.is_tombstone();
    let first = version.version == 1 && version.create == version.modified;
    let leased = version.lease.is_some() && !tombstone;
    let stored = matches!(version.value, Value::Stored(_));
    let flag = |set: bool, flag: u8| if set { flag } else { 0 };
    flag(tombstone, TOMBSTONE) | flag(first, FIRST) | flag(leased, LEASED) | flag(stored, STORED)
}

/// The bytes of a value in its entry.
#[inline]
fn entry_value<'a>(value: &'a Value<'_>) -> &'a [u8] {
    match value {
        Value::Loaded(bytes) => bytes,
        Value::Stored(place) => place,
    }
}

/// The size of a version's entry, except for the key.
#[inline]
pub(super) fn entry_len(version: &VersionRef<'_>) -> usize {
    header_len(flags_of(version)) + entry_value(&version.value).len()
}

/// Appends the length-prefixed key that starts the entry of a key's first version.
pub(super) fn push_key(key: &[u8], heap: &mut Vec<u8>) {
    let len = u32::try_from(key.len()).expect("keys are bounded by the request size");
    heap.extend_from_slice(&len.to_le_bytes());
    heap.extend_from_slice(key);
}

/// Appends a version's entry, except for the key.
pub(super) fn push_version(version: &VersionRef<'_>, heap: &mut Vec<u8>) {
    let flags = flags_of(version);
    heap.push(flags);
    if flags & (FIRST | TOMBSTONE) == 0 {
        heap.extend_from_slice(&version.create.0.to_le_bytes());
        heap.extend_from_slice(&version.version.to_le_bytes());
    }
    if flags & LEASED != 0 {
        heap.extend_from_slice(&version.lease.0.to_le_bytes());
    }
    heap.extend_from_slice(entry_value(&version.value));
}

/// Splits the entry of a first version into the key and the rest.
#[inline]
pub(super) fn split_key(entry: &[u8]) -> Option<(&[u8], &[u8])> {
    let (len, rest) = entry.split_first_chunk()?;
    rest.split_at_checked(u32::from_le_bytes(*len) as usize)
}
