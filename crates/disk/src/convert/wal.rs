//! Reads the tail of an etcd 3.4 to 3.7 WAL, to compare it with the database. Entries are not
//! applied. The format is that of etcd's `server/storage/wal`:
//!
//! ```text
//! file      SEQUENCE-INDEX.wal, each 16 hexadecimal digits; INDEX is that of the first entry
//! offset  size  field
//!      0     7  len       little-endian; 0 after the last record, and then zeros until the end of the file
//!      7     1  padding   0, or 0x80 plus the number of bytes after the record
//!      8   len  record    walpb.Record; its crc is the CRC-32C of the data of all records so far
//! ```

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use bytes::{Buf as _, Bytes};
use cored_proto::etcdserverpb as pb;
use nix::fcntl::{FcntlArg, fcntl};
use prost::Message;

use super::v2::{V2Keys, V2Request};
use crate::backup::etcd::parse_member;

/// An exclusive lock on a whole file.
pub(super) const WRITE_LOCK: libc::flock =
    libc::flock { l_type: libc::F_WRLCK as _, l_whence: 0, l_start: 0, l_len: 0, l_pid: 0 };

pub(super) struct Segment {
    path: PathBuf,
    sequence: u64,
    first_index: u64,
}

#[derive(Default)]
pub(super) struct Log {
    pub member: u64,
    pub cluster: u64,
    /// Index of the last entry or Raft snapshot.
    pub last_index: u64,
    /// The latest Raft term.
    pub term: u64,
    /// The first entry after the database's consistent index that may change data or membership.
    pub first_unapplied: Option<u64>,
    snapshot_index: u64,
    /// The members added by the leading entries of term 1.
    initial_members: Vec<pb::Member>,
    /// The IDs that any membership change names.
    changed_members: Vec<u64>,
    /// The requests of the v2 API after the consistent index, with the index of each.
    v2_requests: Vec<(u64, V2Request)>,
}

/// Lists the etcd WAL segments in a directory, oldest first.
pub(super) fn segments(directory: &Path) -> io::Result<Vec<Segment>> {
    let segment = |name: String| {
        let (sequence, first_index) = parse_name(&name)?;
        Some(Segment { path: directory.join(name), sequence, first_index })
    };
    Ok(super::names(directory)?.into_iter().filter_map(segment).collect())
}

/// Returns whether this is a name that etcd uses in its WAL directory: a segment, a repair backup,
/// or a preallocated segment.
pub(super) fn is_etcd_file(name: &str) -> bool {
    parse_name(name.trim_end_matches(".broken")).is_some() || matches!(name, "0.tmp" | "1.tmp")
}

fn parse_name(name: &str) -> Option<(u64, u64)> {
    let number = |text: &str| {
        if text.len() != 16 {
            return None;
        }
        u64::from_str_radix(text, 16).ok()
    };
    let (sequence, index) = name.strip_suffix(".wal")?.split_once('-')?;
    Some((number(sequence)?, number(index)?))
}

impl Segment {
    /// Whether a process holds etcd's lock (`F_OFD_SETLK`) on the file.
    pub(super) fn is_locked(&self) -> io::Result<bool> {
        let mut lock = WRITE_LOCK;
        fcntl(File::open(&self.path)?, FcntlArg::F_OFD_GETLK(&mut lock))?;
        Ok(lock.l_type != libc::F_UNLCK as libc::c_short)
    }
}

/// Reads all segments that may contain entries after index `applied`, usually just the last one.
/// Holds one segment in memory. Fails with [`io::ErrorKind::InvalidData`] if a segment is missing
/// or corrupt, or the last record is torn.
pub(super) fn read(segments: &[Segment], applied: u64) -> io::Result<Log> {
    let invalid = |text: String| io::Error::new(io::ErrorKind::InvalidData, text);
    let first = segments.iter().rposition(|it| it.first_index.saturating_sub(1) <= applied);
    let needed = first.map(|first| &segments[first..]);
    let needed = needed
        .filter(|needed| {
            needed.windows(2).all(|two| two[1].sequence.abs_diff(two[0].sequence) == 1)
        })
        .ok_or_else(|| invalid(format!("files with entries after {applied} are missing")))?;
    let mut log = Log { last_index: needed[0].first_index.saturating_sub(1), ..Log::default() };
    let mut crc = None;
    for segment in needed {
        let mut rest = Bytes::from(fs::read(&segment.path)?);
        let len = rest.len();
        while !is_zeros(&rest) {
            let path = segment.path.display();
            let at = len - rest.len();
            next_record(&mut rest, &mut crc)
                .and_then(|record| log.add(record, applied))
                .ok_or_else(|| invalid(format!("{path} is torn or corrupt at byte {at}")))?;
        }
    }
    if log.member == 0 {
        return Err(invalid("it names no member".to_owned()));
    }
    Ok(log)
}

