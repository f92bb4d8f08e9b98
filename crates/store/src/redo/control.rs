//! The control records: their fields, their tags, and their text for `cored dump`. This module does
//! not apply them; the engine does.

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use cored_proto::call::ClusterIdentity;
use cored_proto::etcdserverpb as pb;

use super::list::list;
use super::{Auth, Epoch, FULL_MEMBER};
use crate::format_version::{ClusterVersion, Downgrade};
use crate::standby::{SourceRecord, StandbyChange};
use crate::tenants::Limit;
use crate::types::{DisplayKey, KeyRange, LaneId, LeaseId, Position, Revision};

/// A change to the control state. It modifies no key.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Control {
    Grant {
        lease: LeaseId,
        ttl_s: i64,
    },
    /// Remaining lease TTLs in seconds; 0 means the full TTL.
    Remaining(Vec<(LeaseId, i64)>),
    /// Compacts the history below this revision.
    Compact(Revision),
    Alarm {
        /// The member that the alarm is about. This need not be a real member's ID: a standby's
        /// fence, for example, uses a made-up one.
        member: u64,
        /// etcd's alarm type, or [`FULL_MEMBER`].
        alarm: i32,
        on: bool,
    },
    /// Revokes leases that have no keys. Revoking a lease with keys logs a `Record::Write` instead,
    /// whose `ends` field names the lease. The engine derives this change from that record.
    Revoke(Vec<LeaseId>),
    /// Moves a key range to lane `to` (R10). It has no effect unless the whole range belongs to a
    /// single lane, and that lane is not `to`.
    Move {
        range: KeyRange,
        to: LaneId,
    },
    /// The whole range map. Only checkpoints contain it.
    Map {
        /// Incremented by each move.
        version: u64,
        /// Each range's first key and owning lane, in ascending order. The first range starts at
        /// the empty key.
        ranges: Vec<(Bytes, LaneId)>,
    },
    Auth(Auth),
    /// Sets or removes limits of users and prefixes.
    Limits(Vec<Limit>),
    /// Records which user has just created a lease, so that the lease counts toward that user's
    /// limit on leases.
    LeaseOwner {
        lease: LeaseId,
        user: Bytes,
    },
    /// A member's name and client URLs.
    Member(pb::Member),
    /// Drops the names and client URLs of these former members.
    Forget(Vec<u64>),
    /// The names and peer URLs of the members that the cluster should have. Empty once the
    /// membership matches.
    Roster(Vec<pb::Member>),
    Standby(StandbyChange),
    /// Replaces what a standby knows about its source.
    Source(Arc<SourceRecord>),
    /// The history from which 0.6 has copied this cluster's data. It has no effect.
    Origin(ClusterIdentity),
    Version(ClusterVersion),
    /// The cluster's quota in bytes, or a negative number for none.
    Quota(i64),
    /// The latest report of the cluster's archiver. `None` says that no archiver is expected any more.
    Archiver(Option<ArchiverReport>),
    /// Starts an epoch. It is the only record in its entry.
    Epoch(Epoch),
    /// Has no effect. After a membership change, a leader logs one in every lane, because the
    /// commit proves that the lane has a quorum under the new membership (R14). One is also logged
    /// in lane 0 for an auth request that changes nothing or is rejected, if the response must wait
    /// for earlier control records.
    NoOp,
}

/// How current an archive is.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ArchiverReport {
    /// The Unix time at which a member received it. It only tells reports apart, because each member
    /// measures their age by its own clock.
    pub received_ms: u64,
    /// For how long the archive has not been up to date, or 0 if it is.
    pub behind_s: u64,
}

// The numbers are record tags. An encoded record has its tag, the revision of its position, and
// then the fields in the order listed here.
crate::variants! { Control {
    3 Grant { lease, ttl_s },
    4 Remaining(leases),
    5 Compact(at),
    6 Map { version, ranges },
    7 NoOp,
    9 Alarm { member, alarm, on },
    10 Auth(auth),
    11 Member(member),
    14 Version(version),
    17 Revoke(leases),
    18 Epoch(epoch),
    19 Move { range, to },
    20 Limits(limits),
    21 LeaseOwner { lease, user },
    22 Standby(change),
    23 Roster(members),
    24 Origin(identity),
    25 Forget(members),
    26 Source(source),
    27 Quota(bytes),
    28 Archiver(report),
} }

crate::fields! { ClusterIdentity { cluster_id, incarnation } }
crate::fields! { ArchiverReport { received_ms, behind_s } }

