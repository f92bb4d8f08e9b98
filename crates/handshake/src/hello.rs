//! The hello: the first message in each direction of a connection. It identifies the sender, so
//! that a member can reject connections from outside its cluster.
//!
//! ```text
//! offset  size  field, little-endian
//!      0     8  magic      "coredp2p"
//!      8     2  latest     sender's release; it understands all earlier releases
//!     10     2  oldest     sender's cluster version; older releases cannot read its messages
//!     12     2  lanes      number of lanes
//!     14     2  kind       see `Kind`
//!     16     8  cluster    cluster ID
//!     24     8  from       sender's member ID
//!     32     8  to         member ID that the sender expects to reach
//!     40     8  session    changes whenever the sender restarts
//!     48     1  verdict    from the accepting member: 0, or the code of a `Rejection`;
//!                          the connecting member sends 0
//!     49     3  list       sender's membership version; from 2^24 on, 2^23 + version mod 2^23
//!     52     4  crc32c     over bytes 0..52 and 56..72
//!     56     8  directory  sender's directory ID
//!     64     8  incarnation of the sender's cluster, or 0 if the sender has no data yet
//! ```
//!
//! The connecting member sends its hello first, and the accepting member replies with its own. The
//! magic, versions, verdict and checksum are at the same offsets in every release. If the
//! membership versions differ, [the newer membership is sent next](crate).

use cored_store::cluster::{self, DataIdentity, IdentityError, Members};
use cored_store::format_version::Release;
use cored_store::redo::Configuration;

pub const HELLO_BYTES: usize = 72;

/// A [`Kind::Core`] below this identifies a core's data connection. The core's control connection
/// has that value plus this.
pub const CORES_MAX: u16 = 1024;

/// What a connection is for or, in a reply, what the sender would do for a new cluster (R18).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A connection of this core, which is its only sender. A reply that says nothing has core 0.
    Core(u16),
    /// Copies a checkpoint.
    Checkpoint,
    /// Asks for the membership. From a member, it is an invitation.
    Join,
    /// `coredctl cluster init`.
    Init,
    /// An applicant that has no trace of an earlier member.
    Empty,
    /// An applicant that has one.
    Used,
    /// An empty applicant that a member of some cluster is dialing.
    Dialed,
    /// A member that does not know its term yet, or an applicant whose volume may yet be mounted.
    Starting,
    /// A member that has the cluster's first membership, and term 0.
    InTermZero,
    /// Likewise with term 1, in which a restored cluster begins.
    InTermOne,
    /// Stays idle until the accepting member needs a connection that it cannot dial. That member
    /// then sends the hello of a connecting one.
    Fallback,
}

/// The kinds other than [`Kind::Core`], whose codes count down from `u16::MAX`.
const KINDS: [Kind; 10] = [
    Kind::Checkpoint,
    Kind::Join,
    Kind::Init,
    Kind::Empty,
    Kind::Used,
    Kind::Dialed,
    Kind::Starting,
    Kind::InTermZero,
    Kind::InTermOne,
    Kind::Fallback,
];

impl Kind {
    fn code(self) -> u16 {
        if let Kind::Core(core) = self {
            return core;
        }
        u16::MAX - KINDS.iter().position(|kind| *kind == self).expect("it is listed") as u16
    }

    fn from_code(code: u16) -> Option<Kind> {
        if code < 2 * CORES_MAX {
            return Some(Kind::Core(code));
        }
        KINDS.get(usize::from(u16::MAX - code)).copied()
    }

    /// Whether it is a core's data connection, after whose hellos the newer membership is sent.
    pub(super) fn is_data(self) -> bool {
        matches!(self, Kind::Core(core) if core < CORES_MAX)
    }
}

const LIST_MAX: u64 = (1 << 24) - 1;

/// The values of [`Hello::list`] from this one on form a cycle.
const LIST_CYCLE: u64 = 1 << 23;

fn list_number(version: u64) -> u64 {
    if version < LIST_CYCLE { version } else { LIST_CYCLE + version % LIST_CYCLE }
}

const MAGIC: &[u8; 8] = b"coredp2p";

