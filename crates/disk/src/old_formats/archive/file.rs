//! The names and the files of an old archive. Change files and users files have the same layout:
//!
//! ```text
//! offset  size  field, little-endian
//!      0     8  magic     "coredchg"
//!      8     4  crc32c    over bytes 12..48
//!     12     4  version   1, or 2 since 0.6
//!     16     8  cluster   ID of the source
//!     24     8  first     the first revision
//!     32     8  time      when the file was begun, in Unix milliseconds
//!     40     8  zero
//!     48     …  records, as in version 3
//! ```

use bytes::{Buf as _, Bytes};
use cored_store::types::Revision;
use sha2::{Digest as _, Sha256};

pub(super) const MAGIC: &[u8; 8] = b"coredchg";
pub(super) const HEADER_BYTES: usize = 48;
const RECORD_BYTES: usize = 32;

// The kinds of records that mean the same in version 3.
pub(super) const CHANGES: u32 = 1;
pub(super) const LATEST: u32 = 2;
pub(super) const LEASE: u32 = 3;
pub(super) const END: u32 = 4;
pub(super) const USERS: u32 = 5;
/// The first record in version 2. It has the number in the file's name at offset 32, and then the hash
/// of the previous file of its kind.
pub(super) const LINK: u32 = 6;
/// In a change file of version 2: the number and the hash of the latest users file.
pub(super) const LATEST_USERS: u32 = 7;
/// In a users file of version 2: the revision and the checksum of a snapshot.
pub(super) const SNAPSHOT: u32 = 8;

/// A SHA-256, or zeros for none.
pub(super) type Hash = [u8; 32];

/// The files of one kind are read in the order of this type.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum OldName {
    Users(i64),
    UnsavedUsers,
    Snapshot(i64),
    Changes(i64),
    OpenChanges(i64),
}

impl OldName {
    pub fn parse(name: &str) -> Option<OldName> {
        if name == "new.unsaved" {
            return Some(OldName::UnsavedUsers);
        }
        let (digits, kind) = name.split_once('.')?;
        // A sign or another length would give a file a second name.
        if digits.len() != 19 || !digits.bytes().all(|byte| byte.is_ascii_digit()) {
            return None;
        }
        let number = digits.parse().ok().filter(|number| *number < Revision::RESTORE_LIMIT.0)?;
        match kind {
            "users" => Some(OldName::Users(number)),
            "snapshot" => Some(OldName::Snapshot(number)),
            "changes" => Some(OldName::Changes(number)),
            "changes.open" => Some(OldName::OpenChanges(number)),
            _ => None,
        }
    }
}

/// A point in the source's history.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Moment {
    pub revision: i64,
    pub time_ms: i64,
}

pub(super) struct Record<'a> {
    pub kind: u32,
    pub at: Moment,
    pub content: &'a [u8],
}

impl Record<'_> {
    /// The number and the hash by which it names another file.
    pub(super) fn reference(&self) -> Option<(i64, Hash)> {
        let (number, hash) = self.content.split_first_chunk()?;
        Some((i64::from_le_bytes(*number), hash.try_into().ok()?))
    }
}

/// A change file or a users file, up to its last valid record.
pub struct OldFile {
    bytes: Bytes,
    /// The ID of the source.
    pub cluster: u64,
    /// The revision before its first one, and the time at which it was begun.
    pub(super) start: Moment,
    /// The hash of the previous file of its kind. `None` in version 1.
    pub(super) previous: Option<Hash>,
    /// Whether it is an open file that has valid records after an invalid one, which are lost.
    pub has_corrupt_middle: bool,
}

