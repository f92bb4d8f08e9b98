//! The change file format: what the archiver has learned about its source in a few seconds, in order. A
//! file is immutable, and valid only as a whole.
//!
//! ```text
//! offset  size  field, little-endian
//!      0     8  magic        "coredchg"
//!      8     4  crc32c       over bytes 12..48; at this offset in every version
//!     12     4  version      4, or 3 if release 0.7 or 0.8 wrote it
//!     16     8  cluster      ID of the source
//!     24     8  first        the first revision
//!     32     8  number       in the file's name
//!     40     8  incarnation  ID of the source
//!     48     …  records, without gaps:
//!
//!      0     4  crc32c       over the rest of the record
//!      4     4  len          of the content
//!      8     4  kind
//!     12     4  zero
//!     16     8  time         when it was recorded; all times are Unix milliseconds
//!     24     8  revision
//!     32   len  content
//! ```
//!
//! | kind | record | content |
//! |---|---|---|
//! | 1 | a revision | one length-delimited `mvccpb.KeyValue` per change, in order; `version` 0 means a deletion |
//! | 2 | `revision` was the source's latest at this time | none, unless a connected archiver lacks that revision: then the time since which it has been stalled, or 0, 8 bytes |
//! | 3 | a lease, from `revision` on | its ID and its TTL in seconds, 8 bytes each; a TTL of 0 if it has ended |
//! | 4 | the last record | for an etcd, its [spare entries](ChangeFile::spare_entries), 8 bytes |
//! | 5 | the users, roles and limits that the source had during `revision` | redo records |
//! | 6 | the first record | the SHA-256 of the previous file, or zeros at the start of a [run](super::chain) |
//! | 7 | they have changed, during `revision` or later | the last time at which they had not, 8 bytes |
//! | 8 | a snapshot at `revision` | the number in its name, 8 bytes, and its SHA-256 |
//! | 9 | from version 4 on: the source still had the recorded users after it had written `revision` | the last time at which it had them, 8 bytes |

use std::io::Write as _;
use std::path::PathBuf;

use bytes::Bytes;
use cored_client::ClusterIdentity;
use cored_client::revisions::Changes;
use cored_disk::backup::key_value;
use cored_engine::request::validate;
use cored_follow::feed::LeaseTtl;
use cored_os::timestamp;
use cored_store::mvcc::VersionRef;
use cored_store::types::{LeaseId, Revision};
use prost::Message as _;
use sha2::{Digest as _, Sha256};

use crate::bucket::{temporary_directory, temporary_file};
use crate::failure::Failure;
use crate::file;

const MAGIC: &[u8; 8] = b"coredchg";
const VERSION: u32 = 4;
const OLDEST_VERSION: u32 = 3;
const HEADER_BYTES: usize = 48;
const RECORD_BYTES: usize = 32;

/// Clocks often step back by a few milliseconds. Record times ignore steps up to this size.
const STEP_BACK_MS: i64 = 1000;

/// The year 10000. A later time cannot be printed.
const TIME_LIMIT_MS: i64 = 253_402_300_800_000;

/// A SHA-256.
pub type Hash = [u8; 32];

/// What the first file of a run has in place of its predecessor's hash.
const NO_HASH: Hash = [0; 32];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Changes = 1,
    Latest = 2,
    Lease = 3,
    End = 4,
    Users = 5,
    Link = 6,
    UsersChanged = 7,
    Snapshot = 8,
    UsersConfirmed = 9,
}

/// A point in the source's history.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Moment {
    pub revision: i64,
    /// Milliseconds since the Unix epoch, by the archiver's clock.
    pub time_ms: i64,
}

impl Moment {
    /// The later revision and the later time of the two.
    pub fn max(self, other: Moment) -> Moment {
        Moment {
            revision: self.revision.max(other.revision),
            time_ms: self.time_ms.max(other.time_ms),
        }
    }
}