/// See the module documentation for the fields.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Hello {
    pub latest: u16,
    pub oldest: u16,
    pub lanes: u16,
    pub kind: Kind,
    pub cluster: u64,
    pub from: u64,
    pub to: u64,
    pub session: u64,
    pub verdict: u8,
    pub list: u64,
    pub data_identity: DataIdentity,
}

/// Why a connection is rejected. Both members log the same text.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Rejection {
    #[error(
        "one of the two members runs a release older than the cluster version. Upgrade it, or \
         downgrade the cluster first: `etcdctl downgrade enable`. Only consecutive releases can \
         be in one cluster"
    )]
    Version = 1,
    #[error(
        "the two members belong to different clusters; --initial-cluster and \
         --initial-cluster-token must be the same on all members, and restored members need the \
         same backup and the same restore options"
    )]
    Cluster = 2,
    #[error(
        "another member listens at this address; check --initial-cluster and \
         --initial-advertise-peer-urls"
    )]
    WrongMember = 3,
    #[error("the connecting member is not part of the cluster")]
    UnknownMember = 4,
    #[error(
        "the two members do not have the same number of lanes; --lanes must be the same on all \
         members"
    )]
    Lanes = 5,
    #[error(
        "the two members have data from different clusters with the same name: a majority of the \
         members lost their disks and bootstrapped again, or a member was started with \
         --force-new-cluster. Decide which data to keep, and replace the members of the other \
         cluster"
    )]
    OtherIncarnation = 6,
    #[error(
        "the connecting member previously used a different data directory, and its vote could lose \
         data that was acknowledged there. If that directory is lost, remove the member and add it \
         as a new one: `etcdctl member remove`, `etcdctl member add`, then start it with an empty \
         data directory and --initial-cluster-state existing"
    )]
    Replaced = 7,
    #[error(
        "the connecting member has no data, and the cluster does not know it yet; it can connect \
         once a majority of the other members is running"
    )]
    Unlisted = 8,
    #[error("the process at this address has no usable data, and waits to be admitted by a leader")]
    Applicant = 9,
}

impl From<IdentityError> for Rejection {
    fn from(unfit: IdentityError) -> Rejection {
        match unfit {
            IdentityError::OtherIncarnation => Rejection::OtherIncarnation,
            IdentityError::Replaced => Rejection::Replaced,
            IdentityError::Unlisted => Rejection::Unlisted,
        }
    }
}

const REJECTIONS: [Rejection; 9] = [
    Rejection::Version,
    Rejection::Cluster,
    Rejection::WrongMember,
    Rejection::UnknownMember,
    Rejection::Lanes,
    Rejection::OtherIncarnation,
    Rejection::Replaced,
    Rejection::Unlisted,
    Rejection::Applicant,
];

impl Hello {
    /// The hello of a process that is not a member yet.
    pub fn without_id(kind: Kind) -> Hello {
        Hello {
            latest: Release::own().number(),
            oldest: Release::PREVIOUS.number(),
            lanes: 0,
            kind,
            cluster: 0,
            from: 0,
            to: 0,
            session: 0,
            verdict: 0,
            list: 0,
            data_identity: DataIdentity::default(),
        }
    }

    /// This member's hello. The caller sets `to` and `kind`.
    pub fn of(members: &Members, lanes: u16, session: u64) -> Hello {
        let Members { cluster_id: cluster, own_id: from, directory_id: own, .. } = *members;
        let data_identity = DataIdentity { own, incarnation: members.configuration.incarnation };
        let list = list_number(members.configuration.version);
        Hello {
            lanes,
            cluster,
            from,
            session,
            list,
            data_identity,
            ..Hello::without_id(Kind::Core(0))
        }
    }

    /// A copy updated with the current membership and cluster version.
    pub(super) fn with(&self, list: &Configuration, version: Release) -> Hello {
        let data_identity = DataIdentity { incarnation: list.incarnation, ..self.data_identity };
        Hello { data_identity, list: list_number(list.version), oldest: version.number(), ..*self }
    }

