//! Formats redo records as one human-readable line each. Values are shown only by size, and
//! passwords not at all.

use std::fmt;

use cored_proto::etcdserverpb as pb;

use super::{Auth, ChangeRef, Configuration, Control, FOLLOWS, FULL_DISK, Part, Record, RecordRef};
use crate::format_version::{ClusterVersion, Downgrade};
use crate::types::{DisplayKey, LeaseId, Revision};

/// Longer lists are truncated to this many items.
const ITEMS_MAX: usize = 8;

impl RecordRef<'_> {
    /// The record's revision or stamp, if it has one.
    pub fn at(&self) -> Option<Revision> {
        match self {
            RecordRef::Write { revision, .. } => Some(*revision),
            RecordRef::Revoke { at, .. } => Some(*at),
            RecordRef::Other(record) => record.at(),
        }
    }
}

/// For example `write at 7: put "a" (5 bytes), delete "b"`.
impl fmt::Display for RecordRef<'_> {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            RecordRef::Write { revision, writes } => {
                write!(out, "write at {revision}")?;
                if let Some(Part { first_sub, is_last }) = writes.part {
                    let last = if is_last { "last " } else { "" };
                    write!(out, ", {last}part from {first_sub}")?;
                }
                out.write_str(": ")?;
                list(out, *writes, change)
            }
            RecordRef::Revoke { at, lease, writes } => {
                write!(out, "lease revoked at {at}: {:x}", lease.0)?;
                out.write_str(if writes.is_empty() { "" } else { ", " })?;
                list(out, *writes, change)
            }
            RecordRef::Other(Record::Control { stamp, control }) => {
                show_control(out, *stamp, control)
            }
            RecordRef::Other(Record::NoOp { epoch }) => write!(out, "no-op: epoch {epoch}"),
            RecordRef::Other(Record::Epoch { epoch, resume_revision, .. }) => {
                write!(out, "epoch: {epoch}, earlier records above {resume_revision} are void")
            }
            RecordRef::Other(Record::Members(configuration)) => show_members(out, configuration),
            RecordRef::Other(Record::Write { .. } | Record::Revoke { .. }) => {
                unreachable!("the reader returns these as other variants")
            }
        }
    }
}

/// Writes the first items of a list, and the number omitted.
fn list<T>(
    out: &mut fmt::Formatter<'_>,
    mut items: impl Iterator<Item = T>,
    show: impl Fn(&mut fmt::Formatter<'_>, T) -> fmt::Result,
) -> fmt::Result {
    for (number, item) in items.by_ref().take(ITEMS_MAX).enumerate() {
        out.write_str(if number == 0 { "" } else { ", " })?;
        show(out, item)?;
    }
    match items.count() {
        0 => Ok(()),
        more => write!(out, " and {more} more"),
    }
}

fn change(out: &mut fmt::Formatter<'_>, (key, change): (&[u8], ChangeRef<'_>)) -> fmt::Result {
    match change {
        ChangeRef::Put { value, lease: LeaseId::NONE, .. } => {
            write!(out, "put {} ({} bytes)", DisplayKey(key), value.len())
        }
        ChangeRef::Put { value, lease, .. } => {
            write!(out, "put {} ({} bytes, lease {:x})", DisplayKey(key), value.len(), lease.0)
        }
        ChangeRef::Delete => write!(out, "delete {}", DisplayKey(key)),
    }
}

fn show_control(out: &mut fmt::Formatter<'_>, stamp: Revision, control: &Control) -> fmt::Result {
    match control {
        Control::Grant { lease, ttl_s } => {
            write!(out, "lease at {stamp}: {:x} for {ttl_s} s", lease.0)
        }
        Control::Remaining(leases) => {
            write!(out, "remaining times at {stamp}: ")?;
            if leases.is_empty() {
                return out.write_str("none");
            }
            list(out, leases.iter(), |out, (lease, left_s)| match left_s {
                0 => write!(out, "{:x} all", lease.0),
                _ => write!(out, "{:x} {left_s} s", lease.0),
            })
        }
        Control::Compact(upto) => write!(out, "compaction at {stamp}: below {upto}"),
        Control::Alarm { member, alarm, on } => {
            let kind = match pb::AlarmType::try_from(*alarm) {
                Ok(known) => known.as_str_name(),
                Err(_) if *alarm == FULL_DISK => "full disk",
                Err(_) if *alarm == FOLLOWS => "follows another cluster",
                Err(_) => "unknown",
            };
            let what = if *on { "raised" } else { "cleared" };
            write!(out, "alarm at {stamp}: {kind} of member {member:x} {what}")
        }
        Control::Map { version, ranges } => {
            write!(out, "range map at {stamp}: version {version}, ")?;
            list(out, ranges.iter(), |out, (start, lane)| {
                write!(out, "from {} lane {}", DisplayKey(start), lane.0)
            })
        }
        Control::Auth(auth) => show_auth(out, stamp, auth),
        Control::Version(ClusterVersion { release, downgrade }) => {
            write!(out, "cluster version at {stamp}: {release}")?;
            out.write_str(match downgrade {
                Downgrade::No => "",
                Downgrade::Begun => ", downgrade begun",
                Downgrade::Written => ", downgrade: all later records are of this release",
            })
        }
        Control::Member(member) => {
            let urls = member.client_ur_ls.join(" ");
            write!(out, "member at {stamp}: {:x}, name {:?}, URLs [{urls}]", member.id, member.name)
        }
    }
}

/// Shows users and roles by name only.
fn show_auth(out: &mut fmt::Formatter<'_>, stamp: Revision, auth: &Auth) -> fmt::Result {
    let Auth { enabled, revision, users, roles } = auth;
    let state = if *enabled { "enabled" } else { "disabled" };
    write!(out, "auth at {stamp}: {state}, auth revision {revision}")?;
    out.write_str(if users.is_empty() && roles.is_empty() { "" } else { ", changed: " })?;
    let users = users.iter().map(|(name, user)| ("user", name, user.is_none()));
    let roles = roles.iter().map(|(name, role)| ("role", name, role.is_none()));
    list(out, users.chain(roles), |out, (kind, name, is_deleted)| {
        write!(out, "{kind} {}", DisplayKey(name))?;
        out.write_str(if is_deleted { " deleted" } else { "" })
    })
}

fn show_members(out: &mut fmt::Formatter<'_>, configuration: &Configuration) -> fmt::Result {
    let Configuration { version, members, joining, .. } = configuration;
    write!(out, "members: version {version}, ")?;
    list(out, members.iter(), |out, member| {
        write!(out, "{:x}", member.id)?;
        match (member.is_learner, joining.contains(&member.id)) {
            (true, _) => out.write_str(" (learner)"),
            (false, true) => out.write_str(" (joining)"),
            (false, false) => Ok(()),
        }
    })
}