pub fn show_time(time_ms: i64) -> String {
    timestamp(time_ms.clamp(0, TIME_LIMIT_MS - 1).cast_unsigned() * 1000)
}

/// What identifies a snapshot within its chain.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct SnapshotName {
    /// The change file that was being written when its download began. A restore reads from there on.
    pub number: i64,
    pub revision: i64,
}

/// The record of a snapshot.
#[derive(Clone, Copy, Debug)]
pub struct Reference {
    pub name: SnapshotName,
    /// The snapshot was taken during this revision, and before this time.
    pub taken: Moment,
    pub checksum: Hash,
}

/// A record, borrowed from the mapped file.
#[derive(Clone, Copy, Debug)]
pub struct Record<'a> {
    pub kind: Kind,
    pub time_ms: i64,
    pub revision: i64,
    pub content: &'a [u8],
}

impl<'a> Record<'a> {
    pub fn moment(&self) -> Moment {
        Moment { revision: self.revision, time_ms: self.time_ms }
    }

    /// The content of a lease record.
    pub fn lease(&self) -> LeaseTtl {
        LeaseTtl { id: LeaseId(number(self.content, 0)), ttl_s: number(self.content, 8) }
    }

    /// The last moment at which the source had the recorded users, according to a record that confirms
    /// them or says that they have changed.
    pub fn users_confirmed(&self) -> Moment {
        Moment { revision: self.revision, time_ms: number(self.content, 0) }
    }

    /// Whether the archiver may have been disconnected before this record.
    pub fn ends_absence(&self) -> bool {
        self.kind == Kind::Latest && self.content.is_empty()
    }

    /// Whether a poll has written this record, to say that the archiver was behind.
    pub fn is_poll_ahead(&self) -> bool {
        self.kind == Kind::Latest && !self.content.is_empty() && number(self.content, 0) == 0
    }

    /// Whether the archiver was stalled at `time_ms`, and until this record.
    pub fn ends_stall_at(&self, time_ms: i64) -> bool {
        let since_ms = if self.kind == Kind::Latest { number(self.content, 0) } else { 0 };
        since_ms > 0 && (since_ms..self.time_ms).contains(&time_ms)
    }

    pub fn reference(&self) -> Option<Reference> {
        if self.kind != Kind::Snapshot {
            return None;
        }
        let name = SnapshotName { number: number(self.content, 0), revision: self.revision };
        let checksum = self.content.get(8..)?.try_into().ok()?;
        Some(Reference { name, taken: self.moment(), checksum })
    }

    /// The encoded `mvccpb.KeyValue`s of a revision, up to the first malformed length.
    pub fn messages(&self) -> impl Iterator<Item = &'a [u8]> + use<'a> {
        let mut content = self.content;
        std::iter::from_fn(move || key_value::take_bytes(&mut content))
    }

    /// Whether a cluster could have had this revision.
    fn has_possible_changes(&self) -> bool {
        let mut content = self.content;
        for sub in 0.. {
            let Some(message) = key_value::take_bytes(&mut content) else { break };
            let Some(version) = key_value::decode(message) else { break };
            let version = VersionRef { sub, ..version };
            // Restores sort by the key, which they expect in the first field.
            if !version.is_possible()
                || version.modified.0 != self.revision
                || key_value::key(message) != version.key
            {
                break;
            }
            if content.is_empty() {
                return true;
            }
        }
        false
    }
}

/// A change file whose records are all valid. Clones share its mapping.
#[derive(Clone, Debug)]
pub struct ChangeFile {
    /// Its path or URL, for errors.
    pub path: PathBuf,
    pub bytes: Bytes,
    pub source: ClusterIdentity,
    pub number: i64,
    pub first: i64,
    /// The last revision, or `first - 1` if the file has none.
    pub last: i64,
    pub created_ms: i64,
    pub ended_ms: i64,
    /// At least by how much an etcd's Raft index has exceeded its revision. One entry makes at most one
    /// revision, so this never falls within one history.
    pub spare_entries: Option<i64>,
    /// Whether its version has [`Kind::UsersConfirmed`].
    pub confirms_users: bool,
    previous: Hash,
    hash: Hash,
}

