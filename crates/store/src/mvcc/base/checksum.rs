//! Detects bytes that change after their block was verified.
//!
//! The kernel may evict a mapped page and read it again at any time, unnoticed, and the block's
//! CRC-32C would cost 15 µs per read. So verifying a block also records 16-bit sums of its parts in
//! memory, and each part is verified when it is used:
//!
//! - a version's key and numbers, whenever it is decoded,
//! - its value, when it is copied or compared,
//! - a group of hints, when a search ends there without finding its key.
//!
//! As in TCP, a sum misses about one in 65,535 changes. That is not enough for the archive's root,
//! on whose bounds memory safety depends. It is compared with a copy whenever the block is opened.

use std::sync::Arc;

use super::super::version::VersionRef;
use super::Base;

/// The size of an archive's root.
pub(super) const ROOT_BYTES: usize = 62;

/// The sums of a verified block.
#[derive(Clone)]
pub(super) struct Sums {
    pub(super) root: [u8; ROOT_BYTES],
    /// For each version, the sums of its fields and of its value.
    pub(super) versions: Arc<[[u16; 2]]>,
    pub(super) hint_groups: Arc<[u16]>,
}

/// The expected checksum of a [`VersionRef`]'s value. Only versions in a base have one. It is ignored
/// in comparisons.
#[derive(Clone, Copy, Debug)]
pub struct Checksum<'a> {
    pub(super) base: Option<&'a Base>,
    pub(super) block: u32,
    pub(super) value: u16,
}

impl Checksum<'_> {
    pub const NONE: Checksum<'static> = Checksum { base: None, block: 0, value: 0 };

    /// Unless `is_intact`, [marks the block corrupt](Base::report_corrupt).
    #[inline]
    pub(super) fn expect(&self, is_intact: bool) {
        if !is_intact && let Some(base) = self.base {
            base.report_corrupt(self.block as usize);
        }
    }
}

impl PartialEq for Checksum<'_> {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for Checksum<'_> {}

impl VersionRef<'_> {
    /// Verifies the value if this version is in a base. An empty value is skipped, so a reader that
    /// needs no value may clear it.
    ///
    /// A mismatch [marks the block corrupt](Base::report_corrupt), which counts as a
    /// [bad read](Base::bad_reads). The caller must check that count before it responds.
    #[inline]
    pub fn verify(&self) {
        if self.checksum.base.is_some() && !self.value.is_empty() {
            self.checksum.expect(self.checksum.value == of_bytes(self.value));
        }
    }
}

/// The sum of everything but the value's contents. `place` says where the version is in its block.
#[inline]
pub(super) fn of_fields(version: &VersionRef<'_>, place: u64) -> u16 {
    let VersionRef { create, modified, lease, sub, value, .. } = version;
    let numbers =
        [create.0, modified.0, version.version, lease.0, i64::from(*sub), value.len() as i64];
    // The rotation keeps changes in two fields from canceling out.
    let add = |sum: u64, number: &i64| sum.rotate_left(7).wrapping_add(*number as u64);
    fold(numbers.iter().fold(place, add).wrapping_add(sum(version.key)))
}

#[inline]
pub(super) fn of_bytes(bytes: &[u8]) -> u16 {
    fold(sum(bytes))
}

#[inline]
fn sum(bytes: &[u8]) -> u64 {
    let (words, rest) = bytes.as_chunks();
    let rest = rest.iter().fold(0, |word, byte| word << 8 | u64::from(*byte));
    let words = words.iter().map(|word| u64::from_le_bytes(*word));
    words.fold(rest.wrapping_add(bytes.len() as u64), u64::wrapping_add)
}

/// No power of two is a multiple of the modulus, so every bit of `sum` affects the result.
#[inline]
pub(super) fn fold(sum: u64) -> u16 {
    (sum % u64::from(u16::MAX)) as u16
}