    pub fn encode(&self) -> [u8; HELLO_BYTES] {
        let mut out = [0; HELLO_BYTES];
        out[0..8].copy_from_slice(MAGIC);
        let kind = self.kind.code();
        for (at, number) in [(8, self.latest), (10, self.oldest), (12, self.lanes), (14, kind)] {
            out[at..at + 2].copy_from_slice(&number.to_le_bytes());
        }
        for (at, number) in [(16, self.cluster), (24, self.from), (32, self.to), (40, self.session)]
        {
            out[at..at + 8].copy_from_slice(&number.to_le_bytes());
        }
        out[48] = self.verdict;
        out[49..52].copy_from_slice(&self.list.to_le_bytes()[..3]);
        out[56..64].copy_from_slice(&self.data_identity.own.to_le_bytes());
        out[64..72].copy_from_slice(&self.data_identity.incarnation.to_le_bytes());
        let crc = checksum(&out);
        out[52..56].copy_from_slice(&crc.to_le_bytes());
        out
    }

    /// Returns `None` if the bytes are not a hello.
    pub fn decode(bytes: &[u8; HELLO_BYTES]) -> Option<Hello> {
        let short = |at: usize| u16::from_le_bytes([bytes[at], bytes[at + 1]]);
        let long =
            |at: usize| u64::from_le_bytes(bytes[at..at + 8].try_into().expect("eight bytes"));
        let crc = u32::from_le_bytes(bytes[52..56].try_into().expect("four bytes"));
        if &bytes[0..8] != MAGIC || checksum(bytes) != crc {
            return None;
        }
        Some(Hello {
            latest: short(8),
            oldest: short(10),
            lanes: short(12),
            kind: Kind::from_code(short(14))?,
            cluster: long(16),
            from: long(24),
            to: long(32),
            session: long(40),
            verdict: bytes[48],
            list: long(49) & LIST_MAX,
            data_identity: DataIdentity { own: long(56), incarnation: long(64) },
        })
    }

    /// Decides whether to accept a connection from the sender of `theirs`, given the membership
    /// `list`.
    pub(super) fn check(&self, theirs: &Hello, list: &Configuration) -> Result<(), Rejection> {
        self.check_version(theirs)?;
        if theirs.cluster != self.cluster {
            Err(Rejection::Cluster)
        } else if theirs.to != self.from {
            Err(Rejection::WrongMember)
        } else if theirs.lanes != self.lanes {
            Err(Rejection::Lanes)
        } else {
            theirs.check_data_identity(list)?;
            let is_member = list.members.iter().any(|member| member.id == theirs.from);
            let is_other = theirs.from != self.from;
            if is_member && is_other { Ok(()) } else { Err(Rejection::UnknownMember) }
        }
    }

    /// Checks the sender's directory ID and incarnation ID against the membership.
    pub(super) fn check_data_identity(&self, list: &Configuration) -> Result<(), Rejection> {
        Ok(cluster::check_data_identity(list, self.from, self.data_identity)?)
    }

    /// Checks that each member supports the other's cluster version.
    pub fn check_version(&self, theirs: &Hello) -> Result<(), Rejection> {
        let have_one = theirs.latest >= self.oldest && self.latest >= theirs.oldest;
        if have_one { Ok(()) } else { Err(Rejection::Version) }
    }

    /// Whether the only reason for rejection is that the connecting member is not in the acceptor's
    /// membership.
    pub(super) fn is_unknown_member(&self) -> bool {
        self.verdict == Rejection::UnknownMember as u8
    }

    /// Whether the sender's membership is newer than that of `other`. Both sides reach the same result,
    /// which is right unless one has missed 2²² changes.
    pub(super) fn has_newer_list(&self, other: &Hello) -> bool {
        if self.list >= LIST_CYCLE && other.list >= LIST_CYCLE {
            (1..LIST_CYCLE / 2).contains(&(self.list.wrapping_sub(other.list) % LIST_CYCLE))
        } else {
            self.list > other.list
        }
    }

    /// Whether memberships are exchanged after this reply.
    pub(super) fn allows_exchange(&self) -> bool {
        self.verdict == 0 || self.is_unknown_member()
    }

