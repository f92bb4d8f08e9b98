//! The checkpoint manifest: revision, per-lane cuts, control state, blocks and segments.
//!
//! A block holds a sorted run of the index, and a segment holds values. The manifest has one
//! entry for each block and each segment. An entry's `file` is the number of the checkpoint that
//! wrote the block or segment.
//!
//! ```text
//! offset  size  field, little-endian
//!      0     8  magic       "coredman"
//!      8     4  crc32c      over bytes 12 to the end; at the same offset in every version
//!     12     4  version     5, or 4 if there are no `term` and `deltas`
//!     16     8  bytes       size of the whole manifest
//!     24     8  number      increases with each checkpoint
//!     32     8  cluster     the cluster ID
//!     40     8  member      the ID of the member that holds the checkpoint
//!     48     8  revision    the checkpoint contains everything up to this revision
//!     56     8  compacted   history below this revision is omitted; -1 if never compacted
//!     64     …  cuts        count (4), then for each lane the index (8) and term (8) of the last
//!                           entry that the checkpoint contains
//!      .     …  control     length (4), then the redo records that rebuild the control state
//!      .     …  blocks      count (4), then the block entries, in key order
//!      .     8  others      the number of control records up to the checkpoint's position
//!      .     …  segments    count (4), then the segment entries
//!      .     8  term        the entries up to the cuts were committed in this term or earlier
//!      .     …  deltas      count (4), then the delta entries, oldest first
//! ```
//!
//! A [delta](Delta) entry:
//!
//! ```text
//!  size  field
//!     8  the revision of the compaction that applies after its changes
//!     8  the size of the index in memory afterwards, in bytes
//!     …  count (4), then its block entries, in key order
//! ```
//!
//! A block entry:
//!
//! ```text
//!  size  field
//! 2 × 8  file, offset
//!     8  hash
//! 2 × 4  length, crc32c
//! 4 × 4  the numbers of keys, live keys, versions and leased keys
//!     8  size of the keys and values in bytes
//! 2 × 8  oldest revision, latest revision
//!     8  lowest revision at which a compaction would remove anything from the block
//!     …  first key: length (4), then the key. A long key is stored only in its block, and this
//!        field is then 0xffffffff, the key's length (4) and the key's crc32c (4)
//! ```
//!
//! A segment entry:
//!
//! ```text
//!  size  field
//!     4  number by which this member's blocks refer to the segment
//!     8  ID that identifies the segment across members, or 0 if it has none
//! 2 × 8  file, offset
//! 2 × 4  length, crc32c
//! ```

use bytes::{BufMut, Bytes};
use cored_store::format_version::{ClusterVersion, Downgrade, MANIFESTS, Release};
use cored_store::mvcc::checkpoint::{BlockRef, Contents, Delta, LongKey, SegmentId, SegmentRef};
use cored_store::redo::{Control, Reader, Record, RecordRef};
use cored_store::types::{Position, Revision};

use super::coding::{self, DecodeError, put_string};
use crate::lane::Cut;

const MAGIC: &[u8; 8] = b"coredman";
const CRC_AT: usize = 8;
/// The checksum covers everything from this offset on.
const COVERED_FROM: usize = 12;
/// The offset of the field `bytes`.
const BYTES_AT: usize = 16;
const HEAD_BYTES: usize = 24;
/// The smallest encoded sizes of the entries of a block, a delta and a segment.
const BLOCK_BYTES: usize = 84;
const DELTA_BYTES: usize = 20;
const SEGMENT_BYTES: usize = 36;
/// Takes the place of a first key's length if a [`LongKey`] follows.
const LONG_KEY: u32 = u32::MAX;
/// The first version with the fields `term` and `deltas`.
const VERSION_WITH_TERM: u8 = 5;

