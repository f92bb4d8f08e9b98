//! The pool of retired segment files. Reusing one for a new segment avoids zero-filling it.

use super::job::Spare;

/// A checkpoint retires many segments together, which the log then reuses one by one. A spare was a
/// segment before, so a log never has more files than it has needed at one time.
pub(super) struct Spares {
    pub(super) files: Vec<Spare>,
    bytes_max: u64,
}

impl Default for Spares {
    fn default() -> Spares {
        Spares { files: Vec::new(), bytes_max: u64::MAX }
    }
}

impl Spares {
    pub(super) fn has_room(&self, bytes: u64) -> bool {
        self.bytes() + bytes <= self.bytes_max
    }

    /// Whether there is a file of exactly this size.
    pub(super) fn has(&self, bytes: u64) -> bool {
        self.files.iter().any(|spare| spare.bytes == bytes)
    }

    /// Takes a file of exactly this size.
    pub(super) fn take(&mut self, bytes: u64) -> Option<Spare> {
        let index = self.files.iter().position(|spare| spare.bytes == bytes)?;
        Some(self.files.remove(index))
    }

    /// Sets the limit on the total size, and removes and returns the excess files.
    pub(super) fn limit(&mut self, bytes_max: u64) -> impl Iterator<Item = Spare> {
        self.bytes_max = bytes_max;
        let mut excess = Vec::new();
        while self.bytes() > bytes_max {
            excess.push(self.files.remove(0));
        }
        excess.into_iter()
    }

    fn bytes(&self) -> u64 {
        self.files.iter().map(|spare| spare.bytes).sum()
    }
}