/// Returns IDs that include those of all members of the Raft group: the members in the latest Raft
/// snapshot in `snap`, and those named since. `None` if the files do not tell.
pub(super) fn possible_members(segments: &[Segment], snap: &Path) -> Option<Vec<u64>> {
    let metadata = latest_snapshot(snap)?.metadata.unwrap_or_default();
    let ConfState { voters, learners } = metadata.members.unwrap_or_default();
    Some([voters, learners, read(segments, metadata.index).ok()?.changed_members].concat())
}

/// Returns the keys of the v2 API, or `None` if the files do not tell.
pub(super) fn v2_keys(segments: &[Segment], snap: &Path) -> Option<V2Keys> {
    let RaftSnapshot { store, metadata } = latest_snapshot(snap)?;
    let mut keys = V2Keys::of_snapshot(&store)?;
    for (_, request) in read(segments, metadata.unwrap_or_default().index).ok()?.v2_requests {
        keys.apply(request);
    }
    Some(keys)
}

/// An empty snapshot if `snap` has none, and `None` if the latest one is corrupt.
fn latest_snapshot(snap: &Path) -> Option<RaftSnapshot> {
    let names = super::names(snap).ok()?;
    let Some(name) = names.iter().rfind(|name| name.ends_with(".snap")) else {
        return Some(RaftSnapshot::default());
    };
    let file = SnapshotFile::decode(&fs::read(snap.join(name)).ok()?[..]).ok()?;
    if crc32c::crc32c(&file.data) != file.crc {
        return None;
    }
    RaftSnapshot::decode(file.data).ok().filter(|snapshot| snapshot.metadata.is_some())
}

fn is_zeros(bytes: &[u8]) -> bool {
    const ZEROS: &[u8] = &[0; 4096];
    bytes.chunks(ZEROS.len()).all(|chunk| ZEROS.starts_with(chunk))
}

/// Decodes the next record and verifies it against `crc`, the running checksum. Each segment starts
/// with a `CRC` record, which holds the checksum of everything before it.
fn next_record(rest: &mut Bytes, crc: &mut Option<u32>) -> Option<Record> {
    let frame = rest.try_get_u64_le().ok()?;
    let len = ((frame << 8) >> 8) as usize;
    let padding = ((frame >> 56) & 7) as usize;
    if len + padding > rest.len() {
        return None;
    }
    let padded = rest.split_to(len + padding);
    let record = Record::decode(padded.slice(..len)).ok()?;
    let expected = match record.kind {
        CRC => crc.unwrap_or(record.crc),
        _ => crc32c::crc32c_append((*crc)?, &record.data),
    };
    *crc = Some(expected);
    (record.crc == expected).then_some(record)
}

impl Log {
    /// Returns the members if the WAL looks as `etcdutl snapshot restore` writes it: one entry per
    /// member, followed by a snapshot.
    pub(super) fn restored_members(&self) -> Option<&[pb::Member]> {
        let count = self.initial_members.len() as u64;
        let has_own = self.initial_members.iter().any(|member| member.id == self.member);
        if has_own && self.last_index == count && self.snapshot_index == count {
            Some(self.initial_members.as_slice())
        } else {
            None
        }
    }

    /// Returns `None` if the record is invalid.
    fn add(&mut self, record: Record, applied: u64) -> Option<()> {
        match record.kind {
            METADATA => {
                let metadata = Metadata::decode(record.data).ok()?;
                self.member = metadata.member;
                self.cluster = metadata.cluster;
            }
            ENTRY => self.add_entry(Entry::decode(record.data).ok()?, applied)?,
            SNAPSHOT => {
                self.snapshot_index = Snapshot::decode(record.data).ok()?.index;
                if self.snapshot_index > self.last_index.max(applied) {
                    self.first_unapplied.get_or_insert(self.snapshot_index);
                }
                self.last_index = self.last_index.max(self.snapshot_index);
            }
            STATE => self.term = self.term.max(HardState::decode(record.data).ok()?.term),
            CRC => {}
            _ => return None,
        }
        Some(())
    }

