//! Redo records, which form the payload of Raft entries. The format is outlined in
//! `docs/formats.md`, section "Redo".
//!
//! A record holds a request's result rather than the request itself: "at revision 41, key `a` got
//! this value". A Raft entry is the concatenation of one turn's records. Integers are LEB128
//! varints, and byte strings are length-prefixed.
//!
//! This file defines and encodes the records, and `decode` decodes them. Both use `fields` for the
//! individual values. `control` defines the control records, `standby` encodes those of a standby,
//! and `chunks` splits a large revision into parts. `text` and `list` format records for display.

mod chunks;
mod control;
mod decode;
pub mod fields;
mod list;
mod standby;
mod text;

pub use chunks::{CHUNK_BYTES, Chunk, Chunks};
pub use control::{ArchiverReport, Control};
pub use decode::{ChangeRef, RecordRef, WriteRef, Writes, part_in, records_in};
pub use fields::{DecodeError, Reader};

use std::collections::BTreeMap;

use bytes::Bytes;
use cored_proto::authpb::{Role, User};
use cored_proto::etcdserverpb as pb;

use crate::format_version::{RECORDS, Release};
use crate::types::{LeaseId, Position, Revision};
use fields::{Field, Tagged, number, string};

/// A change to one key. Its index among the writes of its revision is its sub-revision.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Write {
    pub key: Bytes,
    pub change: Change,
}

/// The new version of a key.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Change {
    Put {
        value: Bytes,
        /// Revision at which the key was created.
        create: Revision,
        /// Number of puts since then, including this one.
        version: i64,
        lease: LeaseId,
    },
    Delete,
}

/// A record in a lane's log.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Record {
    /// A write transaction: one revision, any number of keys.
    Write {
        at: Position,
        /// The lease that this record revokes, if any. `writes` then deletes the lease's keys, and
        /// the record is in lane 0.
        ends: Option<LeaseId>,
        /// In sub-revision order.
        writes: Vec<Write>,
    },
    /// A change that takes a position but no revision. It is logged in lane 0 (R13), except for
    /// [`Control::NoOp`], which can be in any lane.
    Control { at: Position, control: Control },
    /// A new membership (lane 0). It has no position: it takes effect as soon as it is committed,
    /// and no epoch voids it (R14).
    Members(Configuration),
}

/// A record's place in a large revision.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Part {
    /// The sub-revision of this part's first write.
    pub first_sub: u32,
    /// Whether it completes the revision. A revision without its last part is void.
    pub is_last: bool,
}

/// The period in which one member leads all lanes (R6). The default value stands for the time
/// before the first epoch.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Epoch {
    /// The Raft term of the epoch, which is the same in all lanes.
    pub number: u64,
    /// The end of the gap-free history that earlier epochs committed, called P in R6. Records of
    /// earlier epochs above this position are void. The epoch record takes the next position.
    pub resume: Position,
    /// For each lane, the index of its barrier: the empty entry with which it starts this epoch.
    pub barriers: Vec<u64>,
}

/// One version of the cluster's membership.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Configuration {
    /// Incremented by each change.
    pub version: u64,
    /// Sorted by ID.
    pub members: Vec<pb::Member>,
    /// Members that become voters once they have caught up. Until then they are treated as
    /// learners.
    pub joining: Vec<u64>,
    /// The known directory IDs, by member ID. Each data directory has its own random ID.
    pub directory_ids: BTreeMap<u64, u64>,
    /// The incarnation ID, which distinguishes clusters created with the same flags. It is the
    /// directory ID of the first member to record directory IDs in a membership. Until one does,
    /// this field is 0 and `directory_ids` is unused.
    pub incarnation: u64,
}

impl Configuration {
    /// The incarnation ID as the member with this directory ID knows it, or 0. A single member records
    /// none, but its directory ID will become it when the cluster grows.
    #[inline]
    pub fn incarnation_at(&self, directory_id: u64) -> u64 {
        if self.incarnation == 0 && self.members.len() <= 1 {
            directory_id
        } else {
            self.incarnation
        }
    }

    /// A single-member cluster, with only the member ID filled in.
    pub fn single(id: u64) -> Configuration {
        let members = vec![pb::Member { id, ..Default::default() }];
        Configuration { members, ..Configuration::default() }
    }

    /// Whether the member IDs are non-zero, sorted and unique, and at least one member is a voter.
    pub fn is_valid(&self) -> bool {
        let votes = |member: &pb::Member| !member.is_learner && !self.joining.contains(&member.id);
        self.members.iter().any(votes)
            && self.members[0].id != 0
            && self.members.is_sorted_by(|a, b| a.id < b.id)
    }