impl ChangeFile {
    /// Fails with [`Failure::Corrupt`] if a checksum is wrong, or if no archiver could have written
    /// these bytes.
    pub fn decode(path: PathBuf, bytes: Bytes) -> Result<ChangeFile, Failure> {
        let corrupt = |why: &str| Failure::corrupt(&path, why);
        let corrupt_at = |at: usize| corrupt(&format!("the record at {at} is corrupt"));
        if !bytes.starts_with(MAGIC) || bytes.len() < HEADER_BYTES {
            return Err(corrupt("not a change file"));
        }
        if number_32(&bytes, 8) != crc32c::crc32c(&bytes[12..HEADER_BYTES]) {
            return Err(corrupt("header checksum mismatch"));
        }
        let version = number_32(&bytes, 12);
        if !(OLDEST_VERSION..=VERSION).contains(&version) {
            let why = format!(
                "it has version {version}; this release reads {OLDEST_VERSION} to {VERSION}"
            );
            return Err(Failure::Newer { path, why });
        }
        let first = number(&bytes, 24);
        if !(Revision::FIRST.0 + 1..Revision::RESTORE_LIMIT.0).contains(&first) {
            return Err(corrupt("its revisions are out of range"));
        }
        let mut rest = &bytes[HEADER_BYTES..];
        let link = take_record(&mut rest).filter(|record| record.kind == Kind::Link);
        let link = link.ok_or_else(|| corrupt_at(HEADER_BYTES))?;
        let previous = link.content.try_into().map_err(|_| corrupt_at(HEADER_BYTES))?;
        let mut last = first - 1;
        let end = loop {
            let at = bytes.len() - rest.len();
            let record = take_record(&mut rest).ok_or_else(|| corrupt_at(at))?;
            let is_possible = match record.kind {
                Kind::Changes => {
                    last += 1;
                    record.revision == last && record.has_possible_changes()
                }
                Kind::Lease => validate::lease(record.lease().id, record.lease().ttl_s).is_ok(),
                Kind::Snapshot => record.reference().is_some() && record.revision <= last,
                Kind::Latest | Kind::Users | Kind::UsersChanged | Kind::UsersConfirmed => true,
                Kind::Link => false,
                Kind::End if rest.is_empty() => break record,
                Kind::End => false,
            };
            if !is_possible || !(0..Revision::RESTORE_LIMIT.0).contains(&record.revision) {
                return Err(corrupt_at(at));
            }
        };
        let ended_ms = end.time_ms;
        let spare_entries =
            if end.content.is_empty() { None } else { Some(number(end.content, 0)) };
        Ok(ChangeFile {
            source: ClusterIdentity {
                cluster_id: number(&bytes, 16).cast_unsigned(),
                incarnation: number(&bytes, 40).cast_unsigned(),
            },
            number: number(&bytes, 32),
            first,
            last,
            created_ms: link.time_ms,
            ended_ms,
            spare_entries,
            confirms_users: version > OLDEST_VERSION,
            previous,
            hash: Sha256::digest(&bytes).into(),
            path,
            bytes,
        })
    }

    pub fn begins_run(&self) -> bool {
        self.previous == NO_HASH
    }

    /// Whether this file continues `previous`, or else begins a run. Fails if it continues another file.
    pub fn follows(&self, previous: &ChangeFile) -> Result<bool, Failure> {
        if self.begins_run() {
            return Ok(false);
        }
        if self.previous != previous.hash || self.first != previous.last + 1 {
            let why = "it does not follow the previous file, so one of them was replaced";
            return Err(Failure::corrupt(&self.path, why));
        }
        Ok(true)
    }

