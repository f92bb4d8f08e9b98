//! The blocks of old checkpoints. Those of 0.4 only lack a hash in their manifest. Those of earlier
//! releases contain all values, so they may not fit in memory, and are rebuilt one at a time.
//!
//! Such a block ends with a root of 62 bytes. It starts with seven columns, each as an offset from its
//! own place (i32) and a number of elements (u32). Three of them hold all the data:
//!
//! ```text
//! column     element
//! 0 heap     the entries of all versions, in the order of keys and revisions
//! 3 firsts   for each key, the number of its first version (4). Empty if each key has one version
//! 4 places   for each version, its revision (8), its sub-revision (4), and its entry's offset (4)
//!
//! size  field of an entry
//! 4, …  the key's length and the key, in the key's first version in this block
//!    1  flags
//!   16  create revision and version, unless it is a TOMBSTONE or the FIRST of its key
//!    8  lease, if it is LEASED
//!    …  value, up to the next entry
//! ```

use std::io;
use std::path::Path;

use bytes::{Buf as _, Bytes};
use cored_engine::checkpoint_format::Manifest;
use cored_store::mvcc::build::{BulkBuild, Sink};
use cored_store::mvcc::checkpoint::{BlockRef, Contents, CorruptionKind, ReadError, ValueSettings};
use cored_store::mvcc::{Value, VersionRef};
use cored_store::types::{LeaseId, Revision};

use crate::Error;
use crate::file_system::{Access, FileSystem as _, OsFileSystem};

const ROOT_BYTES: usize = 62;
const PLACE_BYTES: usize = 16;

const TOMBSTONE: u8 = 1;
const FIRST: u8 = 2;
const LEASED: u8 = 4;

