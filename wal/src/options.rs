//! Log options and their validation. `log/mod.rs` defines segments, groups, frames and carried
//! state.

use crate::buffer::BLOCK_BYTES;
use crate::error::Error;
use crate::owner::Owner;

/// The smallest segment: space for a header, the carried state and one group.
pub const SEGMENT_BYTES_MIN: u64 = 16 * 1024;
/// The largest segment: recovery holds one segment in memory.
pub const SEGMENT_BYTES_MAX: u64 = 1 << 30;

#[derive(Clone, Debug)]
pub struct Options {
    /// The number of this log among those in its directory.
    pub log: u16,
    pub owner: Owner,
    /// The maximum segment size, a multiple of 4 KiB. Segments grow towards it with the write
    /// volume; see [`Log::end_cycle`](crate::Log::end_cycle).
    pub segment_bytes: u64,
    /// Size of the first and smallest segment, in multiples of `group_bytes_max`; at least 2. The
    /// size is capped at `segment_bytes`.
    pub first_segment_groups: u64,
    /// The maximum size of a group, the records of one disk write. A multiple of 4 KiB, and at most
    /// half a segment. Larger records are split. The first write to a segment can exceed this size,
    /// because it also holds the carried state.
    pub group_bytes_max: usize,
    /// The maximum number of writes in flight, 1 or 2. See also `second_write_bytes`.
    pub in_flight_max: usize,
    /// A second concurrent write starts once this many bytes are queued. Below that, records wait
    /// for the first write to complete and form a larger group.
    pub second_write_bytes: usize,
    /// A random number mixed into the checksums of new segments, so that a client cannot store a
    /// value that parses as a valid frame.
    pub salt: u64,
    /// Idle time after which the log writes a seal frame, which marks the earlier records as
    /// durable. Any later write marks them too. Until they are marked, recovery would mistake their
    /// corruption for a torn write. A shorter time narrows that window, but a log that is seldom
    /// appended to then writes a seal after every record.
    pub seal_after_ms: u64,
    /// Any earlier result of [`Log::durable`](crate::Log::durable) for this log, which the caller has
    /// kept elsewhere, or 0. Recovery fails if the log ends before this record.
    pub known_durable: u64,
}

impl Default for Options {
    fn default() -> Options {
        Options {
            log: 0,
            owner: Owner::default(),
            segment_bytes: 64 << 20,
            first_segment_groups: 16,
            group_bytes_max: 256 << 10,
            in_flight_max: 2,
            second_write_bytes: 16 << 10,
            salt: 0,
            seal_after_ms: 1000,
            known_durable: 0,
        }
    }
}

impl Options {
    /// The maximum size of all carried state (see `Log::set_carry`), frame headers included: a
    /// quarter of the smallest segment. So the carried state and one whole group always fit into a
    /// segment.
    pub fn carry_bytes_max(&self) -> usize {
        usize::try_from(self.first_segment_bytes() / 4).unwrap_or(usize::MAX)
    }

    pub(crate) fn first_segment_bytes(&self) -> u64 {
        self.segment_bytes.min(self.first_segment_groups * self.group_bytes_max as u64)
    }

    pub(crate) fn check(&self) -> Result<(), Error> {
        let block = BLOCK_BYTES as u64;
        let group = self.group_bytes_max as u64;
        let rules = [
            (
                (SEGMENT_BYTES_MIN..=SEGMENT_BYTES_MAX).contains(&self.segment_bytes),
                "segment_bytes must be between 16 KiB and 1 GiB",
            ),
            (
                self.segment_bytes.is_multiple_of(block) && group.is_multiple_of(block),
                "segment_bytes and group_bytes_max must be multiples of 4 KiB",
            ),
            (
                group >= block && group <= self.segment_bytes / 2,
                "group_bytes_max must be between 4 KiB and half a segment",
            ),
            (self.first_segment_groups >= 2, "first_segment_groups must be at least 2"),
            (
                self.first_segment_bytes() >= SEGMENT_BYTES_MIN,
                "the first segment must have at least 16 KiB",
            ),
            ((1..=2).contains(&self.in_flight_max), "in_flight_max must be 1 or 2"),
        ];
        for (holds, rule) in rules {
            if !holds {
                return Err(Error::Options(rule));
            }
        }
        Ok(())
    }
}
