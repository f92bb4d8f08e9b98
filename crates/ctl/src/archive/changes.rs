//! The change file format: a source's revisions in order, each with its changes and arrival time. A
//! complete file has an end record and is immutable.
//!
//! ```text
//! offset  size  field, little-endian
//!      0     8  magic     "coredchg"
//!      8     4  crc32c    over bytes 12..48; at this offset in every version
//!     12     4  version   2; 0.5 wrote 1, without the kinds 6 to 8
//!     16     8  cluster   ID of the source
//!     24     8  first     the first revision
//!     32     8  time      creation time; all times are Unix milliseconds
//!     40     8  zero
//!     48     …  records, without gaps:
//!
//!      0     4  crc32c    over the rest of the record
//!      4     4  len       of the content
//!      8     4  kind
//!     12     4  zero
//!     16     8  time
//!     24     8  revision
//!     32   len  content
//! ```
//!
//! | kind | record | content |
//! |---|---|---|
//! | 1 | a revision | one length-delimited `mvccpb.KeyValue` per change, in order; `version` 0 means a deletion |
//! | 2 | `revision` was the source's latest at this time | |
//! | 3 | a lease, from `revision` on | its ID and its TTL in seconds, 8 bytes each; a TTL of 0 if it has ended |
//! | 4 | the end of the file, after `revision` | the earliest and latest record time, 8 bytes each |
//! | 5 | users, roles and limits; only in a [file of their own](super::users) | redo records |
//! | 6 | the first record of every file | a [`Link`] |
//! | 7 | the latest users file so far | a [`Reference`] |
//! | 8 | a snapshot that was saved; only in a users file | a [`Reference`] |

use std::fs::File;
use std::io::{self, BufWriter, Write as _};
use std::path::{Path, PathBuf};

use cored_client::ClusterIdentity;
use cored_client::revisions::Changes;
use cored_disk::backup::key_value;
use cored_disk::file_system::{FileSystem as _, OsFileSystem};
use cored_engine::request::validate;
use cored_follow::feed::LeaseTtl;
use cored_store::mvcc::VersionRef;
use cored_store::types::{LeaseId, Revision};
use memmap2::Mmap;
use prost::Message as _;

use super::link::{self, Clusters, Hash, Link, Name, Reference, number};
use crate::failure::Failure;

const MAGIC: &[u8; 8] = b"coredchg";
const VERSION: u32 = 2;
const HEADER_BYTES: usize = 48;
const RECORD_BYTES: usize = 32;

/// Clocks often step back by a few milliseconds. Record times ignore steps up to this size.
const STEP_BACK_MS: i64 = 1000;

/// The year 10000. A later time cannot be printed.
const TIME_LIMIT_MS: i64 = 253_402_300_800_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Changes = 1,
    Latest = 2,
    /// A lease's TTL.
    Lease = 3,
    End = 4,
    Users = 5,
    Link = 6,
    LatestUsers = 7,
    Snapshot = 8,
}

/// A record, borrowed from the mapped file.
#[derive(Clone, Copy, Debug)]
pub struct Record<'a> {
    pub kind: Kind,
    /// Milliseconds since the Unix epoch.
    pub time_ms: i64,
    pub revision: i64,
    pub content: &'a [u8],
}

impl<'a> Record<'a> {
    /// The content of a lease record.
    pub fn lease(&self) -> LeaseTtl {
        LeaseTtl { id: LeaseId(number(self.content, 0)), ttl_s: number(self.content, 8) }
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

fn number_32(bytes: &[u8], at: usize) -> u32 {
    let bytes = bytes.get(at..).and_then(|bytes| bytes.first_chunk());
    bytes.map_or(0, |bytes| u32::from_le_bytes(*bytes))
}

/// The range of revisions and times that a file covers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Extent {
    /// The last revision, or `first - 1` if the file has none.
    pub last: i64,
    pub earliest_ms: i64,
    pub latest_ms: i64,
}

impl Extent {
    fn is_possible(&self, first: i64) -> bool {
        (Revision::FIRST.0 + 1..Revision::RESTORE_LIMIT.0).contains(&first)
            && (first - 1..Revision::RESTORE_LIMIT.0).contains(&self.last)
            && 0 <= self.earliest_ms
            && self.earliest_ms <= self.latest_ms
            && self.latest_ms < TIME_LIMIT_MS
    }

