//! Measures the CPU work of a request as it runs, so that the request pauses when it has used one
//! turn's budget, and fails when it exceeds its total budget. The meter is then exhausted.
//!
//! The unit of work is the *key visit*: the time to read one key, about 100 ns. Names abbreviate it
//! to `keys` or `visits`. Internally a meter counts bytes, so that it can charge less than a key
//! visit, which equals `BYTES_PER_KEY` bytes.

use std::cell::Cell;
use std::cmp::Ordering;

/// Comparing, copying or prefetching this many bytes takes about as long as visiting a key.
pub const BYTES_PER_KEY: usize = 1024;

/// The fixed cost of comparing two rows or keys. Their common prefix is charged in addition.
pub const COMPARISON_BYTES: usize = 128;

/// Checking whether this many keys are in a range costs about one key visit.
pub(crate) const COMPARISONS_PER_VISIT: usize = 4;

/// The work of finding the ends of a range, in key visits.
const SEEK_KEYS: usize = 4;

/// Deducts `cost` from the key visits that a count has left. If they do not suffice, sets them to
/// zero and returns `None`.
pub(crate) fn spend(visits: &mut usize, cost: usize) -> Option<()> {
    if cost > *visits {
        *visits = 0;
        return None;
    }
    *visits -= cost;
    Some(())
}

/// Counts the work of one request. Once the meter is exhausted, the functions that charge it return
/// early with an incomplete result, which the caller must discard.
#[derive(Debug)]
pub struct Meter {
    used_bytes: Cell<usize>,
    bytes_max: usize,
    /// A scan pauses until the next turn once `used_bytes` exceeds this. At most `bytes_max`.
    turn_bytes: usize,
}

impl Meter {
    /// A meter for work that does not pause, and fails after `keys_max`.
    pub fn new(keys_max: usize) -> Meter {
        Meter::for_turn(keys_max, keys_max)
    }

    /// A meter for work that pauses after `turn_keys` to continue in a later turn, and fails after
    /// `keys_max`.
    pub fn for_turn(turn_keys: usize, keys_max: usize) -> Meter {
        Meter {
            used_bytes: Cell::new(0),
            bytes_max: keys_max.saturating_mul(BYTES_PER_KEY),
            turn_bytes: turn_keys.min(keys_max).saturating_mul(BYTES_PER_KEY),
        }
    }

    /// A meter without limits, for work that was already metered once. For example, executing a
    /// transaction repeats the scans of its planning.
    pub fn unlimited() -> Meter {
        Meter::new(usize::MAX)
    }

    pub fn is_exhausted(&self) -> bool {
        self.used_bytes.get() > self.bytes_max
    }

    /// The work so far, in key visits.
    pub fn used(&self) -> usize {
        self.used_bytes.get().div_ceil(BYTES_PER_KEY)
    }

    pub fn is_turn_over(&self) -> bool {
        self.used_bytes.get() > self.turn_bytes
    }

    /// How many more keys a scan may visit before it must pause. This is one more than fits in the
    /// turn's budget, so that a scan always makes progress.
    pub fn keys_to_end_turn(&self) -> usize {
        self.turn_bytes.saturating_sub(self.used_bytes.get()) / BYTES_PER_KEY + 1
    }

    /// Charges `bytes` that are compared or copied. Returns whether the work may continue.
    pub fn bytes(&self, bytes: usize) -> bool {
        self.used_bytes.update(|used| used.saturating_add(bytes));
        !self.is_exhausted()
    }

    /// Charges visiting `keys`. Returns whether the work may continue.
    pub fn keys(&self, keys: usize) -> bool {
        self.bytes(keys.saturating_mul(BYTES_PER_KEY))
    }

    /// Charges the search for a range, or for a single key.
    pub fn seek(&self, range: &crate::types::KeyRange) -> bool {
        self.bytes(range.start.len() + range.end.as_ref().map_or(0, Vec::len));
        self.keys(if range.as_single().is_some() { 1 } else { SEEK_KEYS })
    }

    /// Whether work that cannot be interrupted, such as a sort, may start. `bytes` is its
    /// worst-case cost. The worst case is rare, so the work is admitted if `bytes` is at most twice
    /// the total budget. Admitted work is not charged here. Rejected work exhausts the meter.
    pub fn admits(&self, bytes: usize) -> bool {
        if bytes / 2 > self.bytes_max {
            self.bytes(bytes);
        }
        !self.is_exhausted()
    }

    /// Compares two byte strings, and charges their common prefix.
    pub fn compare(&self, a: &[u8], b: &[u8]) -> Ordering {
        let (a_chunks, _) = a.as_chunks::<COMPARISON_BYTES>();
        let (b_chunks, _) = b.as_chunks::<COMPARISON_BYTES>();
        let chunks = a_chunks.iter().zip(b_chunks);
        let same = COMPARISON_BYTES * chunks.take_while(|(a, b)| a == b).count();
        self.bytes(same);
        a[same..].cmp(&b[same..])
    }
}
