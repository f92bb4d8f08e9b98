//! Reads and writes the buckets of etcd 3.4 to 3.7 snapshots.
//!
//! ```text
//! bucket           key                              value
//! key              revision key                     mvccpb.KeyValue; a tombstone has only the key
//! meta             scheduledCompactRev              revision key of the last compaction that was requested
//!                  finishedCompactRev               revision key of the last compaction that was completed
//!                  consistent_index, term           big-endian u64: the last applied log entry (term: since 3.5)
//!                  confState                        JSON of the voters (since 3.5); replaced on restore
//!                  storageVersion                   "3.6.0" (since 3.6)
//! lease            id, big-endian                   leasepb.Lease
//! alarm            etcdserverpb.AlarmMember         empty
//! auth             authEnabled                      one byte, 0 or 1
//!                  authRevision                     big-endian u64
//! authUsers        name                             authpb.User
//! authRoles        name                             authpb.Role
//! members          id in hex                        JSON; replaced on restore
//! members_removed  id in hex                        "removed"
//! cluster          clusterVersion, downgrade        text (since 3.5)
//! cored            records                          redo records: limits, and the owners and remaining
//!                                                   times of leases. etcd keeps it without reading it
//!
//! revision key     offset  size  field
//!                       0     8  main   big-endian revision
//!                       8     1  '_'
//!                       9     8  sub    big-endian index within the revision
//!                      17     1  't'    tombstones only
//! ```
//!
//! `main` and `sub` are a version's revision and sub-revision, and together its version ID. A
//! restore with `--bump-revision` leaves a placeholder entry with an empty value at the new
//! revision. The placeholder is not a key version, but it determines the store revision.

mod keys;
#[cfg(test)]
mod tests;
mod write;

pub use keys::ByKey;
pub use write::{ControlRecords, EncodedVersion, write};

use std::collections::HashSet;

use bytes::Bytes;
use cored_engine::control_state::{Alarms, ControlState};
use cored_proto::etcdserverpb::{AlarmMember, Member};
use cored_store::lease::{self, LoggedLease};
use cored_store::mvcc::{TOMBSTONE, Value, VersionId, VersionRef};
use cored_store::redo::{Auth, Changes, Control, Reader, Record, RecordRef};
use cored_store::types::{LeaseId, Revision};
use prost::Message;

use super::Backup;
use super::bbolt::{self, Bucket, Database, Entry};
use super::key_value;

/// The storage version of written backups. etcd 3.6 and 3.7 accept it; older releases do not read
/// it.
const STORAGE_VERSION: &str = "3.6.0";
const EXTRA_BUCKET: &str = "cored";

/// The buckets above, and the latest storage version whose contents are known.
const BUCKETS: [&str; 11] = [
    "key",
    "meta",
    "lease",
    "alarm",
    "auth",
    "authUsers",
    "authRoles",
    "members",
    "members_removed",
    "cluster",
    EXTRA_BUCKET,
];
const STORAGE_VERSION_MAX: [u64; 2] = [3, 7];