    fn add(&mut self, revision: Option<i64>, time_ms: i64) {
        self.last = revision.unwrap_or(self.last);
        self.earliest_ms = self.earliest_ms.min(time_ms);
        self.latest_ms = self.latest_ms.max(time_ms);
    }
}

/// A memory-mapped change file.
#[derive(Debug)]
pub struct ChangeFile {
    pub path: PathBuf,
    map: Mmap,
    pub first: i64,
    /// The source's cluster ID.
    cluster_id: u64,
    /// `None` if 0.5 has written the file.
    pub link: Option<Link>,
    pub extent: Extent,
    /// Bytes up to the end of the last valid record.
    pub valid_bytes: u64,
}

impl ChangeFile {
    /// Maps a file. Its extent comes from the end record if `is_complete`, else from a full scan.
    pub fn open(path: &Path, is_complete: bool) -> Result<ChangeFile, Failure> {
        // SAFETY: the archiver only appends, except at startup, when it truncates a torn final
        // record. If another process truncates the file, this one dies from a signal, with no other
        // effect.
        let map = File::open(path).and_then(|file| unsafe { Mmap::map(&file) });
        let map = map.map_err(Failure::file(path))?;
        let corrupt = |why: &str| Failure::corrupt(path, why);
        if !map.starts_with(MAGIC) || map.len() < HEADER_BYTES {
            return Err(corrupt("not a change file"));
        }
        if number_32(&map, 8) != crc32c::crc32c(&map[12..HEADER_BYTES]) {
            return Err(corrupt("header checksum mismatch"));
        }
        let version = number_32(&map, 12);
        if version > VERSION {
            let why = format!("it has version {version}; this release reads up to {VERSION}");
            return Err(Failure::Newer { path: path.to_owned(), why });
        }
        let cluster_id = number(&map, 16).cast_unsigned();
        let mut link = None;
        if version == VERSION {
            let first =
                record(&map[HEADER_BYTES..]).filter(|(record, _)| record.kind == Kind::Link);
            link = first.and_then(|(record, _)| Link::decode(cluster_id, record.content));
            link.ok_or_else(|| corrupt("its first record is corrupt"))?;
        }
        let first = number(&map, 24);
        let time_ms = number(&map, 32);
        let extent =
            Extent { last: first.saturating_sub(1), earliest_ms: time_ms, latest_ms: time_ms };
        let valid_bytes = map.len() as u64;
        let path = path.to_owned();
        let mut file = ChangeFile { path, map, first, cluster_id, link, extent, valid_bytes };
        if is_complete {
            let at = file.map.len().saturating_sub(RECORD_BYTES + 16).max(HEADER_BYTES);
            let end = record(&file.map[at..]).filter(|(record, _)| record.kind == Kind::End);
            let (end, _) = end.ok_or_else(|| corrupt("missing end record"))?;
            let earliest_ms = number(end.content, 0);
            let latest_ms = number(end.content, 8);
            file.extent = Extent { last: end.revision, earliest_ms, latest_ms };
        } else {
            let mut records = file.records();
            let mut extent = file.extent;
            for record in records.by_ref() {
                let revision = (record.kind == Kind::Changes).then_some(record.revision);
                extent.add(revision, record.time_ms);
            }
            file.valid_bytes = records.at as u64;
            file.extent = extent;
        }
        if !file.extent.is_possible(first) {
            return Err(corrupt("its revisions or times are out of range"));
        }
        Ok(file)
    }

    /// Fails unless this file was written under `name`.
    pub fn check_name(&self, name: Name) -> Result<(), Failure> {
        let is_own = match (self.link, name) {
            (Some(link), _) => link.name == name,
            // The file that bridges a gap has the name of the revision that was expected.
            (None, Name::Changes(number)) => {
                number == self.first || number < self.first && self.extent.last < self.first
            }
            (None, Name::Users(_)) => true,
        };
        if is_own {
            return Ok(());
        }
        let why = "it was written under another name".to_owned();
        Err(Failure::Corrupt { path: self.path.clone(), why })
    }

    pub fn clusters(&self) -> Clusters {
        let source = ClusterIdentity { cluster_id: self.cluster_id, incarnation: 0 };
        self.link.map_or(Clusters { source, first: source }, |link| link.clusters)
    }

    /// The hash of a complete file.
    pub fn hash(&self) -> Hash {
        link::hash(&self.map)
    }

    /// The snapshots that a users file names.
    pub fn snapshots(&self) -> impl Iterator<Item = Reference> {
        let records = self.records().filter(|record| record.kind == Kind::Snapshot);
        records.filter_map(|record| Reference::decode(record.content))
    }

    /// Iterates over the records, stopping at the first invalid one. [`check`](Self::check) detects
    /// that case.
    pub fn records(&self) -> Records<'_> {
        Records { bytes: &self.map, at: HEADER_BYTES }
    }