    /// Whether this membership supersedes `known`.
    ///
    /// Normally `self` must have the higher version. The exception is when only one of the two has
    /// directory IDs, as happens because a new member starts with a membership that has none. A
    /// membership without IDs never supersedes one with IDs. A membership with IDs supersedes one
    /// without even if their versions are equal.
    pub fn replaces(&self, known: &Configuration) -> bool {
        let has_ids = self.incarnation != 0;
        let known_has_ids = known.incarnation != 0;
        if has_ids == known_has_ids {
            self.version > known.version
        } else {
            has_ids && self.version >= known.version
        }
    }
}

/// Alarm type for a member whose disk or memory is full. etcd has no such alarm type.
pub const FULL_MEMBER: i32 = i32::MIN;

/// Whether this alarm type is reserved for cored's own records. Neither clients nor backups may
/// raise or clear such an alarm.
pub fn is_internal_alarm(kind: i32) -> bool {
    matches!(kind, FULL_MEMBER | standby::ALARM)
}

/// Users or roles by name, each with its new value, or `None` if it was deleted.
pub type Changes<T> = Vec<(Bytes, Option<T>)>;

/// A change to the listed users and roles. A checkpoint stores the whole auth state as one change
/// that lists all of them.
///
/// Deleting a role also revokes it from all users, without listing them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Auth {
    /// Whether auth is enabled after the change.
    pub enabled: bool,
    /// The auth revision after the change; 0 is treated as 1.
    pub revision: u64,
    pub users: Changes<User>,
    pub roles: Changes<Role>,
}

crate::fields! {
    Auth { enabled, revision, users, roles }
    Epoch { number, resume, barriers }
}

// Record tags. Those of the control records are in `control.rs`. Tag 8 is retired.
const WRITE: u8 = 1;
const REVOKE: u8 = 2;
const MEMBERS: u8 = 12;
const MEMBERS_WITH_IDS: u8 = 13;
const PART: u8 = 15;
/// Not a record type, but a prefix: this byte and the position's count of control records
/// ([`Position::others`]) precede the record's tag. The prefix is omitted if that count is 0.
const OTHERS: u8 = 16;

// Tags of the writes within a record.
const PUT: u8 = 0;
const DELETE: u8 = 1;

/// Appends a put to a record started with [`begin_write`]. Avoids building a [`Write`], which would
/// copy the value.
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

/// Starts a record that has a position.
fn begin(out: &mut Vec<u8>, tag: u8, at: Position) {
    if at.others > 0 {
        out.push(OTHERS);
        number(out, at.others);
    }
    out.push(tag);
    at.revision.put(out);
}

/// Starts a [`Record::Write`]. Must be followed by `count` calls to [`put`] or [`delete`].
pub fn begin_write(out: &mut Vec<u8>, at: Position, count: usize) {
    begin(out, WRITE, at);
    number(out, count as u64);
}

/// Appends a tombstone to a record started with [`begin_write`].
pub fn delete(out: &mut Vec<u8>, key: &[u8]) {
    out.push(DELETE);
    string(out, key);
}

fn writes(out: &mut Vec<u8>, writes: &[Write]) {
    number(out, writes.len() as u64);
    for change in writes {
        write(out, change);
    }
}

/// Appends one put or delete of a write record.
pub fn write(out: &mut Vec<u8>, write: &Write) {
    match &write.change {
        Change::Put { value, create, version, lease } => {
            put(out, &write.key, value, *create, *version, *lease);
        }
        Change::Delete => delete(out, &write.key),
    }
}

/// Appends a record in a format that members running `release` can read.
///
/// # Panics
/// If that release does not know the record type. Callers must check the cluster version first.
pub fn encode(out: &mut Vec<u8>, record: &Record, release: Release) {
    match record {
        Record::Write { at, ends, writes: changes } => {
            begin(out, if ends.is_some() { REVOKE } else { WRITE }, *at);
            if let Some(lease) = ends {
                lease.put(out);
            }
            writes(out, changes);
        }
        Record::Control { at, control } => encode_control(out, *at, control, release),
        Record::Members(list) => {
            let Configuration { version, members, joining, directory_ids, incarnation } = list;
            out.push(if *incarnation == 0 { MEMBERS } else { MEMBERS_WITH_IDS });
            version.put(out);
            members.put(out);
            joining.put(out);
            if *incarnation != 0 {
                incarnation.put(out);
                Vec::from_iter(directory_ids.clone()).put(out);
            }
        }
    }
}

/// Like [`encode`], for a [`Record::Control`].
pub fn encode_control(out: &mut Vec<u8>, at: Position, control: &Control, release: Release) {
    release.check(RECORDS, control.tag());
    begin(out, control.tag(), at);
    control.put_fields(out);
}

#[cfg(test)]
mod tests;
