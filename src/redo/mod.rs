//! Encodes and decodes redo records, which are the data of Raft entries (`docs/formats.md`, section "Redo").
//!
//! A record has the result of a request, not the request: "in revision 41, key `a` got this value".
//! One Raft entry holds the records of one turn, one after the other. Numbers are LEB128 varints,
//! byte strings begin with their length.

mod chunks;
mod decode;
pub mod fields;
mod text;

pub use chunks::{CHUNK_BYTES, CHUNK_WRITES, Chunk, Chunks, Part};
pub use decode::{Malformed, Seen, SeenChange, SeenWrite, Writes, part_in};
pub use fields::Reader;

use std::collections::BTreeMap;

use bytes::Bytes;
use cored_proto::authpb::{Role, User};
use cored_proto::etcdserverpb as pb;

use crate::keys::{LaneId, LeaseId, Revision};
use crate::release::{ClusterVersion, RECORDS, Release};
use fields::{Field, Tagged, number, string};

/// One key that a record changes. Its index in the record is its sub-revision.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Write {
    /// The key.
    pub key: Bytes,
    /// Its new version.
    pub change: Change,
}

/// The new version of a key.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Change {
    /// The key has a value.
    Put {
        /// The value.
        value: Bytes,
        /// Revision at which the key was created.
        create: Revision,
        /// Number of puts since then, this one included.
        version: i64,
        /// The lease that the key is attached to, or none.
        lease: LeaseId,
    },
    /// A tombstone: the key is deleted.
    Delete,
}

/// One record of a lane.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Record {
    /// A transaction that wrote: one revision, any number of keys.
    Write {
        /// Its revision.
        revision: Revision,
        /// The keys it changed, by sub-revision.
        writes: Vec<Write>,
    },
    /// A change of control state (lane 0).
    Control {
        /// The revision counter when the record was proposed: its position in the revision order (R13).
        stamp: Revision,
        /// The change.
        control: Control,
    },
    /// A lease ended; all its keys are deleted in one revision.
    Revoke {
        /// The revision, or only a stamp if the lease had no key.
        at: Revision,
        /// The lease.
        lease: LeaseId,
        /// Tombstones of its keys; empty means that `at` is a stamp.
        writes: Vec<Write>,
    },
    /// Changes nothing. A leader logs it in every lane after a change of the members: to commit it, a lane needs
    /// a quorum of the new ones (R15).
    NoOp {
        /// The epoch.
        epoch: u64,
    },
    /// Begins an epoch: records of earlier epochs with a revision above `cut` are void (lane 0, R5).
    Epoch {
        /// The epoch.
        epoch: u64,
        /// P of R5.
        cut: Revision,
        /// Per lane the index and term of the entry that opens the epoch there.
        barriers: Vec<(u64, u64)>,
    },
    /// The new list of members (lane 0). It counts as soon as it is committed, and no epoch voids it (R15).
    Members(Configuration),
}

/// The list of members.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Configuration {
    /// Grows by one with each change.
    pub version: u64,
    /// All members, in the order of their numbers.
    pub members: Vec<pb::Member>,
    /// Members that will vote as soon as they have caught up. Until then they count as learners.
    pub joining: Vec<u64>,
    /// The marks of the members' data directories, as far as they are known. Each directory has its own random mark.
    pub marks: BTreeMap<u64, u64>,
    /// The mark of the directory in which the first list with marks was made. So it differs between two clusters that
    /// were made with the same flags. 0 in a list without marks.
    pub birth: u64,
}

impl Configuration {
    /// A cluster of one member, of which only the number is known.
    #[must_use]
    pub fn single(id: u64) -> Configuration {
        let members = vec![pb::Member { id, ..Default::default() }];
        Configuration { members, ..Configuration::default() }
    }