pub(super) fn show_control(
    out: &mut fmt::Formatter<'_>,
    at: Position,
    control: &Control,
) -> fmt::Result {
    match control {
        Control::Grant { lease, ttl_s } => {
            write!(out, "lease at {at}: {:x} for {ttl_s} s", lease.0)
        }
        Control::Remaining(leases) => {
            write!(out, "remaining times at {at}: ")?;
            if leases.is_empty() {
                return out.write_str("none");
            }
            list(out, leases.iter(), |out, (lease, left_s)| match left_s {
                0 => write!(out, "{:x} all", lease.0),
                _ => write!(out, "{:x} {left_s} s", lease.0),
            })
        }
        Control::Compact(upto) => write!(out, "compaction at {at}: below {upto}"),
        Control::Alarm { member, alarm, on } => {
            let kind = match pb::AlarmType::try_from(*alarm) {
                Ok(known) => known.as_str_name(),
                Err(_) if *alarm == FULL_MEMBER => "full disk or memory",
                Err(_) => "unknown",
            };
            let what = if *on { "raised" } else { "cleared" };
            write!(out, "alarm at {at}: {kind} of member {member:x} {what}")
        }
        Control::Revoke(leases) => {
            write!(out, "leases revoked at {at}: ")?;
            list(out, leases.iter(), |out, lease| write!(out, "{:x}", lease.0))
        }
        Control::Epoch(epoch) => write!(out, "epoch at {at}: {}", epoch.number),
        Control::Quota(bytes) => write!(out, "quota at {at}: {bytes} bytes"),
        Control::Archiver(Some(report)) => {
            write!(out, "archiver at {at}: {} s behind", report.behind_s)
        }
        Control::Archiver(None) => write!(out, "archiver at {at}: given up"),
        Control::NoOp => write!(out, "no-op at {at}"),
        Control::Move { range, to } => {
            write!(out, "range move at {at}: from {}", DisplayKey(&range.start))?;
            if let Some(end) = &range.end {
                write!(out, " below {}", DisplayKey(end))?;
            }
            write!(out, " to lane {}", to.0)
        }
        Control::Map { version, ranges } => {
            write!(out, "range map at {at}: version {version}, ")?;
            list(out, ranges.iter(), |out, (start, lane)| {
                write!(out, "from {} lane {}", DisplayKey(start), lane.0)
            })
        }
        Control::Limits(limits) => {
            write!(out, "limits at {at}: ")?;
            list(out, limits.iter(), |out, limit| {
                let kind = crate::tenants::name(limit.kind());
                let subject = DisplayKey(&limit.subject);
                write!(out, "{kind} of {subject} {}", limit.max)
            })
        }
        Control::LeaseOwner { lease, user } => {
            write!(out, "lease owner at {at}: {:x} of {}", lease.0, DisplayKey(user))
        }
        Control::Standby(StandbyChange::Start) => write!(out, "standby at {at}: started"),
        Control::Standby(StandbyChange::Report { .. }) => write!(out, "standby at {at}: report"),
        Control::Source(source) => {
            let SourceRecord { identity, caught_up_ms, progress, fences } = &**source;
            write!(out, "source at {at}: {identity}, caught up at {caught_up_ms} ms, ")?;
            write!(out, "{progress:?}, fences {fences:x?}")
        }
        Control::Standby(StandbyChange::Promote) => write!(out, "standby at {at}: promoted"),
        Control::Origin(identity) => write!(out, "origin at {at}: {identity}"),
        Control::Auth(auth) => show_auth(out, at, auth),
        Control::Version(ClusterVersion { release, downgrade }) => {
            write!(out, "cluster version at {at}: {release}")?;
            out.write_str(match downgrade {
                Downgrade::No => "",
                Downgrade::Begun => ", downgrade begun",
                Downgrade::Written => ", downgrade: all later records are of this release",
            })
        }
        Control::Roster(members) if members.is_empty() => write!(out, "roster at {at}: reached"),
        Control::Roster(members) => {
            write!(out, "roster at {at}: ")?;
            list(out, members.iter(), |out, member| {
                write!(out, "{:?} at [{}]", member.name, member.peer_ur_ls.join(" "))
            })
        }
        Control::Member(member) => {
            let urls = member.client_ur_ls.join(" ");
            write!(out, "member at {at}: {:x}, name {:?}, URLs [{urls}]", member.id, member.name)
        }
        Control::Forget(members) => {
            write!(out, "former members at {at}: ")?;
            list(out, members.iter(), |out, member| write!(out, "{member:x}"))
        }
    }
}

/// Shows users and roles by name only.
fn show_auth(out: &mut fmt::Formatter<'_>, at: Position, auth: &Auth) -> fmt::Result {
    let Auth { enabled, revision, users, roles } = auth;
    let state = if *enabled { "enabled" } else { "disabled" };
    write!(out, "auth at {at}: {state}, auth revision {revision}")?;
    if !users.is_empty() || !roles.is_empty() {
        out.write_str(", changed: ")?;
    }
    let users = users.iter().map(|(name, user)| ("user", name, user.is_none()));
    let roles = roles.iter().map(|(name, role)| ("role", name, role.is_none()));
    list(out, users.chain(roles), |out, (kind, name, is_deleted)| {
        write!(out, "{kind} {}", DisplayKey(name))?;
        out.write_str(if is_deleted { " deleted" } else { "" })
    })
}