    fn add_entry(&mut self, entry: Entry, applied: u64) -> Option<()> {
        // An entry overwrites those with the same or a higher index.
        self.last_index = entry.index;
        if self.first_unapplied.is_some_and(|first| first >= entry.index) {
            self.first_unapplied = None;
        }
        while self.v2_requests.pop_if(|(index, _)| *index >= entry.index).is_some() {}
        // etcd 3.4 saves its consistent index only when it writes data, so even after a clean
        // shutdown the WAL may have later entries that change nothing.
        let has_no_effect = if entry.kind == NORMAL {
            let is_empty = entry.data.is_empty();
            // A request of the v3 API fails to decode as this, or has no method.
            let request = V2Request::decode(entry.data).ok().filter(V2Request::has_method);
            let is_internal = request.as_ref().is_some_and(V2Request::is_internal);
            if entry.index > applied && !is_internal {
                self.v2_requests.extend(request.map(|request| (entry.index, request)));
            }
            is_empty || is_internal
        } else {
            let change = ConfChange::decode(entry.data).ok()?;
            self.changed_members.push(change.node);
            let is_next = entry.index == self.initial_members.len() as u64 + 1;
            if change.kind == ADD_NODE && entry.term == 1 && is_next {
                self.initial_members.push(parse_member(&change.context)?);
            }
            change.kind == ADD_NODE && change.node == self.member
        };
        if entry.index > applied && !has_no_effect {
            self.first_unapplied.get_or_insert(entry.index);
        }
        Some(())
    }
}

/// The kinds of a [`Record`].
const METADATA: i64 = 1;
const ENTRY: i64 = 2;
const STATE: i64 = 3;
const CRC: i64 = 4;
const SNAPSHOT: i64 = 5;

/// The [`Entry`] kind for a request. All other kinds hold a [`ConfChange`].
const NORMAL: i32 = 0;

/// The kind of a [`ConfChange`] that adds a voter.
const ADD_NODE: i32 = 0;

/// `walpb.Record`
#[derive(Message)]
struct Record {
    #[prost(int64, tag = "1")]
    kind: i64,
    #[prost(uint32, tag = "2")]
    crc: u32,
    #[prost(bytes = "bytes", tag = "3")]
    data: Bytes,
}

/// `etcdserverpb.Metadata`
#[derive(Message)]
struct Metadata {
    #[prost(uint64, tag = "1")]
    member: u64,
    #[prost(uint64, tag = "2")]
    cluster: u64,
}

/// `walpb.Snapshot`
#[derive(Message)]
struct Snapshot {
    #[prost(uint64, tag = "1")]
    index: u64,
}

/// `snappb.Snapshot`, the contents of a `.snap` file.
#[derive(Message)]
struct SnapshotFile {
    #[prost(uint32, tag = "1")]
    crc: u32,
    #[prost(bytes = "bytes", tag = "2")]
    data: Bytes,
}

/// `raftpb.Snapshot`
#[derive(Message)]
struct RaftSnapshot {
    #[prost(bytes = "bytes", tag = "1")]
    store: Bytes,
    #[prost(message, optional, tag = "2")]
    metadata: Option<SnapshotMetadata>,
}

/// `raftpb.SnapshotMetadata`
#[derive(Message)]
struct SnapshotMetadata {
    #[prost(message, optional, tag = "1")]
    members: Option<ConfState>,
    #[prost(uint64, tag = "2")]
    index: u64,
}

/// `raftpb.HardState`
#[derive(Message)]
struct HardState {
    #[prost(uint64, tag = "1")]
    term: u64,
}

/// `raftpb.ConfState`
#[derive(Message)]
struct ConfState {
    #[prost(uint64, repeated, tag = "1")]
    voters: Vec<u64>,
    #[prost(uint64, repeated, tag = "2")]
    learners: Vec<u64>,
}

/// `raftpb.Entry` of etcd, whose tags differ from those of raft-rs.
#[derive(Message)]
struct Entry {
    #[prost(int32, tag = "1")]
    kind: i32,
    #[prost(uint64, tag = "2")]
    term: u64,
    #[prost(uint64, tag = "3")]
    index: u64,
    #[prost(bytes = "bytes", tag = "4")]
    data: Bytes,
}

/// `raftpb.ConfChange`; its context is the member as JSON.
#[derive(Message)]
struct ConfChange {
    #[prost(int32, tag = "2")]
    kind: i32,
    #[prost(uint64, tag = "3")]
    node: u64,
    #[prost(bytes = "bytes", tag = "4")]
    context: Bytes,
}