    pub fn with_verdict(self, checked: Result<(), Rejection>) -> Hello {
        Hello { verdict: checked.err().map_or(0, |rejection| rejection as u8), ..self }
    }

    /// The accepting member's decision, with a rejection as an error.
    pub fn verdict(&self) -> Result<(), Rejection> {
        match self.verdict {
            0 => Ok(()),
            number => {
                let rejection = REJECTIONS.iter().find(|rejection| **rejection as u8 == number);
                // A newer peer may send a code that this release does not know.
                Err(rejection.copied().unwrap_or(Rejection::Version))
            }
        }
    }
}

fn checksum(hello: &[u8; HELLO_BYTES]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(&hello[..52]), &hello[56..])
}

#[cfg(test)]
mod tests {
    use cored_proto::etcdserverpb as pb;

    use super::*;

    const OWN: Hello = Hello {
        latest: 3,
        oldest: 2,
        lanes: 4,
        kind: Kind::Core(1),
        cluster: u64::MAX,
        from: 7,
        to: 8,
        session: 99,
        verdict: 0,
        list: 0x01_0203,
        data_identity: DataIdentity { own: 70, incarnation: 60 },
    };

    #[test]
    fn a_hello_round_trips_and_corruption_is_detected() {
        let bytes = OWN.encode();
        assert_eq!(Hello::decode(&bytes).expect("valid"), OWN);
        for at in 0..HELLO_BYTES {
            let mut corrupt = bytes;
            corrupt[at] ^= 0x10;
            assert!(Hello::decode(&corrupt).is_none(), "byte {at}");
        }
    }

    #[test]
    fn kinds_round_trip_and_keep_the_codes_of_earlier_releases() {
        for kind in KINDS {
            assert_eq!(Kind::from_code(kind.code()), Some(kind));
        }
        assert_eq!([Kind::Checkpoint, Kind::Join].map(Kind::code), [u16::MAX, u16::MAX - 1]);
        assert_eq!(Kind::from_code(2 * CORES_MAX), None);
    }

    #[test]
    fn mismatched_members_are_rejected() {
        let other = Hello { from: 8, to: 7, ..OWN };
        let members = [7, 8].map(|id| pb::Member { id, ..Default::default() });
        let (members, data_identity) = (members.into(), [(8, 70)].into());
        let list = Configuration {
            members,
            directory_ids: data_identity,
            incarnation: 60,
            ..Default::default()
        };
        let checked = |theirs: Hello| OWN.check(&theirs, &list);
        let with_ids =
            |own, incarnation| Hello { data_identity: DataIdentity { own, incarnation }, ..other };
        assert_eq!(checked(other), Ok(()));
        for (theirs, rejection) in [
            (Hello { latest: 1, oldest: 1, ..other }, Rejection::Version),
            (Hello { latest: 5, oldest: 4, ..other }, Rejection::Version),
            (Hello { cluster: 1, ..other }, Rejection::Cluster),
            (Hello { to: 8, ..other }, Rejection::WrongMember),
            (Hello { from: 7, ..other }, Rejection::UnknownMember),
            (Hello { from: 9, ..other }, Rejection::UnknownMember),
            (Hello { lanes: 3, ..other }, Rejection::Lanes),
            (with_ids(70, 61), Rejection::OtherIncarnation),
            (with_ids(71, 0), Rejection::Replaced),
        ] {
            assert_eq!(checked(theirs), Err(rejection));
            let response = Hello { verdict: rejection as u8, ..OWN };
            let heard = response.verdict().expect_err("rejected");
            assert_eq!(heard.to_string(), rejection.to_string(), "both sides report the same");
        }
        let preview = Hello { latest: 2, oldest: 2, ..other };
        assert_eq!(
            Hello::without_id(Kind::Core(0)).check_version(&preview),
            Err(Rejection::Version),
            "0.2"
        );
        assert_eq!(
            checked(Hello { latest: 9, oldest: 1, ..other }),
            Ok(()),
            "one common version is enough"
        );
    }
}
