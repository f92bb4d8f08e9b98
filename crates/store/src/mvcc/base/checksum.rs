//! Detects bytes that change after their block was verified.
//!
//! The kernel may evict a mapped page and read it again at any time, unnoticed. So verifying a block
//! also records a checksum of each version in memory, and a version is verified against it whenever
//! it is copied. The block's CRC-32C would cost 15 µs per read.
//!
//! A version has two 16-bit sums, as in TCP: one of its value and one of its other fields, so that
//! the value is read only if it is needed. Each detects every flipped bit, and misses one in 65,535
//! other changes.

use super::super::version::VersionRef;
use super::Base;

/// Where the checksum of a [`VersionRef`] is. Only versions in a base have one. It is ignored in
/// comparisons.
#[derive(Clone, Copy, Debug)]
pub struct Checksum<'a> {
    pub(super) base: Option<&'a Base>,
    pub(super) block: u32,
    /// The version's index in its block.
    pub(super) version: u32,
}

impl Checksum<'_> {
    pub const NONE: Checksum<'static> = Checksum { base: None, block: 0, version: 0 };
}

impl PartialEq for Checksum<'_> {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for Checksum<'_> {}

/// The sums of a version's fields and of its value.
pub(super) type Sums = [u16; 2];

pub(super) fn sums(version: &VersionRef<'_>) -> Sums {
    [fields_sum(version), fold(sum(version.value))]
}

impl VersionRef<'_> {
    /// Verifies this version if it is in a base. An empty value is skipped, so a reader that needs
    /// no value may clear it.
    ///
    /// A mismatch [marks the block corrupt](Base::report_corrupt), which counts as a
    /// [bad read](Base::bad_reads). The caller must check that count before it responds.
    #[inline]
    pub fn verify(&self) {
        if let Some(base) = self.checksum.base {
            self.verify_in(base);
        }
    }

    fn verify_in(&self, base: &Base) {
        let block = self.checksum.block as usize;
        let Some(sums) = base.sums[block].get() else { return };
        let matches = |[fields, value]: &Sums| {
            *fields == fields_sum(self)
                && (self.value.is_empty() || *value == fold(sum(self.value)))
        };
        if !sums.get(self.checksum.version as usize).is_some_and(matches) {
            base.report_corrupt(block);
        }
    }
}

fn fields_sum(version: &VersionRef<'_>) -> u16 {
    let numbers = [version.create.0, version.modified.0, version.version, version.lease.0];
    fold(numbers.iter().fold(sum(version.key), |sum, number| sum.wrapping_add(*number as u64)))
}

fn sum(bytes: &[u8]) -> u64 {
    let (words, rest) = bytes.as_chunks();
    let rest = rest.iter().fold(0, |word, byte| word << 8 | u64::from(*byte));
    let words = words.iter().map(|word| u64::from_le_bytes(*word));
    words.fold(rest.wrapping_add(bytes.len() as u64), u64::wrapping_add)
}

/// No power of two is a multiple of the modulus, so every bit of `sum` affects the result.
fn fold(sum: u64) -> u16 {
    (sum % u64::from(u16::MAX)) as u16
}