/// An error reading an etcd snapshot.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    #[error(transparent)]
    File(#[from] bbolt::Error),
    #[error("not an etcd backup: no bucket {0:?}")]
    NoBucket(&'static str),
    /// The entries are well-formed, but no member could have written them.
    #[error("impossible contents: {0}")]
    Impossible(&'static str),
    #[error("bucket {bucket:?}, corrupt at byte {at}: {why}")]
    Entry {
        bucket: &'static str,
        /// File offset of the entry's key.
        at: u64,
        why: &'static str,
    },
}

/// An open etcd snapshot. Keys are read on demand.
#[derive(Debug)]
pub struct Snapshot<'a> {
    database: Database<'a>,
    keys: Bucket<'a>,
    pub backup: Backup,
    /// The storage version, which exists since etcd 3.6.
    pub version: Option<String>,
}

impl<'a> Snapshot<'a> {
    /// Reads everything except the keys. `bytes` is the file without its trailing checksum.
    pub fn open(bytes: &'a [u8]) -> Result<Snapshot<'a>, Error> {
        let database = Database::open(bytes)?;
        let keys = database.bucket(b"key")?.ok_or(Error::NoBucket("key"))?;
        let meta = database.bucket(b"meta")?.ok_or(Error::NoBucket("meta"))?;
        let mut compacted = Revision::NEVER;
        let mut version = None;
        for entry in meta.entries() {
            let entry = entry?;
            match entry.key {
                // A scheduled compaction applies even if it never finished.
                b"scheduledCompactRev" | b"finishedCompactRev" => {
                    let (id, _) = version_id(entry.value)
                        .ok_or_else(|| invalid("meta", &entry, "not a revision"))?;
                    compacted = compacted.max(id.0);
                }
                b"storageVersion" => {
                    version = Some(String::from_utf8_lossy(entry.value).into_owned());
                }
                _ => {}
            }
        }
        let revision = compacted.max(Revision::FIRST);
        let mut control = ControlState {
            compacted,
            leases: leases(&database)?,
            alarms: alarms(&database)?,
            ..ControlState::default()
        };
        control.change(&Control::Auth(auth(&database)?));
        apply_extra_records(&database, &mut control)?;
        let backup = Backup { revision, control };
        let mut snapshot = Snapshot { database, keys, backup, version };
        snapshot.backup.revision = revision.max(snapshot.latest()?);
        snapshot.backup.check().map_err(Error::Impossible)?;
        Ok(snapshot)
    }

    /// Iterates over all versions in revision order, including tombstones. Stops after an error.
    pub fn versions(&self) -> impl Iterator<Item = Result<VersionRef<'a>, Error>> + use<'a> {
        read_versions(&self.keys).map(|found| found.map(|(_, version)| version))
    }

    /// Sorts all versions by key. Needs memory for the keys, plus 24 bytes per version.
    pub fn by_key(&self) -> Result<ByKey<'a>, Error> {
        ByKey::new(self)
    }

    /// Describes what the file has, or may have, that a conversion would drop.
    pub fn unsupported(&self) -> Result<Option<String>, Error> {
        if let Some(version) = &self.version {
            let numbers = version.split('.').take(2).map(|it| it.parse().unwrap_or(u64::MAX));
            if numbers.gt(STORAGE_VERSION_MAX) {
                return Ok(Some(format!("it has the unknown storage version {version:?}")));
            }
        }
        for bucket in self.database.root().entries() {
            let bucket = bucket?;
            let is_known = BUCKETS.iter().any(|name| name.as_bytes() == bucket.key);
            if !is_known && bucket.bucket(&self.database)?.entries().next().is_some() {
                let name = bucket.key.escape_ascii();
                return Ok(Some(format!("it has data in the unknown bucket \"{name}\"")));
            }
        }
        Ok(None)
    }

    /// Validates every page and every key version.
    pub fn check(&self) -> Result<(), Error> {
        self.database.check()?;
        self.versions().try_for_each(|version| version.map(drop))
    }

    /// Computes the hash and key count that `etcdutl snapshot status` reports: a checksum over the
    /// entries of all buckets, and the number of live keys. Needs memory for one pointer per key.
    pub fn digest(&self) -> Result<(u32, u64), Error> {
        let mut hash = 0;
        let mut live = HashSet::new();
        for bucket in self.database.root().entries() {
            let bucket = bucket?;
            hash = crc32c::crc32c_append(hash, bucket.key);
            for entry in bucket.bucket(&self.database)?.entries() {
                let entry = entry?;
                hash = crc32c::crc32c_append(hash, entry.key);
                hash = crc32c::crc32c_append(hash, entry.value);
                if bucket.key == b"key" {
                    // etcdutl counts the placeholder entry of a revision bump as an empty key.
                    let key = version(&entry)?.map_or(&[][..], |version| version.key);
                    match key_version_id(&entry)? {
                        (_, true) => live.remove(key),
                        (_, false) => live.insert(key),
                    };
                }
            }
        }
        Ok((hash, live.len() as u64))
    }

    /// The revision of the last entry, or 0 if there is none. The store revision is higher if a
    /// compaction has removed later entries.
    pub fn latest(&self) -> Result<Revision, Error> {
        let latest = self.keys.last()?.as_ref().map(key_version_id).transpose()?;
        Ok(latest.map_or(Revision::ZERO, |(id, _)| id.0))
    }

    /// The index of the last Raft entry that etcd applied to the file, or 0 if none is recorded.
    pub(crate) fn consistent_index(&self) -> Result<u64, Error> {
        let index = |entry: &Entry<'_>| match entry.key {
            b"consistent_index" => <[u8; 8]>::try_from(entry.value)
                .map(u64::from_be_bytes)
                .map_err(|_| invalid("meta", entry, "not a number")),
            _ => Ok(0),
        };
        Ok(map_entries(&self.database, b"meta", index)?.into_iter().max().unwrap_or(0))
    }

    /// The membership, including learners.
    pub fn members(&self) -> Result<Vec<Member>, Error> {
        map_entries(&self.database, b"members", |entry| {
            parse_member(entry.value).ok_or_else(|| invalid("members", entry, "not a member"))
        })
    }

    pub fn database(&self) -> &Database<'a> {
        &self.database
    }
}

