//! Checks that a build could have written a checkpoint from an untrusted source, such as a backup.
//! Loading verifies each block by itself. The checks here span blocks and segments, and would slow
//! down every startup.

use super::super::version::VersionRef;
use super::{Checkpoint, ReadError, SegmentRef};
use crate::types::{KeyRange, Revision};

/// A write numbers its changes from 0. They stay far below this, so that counting on cannot overflow.
const COUNT_LIMIT: u32 = 1 << 31;

/// The values are verified in this many passes over the index, each for a share of the segments. That
/// bounds the memory for sorting them into file order.
const PASSES: u32 = 8;

impl VersionRef<'_> {
    /// Whether a write could have made this version.
    pub fn is_possible(&self) -> bool {
        let is_possible_put = (Revision::FIRST..=self.modified).contains(&self.create)
            && (1..Revision::RESTORE_LIMIT.0).contains(&self.version);
        !self.key.is_empty() && self.sub < COUNT_LIMIT && (self.is_tombstone() || is_possible_put)
    }
}

impl Checkpoint {
    /// Returns what is impossible about the index, if anything is. O(versions × log blocks).
    pub fn check_index(&self) -> Result<(), &'static str> {
        let segments = &self.contents.segments;
        if !segments.is_sorted_by(|a, b| a.number < b.number)
            || segments.last().is_some_and(|last| last.number > SegmentRef::NUMBER_MAX)
        {
            return Err("the segments have invalid numbers");
        }
        let mut previous = None;
        for version in self.history(&[KeyRange::all()], Revision::ZERO, self.at()) {
            if !version.is_possible() {
                return Err("a version has an invalid key, count or revision");
            }
            if previous >= Some(version.id()) {
                return Err("two versions have the same revision and sub-revision");
            }
            previous = Some(version.id());
        }
        Ok(())
    }

    /// Verifies each value in the segments against its version. The checksum of a segment does not
    /// show that the blocks refer to the right bytes. Performs blocking I/O.
    pub fn check_values(&self) -> Result<(), ReadError> {
        let mut reader = self.reader();
        for pass in 0..PASSES {
            let mut values = Vec::new();
            let is_wanted = |number| number % PASSES == pass;
            self.visit_stored(0..self.blocks.len(), is_wanted, |it| values.push(it.value));
            values.sort_unstable();
            for value in &values {
                reader.read(value)?;
            }
        }
        Ok(())
    }
}