    /// Verifies every record, and fails with [`Failure::Corrupt`] on one that has a wrong checksum, or
    /// that no archiver could have written there.
    pub fn check(&self) -> Result<(), Failure> {
        let corrupt = |at: usize| Failure::Corrupt {
            path: self.path.clone(),
            why: format!("the record at {at} is corrupt"),
        };
        let mut last = self.first - 1;
        let mut records = self.records();
        while (records.at as u64) < self.valid_bytes {
            let at = records.at;
            let record = records.next().ok_or_else(|| corrupt(at))?;
            let is_possible = match record.kind {
                Kind::Changes => {
                    last += 1;
                    record.revision == last && record.has_possible_changes()
                }
                Kind::Lease => {
                    let LeaseTtl { id, ttl_s } = record.lease();
                    validate::lease(id, ttl_s).is_ok()
                }
                Kind::End => record.revision == last,
                Kind::Link => at == HEADER_BYTES,
                Kind::LatestUsers | Kind::Snapshot => Reference::decode(record.content).is_some(),
                Kind::Latest | Kind::Users => true,
            };
            let Extent { earliest_ms, latest_ms, .. } = self.extent;
            if !is_possible
                || !(earliest_ms..=latest_ms).contains(&record.time_ms)
                || !(0..Revision::RESTORE_LIMIT.0).contains(&record.revision)
            {
                return Err(corrupt(at));
            }
        }
        Ok(())
    }

    /// Fails with [`Failure::Corrupt`] if the open file has valid records after an invalid one. A crash
    /// rarely leaves that, but the file is used only up to there in any case.
    pub fn check_tail(&self) -> Result<(), Failure> {
        let tail = &self.map[self.valid_bytes as usize..];
        if !(1..tail.len()).any(|at| record(&tail[at..]).is_some()) {
            return Ok(());
        }
        let why = format!(
            "the record at {} is corrupt, so the revisions after {} are lost",
            self.valid_bytes, self.extent.last
        );
        Err(Failure::Corrupt { path: self.path.clone(), why })
    }
}

/// See [`ChangeFile::records`].
#[derive(Debug)]
pub struct Records<'a> {
    bytes: &'a [u8],
    at: usize,
}

impl<'a> Iterator for Records<'a> {
    type Item = Record<'a>;

    fn next(&mut self) -> Option<Record<'a>> {
        let (record, len) = record(&self.bytes[self.at..])?;
        self.at += len;
        Some(record)
    }
}

/// Decodes the record at the start of `bytes` and returns it with its length. `None` if it is
/// incomplete or corrupt.
fn record(bytes: &[u8]) -> Option<(Record<'_>, usize)> {
    let content_bytes = number_32(bytes.get(..RECORD_BYTES)?, 4) as usize;
    let len = RECORD_BYTES + content_bytes;
    let bytes = bytes.get(..len)?;
    let kind = match number_32(bytes, 8) {
        1 => Kind::Changes,
        2 => Kind::Latest,
        3 => Kind::Lease,
        4 => Kind::End,
        5 => Kind::Users,
        6 => Kind::Link,
        7 => Kind::LatestUsers,
        8 => Kind::Snapshot,
        _ => return None,
    };
    if number_32(bytes, 0) != crc32c::crc32c(&bytes[4..]) {
        return None;
    }
    let time_ms = number(bytes, 16);
    let revision = number(bytes, 24);
    Some((Record { kind, time_ms, revision, content: &bytes[RECORD_BYTES..] }, len))
}

/// Appends to a change file.
#[derive(Debug)]
pub struct Writer {
    path: PathBuf,
    file: BufWriter<File>,
    pub first: i64,
    pub extent: Extent,
    pub bytes: u64,
    /// The time of the last record.
    last_time_ms: i64,
    is_synced: bool,
    record: Vec<u8>,
}

impl Writer {
    pub fn create(path: PathBuf, link: &Link, first: i64, time_ms: i64) -> Result<Writer, Failure> {
        let mut header = MAGIC.to_vec();
        header.extend(0u32.to_le_bytes());
        header.extend(VERSION.to_le_bytes());
        for field in [link.clusters.source.cluster_id.cast_signed(), first, time_ms, 0] {
            header.extend(field.to_le_bytes());
        }
        let crc = crc32c::crc32c(&header[12..]);
        header[8..12].copy_from_slice(&crc.to_le_bytes());
        let mut record = Vec::new();
        encode(&mut record, Kind::Link, first - 1, time_ms, |out| link.encode(out))?;
        header.extend(record);
        // Write and rename, so that a file under the final name always has its header and its link.
        let new = path.with_added_extension("new");
        OsFileSystem.replace(&path, &new, &header).map_err(Failure::file(&path))?;
        Writer::resume(&ChangeFile::open(&path, false)?)
    }

