//! Writes a backup in etcd's format: the buckets of a bbolt file.

use std::borrow::Cow;
use std::io;

use cored_store::format_version::Release;
use cored_store::mvcc::{VersionId, VersionRef, revision_key};
use cored_store::redo::{self, Control, DecodeError, Record, RecordRef};
use cored_store::types::{LeaseId, Revision};
use prost::Message as _;

use super::{EXTRA_BUCKET, LeaseRecord, STORAGE_VERSION};
use crate::backup::Backup;
use crate::backup::bbolt::Writer;

/// The contents of a backup, except for the keys. There can be millions of leases, so they are
/// decoded one at a time while they are written.
pub struct ControlRecords<'a> {
    /// Its leases are ignored.
    backup: Cow<'a, Backup>,
    /// Valid records, with the leases in ascending order.
    encoded: Cow<'a, [u8]>,
}

impl ControlRecords<'_> {
    /// The arguments are those of [`Backup::of_control`].
    pub fn of_checkpoint(
        control: &[u8],
        revision: Revision,
        compacted: Revision,
    ) -> Result<ControlRecords<'_>, DecodeError> {
        let is_wanted = |control: &Control| !matches!(control, Control::Grant { .. });
        let backup = Backup::of_some_control(control, revision, compacted, is_wanted)?;
        Ok(ControlRecords { backup: Cow::Owned(backup), encoded: Cow::Borrowed(control) })
    }

    /// The revision of the latest compaction.
    pub fn compacted(&self) -> Revision {
        self.backup.control.compacted
    }

    fn iter(&self) -> impl Iterator<Item = Control> {
        let mut records = redo::Reader::new(&self.encoded);
        let all = std::iter::from_fn(move || records.record().expect("they were decoded before"));
        all.filter_map(|record| match record {
            RecordRef::Other(Record::Control { control, .. }) => Some(control),
            _ => None,
        })
    }
}

impl<'a> From<&'a Backup> for ControlRecords<'a> {
    fn from(backup: &'a Backup) -> ControlRecords<'a> {
        ControlRecords { backup: Cow::Borrowed(backup), encoded: backup.records().into() }
    }
}

/// A version in etcd's encoding. It borrows nothing, so it can outlive its checkpoint.
pub struct EncodedVersion {
    id: VersionId,
    is_tombstone: bool,
    len_bytes: usize,
    /// Empty if it was only measured.
    bytes: Vec<u8>,
}

impl EncodedVersion {
    /// The version's value must be loaded.
    pub fn new(version: VersionRef<'_>) -> EncodedVersion {
        let mut encoded = EncodedVersion::measure(version);
        encoded.bytes.reserve_exact(encoded.len_bytes);
        version.put_value(&mut encoded.bytes);
        encoded
    }

    /// Has only the length, which is all that the pass that measures a file needs.
    pub fn measure(version: VersionRef<'_>) -> EncodedVersion {
        EncodedVersion {
            id: version.id(),
            is_tombstone: version.is_tombstone(),
            len_bytes: version.value_len(),
            bytes: Vec::new(),
        }
    }

    pub fn memory_bytes(&self) -> usize {
        size_of::<EncodedVersion>() + self.bytes.len()
    }
}

/// Writes all of etcd's buckets to `file`. Fails with [`io::ErrorKind::InvalidInput`] unless
/// `versions` is in revision order.
pub fn write(
    file: &mut Writer<'_>,
    records: &ControlRecords<'_>,
    versions: impl Iterator<Item = io::Result<EncodedVersion>>,
) -> io::Result<()> {
    let backup = &records.backup;
    keys(file, backup.revision, versions)?;
    let control = &backup.control;
    meta(file, control.compacted)?;
    leases(file, records)?;
    let mut alarms: Vec<_> = control.alarms.of(0).map(|alarm| alarm.encode_to_vec()).collect();
    alarms.sort();
    bucket(file, "alarm", alarms.iter().map(|record| (record.as_slice(), &[][..])))?;
    let auth = &control.auth;
    let enabled = [u8::from(auth.is_enabled())];
    let revision = auth.revision().to_be_bytes();
    bucket(file, "auth", [(&b"authEnabled"[..], &enabled[..]), (b"authRevision", &revision)])?;
    let users: Vec<_> = auth.users().map(|user| (&user.name, user.encode_to_vec())).collect();
    let roles: Vec<_> = auth.roles().map(|role| (&role.name, role.encode_to_vec())).collect();
    for (name, records) in [("authUsers", users), ("authRoles", roles)] {
        bucket(file, name, records.iter().map(|(name, record)| (&name[..], &record[..])))?;
    }
    let extra = extra_records(records);
    if !extra.is_empty() {
        bucket(file, EXTRA_BUCKET, [(&b"records"[..], &extra[..])])?;
    }
    // Left empty: a restore creates a new membership, and the new cluster negotiates its own
    // version.
    ["members", "members_removed", "cluster"].iter().try_for_each(|name| bucket(file, name, []))
}

