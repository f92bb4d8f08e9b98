//! The files of a checkpoint, as far as the store knows them: their names, an interface for reading
//! them, and the errors of such reads. Also defines the layout and the descriptor of a segment.
//!
//! A file holds either blocks, which have the keys, or one segment, which has concatenated
//! values. The checkpoint's manifest has a descriptor for each block and segment.

use std::num::NonZeroU64;
use std::ops::Range;
use std::{fmt, io};

use bytes::Bytes;
use twox_hash::XxHash3_64;

use super::super::version::VersionId;

/// A file that never changes.
pub trait CheckpointFile: Send + Sync {
    fn len_bytes(&self) -> u64;

    /// Reads the bytes in `range` with blocking I/O. Fails with [`io::ErrorKind::InvalidData`] if
    /// the disk has lost the data. After any other error, the data may still be intact.
    fn read(&self, range: Range<u64>) -> io::Result<Bytes>;
}

/// A file in memory, such as a mapped backup.
impl<T: AsRef<[u8]> + Send + Sync> CheckpointFile for T {
    fn len_bytes(&self) -> u64 {
        self.as_ref().len() as u64
    }

    fn read(&self, range: Range<u64>) -> io::Result<Bytes> {
        let bytes = self.as_ref().get(range.start as usize..range.end as usize);
        Ok(Bytes::copy_from_slice(bytes.ok_or(io::ErrorKind::InvalidData)?))
    }
}

/// Takes the place of a segment's file that is missing. All its values are lost, so every read
/// fails.
pub(super) struct MissingFile;

impl CheckpointFile for MissingFile {
    fn len_bytes(&self) -> u64 {
        0
    }

    fn read(&self, _: Range<u64>) -> io::Result<Bytes> {
        Err(io::ErrorKind::InvalidData.into())
    }
}

/// Identifies a file of a checkpoint. `Display` gives its file name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct FileId {
    /// The number of the checkpoint that wrote it.
    pub checkpoint: u64,
    /// The number of the segment that the file holds. `None` for the checkpoint's file of blocks.
    pub segment: Option<u32>,
}

impl fmt::Display for FileId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.segment {
            None => write!(f, "{:012}.blocks", self.checkpoint),
            Some(segment) => write!(f, "{:012}.{segment}.values", self.checkpoint),
        }
    }
}

/// Identifies a segment on all members. It is random, and copies of the segment keep it. A checksum
/// of the content would not do, because clients choose the values and could cause collisions. A
/// segment starts with its ID:
///
/// ```text
/// offset  size  field, little-endian
///      0     8  id
///      8     …  values, each followed by its tag (4)
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct SegmentId(pub NonZeroU64);

impl SegmentId {
    pub const BYTES: usize = 8;
    pub const TAG_BYTES: usize = 4;

    pub fn from_random(number: u64) -> SegmentId {
        SegmentId(NonZeroU64::new(number).unwrap_or(NonZeroU64::MIN))
    }

    /// Returns `None` for 0, which stands for a segment without an ID.
    pub fn decode(number: u64) -> Option<SegmentId> {
        NonZeroU64::new(number).map(SegmentId)
    }

    pub fn encode(id: Option<SegmentId>) -> u64 {
        id.map_or(0, |id| id.0.get())
    }

    /// The *tag* that follows a value in this segment: a hash of the value, its version ID and the
    /// segment's ID.
    ///
    /// A CRC would not do, even with a seed. All values of one length that end in their own CRC
    /// have the same CRC, so it could not tell them apart.
    pub(in crate::mvcc) fn tag(self, version: VersionId, value: &[u8]) -> [u8; Self::TAG_BYTES] {
        let (revision, sub) = version;
        let identity = [self.0.get(), revision.0 as u64, sub.into()].map(u64::to_le_bytes);
        let seed = XxHash3_64::oneshot(identity.as_flattened());
        (XxHash3_64::oneshot_with_seed(seed, value) as u32).to_le_bytes()
    }
}

/// A segment descriptor.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SegmentRef {
    /// The number by which blocks refer to the segment. It is local to this member.
    pub number: u32,
    /// `None` if the segment dates from release 0.4, which recorded no IDs. Later checkpoints keep such a
    /// segment until it is cleaned. It never counts as a copy of another member's segment.
    /// Its values are verified only by their CRC, because checking a tag requires the ID.
    pub id: Option<SegmentId>,
    /// The number of the checkpoint that wrote it.
    pub file: u64,
    /// The segment's offset in its file: 0, except in a backup, which is a single file.
    pub offset: u64,
    pub len: u32,
    /// CRC-32C of the whole segment, including values that are garbage by now.
    pub crc: u32,
}

impl SegmentRef {
    /// A busy member with small segments gets here within years, and then reuses free numbers.
    pub const NUMBER_MAX: u32 = (1 << 31) - 1;

    pub fn file_id(&self) -> FileId {
        FileId { checkpoint: self.file, segment: Some(self.number) }
    }

    /// The segment's byte range in its file.
    pub fn file_range(&self) -> Range<u64> {
        self.offset..self.offset.saturating_add(self.len.into())
    }
}

/// A block or a value is corrupt or missing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("at byte {offset} of {file}: {why}")]
pub struct Corruption {
    pub file: FileId,
    pub offset: u64,
    pub why: CorruptionKind,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CorruptionKind {
    /// The file is shorter than the descriptor requires.
    #[error("the data extends past the end of the file")]
    Truncated,
    #[error("the file is missing")]
    Missing,
    #[error("the block's keys are out of order")]
    OutOfOrder,
    #[error("wrong checksum")]
    Checksum,
    /// The checksum matches, but the bytes are not a valid rkyv archive.
    #[error("not a valid block archive")]
    Archive,
    /// The checksum matches, but keys, versions or offsets are invalid.
    #[error("keys or versions out of order or out of bounds")]
    Content,
    /// The block is valid in itself, but does not match its descriptor in the manifest, overlaps
    /// the next block, is newer than the checkpoint, or refers to an unknown segment.
    #[error("the block's contents do not match the manifest")]
    Descriptor,
    #[error("the disk cannot read it")]
    Unreadable,
}

/// Why a block or a value could not be read.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    #[error(transparent)]
    Corrupt(#[from] Corruption),
    /// An error that says nothing about the data, such as a lack of memory.
    #[error("{file}: {source}")]
    Io { file: FileId, source: io::Error },
}

impl From<ReadError> for io::Error {
    fn from(error: ReadError) -> io::Error {
        io::Error::other(error)
    }
}

/// Reads the bytes in `range` from `handle`. `file` names the file in errors.
pub fn read(
    handle: &dyn CheckpointFile,
    file: FileId,
    range: Range<u64>,
) -> Result<Bytes, ReadError> {
    let offset = range.start;
    handle.read(range).map_err(|source| match source.kind() {
        io::ErrorKind::InvalidData => {
            Corruption { file, offset, why: CorruptionKind::Unreadable }.into()
        }
        _ => ReadError::Io { file, source },
    })
}
