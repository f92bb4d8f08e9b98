//! The manifests of 0.1 to 0.4. Each version has the fields of the [current one](Manifest), except:
//!
//! ```text
//! version  releases   lacks
//! 3        0.4        the term, the deltas, the hash of a block, and the ID of a segment
//! 2        0.3        also the segments, because all values are in the blocks
//! 1        0.1, 0.2   also the count of control records. Its control state has their records
//! ```

use bytes::{Buf as _, Bytes};
use cored_engine::checkpoint_format::{Manifest, ManifestError};
use cored_engine::lane::Cut;
use cored_store::mvcc::checkpoint::{BlockRef, LongKey, SegmentRef};
use cored_store::types::Revision;

/// The magic number, the checksum, the version and the length.
const HEAD_BYTES: usize = 24;
const LONG_KEY: u32 = u32::MAX;

pub(super) struct OldManifest {
    pub version: u32,
    /// The hash of each block is 0.
    pub manifest: Manifest,
}

impl OldManifest {
    /// Returns `None` if the manifest has a current format.
    pub(super) fn decode(bytes: &[u8]) -> Result<Option<OldManifest>, ManifestError> {
        // This verifies the checksum.
        let version = match Manifest::decode(bytes) {
            Ok(_) => return Ok(None),
            Err(ManifestError::Older { found }) => found,
            Err(error) => return Err(error),
        };
        let manifest = read(&bytes[HEAD_BYTES..], version);
        let manifest = manifest.ok_or(ManifestError::Corrupt("its content is not valid"))?;
        Ok(Some(OldManifest { version, manifest }))
    }

    pub(super) fn has_segments(&self) -> bool {
        self.version >= 3
    }
}

fn read(mut rest: &[u8], version: u32) -> Option<Manifest> {
    let rest = &mut rest;
    let mut manifest = Manifest {
        number: long(rest)?,
        cluster: long(rest)?,
        member: long(rest)?,
        at: revision(rest)?,
        compacted: revision(rest)?,
        cuts: list(rest, |rest| Some(Cut { index: long(rest)?, term: long(rest)? }))?,
        ..Manifest::default()
    };
    let control_bytes = word(rest)?;
    manifest.control = take(rest, control_bytes)?;
    manifest.contents.blocks = list(rest, block)?;
    if version >= 2 {
        manifest.others = long(rest)?;
    }
    if version >= 3 {
        manifest.contents.segments = list(rest, segment)?;
    }
    if rest.is_empty() { Some(manifest) } else { None }
}

fn block(rest: &mut &[u8]) -> Option<BlockRef> {
    let mut block = BlockRef {
        file: long(rest)?,
        offset: long(rest)?,
        hash: 0,
        len: word(rest)?,
        crc: word(rest)?,
        keys: word(rest)?,
        live: word(rest)?,
        versions: word(rest)?,
        leased: word(rest)?,
        bytes: long(rest)?,
        oldest: revision(rest)?,
        latest: revision(rest)?,
        garbage_from: revision(rest)?,
        first_key: Bytes::new(),
        long_key: None,
    };
    match word(rest)? {
        LONG_KEY => block.long_key = Some(LongKey { len: word(rest)?, crc: word(rest)? }),
        len => block.first_key = take(rest, len)?,
    }
    Some(block)
}

fn segment(rest: &mut &[u8]) -> Option<SegmentRef> {
    Some(SegmentRef {
        number: word(rest)?,
        id: None,
        file: long(rest)?,
        offset: long(rest)?,
        len: word(rest)?,
        crc: word(rest)?,
    })
}

fn list<T>(rest: &mut &[u8], item: impl Fn(&mut &[u8]) -> Option<T>) -> Option<Vec<T>> {
    (0..word(rest)?).map(|_| item(rest)).collect()
}

fn take(rest: &mut &[u8], len: u32) -> Option<Bytes> {
    rest.split_off(..len as usize).map(Bytes::copy_from_slice)
}

fn word(rest: &mut &[u8]) -> Option<u32> {
    rest.try_get_u32_le().ok()
}

fn long(rest: &mut &[u8]) -> Option<u64> {
    rest.try_get_u64_le().ok()
}

fn revision(rest: &mut &[u8]) -> Option<Revision> {
    rest.try_get_i64_le().ok().map(Revision)
}
