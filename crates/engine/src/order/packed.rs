//! Packs a [`Position`] into one word, so that its two counts, the revision and the number of
//! control records, can be advanced with one `fetch_add` and read with one load.
//!
//! The word is `revision + 2³² · others`, modulo 2⁶³, where `others` counts the control records.
//! Many positions thus share a word. Decoding picks the position nearest to a *reference position*,
//! which stays close to the watermark. That is unambiguous, because every position in use is less
//! than 2³⁰ records from the reference.

use std::sync::atomic::{AtomicI64, AtomicU64, Ordering::Relaxed};

use cored_store::types::{Position, Revision};

/// What a write adds to a word.
pub const WRITE: u64 = 1;
/// What a control record adds to a word.
pub const CONTROL: u64 = 1 << 32;

/// A sentinel that no position packs to.
pub const NONE: u64 = u64::MAX;

/// The reference is updated only when it is this many records behind the watermark, so that its
/// cache line is rarely written.
const DRIFT_MAX: u64 = 1 << 20;

pub fn pack(at: Position) -> u64 {
    // Bit 63 is cleared, so that no position packs to `NONE`.
    (at.revision.0 as u64).wrapping_add(at.others << 32) & (u64::MAX >> 1)
}

/// The position relative to which words are decoded. It only has to be near all positions in use. A
/// reader may therefore see one count updated and the other not, and all accesses are relaxed.
#[derive(Debug)]
pub struct Reference {
    revision: AtomicI64,
    others: AtomicU64,
}

impl Reference {
    pub fn new(at: Position) -> Reference {
        Reference { revision: at.revision.0.into(), others: at.others.into() }
    }

    pub fn unpack(&self, word: u64) -> Position {
        let revision = self.revision.load(Relaxed);
        let others = self.others.load(Relaxed);
        let distance = word.wrapping_sub(pack(Position { revision: Revision(revision), others }));
        let writes = i64::from(distance as i32);
        // Bits 32 to 62 hold the signed distance in control records. The left shift drops bit 63,
        // and the right shift extends the sign of those 31 bits.
        let controls = ((distance as i64).wrapping_sub(writes) << 1) >> 33;
        Position {
            revision: Revision(revision + writes),
            others: others.wrapping_add_signed(controls),
        }
    }

    /// Keeps the reference near the watermark `at`.
    pub fn follow(&self, at: Position) {
        let writes = at.revision.0.abs_diff(self.revision.load(Relaxed));
        if writes + at.others.abs_diff(self.others.load(Relaxed)) > DRIFT_MAX {
            self.revision.store(at.revision.0, Relaxed);
            self.others.store(at.others, Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn words_decode_on_both_sides_of_every_wraparound() {
        let counts = [0, 1 << 31, 1 << 32, 3 << 31, 1 << 48, (1 << 62) + 12_345]
            .map(|it: i64| it.max(8) - 1);
        let steps = [-7, -1, 0, 1, 9, 1 << 29];
        for (revision, others) in counts.iter().flat_map(|a| counts.map(|b| (*a, b))) {
            let at = |writes: i64, controls: i64| Position {
                revision: Revision(revision + writes),
                others: (others + controls) as u64,
            };
            let reference = Reference::new(at(0, 0));
            for (writes, controls) in steps.iter().flat_map(|a| steps.map(|b| (*a, b))) {
                let word = pack(at(writes, controls));
                assert_ne!(word, NONE);
                assert_eq!(reference.unpack(word), at(writes, controls));
                assert_eq!(reference.unpack(word + WRITE), at(writes + 1, controls));
                assert_eq!(reference.unpack(word + CONTROL), at(writes, controls + 1));
            }
        }
        let reference = Reference::new(Position::START);
        let mut at = Position::START;
        for _ in 0..100 {
            at = Position {
                revision: Revision(at.revision.0 + (1 << 29)),
                others: at.others + (1 << 28),
            };
            assert_eq!(reference.unpack(pack(at)), at);
            reference.follow(at);
        }
    }
}
