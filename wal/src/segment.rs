//! Segment files: the header block, and the key that ties frames to one segment.

use crate::buffer::{BLOCK_BYTES, Buffer};
use crate::error::Error;
pub(crate) use crate::names::name;
pub use crate::names::{file_name, parse_name};
use crate::options::Options;
use crate::owner::Owner;

/// The format that this release writes, and the latest that it reads.
pub const FORMAT_VERSION: u32 = 1;

/// The offset of the first frame. The header has the first block to itself, so no group write
/// touches it.
pub const FIRST_FRAME: u64 = BLOCK_BYTES as u64;

pub const MAGIC: [u8; 8] = *b"coredwal";

/// The first block of every segment, little-endian. It is written and synced before the file is
/// renamed into place, so a segment file without a valid header is corrupt. `epoch` and `salt` are
/// inputs to the segment's [`Key`].
///
/// ```text
/// offset  size  field
///      0     8  magic          "coredwal"
///      8     4  crc32c         over bytes 12..4096; at this offset in every version
///     12     4  version        1
///     16     2  log            number of the log in its directory
///     18     6  zero
///     24     8  segment        number of this file in its log: from 1, without gaps
///     32     8  epoch          1 + the highest epoch found when the log was opened; not Raft's
///     40     8  salt           random, from the options
///     48     8  cluster        the owner
///     56     8  member
///     64     8  segment_bytes  size of this file
///     72        zeros up to 4096
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SegmentHeader {
    pub log: u16,
    pub segment: u64,
    pub epoch: u64,
    pub salt: u64,
    pub owner: Owner,
    pub segment_bytes: u64,
}

/// The values that tie a frame to its segment, derived from the segment's header.
///
/// A recycled file is full of stale frames. The file gets a new segment number and thus a new key,
/// so the stale frames have the wrong tag and the wrong checksum.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Key {
    /// A non-zero tag in each frame, which identifies this segment's frames without computing a
    /// checksum.
    pub tag: u32,
    /// The initial value of each frame's checksum.
    pub seed: u32,
}

impl Key {
    pub fn new(log: u16, segment: u64, epoch: u64, salt: u64) -> Key {
        let mut bytes = [0; 26];
        bytes[0..2].copy_from_slice(&log.to_le_bytes());
        bytes[2..10].copy_from_slice(&segment.to_le_bytes());
        bytes[10..18].copy_from_slice(&epoch.to_le_bytes());
        bytes[18..26].copy_from_slice(&salt.to_le_bytes());
        let seed = crc32c::crc32c(&bytes);
        // The tag uses a different hash (FNV-1a), so that a collision of seeds does not imply a
        // collision of tags.
        let tag = bytes
            .iter()
            .fold(0x811c_9dc5_u32, |tag, byte| (tag ^ u32::from(*byte)).wrapping_mul(0x0100_0193));
        Key { tag: tag | 1, seed }
    }
}

impl SegmentHeader {
    pub fn new(options: &Options, segment: u64, segment_bytes: u64, epoch: u64) -> SegmentHeader {
        SegmentHeader {
            log: options.log,
            segment,
            epoch,
            salt: options.salt,
            owner: options.owner,
            segment_bytes,
        }
    }

    pub fn key(&self) -> Key {
        Key::new(self.log, self.segment, self.epoch, self.salt)
    }

    pub fn encode(&self) -> Buffer {
        let mut block = Buffer::zeroed(BLOCK_BYTES);
        block[0..8].copy_from_slice(&MAGIC);
        block[12..16].copy_from_slice(&FORMAT_VERSION.to_le_bytes());
        block[16..18].copy_from_slice(&self.log.to_le_bytes());
        for (at, value) in [
            (24, self.segment),
            (32, self.epoch),
            (40, self.salt),
            (48, self.owner.cluster),
            (56, self.owner.member),
            (64, self.segment_bytes),
        ] {
            block[at..at + 8].copy_from_slice(&value.to_le_bytes());
        }
        let crc = crc32c::crc32c(&block[12..]);
        block[8..12].copy_from_slice(&crc.to_le_bytes());
        block
    }

    /// Decodes and validates the header of the file whose name says that it is `segment`.
    ///
    /// # Errors
    /// - [`Error::Corrupt`] if the header is invalid, or belongs to another segment.
    /// - [`Error::NewerFormat`], [`Error::WrongLog`], [`Error::Foreign`] if it is valid but not
    ///   ours.
    pub fn decode(bytes: &[u8], options: &Options, segment: u64) -> Result<SegmentHeader, Error> {
        let file = file_name(options.log, segment);
        let corrupt = |file| Error::Corrupt { file, segment, offset_bytes: 0, lane: None };
        let Some(block) = bytes.first_chunk::<BLOCK_BYTES>() else {
            return Err(corrupt(file));
        };
        let u32_at = |at: usize| u32::from_le_bytes(block[at..at + 4].try_into().expect("4 bytes"));
        let u64_at = |at: usize| u64::from_le_bytes(block[at..at + 8].try_into().expect("8 bytes"));
        if block[0..8] != MAGIC || u32_at(8) != crc32c::crc32c(&block[12..]) {
            return Err(corrupt(file));
        }
        let found = u32_at(12);
        if found > FORMAT_VERSION {
            return Err(Error::NewerFormat { file, found, supported: FORMAT_VERSION });
        }
        let header = SegmentHeader {
            log: u16::from_le_bytes([block[16], block[17]]),
            segment: u64_at(24),
            epoch: u64_at(32),
            salt: u64_at(40),
            owner: Owner { cluster: u64_at(48), member: u64_at(56) },
            segment_bytes: u64_at(64),
        };
        if header.owner != options.owner {
            return Err(Error::Foreign { file, expected: options.owner, found: header.owner });
        }
        if header.log != options.log {
            return Err(Error::WrongLog { file, expected: options.log, found: header.log });
        }
        if header.segment != segment {
            return Err(corrupt(file));
        }
        Ok(header)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn foreign_headers_are_rejected_with_a_specific_error() {
        let options = Options::default();
        let header = SegmentHeader::new(&options, 5, 1 << 20, 2);
        let block = header.encode();
        assert_eq!(SegmentHeader::decode(&block, &options, 5).unwrap(), header);
        assert!(matches!(
            SegmentHeader::decode(&block, &options, 6),
            Err(Error::Corrupt { segment: 6, .. })
        ));
        let mut other = options.clone();
        other.owner.member = 1;
        assert!(matches!(SegmentHeader::decode(&block, &other, 5), Err(Error::Foreign { .. })));
        other = options.clone();
        other.log = 1;
        assert!(matches!(
            SegmentHeader::decode(&block, &other, 5),
            Err(Error::WrongLog { found: 0, .. })
        ));
        let mut newer = header.encode();
        newer[12] = 2;
        let crc = crc32c::crc32c(&newer[12..]);
        newer[8..12].copy_from_slice(&crc.to_le_bytes());
        assert!(matches!(
            SegmentHeader::decode(&newer, &options, 5),
            Err(Error::NewerFormat { found: 2, .. })
        ));
    }

    #[test]
    fn file_names_round_trip_and_foreign_ones_are_ignored() {
        assert_eq!(parse_name(&file_name(3, 17)), Some((3, 17, "wal")));
        assert_eq!(parse_name("00003-000000000017.spare"), Some((3, 17, "spare")));
        for foreign in ["", "lost+found", "3-17.wal", "00003-000000000017", "x-y.wal"] {
            assert_eq!(parse_name(foreign), None, "{foreign}");
        }
    }
}
