//! Decides whether a file system is full. This is arithmetic on sizes: it reads no file.

/// A reserve takes at most this fraction (1/n) of the file system, or twice that for one segment.
const SIZE_DIVISOR: u64 = 8;

/// Enough to start and checkpoint a small store.
pub(super) const RESERVE_BYTES_MIN: u64 = 16 << 20;

/// One measurement of a file system, in bytes.
#[derive(Clone, Copy, Debug)]
pub(super) struct Space {
    pub size: u64,
    /// What non-root users can still write, plus the reserve's file.
    pub free: u64,
    /// The size of that file.
    pub reserved: u64,
}

impl Space {
    /// The size of a reserve that should have `wanted_bytes`.
    pub(super) fn reserve_bytes(self, wanted_bytes: u64) -> u64 {
        let share_bytes = self.size / SIZE_DIVISOR;
        let bytes_max = share_bytes.max(segment_bytes().min(2 * share_bytes));
        wanted_bytes.min(bytes_max).max(RESERVE_BYTES_MIN)
    }

    /// Whether the disk is full. It needs room for the largest segment of a log, and for
    /// `recovery_bytes` beside the reserve: deleting and compacting write before they free anything,
    /// for a large index more than any reserve has.
    ///
    /// A disk that `was_full` also needs room for its reserve again, or writes would flap between
    /// rejected and accepted. On a file system that is too small for that, half of it suffices.
    pub(super) fn is_full(self, was_full: bool, reserve_bytes: u64, recovery_bytes: u64) -> bool {
        // For a small index, the reserve is enough.
        if recovery_bytes > RESERVE_BYTES_MIN && self.free < reserve_bytes + recovery_bytes {
            return true;
        }
        if was_full {
            return !self.has_room_for(reserve_bytes) && self.free < self.size / 2;
        }
        // The reserve is only released once the disk is full, so something must be left beside it.
        let beside_bytes = self.free - self.reserved;
        self.free < self.segment_bytes()
            || beside_bytes < self.segment_bytes().min(RESERVE_BYTES_MIN)
    }

    /// How much of `recovery_bytes` a reserve should hold beyond its fixed `reserve_bytes`. It leaves
    /// room for what the logs grow by until the next checkpoint.
    pub(super) fn recovery_part_bytes(self, reserve_bytes: u64, recovery_bytes: u64) -> u64 {
        if recovery_bytes <= RESERVE_BYTES_MIN {
            return 0;
        }
        recovery_bytes.min(self.free.saturating_sub(2 * reserve_bytes + self.segment_bytes()))
    }

    /// Whether the space beside the reserve constrains no build. A build takes at most twice the index
    /// and the new versions, which the two arguments bound.
    pub(super) fn is_ample(self, reserve_bytes: u64, recovery_bytes: u64) -> bool {
        self.free - self.reserved >= 2 * (reserve_bytes + recovery_bytes) + self.segment_bytes()
    }

    /// Whether a reserve would leave room for the logs' next segments.
    pub(super) fn has_room_for(self, reserve_bytes: u64) -> bool {
        self.free >= reserve_bytes + self.segment_bytes()
    }

    fn segment_bytes(self) -> u64 {
        segment_bytes().min(self.size / SIZE_DIVISOR)
    }
}

fn segment_bytes() -> u64 {
    cored_wal::Options::default().segment_bytes
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn a_reserve_fits_its_file_system() {
        let reserve_mib = |size_mib| {
            Space { size: size_mib * MIB, free: 0, reserved: 0 }.reserve_bytes(300 * MIB) / MIB
        };
        assert_eq!([32, 128, 512, 1024, 8192].map(reserve_mib), [16, 32, 64, 128, 300]);
    }

    #[test]
    fn a_full_disk_stays_full_until_the_reserve_fits_again() {
        let is_full = |was_full, free_mib| {
            Space { size: 1024 * MIB, free: free_mib * MIB, reserved: 0 }.is_full(
                was_full,
                128 * MIB,
                0,
            )
        };
        assert_eq!([63, 64].map(|free_mib| is_full(false, free_mib)), [true, false]);
        assert_eq!([191, 192].map(|free_mib| is_full(true, free_mib)), [true, false]);
        let tiny = Space { size: 16 * MIB, free: 8 * MIB, reserved: 0 };
        assert!(!tiny.is_full(true, RESERVE_BYTES_MIN, 0));
    }

    #[test]
    fn a_disk_that_has_only_its_reserve_is_full() {
        let is_full = |free_mib: u64| {
            let space = Space { size: 1024 * MIB, free: free_mib * MIB, reserved: 128 * MIB };
            space.is_full(false, 128 * MIB, 0)
        };
        assert_eq!([143, 144].map(is_full), [true, false]);
    }

    #[test]
    fn the_recovery_part_leaves_room_for_the_logs() {
        let space = Space { size: 1024 * MIB, free: 400 * MIB, reserved: 128 * MIB };
        let part_mib = |mib| space.recovery_part_bytes(128 * MIB, mib * MIB) / MIB;
        assert_eq!([16, 17, 80, 300].map(part_mib), [0, 17, 80, 80]);
    }

    #[test]
    fn a_disk_needs_room_to_delete_all_keys() {
        let space = Space { size: 1024 * MIB, free: 328 * MIB, reserved: 0 };
        assert_eq!([200, 201].map(|mib| space.is_full(false, 128 * MIB, mib * MIB)), [false, true]);
    }
}