    /// Reopens a file for appending, truncating any torn write after its last valid record.
    pub fn resume(found: &ChangeFile) -> Result<Writer, Failure> {
        let open = || -> io::Result<_> {
            let file = File::options().append(true).open(&found.path)?;
            file.set_len(found.valid_bytes)?;
            file.sync_all()?;
            Ok(BufWriter::with_capacity(1 << 20, file))
        };
        let file = open().map_err(Failure::file(&found.path))?;
        let ChangeFile { first, extent, valid_bytes: bytes, .. } = *found;
        let path = found.path.clone();
        let last_time_ms = found.records().last().map_or(extent.latest_ms, |record| record.time_ms);
        Ok(Writer {
            path,
            file,
            first,
            extent,
            bytes,
            last_time_ms,
            is_synced: true,
            record: Vec::new(),
        })
    }

    pub fn changes(&mut self, changes: &Changes, time_ms: i64) -> Result<(), Failure> {
        self.append(Kind::Changes, changes.revision, time_ms, |out| {
            for event in &changes.events {
                let kv = event.kv.as_ref().expect("`Revisions` rejects events without a key");
                kv.encode_length_delimited(out).expect("writing to a Vec cannot fail");
            }
        })
    }

    /// Records that `revision` was the source's latest at `time_ms`.
    pub fn latest(&mut self, revision: i64, time_ms: i64) -> Result<(), Failure> {
        self.append(Kind::Latest, revision, time_ms, |_| ())
    }

    /// Records that the source has had `lease` since `revision`.
    pub fn lease(&mut self, lease: LeaseTtl, revision: i64, time_ms: i64) -> Result<(), Failure> {
        self.append(Kind::Lease, revision, time_ms, |out| {
            out.extend([lease.id.0, lease.ttl_s].iter().flat_map(|number| number.to_le_bytes()));
        })
    }

    /// Names a users file or a snapshot. That says nothing about the source, so it adds no later time.
    pub fn reference(&mut self, kind: Kind, reference: Reference) -> Result<(), Failure> {
        self.append(kind, self.extent.last, self.last_time_ms, |out| reference.encode(out))
    }

    /// Records the redo `records` of users that the source had at `revision` and `time_ms`.
    pub fn users(&mut self, records: &[u8], revision: i64, time_ms: i64) -> Result<(), Failure> {
        self.append(Kind::Users, revision, time_ms, |out| out.extend(records))
    }

    /// Appends the end record and syncs the file.
    pub fn end(&mut self) -> Result<&Path, Failure> {
        let Extent { last, earliest_ms, latest_ms } = self.extent;
        self.append(Kind::End, last, latest_ms, |out| {
            out.extend([earliest_ms, latest_ms].iter().flat_map(|number| number.to_le_bytes()));
        })?;
        self.sync()?;
        Ok(&self.path)
    }

    /// Makes all appended records durable.
    pub fn sync(&mut self) -> Result<(), Failure> {
        if !self.is_synced {
            let done = self.file.flush().and_then(|()| self.file.get_ref().sync_data());
            done.map_err(Failure::file(&self.path))?;
            self.is_synced = true;
        }
        Ok(())
    }

    fn append(
        &mut self,
        kind: Kind,
        revision: i64,
        mut time_ms: i64,
        fill: impl FnOnce(&mut Vec<u8>),
    ) -> Result<(), Failure> {
        let latest_ms = self.extent.latest_ms;
        if (latest_ms - STEP_BACK_MS..latest_ms).contains(&time_ms) {
            time_ms = latest_ms;
        }
        encode(&mut self.record, kind, revision, time_ms, fill)?;
        self.file.write_all(&self.record).map_err(Failure::file(&self.path))?;
        self.bytes += self.record.len() as u64;
        // Release the memory used by a very large revision.
        self.record.shrink_to(1 << 20);
        self.is_synced = false;
        self.last_time_ms = time_ms;
        self.extent.add((kind == Kind::Changes).then_some(revision), time_ms);
        Ok(())
    }
}

/// Replaces the content of `record` by a record whose content `fill` appends.
fn encode(
    record: &mut Vec<u8>,
    kind: Kind,
    revision: i64,
    time_ms: i64,
    fill: impl FnOnce(&mut Vec<u8>),
) -> Result<(), Failure> {
    record.clear();
    record.resize(RECORD_BYTES, 0);
    fill(record);
    let Ok(content_bytes) = u32::try_from(record.len() - RECORD_BYTES) else {
        let text = format!("revision {revision} is larger than 4 GiB");
        return Err(Failure::Rejected(text));
    };
    record[4..8].copy_from_slice(&content_bytes.to_le_bytes());
    record[8..12].copy_from_slice(&(kind as u32).to_le_bytes());
    record[16..24].copy_from_slice(&time_ms.to_le_bytes());
    record[24..32].copy_from_slice(&revision.to_le_bytes());
    let crc = crc32c::crc32c(&record[4..]);
    record[..4].copy_from_slice(&crc.to_le_bytes());
    Ok(())
}