impl OldFile {
    /// Verifies the file with this name. An open one may end with an incomplete record.
    pub fn decode(name: OldName, mut bytes: Bytes) -> Result<OldFile, String> {
        if !bytes.starts_with(MAGIC) || bytes.len() < HEADER_BYTES {
            return Err("not a change file".into());
        }
        let mut header = &bytes[MAGIC.len()..HEADER_BYTES];
        if header.get_u32_le() != crc32c::crc32c(header) {
            return Err("header checksum mismatch".into());
        }
        let version = header.get_u32_le();
        let cluster = header.get_u64_le();
        let first = header.get_i64_le();
        if !(1..=2).contains(&version) || !(1..Revision::RESTORE_LIMIT.0).contains(&first) {
            return Err("its version or its revision is out of range".into());
        }
        let start = Moment { revision: first - 1, time_ms: header.get_i64_le() };

        let mut rest = &bytes[HEADER_BYTES..];
        let mut link = None;
        let mut last = start.revision;
        let mut is_complete = false;
        while let Some(record) = take_record(&mut rest) {
            is_complete = record.kind == END;
            if record.kind == LINK {
                let content = record.content.get(32..).unwrap_or_default();
                link = Record { content, ..record }.reference();
            } else if record.kind == CHANGES {
                last += 1;
                if record.at.revision != last {
                    return Err(format!("it lacks revision {last}"));
                }
            }
        }
        let valid_bytes = bytes.len() - rest.len();
        let is_open = matches!(name, OldName::OpenChanges(_));
        if !is_open && (!is_complete || !rest.is_empty()) || version == 2 && link.is_none() {
            return Err(format!("the record at {valid_bytes} is corrupt"));
        }
        let is_own_name = match (name, link) {
            (OldName::Users(it) | OldName::Changes(it) | OldName::OpenChanges(it), Some(link)) => {
                link.0 == it
            }
            // A bridge has the name of the revision that was expected.
            (OldName::Changes(it) | OldName::OpenChanges(it), None) => {
                it == first || it < first && last < first
            }
            _ => true,
        };
        if !is_own_name {
            return Err("it was written under another name".into());
        }
        let has_corrupt_middle = (1..rest.len()).any(|at| take_record(&mut &rest[at..]).is_some());
        bytes.truncate(valid_bytes);
        let previous = link.map(|(_, hash)| hash);
        Ok(OldFile { bytes, cluster, start, previous, has_corrupt_middle })
    }

    pub(super) fn records(&self) -> impl Iterator<Item = Record<'_>> {
        let mut rest = &self.bytes[HEADER_BYTES..];
        std::iter::from_fn(move || take_record(&mut rest))
    }

    pub(super) fn hash(&self) -> Hash {
        Sha256::digest(&self.bytes).into()
    }
}

/// Removes the record at the start of `rest`, unless it is incomplete or corrupt.
fn take_record<'a>(rest: &mut &'a [u8]) -> Option<Record<'a>> {
    let mut head = rest.get(..RECORD_BYTES)?;
    let crc = head.get_u32_le();
    let len_bytes = RECORD_BYTES + head.get_u32_le() as usize;
    // The kind is followed by four zero bytes.
    let kind =
        u32::try_from(head.get_u64_le()).ok().filter(|it| (CHANGES..=SNAPSHOT).contains(it))?;
    let time_ms = head.get_i64_le();
    let at = Moment { revision: head.get_i64_le(), time_ms };
    let (bytes, after) = rest.split_at_checked(len_bytes)?;
    if crc32c::crc32c(&bytes[4..]) != crc {
        return None;
    }
    *rest = after;
    Some(Record { kind, at, content: &bytes[RECORD_BYTES..] })
}

/// Appends a record.
pub(super) fn put_record(out: &mut Vec<u8>, kind: u32, at: Moment, content: &[u8]) {
    let start = out.len();
    out.extend([0; 4]);
    out.extend((content.len() as u32).to_le_bytes());
    out.extend(u64::from(kind).to_le_bytes());
    out.extend(at.time_ms.to_le_bytes());
    out.extend(at.revision.to_le_bytes());
    out.extend(content);
    let crc = crc32c::crc32c(&out[start + 4..]);
    out[start..start + 4].copy_from_slice(&crc.to_le_bytes());
}

/// A header. In version 3, `last_fields` are the file's number and the source's incarnation ID.
pub(super) fn header(version: u32, cluster: u64, first: i64, last_fields: [i64; 2]) -> Vec<u8> {
    let mut fields = version.to_le_bytes().to_vec();
    fields.extend(cluster.to_le_bytes());
    fields.extend([first, last_fields[0], last_fields[1]].map(i64::to_le_bytes).as_flattened());
    [&MAGIC[..], &crc32c::crc32c(&fields).to_le_bytes(), &fields].concat()
}