/// Everything in a checkpoint except the keys and values.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Manifest {
    /// Increases with each checkpoint of this member. The number of a failed build is skipped.
    pub number: u64,
    pub cluster: u64,
    /// The ID of the member whose data directory holds the checkpoint. A member that copies a
    /// checkpoint from a peer replaces the peer's ID with its own.
    pub member: u64,
    /// The blocks contain exactly the versions up to this revision.
    pub at: Revision,
    /// The number of control records up to the checkpoint's [position](Manifest::position).
    pub others: u64,
    /// The blocks omit the history below this revision. It is the revision of the last compaction,
    /// or a lower one that a read had pinned.
    pub compacted: Revision,
    /// For each lane, the last entry up to which the checkpoint contains every record.
    pub cuts: Vec<Cut>,
    /// The entries up to the cuts were committed in this term or an earlier one, which can be later
    /// than the cuts' own. A member that starts from the checkpoint must be in at least this term
    /// (R16). `None` if the cluster version does not allow the field. A restored state has none,
    /// or 0.
    pub term: Option<u64>,
    /// Redo records: the membership, and the control records that, applied to an empty control
    /// state, rebuild the control state at the checkpoint's position.
    pub control: Bytes,
    pub contents: Contents,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ManifestError {
    /// The magic number does not match.
    #[error("it is not the manifest of a checkpoint")]
    Foreign,
    #[error("format {found} is newer than this release supports (up to {latest})", latest = Manifest::VERSION)]
    Newer { found: u32 },
    /// The checksum is right. `cored_disk` converts such a manifest.
    #[error("format {found} is that of cored 0.4 or earlier")]
    Older { found: u32 },
    /// The checksum or the length is wrong.
    #[error("it is corrupt: {0}")]
    Corrupt(&'static str),
    /// The checksum matches, but the content is invalid.
    #[error("its content is not valid: {0}")]
    Malformed(#[from] DecodeError),
}

impl Manifest {
    /// The latest format this release supports.
    pub const VERSION: u32 = Release::OWN.latest(MANIFESTS) as u32;

    /// Whether a manifest may have a `term`, and with it deltas, if `release` is the cluster version.
    pub fn allows_term(release: Release) -> bool {
        release.knows(MANIFESTS, VERSION_WITH_TERM)
    }

    /// The position whose state the checkpoint holds.
    pub fn position(&self) -> Position {
        Position { revision: self.at, others: self.others }
    }

    /// The release whose formats the checkpoint uses. The checkpoint must not be sent to a member
    /// that runs an older release. The result is normally the cluster version in the checkpoint. If
    /// a downgrade had only just begun (`Downgrade::Begun`), the result is this binary's release,
    /// because the log after the checkpoint may still hold the newer formats.
    pub fn release(&self) -> Release {
        match last_version(&self.control).unwrap_or_default() {
            ClusterVersion { downgrade: Downgrade::Begun, .. } => Release::own(),
            version => version.release,
        }
    }

    pub fn encode(&self) -> Vec<u8> {
        // Reserve a generous estimate, because growing the buffer would copy the control state,
        // which is large with many leases.
        let entries = self.cuts.len() + self.contents.file_ranges().count();
        let mut out =
            Vec::with_capacity(HEAD_BYTES + 256 + self.control.len() + entries * 2 * BLOCK_BYTES);
        out.put_slice(MAGIC);
        out.put_u32_le(0);
        let version = if self.term.is_some() { VERSION_WITH_TERM } else { VERSION_WITH_TERM - 1 };
        out.put_u32_le(version.into());
        out.put_u64_le(0);
        out.put_u64_le(self.number);
        out.put_u64_le(self.cluster);
        out.put_u64_le(self.member);
        out.put_i64_le(self.at.0);
        out.put_i64_le(self.compacted.0);
        out.put_u32_le(count(self.cuts.len()));
        for cut in &self.cuts {
            out.put_u64_le(cut.index);
            out.put_u64_le(cut.term);
        }
        put_string(&mut out, &self.control);
        put_blocks(&mut out, &self.contents.blocks);
        out.put_u64_le(self.others);
        out.put_u32_le(count(self.contents.segments.len()));
        for segment in &self.contents.segments {
            put_segment(&mut out, segment);
        }
        if let Some(term) = self.term {
            out.put_u64_le(term);
            out.put_u32_le(count(self.contents.deltas.len()));
            for delta in &self.contents.deltas {
                out.put_i64_le(delta.compacted.0);
                out.put_u64_le(delta.index_bytes);
                put_blocks(&mut out, &delta.blocks);
            }
        } else {
            assert!(self.contents.deltas.is_empty(), "this version cannot hold deltas");
        }
        let bytes = out.len() as u64;
        out[BYTES_AT..BYTES_AT + 8].copy_from_slice(&bytes.to_le_bytes());
        let crc = crc32c::crc32c(&out[COVERED_FROM..]);
        out[CRC_AT..COVERED_FROM].copy_from_slice(&crc.to_le_bytes());
        out
    }

    /// Decodes a manifest file. Corrupt length fields cannot cause large allocations.
    pub fn decode(bytes: &[u8]) -> Result<Manifest, ManifestError> {
        if !bytes.starts_with(MAGIC) {
            return Err(ManifestError::Foreign);
        }
        if bytes.len() < HEAD_BYTES {
            return Err(ManifestError::Corrupt("it is truncated"));
        }
        let mut head = coding::Reader::new(&bytes[CRC_AT..HEAD_BYTES]);
        let crc = head.u32()?;
        let version = head.u32()?;
        let len = head.u64()?;
        if crc32c::crc32c(&bytes[COVERED_FROM..]) != crc {
            let is_truncated = len > bytes.len() as u64;
            let why = if is_truncated { "it is truncated" } else { "its checksum is wrong" };
            return Err(ManifestError::Corrupt(why));
        }
        if version > Release::own().latest(MANIFESTS).into() {
            return Err(ManifestError::Newer { found: version });
        }
        if version < Release::OLDEST.latest(MANIFESTS).into() {
            return Err(ManifestError::Older { found: version });
        }
        if len != bytes.len() as u64 {
            return Err(ManifestError::Corrupt("its length is wrong"));
        }
        let mut reader = coding::Reader::new(&bytes[HEAD_BYTES..]);
        let mut manifest = Manifest {
            number: reader.u64()?,
            cluster: reader.u64()?,
            member: reader.u64()?,
            at: Revision(reader.i64()?),
            compacted: Revision(reader.i64()?),
            cuts: reader.many(16, |r| Ok(Cut { index: r.u64()?, term: r.u64()? }))?,
            control: Bytes::copy_from_slice(reader.string()?),
            contents: Contents {
                blocks: reader.many(BLOCK_BYTES, read_block)?,
                ..Contents::default()
            },
            others: reader.u64()?,
            term: None,
        };
        manifest.contents.segments = reader.many(SEGMENT_BYTES, read_segment)?;
        if version >= VERSION_WITH_TERM.into() {
            manifest.term = Some(reader.u64()?);
            manifest.contents.deltas = reader.many(DELTA_BYTES, read_delta)?;
        }
        reader.end()?;
        Ok(manifest)
    }
}

/// The last cluster version in these redo records.
fn last_version(records: &[u8]) -> Option<ClusterVersion> {
    let mut reader = Reader::new(records);
    let mut last = None;
    while let Ok(Some(record)) = reader.record() {
        if let RecordRef::Other(Record::Control { control: Control::Version(version), .. }) = record
        {
            last = Some(version);
        }
    }
    last
}

fn put_segment(out: &mut Vec<u8>, segment: &SegmentRef) {
    out.put_u32_le(segment.number);
    out.put_u64_le(SegmentId::encode(segment.id));
    out.put_u64_le(segment.file);
    out.put_u64_le(segment.offset);
    out.put_u32_le(segment.len);
    out.put_u32_le(segment.crc);
}

fn read_segment(reader: &mut coding::Reader<'_>) -> Result<SegmentRef, DecodeError> {
    Ok(SegmentRef {
        number: reader.u32()?,
        id: SegmentId::decode(reader.u64()?),
        file: reader.u64()?,
        offset: reader.u64()?,
        len: reader.u32()?,
        crc: reader.u32()?,
    })
}

fn count(len: usize) -> u32 {
    u32::try_from(len).expect("lane and block counts fit in a u32")
}

fn read_delta(reader: &mut coding::Reader<'_>) -> Result<Delta, DecodeError> {
    Ok(Delta {
        compacted: Revision(reader.i64()?),
        index_bytes: reader.u64()?,
        blocks: reader.many(BLOCK_BYTES, read_block)?,
    })
}

fn put_blocks(out: &mut Vec<u8>, blocks: &[BlockRef]) {
    out.put_u32_le(count(blocks.len()));
    for block in blocks {
        put_block(out, block);
    }
}

fn put_block(out: &mut Vec<u8>, block: &BlockRef) {
    out.put_u64_le(block.file);
    out.put_u64_le(block.offset);
    out.put_u64_le(block.hash);
    for number in [block.len, block.crc, block.keys, block.live, block.versions, block.leased] {
        out.put_u32_le(number);
    }
    out.put_u64_le(block.bytes);
    for revision in [block.oldest, block.latest, block.garbage_from] {
        out.put_i64_le(revision.0);
    }
    match block.long_key {
        Some(LongKey { len, crc }) => {
            out.put_u32_le(LONG_KEY);
            out.put_u32_le(len);
            out.put_u32_le(crc);
        }
        None => put_string(out, &block.first_key),
    }
}

fn read_block(reader: &mut coding::Reader<'_>) -> Result<BlockRef, DecodeError> {
    let mut block = BlockRef {
        file: reader.u64()?,
        offset: reader.u64()?,
        hash: reader.u64()?,
        len: reader.u32()?,
        crc: reader.u32()?,
        keys: reader.u32()?,
        live: reader.u32()?,
        versions: reader.u32()?,
        leased: reader.u32()?,
        bytes: reader.u64()?,
        oldest: Revision(reader.i64()?),
        latest: Revision(reader.i64()?),
        garbage_from: Revision(reader.i64()?),
        first_key: Bytes::new(),
        long_key: None,
    };
    match reader.u32()? {
        LONG_KEY => block.long_key = Some(LongKey { len: reader.u32()?, crc: reader.u32()? }),
        len => block.first_key = Bytes::copy_from_slice(reader.bytes(len as usize)?),
    }
    Ok(block)
}