/// The versions in the `key` bucket, each with its entry. Stops after an error.
fn read_versions<'a>(
    keys: &Bucket<'a>,
) -> impl Iterator<Item = Result<(Entry<'a>, VersionRef<'a>), Error>> + use<'a> {
    let mut previous = (Revision::ZERO, 0);
    let mut has_failed = false;
    let read = move |entry: Result<Entry<'a>, bbolt::Error>| {
        let entry = entry?;
        let Some(version) = version(&entry)? else { return Ok(None) };
        // Entry order does not guarantee that version IDs strictly ascend: a put and a tombstone
        // at the same version ID have different revision keys.
        if std::mem::replace(&mut previous, version.id()) >= version.id() {
            return Err(invalid("key", &entry, "a put and a delete have the same position"));
        }
        Ok(Some((entry, version)))
    };
    let found = keys.entries().map(read).filter_map(Result::transpose);
    found.take_while(move |found| !std::mem::replace(&mut has_failed, found.is_err()))
}

/// Parses the JSON in which etcd stores a member. Client URLs are left out.
pub(crate) fn parse_member(json: &[u8]) -> Option<Member> {
    let json: serde_json::Value = serde_json::from_slice(json).ok()?;
    let urls = json["peerURLs"].as_array().into_iter().flatten();
    Some(Member {
        id: json["id"].as_u64()?,
        name: json["name"].as_str().unwrap_or_default().to_owned(),
        peer_ur_ls: urls.map(|url| url.as_str().map(str::to_owned)).collect::<Option<_>>()?,
        client_ur_ls: Vec::new(),
        is_learner: json["isLearner"] == true,
    })
}

fn invalid(bucket: &'static str, entry: &Entry<'_>, why: &'static str) -> Error {
    Error::Entry { bucket, at: entry.at, why }
}

/// Parses a revision key into its version ID and tombstone flag.
fn version_id(key: &[u8]) -> Option<(VersionId, bool)> {
    let (main, rest) = key.split_first_chunk::<8>()?;
    let (sub, suffix) = rest.strip_prefix(b"_")?.split_first_chunk::<8>()?;
    let tombstone = match suffix {
        [] => false,
        [TOMBSTONE] => true,
        _ => return None,
    };
    let main = i64::try_from(u64::from_be_bytes(*main)).ok()?;
    let sub = u32::try_from(u64::from_be_bytes(*sub)).ok()?;
    Some(((Revision(main), sub), tombstone))
}

fn key_version_id(entry: &Entry<'_>) -> Result<(VersionId, bool), Error> {
    match version_id(entry.key) {
        Some((id, tombstone)) if id.0 > Revision::ZERO => Ok((id, tombstone)),
        _ => Err(invalid("key", entry, "not a revision")),
    }
}

/// Decodes an entry. Returns `None` for the placeholder entry of a revision bump.
fn version<'a>(entry: &Entry<'a>) -> Result<Option<VersionRef<'a>>, Error> {
    let ((modified, sub), tombstone) = key_version_id(entry)?;
    if entry.value.is_empty() && !tombstone {
        return Ok(None);
    }
    let found = key_value::decode(entry.value)
        .ok_or_else(|| invalid("key", entry, "the value is not an mvccpb.KeyValue"))?;
    let version = VersionRef { modified, sub, ..found };
    if version.key.is_empty() {
        return Err(invalid("key", entry, "a version without a key"));
    }
    if !tombstone && found.modified != modified {
        return Err(invalid("key", entry, "key and value disagree on the revision"));
    }
    let version = if tombstone { self::tombstone(&version) } else { version };
    if !version.is_possible() || version.is_tombstone() != tombstone {
        return Err(invalid("key", entry, "invalid version or create revision"));
    }
    Ok(Some(version))
}

/// Normalizes a tombstone to the store's form, which keeps only the key and version ID.
fn tombstone<'a>(version: &VersionRef<'a>) -> VersionRef<'a> {
    VersionRef {
        value: Value::EMPTY,
        create: Revision::ZERO,
        version: 0,
        lease: LeaseId::NONE,
        ..*version
    }
}