    pub fn records(&self) -> impl Iterator<Item = Record<'_>> {
        let mut rest = &self.bytes[HEADER_BYTES..];
        std::iter::from_fn(move || take_record(&mut rest))
    }

    /// The highest revision that the source is known to have had. It is above `last` if the archiver
    /// was behind.
    pub fn known(&self) -> i64 {
        let latest = self.records().filter(|record| record.kind == Kind::Latest);
        latest.map(|record| record.revision).fold(self.last, i64::max)
    }

    pub fn references(&self) -> impl Iterator<Item = Reference> {
        self.records().filter_map(|record| record.reference())
    }
}

/// Removes the record at the start of `rest`. `None` if it is incomplete or corrupt.
fn take_record<'a>(rest: &mut &'a [u8]) -> Option<Record<'a>> {
    let content_bytes = number_32(rest.get(..RECORD_BYTES)?, 4) as usize;
    let bytes = rest.split_off(..RECORD_BYTES + content_bytes)?;
    let kind = match number_32(bytes, 8) {
        1 => Kind::Changes,
        2 => Kind::Latest,
        3 => Kind::Lease,
        4 => Kind::End,
        5 => Kind::Users,
        6 => Kind::Link,
        7 => Kind::UsersChanged,
        8 => Kind::Snapshot,
        9 => Kind::UsersConfirmed,
        _ => return None,
    };
    if number_32(bytes, 0) != crc32c::crc32c(&bytes[4..]) {
        return None;
    }
    let time_ms = number(bytes, 16);
    let revision = number(bytes, 24);
    Some(Record { kind, time_ms, revision, content: &bytes[RECORD_BYTES..] })
}

/// Reads the little-endian integer at `at`; 0 if out of bounds.
fn number(bytes: &[u8], at: usize) -> i64 {
    let bytes = bytes.get(at..).and_then(|bytes| bytes.first_chunk());
    bytes.map_or(0, |bytes| i64::from_le_bytes(*bytes))
}

fn number_32(bytes: &[u8], at: usize) -> u32 {
    let bytes = bytes.get(at..).and_then(|bytes| bytes.first_chunk());
    bytes.map_or(0, |bytes| u32::from_le_bytes(*bytes))
}

/// Builds a change file in memory.
#[derive(Debug)]
pub struct Writer {
    bytes: Vec<u8>,
    pub number: i64,
    /// The last revision so far.
    pub last: i64,
    /// Whether it has no record but its link.
    pub is_empty: bool,
    /// See [`ChangeFile::spare_entries`].
    pub spare_entries: Option<i64>,
    last_time_ms: i64,
}

impl Writer {
    /// The first file of a run, which begins after the revision of `start`.
    pub fn begin_run(source: ClusterIdentity, number: i64, start: Moment) -> Writer {
        Writer::new(source, number, start, &NO_HASH)
    }

    pub fn after(previous: &ChangeFile) -> Writer {
        let start = Moment { revision: previous.last, time_ms: previous.ended_ms };
        let writer = Writer::new(previous.source, previous.number + 1, start, &previous.hash);
        Writer { spare_entries: previous.spare_entries, ..writer }
    }

    fn new(source: ClusterIdentity, number: i64, start: Moment, previous: &Hash) -> Writer {
        let mut bytes = MAGIC.to_vec();
        bytes.extend(0u32.to_le_bytes());
        bytes.extend(VERSION.to_le_bytes());
        bytes.extend(source.cluster_id.to_le_bytes());
        bytes.extend((start.revision + 1).to_le_bytes());
        bytes.extend(number.to_le_bytes());
        bytes.extend(source.incarnation.to_le_bytes());
        let crc = crc32c::crc32c(&bytes[12..]);
        bytes[8..12].copy_from_slice(&crc.to_le_bytes());
        let last = start.revision;
        let mut writer =
            Writer { bytes, number, last, is_empty: true, spare_entries: None, last_time_ms: 0 };
        writer.append(Kind::Link, start, |out| out.extend(previous));
        writer.is_empty = true;
        writer
    }

    pub fn len_bytes(&self) -> u64 {
        self.bytes.len() as u64
    }