/// Where the blocks of a checkpoint are.
#[derive(Clone, Copy)]
pub(super) enum BlockSource<'a> {
    Directory(&'a Path),
    Backup(&'a Bytes),
}

/// Why the keys could not be visited. `E` is the error of whatever receives them.
pub(super) enum VisitError<E> {
    Read(ReadError),
    Write(E),
}

impl BlockSource<'_> {
    /// Reads a block, and verifies its CRC.
    fn read(self, block: &BlockRef) -> Result<Bytes, ReadError> {
        let read = match self {
            BlockSource::Directory(directory) => read_file(directory, block),
            BlockSource::Backup(file) => {
                let range = block.file_range();
                let bytes = file.get(range.start as usize..range.end as usize);
                bytes.map(|it| file.slice_ref(it)).ok_or(io::ErrorKind::UnexpectedEof.into())
            }
        };
        let why = match read {
            Ok(bytes) if crc32c::crc32c(&bytes) == block.crc => return Ok(bytes),
            Ok(_) => CorruptionKind::Checksum,
            Err(error) if error.kind() == io::ErrorKind::NotFound => CorruptionKind::Missing,
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => CorruptionKind::Truncated,
            Err(source) => return Err(ReadError::Io { file: block.file_id(), source }),
        };
        Err(block.corruption(why).into())
    }

    /// Completes the manifest of a checkpoint that has segments.
    pub(super) fn add_hashes(self, manifest: &mut Manifest) -> Result<(), ReadError> {
        for block in &mut manifest.contents.blocks {
            block.hash = BlockRef::hash_of(&self.read(block)?);
        }
        Ok(())
    }

    /// Calls `visit` with the versions of each key of a checkpoint without segments, in ascending order.
    pub(super) fn visit_keys<E>(
        self,
        manifest: &Manifest,
        mut visit: impl FnMut(&[VersionRef<'_>]) -> Result<(), E>,
    ) -> Result<(), VisitError<E>> {
        let corrupt = |block: &BlockRef, why| VisitError::Read(block.corruption(why).into());
        let mut last_key = Vec::new();
        // A block counts no key if its only key continues in the next one.
        for group in manifest.contents.blocks.split_inclusive(|block| block.keys > 0) {
            let read: Result<Vec<_>, _> = group.iter().map(|block| self.read(block)).collect();
            let read = read.map_err(VisitError::Read)?;
            let mut versions = Vec::new();
            for (block, bytes) in group.iter().zip(&read) {
                let is_possible = |it: &VersionRef<'_>| {
                    it.is_possible() && (Revision::FIRST..=manifest.at).contains(&it.modified)
                };
                match decode(bytes) {
                    Some(found)
                        if found.len() == block.versions as usize
                            && found.iter().all(is_possible) =>
                    {
                        versions.extend(found);
                    }
                    _ => return Err(corrupt(block, CorruptionKind::Descriptor)),
                }
            }
            for of_key in versions.chunk_by(|a, b| a.key == b.key) {
                if of_key[0].key <= &last_key[..] || !of_key.is_sorted_by(|a, b| a.id() < b.id()) {
                    return Err(corrupt(&group[0], CorruptionKind::OutOfOrder));
                }
                of_key[0].key.clone_into(&mut last_key);
                visit(of_key).map_err(VisitError::Write)?;
            }
        }
        Ok(())
    }

    /// Writes a current checkpoint with the keys of one without segments, and with the `later` versions,
    /// which are sorted by key and revision. It omits what a compaction at `compacted` removes.
    pub(super) fn rebuild<S: Sink>(
        self,
        manifest: &Manifest,
        later: &[VersionRef<'_>],
        compacted: Revision,
        sink: &mut S,
    ) -> Result<Contents, VisitError<S::Error>> {
        let mut build = BulkBuild::new(sink, compacted, &ValueSettings::default());
        let mut later = later.chunk_by(|a, b| a.key == b.key).peekable();
        self.visit_keys(manifest, |saved| {
            let key = saved[0].key;
            while let Some(new) = later.next_if(|new| new[0].key < key) {
                build.add(new[0].key, new)?;
            }
            match later.next_if(|new| new[0].key == key) {
                Some(new) => build.add(key, &[saved, new].concat()),
                None => build.add(key, saved),
            }
        })?;
        for new in later {
            build.add(new[0].key, new).map_err(VisitError::Write)?;
        }
        build.finish().map_err(VisitError::Write)
    }
}

/// The error for a file of the checkpoint in `directory`.
pub(super) fn unreadable(directory: &Path, error: ReadError) -> Error {
    match error {
        ReadError::Corrupt(it) => {
            Error::Checkpoint { path: directory.join(it.file.to_string()), why: it.to_string() }
        }
        ReadError::Io { file, source } => {
            Error::Directory { path: directory.join(file.to_string()), source }
        }
    }
}

fn read_file(directory: &Path, block: &BlockRef) -> io::Result<Bytes> {
    let file = OsFileSystem.open(&directory.join(block.file_id().to_string()), Access::Read)?;
    let mut bytes = vec![0; block.len as usize];
    file.read_at(&mut bytes, block.offset)?;
    Ok(bytes.into())
}

fn decode(block: &[u8]) -> Option<Vec<VersionRef<'_>>> {
    let heap = column(block, 0, 1)?;
    let (firsts, _) = column(block, 3, 4)?.as_chunks::<4>();
    let (places, _) = column(block, 4, PLACE_BYTES)?.as_chunks::<PLACE_BYTES>();
    let has_history = !firsts.is_empty();
    let mut firsts = firsts.iter().map(|first| u32::from_le_bytes(*first) as usize).peekable();
    let offset = |place: &[u8; PLACE_BYTES]| (&place[12..]).get_u32_le() as usize;
    let mut versions = Vec::with_capacity(places.len());
    let mut key: &[u8] = &[];
    for (number, place) in places.iter().enumerate() {
        let end = places.get(number + 1).map_or(heap.len(), offset);
        let mut entry = heap.get(offset(place)..end)?;
        if !has_history || firsts.next_if_eq(&number).is_some() {
            let key_bytes = entry.try_get_u32_le().ok()? as usize;
            key = entry.split_off(..key_bytes)?;
        }
        let modified = Revision((&place[..]).get_i64_le());
        let sub = (&place[8..]).get_u32_le();
        versions.push(decode_entry(entry, key, modified, sub)?);
    }
    Some(versions)
}

fn column(block: &[u8], number: usize, element_bytes: usize) -> Option<&[u8]> {
    let at = block.len().checked_sub(ROOT_BYTES)? + 8 * number;
    let mut field = &block[at..];
    let offset = field.get_i32_le() as isize;
    let len_bytes = field.get_u32_le() as usize * element_bytes;
    if len_bytes == 0 {
        // The offset of an empty column has no meaning.
        return Some(&[]);
    }
    block.get(at.checked_add_signed(offset)?..)?.get(..len_bytes)
}

/// `entry` starts at the flags.
fn decode_entry<'a>(
    mut entry: &'a [u8],
    key: &'a [u8],
    modified: Revision,
    sub: u32,
) -> Option<VersionRef<'a>> {
    let flags = entry.try_get_u8().ok()?;
    let mut found = tombstone(key, modified, sub);
    if flags == TOMBSTONE && entry.is_empty() {
        return Some(found);
    }
    if flags & !(FIRST | LEASED) != 0 {
        return None;
    }
    if flags & FIRST != 0 {
        found.create = modified;
        found.version = 1;
    } else {
        found.create = Revision(entry.try_get_i64_le().ok()?);
        found.version = entry.try_get_i64_le().ok().filter(|version| *version > 0)?;
    }
    if flags & LEASED != 0 {
        found.lease = LeaseId(entry.try_get_i64_le().ok()?);
    }
    found.value = Value::Loaded(entry);
    Some(found)
}

pub(super) fn tombstone(key: &[u8], modified: Revision, sub: u32) -> VersionRef<'_> {
    let create = Revision::ZERO;
    VersionRef { key, value: Value::EMPTY, create, modified, sub, version: 0, lease: LeaseId::NONE }
}