/// `leasepb.Lease`, which is not part of the API.
#[derive(Clone, PartialEq, prost::Message)]
struct LeaseRecord {
    #[prost(int64, tag = "1")]
    id: i64,
    #[prost(int64, tag = "2")]
    ttl: i64,
    #[prost(int64, tag = "3")]
    remaining: i64,
}

fn leases(database: &Database<'_>) -> Result<lease::Table, Error> {
    let mut leases = lease::Table::default();
    map_entries(database, b"lease", |entry| {
        let record = LeaseRecord::decode(entry.value).ok();
        let record = record.filter(|record| entry.key == record.id.to_be_bytes());
        let LeaseRecord { id, ttl, remaining } =
            record.ok_or_else(|| invalid("lease", entry, "invalid lease record"))?;
        // A TTL of 0 marks a lease that is partly revoked. etcd never grants it.
        let ttl_s = ttl.max(0);
        leases.insert(LeaseId(id), LoggedLease { ttl_s, left_s: remaining.clamp(0, ttl_s) });
        Ok(())
    })?;
    Ok(leases)
}

fn apply_extra_records(database: &Database<'_>, state: &mut ControlState) -> Result<(), Error> {
    // etcd lists its members in every file that it may have changed. It may then have renewed the
    // leases since their remaining times were written.
    let is_as_written = map_entries(database, b"members", |_| Ok(()))?.is_empty();
    let apply = |entry: &Entry<'_>| {
        let mut records = Reader::new(entry.value);
        let corrupt = |_| invalid(EXTRA_BUCKET, entry, "not a record");
        while let Some(record) = records.record().map_err(corrupt)? {
            let RecordRef::Other(Record::Control { control, .. }) = record else { continue };
            let applies = match &control {
                Control::Limits(limits) if !super::are_valid(limits) => {
                    return Err(invalid(EXTRA_BUCKET, entry, "invalid limit"));
                }
                Control::Limits(_) => true,
                Control::LeaseOwner { lease, .. } => state.leases.contains(*lease),
                Control::Remaining(_) => is_as_written,
                _ => false,
            };
            if applies {
                state.change(&control);
            }
        }
        Ok(())
    };
    map_entries(database, EXTRA_BUCKET.as_bytes(), apply).map(drop)
}

fn alarms(database: &Database<'_>) -> Result<Alarms, Error> {
    let mut alarms = Alarms::default();
    map_entries(database, b"alarm", |entry| {
        let record =
            AlarmMember::decode(entry.key).map_err(|_| invalid("alarm", entry, "not an alarm"))?;
        // etcd stores arbitrary alarm types. Skip those that cored uses internally.
        if !cored_store::redo::is_internal_alarm(record.alarm) {
            alarms.set(record.alarm, record.member_id, true);
        }
        Ok(())
    })?;
    Ok(alarms)
}

fn auth(database: &Database<'_>) -> Result<Auth, Error> {
    let mut auth = Auth::default();
    map_entries(database, b"auth", |entry| {
        match (entry.key, entry.value) {
            (b"authEnabled", [enabled]) => auth.enabled = *enabled == 1,
            (b"authRevision", revision) => {
                let revision = revision.try_into().map(u64::from_be_bytes);
                auth.revision = revision.map_err(|_| invalid("auth", entry, "not a number"))?;
            }
            _ => {}
        }
        Ok(())
    })?;
    auth.users = read_named_records(database, "authUsers")?;
    auth.roles = read_named_records(database, "authRoles")?;
    Ok(auth)
}

/// Decodes a bucket of users or roles.
fn read_named_records<T: Message + Default>(
    database: &Database<'_>,
    bucket: &'static str,
) -> Result<Changes<T>, Error> {
    map_entries(database, bucket.as_bytes(), |entry| {
        let record = T::decode(entry.value).map_err(|_| invalid(bucket, entry, "not a record"))?;
        Ok((Bytes::copy_from_slice(entry.key), Some(record)))
    })
}

/// Maps `read` over a bucket's entries. A missing bucket counts as empty.
fn map_entries<'a, T>(
    database: &Database<'a>,
    bucket: &[u8],
    mut read: impl FnMut(&Entry<'a>) -> Result<T, Error>,
) -> Result<Vec<T>, Error> {
    let Some(bucket) = database.bucket(bucket)? else { return Ok(Vec::new()) };
    bucket.entries().map(|entry| read(&entry?)).collect()
}