    pub fn changes(&mut self, changes: &Changes, time_ms: i64) {
        self.last = changes.revision;
        self.append(Kind::Changes, Moment { revision: changes.revision, time_ms }, |out| {
            for event in &changes.events {
                let kv = event.kv.as_ref().expect("`Revisions` rejects events without a key");
                kv.encode_length_delimited(out).expect("writing to a Vec cannot fail");
            }
        });
    }

    /// Records the source's latest revision at a time.
    pub fn latest(&mut self, at: Moment) {
        self.append(Kind::Latest, at, |_| ());
    }

    /// Likewise, for an archiver that is connected, and has not recorded that revision yet.
    pub fn behind(&mut self, at: Moment, stalled_since_ms: Option<i64>) {
        self.append(Kind::Latest, at, |out| {
            out.extend(stalled_since_ms.unwrap_or(0).to_le_bytes())
        });
    }

    pub fn lease(&mut self, lease: LeaseTtl, since: Moment) {
        self.append(Kind::Lease, since, |out| {
            out.extend(lease.id.0.to_le_bytes());
            out.extend(lease.ttl_s.to_le_bytes());
        });
    }

    /// Records the redo `records` of the users in a snapshot.
    pub fn users(&mut self, records: &[u8], taken: Moment) {
        self.append(Kind::Users, taken, |out| out.extend(records));
    }

    pub fn users_changed(&mut self, after: Moment, time_ms: i64) {
        let at = Moment { revision: after.revision, time_ms };
        self.append(Kind::UsersChanged, at, |out| out.extend(after.time_ms.to_le_bytes()));
    }

    pub fn users_confirmed(&mut self, until: Moment) {
        let at = Moment { revision: until.revision, time_ms: self.last_time_ms };
        self.append(Kind::UsersConfirmed, at, |out| out.extend(until.time_ms.to_le_bytes()));
    }

    pub fn reference(&mut self, reference: &Reference) {
        self.append(Kind::Snapshot, reference.taken, |out| {
            out.extend(reference.name.number.to_le_bytes());
            out.extend(reference.checksum);
        });
    }

    /// Moves the complete file out of memory, and begins the next one. It thus checks the file as a
    /// restore will.
    pub fn complete(&mut self) -> Result<ChangeFile, Failure> {
        let end = Moment { revision: self.last, time_ms: self.last_time_ms };
        let spare_entries = self.spare_entries.map(i64::to_le_bytes);
        self.append(Kind::End, end, |out| out.extend(spare_entries.iter().flatten()));
        let mut file = temporary_file()?;
        let mapped = file.write_all(&self.bytes).and_then(|()| file::map(&file));
        let bytes = mapped.map_err(Failure::file(&temporary_directory()))?;
        let complete = ChangeFile::decode("the next change file".into(), bytes)?;
        *self = Writer::after(&complete);
        Ok(complete)
    }

    fn append(&mut self, kind: Kind, at: Moment, fill: impl FnOnce(&mut Vec<u8>)) {
        if !(0..=STEP_BACK_MS).contains(&self.last_time_ms.saturating_sub(at.time_ms)) {
            self.last_time_ms = at.time_ms;
        }
        let start = self.bytes.len();
        self.bytes.resize(start + RECORD_BYTES, 0);
        fill(&mut self.bytes);
        let record = &mut self.bytes[start..];
        // `complete` rejects a revision of more than 4 GiB, because its checksum is then wrong.
        let content_bytes = (record.len() - RECORD_BYTES) as u32;
        record[4..8].copy_from_slice(&content_bytes.to_le_bytes());
        record[8..12].copy_from_slice(&(kind as u32).to_le_bytes());
        record[16..24].copy_from_slice(&self.last_time_ms.to_le_bytes());
        record[24..32].copy_from_slice(&at.revision.to_le_bytes());
        let crc = crc32c::crc32c(&record[4..]);
        record[..4].copy_from_slice(&crc.to_le_bytes());
        self.is_empty = false;
    }
}