    /// Whether the members differ, and one of them has a vote.
    #[must_use]
    pub fn is_valid(&self) -> bool {
        let votes = |it: &pb::Member| !it.is_learner && !self.joining.contains(&it.id);
        self.members.iter().any(votes)
            && self.members[0].id != 0
            && self.members.is_sorted_by(|a, b| a.id < b.id)
    }

    /// Whether this list is newer than the one that a member has. A new member begins with a list of the cluster, but
    /// without marks: that one never replaces a list with marks, and is replaced by the same version with them.
    #[must_use]
    pub fn replaces(&self, known: &Configuration) -> bool {
        match (self.birth != 0, known.birth != 0) {
            (false, true) => false,
            (true, false) => self.version >= known.version,
            _ => self.version > known.version,
        }
    }
}

/// The kind of the alarm that the disk of a member is full. etcd has none for that.
pub const FULL_DISK: i32 = i32::MIN;

/// The kind of alarm that is raised while this cluster follows another one. It belongs to member 0.
pub const FOLLOWS: i32 = i32::MIN + 1;

/// Whether only the cluster itself raises and clears alarms of this kind. Clients and backups must not.
#[must_use]
pub fn is_internal_alarm(kind: i32) -> bool {
    matches!(kind, FULL_DISK | FOLLOWS)
}

/// Changes of control state that touch no key.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Control {
    /// A lease is granted.
    Grant {
        /// Its number.
        lease: LeaseId,
        /// Time to live in seconds.
        ttl_s: i64,
    },
    /// How many seconds leases had left; 0 means their whole time to live.
    Remaining(Vec<(LeaseId, i64)>),
    /// History below this revision is compacted.
    Compact(Revision),
    /// An alarm of a member is raised or ended.
    Alarm {
        /// The member's number, as the caller gave it.
        member: u64,
        /// etcd's number of the kind of alarm, or [`FULL_DISK`].
        alarm: i32,
        /// Whether it is raised.
        on: bool,
    },
    /// The range map.
    Map {
        /// Grows by one with each change.
        version: u64,
        /// First key of each range and the lane that owns it, ascending. The first range begins at the empty key.
        ranges: Vec<(Bytes, LaneId)>,
    },
    /// Users and roles change.
    Auth(Auth),
    /// A member's name and client URLs.
    Member(pb::Member),
    /// The version of the cluster.
    Version(ClusterVersion),
}

/// Users or roles by name, each with its new record, or `None` if it was deleted.
pub type Changes<T> = Vec<(Bytes, Option<T>)>;

/// Users and roles that changed. A record that lists all of them rebuilds the whole auth store.
///
/// A deleted role is also removed from all users; the record does not list these users.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Auth {
    /// Whether authentication is enabled from now on.
    pub enabled: bool,
    /// The auth revision from now on; 0 counts as 1.
    pub revision: u64,
    /// Users by name.
    pub users: Changes<User>,
    /// Roles by name.
    pub roles: Changes<Role>,
}

impl Auth {
    /// A number that is higher after each change. The revision alone is not: as in etcd, to enable authentication does not
    /// raise it.
    #[must_use]
    pub fn version(&self) -> i128 {
        2 * i128::from(self.revision.max(1)) + i128::from(self.enabled)
    }
}

fields::fields! { Auth { enabled, revision, users, roles } }

// The tags are those of the records. The stamp comes after the tag.
fields::variants! { Control {
    3 Grant { lease, ttl_s },
    4 Remaining(leases),
    5 Compact(at),
    6 Map { version, ranges },
    9 Alarm { member, alarm, on },
    10 Auth(auth),
    11 Member(member),
    14 Version(version),
} }

impl Record {
    /// The record's revision or stamp, if it has one.
    #[must_use]
    pub fn at(&self) -> Option<Revision> {
        match self {
            Record::Write { revision, .. } => Some(*revision),
            Record::Control { stamp, .. } => Some(*stamp),
            Record::Revoke { at, .. } => Some(*at),
            Record::NoOp { .. } | Record::Epoch { .. } | Record::Members(_) => None,
        }
    }