fn leases(file: &mut Writer<'_>, records: &ControlRecords<'_>) -> io::Result<()> {
    let mut leases = file.bucket("lease");
    // The bucket is ordered by unsigned IDs, so the negative ones come last.
    for is_negative in [false, true] {
        for control in records.iter() {
            if let Control::Grant { lease: LeaseId(id), ttl_s } = control
                && id.is_negative() == is_negative
            {
                // Without lease checkpoints, etcd would renew the lease only to the remaining
                // time, forever.
                let record = LeaseRecord { id, ttl: ttl_s, remaining: 0 };
                leases.put(&id.to_be_bytes(), &record.encode_to_vec())?;
            }
        }
    }
    leases.finish()
}

/// Encodes the state for which etcd's buckets have no place.
fn extra_records(records: &ControlRecords<'_>) -> Vec<u8> {
    let mut out = Vec::new();
    let at = records.backup.revision.into();
    for control in records.iter() {
        let is_extra = match &control {
            Control::Remaining(leases) => !leases.is_empty(),
            control => matches!(control, Control::Limits(_) | Control::LeaseOwner { .. }),
        };
        if is_extra {
            redo::encode_control(&mut out, at, &control, Release::OLDEST);
        }
    }
    out
}

fn keys(
    file: &mut Writer<'_>,
    revision: Revision,
    versions: impl Iterator<Item = io::Result<EncodedVersion>>,
) -> io::Result<()> {
    let mut keys = file.bucket("key");
    let mut zeros = Vec::new();
    let mut latest = Revision::FIRST;
    for version in versions {
        let version = version?;
        latest = version.id.0;
        let (key, len) = revision_key(version.id, version.is_tombstone);
        if keys.is_measured() {
            zeros.resize(version.len_bytes, 0);
            keys.put(&key[..len], &zeros)?;
        } else {
            assert_eq!(version.bytes.len(), version.len_bytes, "a version was only measured");
            keys.put(&key[..len], &version.bytes)?;
        }
    }
    if latest < revision {
        // The revision was bumped. etcdutl takes it from the last entry, and writes the same one.
        let (key, len) = revision_key((revision, 0), false);
        keys.put(&key[..len], &[])?;
    }
    keys.finish()
}

fn meta(file: &mut Writer<'_>, compacted: Revision) -> io::Result<()> {
    let one = 1u64.to_be_bytes();
    let (compacted_at, len) = revision_key((compacted, 0), false);
    let compacted_at = &compacted_at[..len];
    let mut entries = vec![
        (&b"consistent_index"[..], &one[..]),
        (b"finishedCompactRev", compacted_at),
        (b"scheduledCompactRev", compacted_at),
        (b"storageVersion", STORAGE_VERSION.as_bytes()),
        (b"term", &one),
    ];
    if compacted == Revision::NEVER {
        entries.retain(|(name, _)| !name.ends_with(b"CompactRev"));
    }
    bucket(file, "meta", entries)
}

fn bucket<'e>(
    file: &mut Writer<'_>,
    name: &str,
    entries: impl IntoIterator<Item = (&'e [u8], &'e [u8])>,
) -> io::Result<()> {
    let mut bucket = file.bucket(name);
    for (key, value) in entries {
        bucket.put(key, value)?;
    }
    bucket.finish()
}
