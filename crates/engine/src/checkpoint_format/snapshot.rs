//! The backup format: a checkpoint as a single byte stream, with the manifest followed by its
//! blocks and segments.
//!
//! ```text
//! offset  size  field, little-endian
//!      0     8  magic     "coredsnp"
//!      8     4  crc32c    over bytes 12..4096; at the same offset in every version
//!     12     4  version   1
//!     16     8  manifest  length of the manifest in bytes
//!     24     8  bytes     size of the whole stream, without the SHA-256 that the API appends
//!     32  4064  zero
//!   4096     …  the manifest, in which every block and segment has file 0, meaning this stream
//!      .     …  the blocks and then those of the deltas, each at the offset given in the manifest
//!      .     …  the segments, each at the offset given in the manifest
//! ```
//!
//! The manifest, each block and each segment are padded with zeros to a multiple of 4096 bytes, so
//! the file can be mapped and read in place. The API appends the SHA-256 of the stream, as etcd
//! does.

use bytes::BufMut;

use super::coding::Reader;
use super::{Manifest, ManifestError};

const MAGIC: &[u8; 8] = b"coredsnp";
const VERSION: u32 = 1;

/// Alignment of the manifest, and of each block and segment.
pub const ALIGN_BYTES: u64 = 4096;

/// The size of the header, which precedes the manifest. [`Snapshot::has_magic`] and
/// [`Snapshot::manifest_bytes`] need only the header.
pub const HEAD_BYTES: usize = 4096;

/// The layout of a backup stream.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Snapshot {
    /// The manifest, with offsets relative to the stream.
    pub manifest: Manifest,
    /// The size of the whole stream, without the SHA-256.
    pub bytes: u64,
}

impl Snapshot {
    /// Lays out a checkpoint as a stream, keeping the block order of `manifest`.
    pub fn of(manifest: &Manifest) -> Snapshot {
        let mut manifest = manifest.clone();
        // Offsets have a fixed size, so the length of the manifest does not depend on them.
        let manifest_bytes = manifest.encode().len() as u64;
        let mut at = (HEAD_BYTES as u64 + manifest_bytes).next_multiple_of(ALIGN_BYTES);
        for block in manifest.contents.all_blocks_mut() {
            block.file = 0;
            block.offset = at;
            at = (at + u64::from(block.len)).next_multiple_of(ALIGN_BYTES);
        }
        for segment in &mut manifest.contents.segments {
            segment.file = 0;
            segment.offset = at;
            at = (at + u64::from(segment.len)).next_multiple_of(ALIGN_BYTES);
        }
        Snapshot { manifest, bytes: at }
    }

    /// Encodes everything before the first block: the header and the padded manifest.
    pub fn head(&self) -> Vec<u8> {
        let manifest = self.manifest.encode();
        let mut out = Vec::with_capacity(HEAD_BYTES + manifest.len() + HEAD_BYTES);
        out.put_slice(MAGIC);
        out.put_u32_le(0);
        out.put_u32_le(VERSION);
        out.put_u64_le(manifest.len() as u64);
        out.put_u64_le(self.bytes);
        out.resize(HEAD_BYTES, 0);
        let crc = crc32c::crc32c(&out[12..]);
        out[8..12].copy_from_slice(&crc.to_le_bytes());
        out.put_slice(&manifest);
        out.resize(out.len().next_multiple_of(ALIGN_BYTES as usize), 0);
        out
    }

    pub fn has_magic(head: &[u8]) -> bool {
        head.starts_with(MAGIC)
    }

    /// Given the first [`HEAD_BYTES`], returns the length of the manifest that follows them.
    pub fn manifest_bytes(head: &[u8]) -> Result<usize, ManifestError> {
        Ok(read_head(head)?.manifest_bytes)
    }

    /// Given the first [`HEAD_BYTES`], returns the size of the whole stream, without the SHA-256.
    pub fn stream_bytes(head: &[u8]) -> Result<u64, ManifestError> {
        Ok(read_head(head)?.stream_bytes)
    }

    /// Decodes the start of a stream. `bytes` must include the whole manifest.
    pub fn decode(bytes: &[u8]) -> Result<Snapshot, ManifestError> {
        let head = read_head(bytes)?;
        let Some(manifest) = bytes[HEAD_BYTES..].get(..head.manifest_bytes) else {
            return Err(ManifestError::Corrupt("it is truncated"));
        };
        let snapshot = Snapshot { manifest: Manifest::decode(manifest)?, bytes: head.stream_bytes };
        if Snapshot::of(&snapshot.manifest) != snapshot {
            return Err(ManifestError::Corrupt("its blocks have wrong offsets"));
        }
        Ok(snapshot)
    }
}

/// The lengths in a stream's 4,096-byte header.
struct Head {
    manifest_bytes: usize,
    stream_bytes: u64,
}

fn read_head(bytes: &[u8]) -> Result<Head, ManifestError> {
    if !Snapshot::has_magic(bytes) {
        return Err(ManifestError::Foreign);
    }
    let head = bytes.get(..HEAD_BYTES).ok_or(ManifestError::Corrupt("it is truncated"))?;
    let mut reader = Reader::new(&head[8..32]);
    let crc = reader.u32()?;
    let version = reader.u32()?;
    if crc32c::crc32c(&head[12..]) != crc {
        return Err(ManifestError::Corrupt("its checksum is wrong"));
    }
    if version > VERSION {
        return Err(ManifestError::Newer { found: version });
    }
    let manifest_bytes = usize::try_from(reader.u64()?).map_err(|_| reader.malformed())?;
    Ok(Head { manifest_bytes, stream_bytes: reader.u64()? })
}