    /// The revision that the record took from the revision counter, if it took one.
    #[must_use]
    pub fn revision(&self) -> Option<Revision> {
        match self {
            Record::Write { revision, .. } => Some(*revision),
            Record::Revoke { at, writes, .. } if !writes.is_empty() => Some(*at),
            _ => None,
        }
    }
}

const WRITE: u8 = 1;
const REVOKE: u8 = 2;
const NO_OP: u8 = 7;
const EPOCH: u8 = 8;
const MEMBERS: u8 = 12;
const MARKED_MEMBERS: u8 = 13;
const PART: u8 = 15;
/// A grant, and the same with one more number, which has no meaning.
#[cfg(any(test, feature = "sim", feature = "next-release"))]
const GRANTS: [u8; 2] = [3, 20];

const PUT: u8 = 0;
const DELETE: u8 = 1;

/// Appends one put to a record begun with [`begin_write`]. Does not need a [`Write`], which would copy the value.
pub fn put(
    out: &mut Vec<u8>,
    key: &[u8],
    value: &[u8],
    create: Revision,
    version: i64,
    lease: LeaseId,
) {
    out.push(PUT);
    string(out, key);
    string(out, value);
    create.put(out);
    version.put(out);
    lease.put(out);
}

/// Begins a [`Record::Write`] of `count` keys; each must follow by [`put`] or [`delete`].
pub fn begin_write(out: &mut Vec<u8>, revision: Revision, count: usize) {
    out.push(WRITE);
    revision.put(out);
    number(out, count as u64);
}

/// Appends one tombstone to a record begun with [`begin_write`].
pub fn delete(out: &mut Vec<u8>, key: &[u8]) {
    out.push(DELETE);
    string(out, key);
}

fn writes(out: &mut Vec<u8>, writes: &[Write]) {
    number(out, writes.len() as u64);
    writes.iter().for_each(|it| write(out, it));
}

fn write(out: &mut Vec<u8>, write: &Write) {
    match &write.change {
        Change::Put { value, create, version, lease } => {
            put(out, &write.key, value, *create, *version, *lease);
        }
        Change::Delete => delete(out, &write.key),
    }
}

/// Appends a record to a batch that members of `release` must be able to read.
///
/// # Panics
/// If they do not know the record. The caller must not use it before the cluster has that version.
pub fn encode(out: &mut Vec<u8>, record: &Record, release: Release) {
    let from = out.len();
    match record {
        Record::Write { revision, writes: changes } => {
            out.push(WRITE);
            revision.put(out);
            writes(out, changes);
        }
        Record::Revoke { at, lease, writes: changes } => {
            out.push(REVOKE);
            at.put(out);
            lease.put(out);
            writes(out, changes);
        }
        Record::Control { stamp, control } => {
            out.push(control.tag());
            stamp.put(out);
            control.put_fields(out);
        }
        Record::NoOp { epoch } => {
            out.push(NO_OP);
            epoch.put(out);
        }
        Record::Epoch { epoch, cut, barriers } => {
            out.push(EPOCH);
            epoch.put(out);
            cut.put(out);
            barriers.put(out);
        }
        Record::Members(Configuration { version, members, joining, marks, birth }) => {
            out.push(if *birth == 0 { MEMBERS } else { MARKED_MEMBERS });
            version.put(out);
            members.put(out);
            joining.put(out);
            if *birth != 0 {
                birth.put(out);
                marks.iter().map(|(member, mark)| (*member, *mark)).collect::<Vec<_>>().put(out);
            }
        }
    }
    #[cfg(any(test, feature = "sim", feature = "next-release"))]
    if out[from] == GRANTS[0] && release.knows(RECORDS, GRANTS[1]) {
        out[from] = GRANTS[1];
        number(out, 0);
    }
    release.check(RECORDS, out[from]);
}

#[cfg(test)]
mod tests;
