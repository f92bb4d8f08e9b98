//! Formats redo records as one human-readable line each. Values are shown only by size, and
//! passwords not at all.

use std::fmt;

use cored_proto::etcdserverpb as pb;

use super::{Auth, ChangeRef, Configuration, Control, FOLLOWS, FULL_DISK, Part, Record, RecordRef};
use crate::format_version::{ClusterVersion, Downgrade};
use crate::types::{DisplayKey, LeaseId, Position};

/// Longer lists are truncated to this many items.
const ITEMS_MAX: usize = 8;

/// For example `write at 7+2: put "a" (5 bytes), delete "b"`.
impl fmt::Display for RecordRef<'_> {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            RecordRef::Write { at, ends, writes } => {
                write!(out, "write at {at}")?;
                if let Some(Part { first_sub, is_last }) = writes.part {
                    let last = if is_last { "last " } else { "" };
                    write!(out, ", {last}part from {first_sub}")?;
                }
                out.write_str(": ")?;
                if let Some(lease) = ends {
                    write!(out, "revoke lease {:x}, ", lease.0)?;
                }
                list(out, *writes, change)
            }
            RecordRef::Other(Record::Control { at, control }) => show_control(out, *at, control),
            RecordRef::Other(Record::Members(configuration)) => show_members(out, configuration),
            RecordRef::Other(Record::Write { .. }) => {
                unreachable!("the reader returns writes as the other variant")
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

fn show_control(out: &mut fmt::Formatter<'_>, at: Position, control: &Control) -> fmt::Result {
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
                Err(_) if *alarm == FULL_DISK => "full disk",
                Err(_) if *alarm == FOLLOWS => "follows another cluster",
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
        Control::NoOp => write!(out, "no-op at {at}"),
        Control::Move { range, to } => {
            write!(out, "range move at {at}: from {}", DisplayKey(&range.start))?;
            range.end.iter().try_for_each(|end| write!(out, " below {}", DisplayKey(end)))?;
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
                let (kind, subject) =
                    (crate::tenants::name(limit.kind()), DisplayKey(&limit.subject));
                write!(out, "{kind} of {subject} {}", limit.max)
            })
        }
        Control::LeaseOwner { lease, user } => {
            write!(out, "lease owner at {at}: {:x} of {}", lease.0, DisplayKey(user))
        }
        Control::Source(source) => write!(out, "source at {at}: {}", source.to_member().name),
        Control::Auth(auth) => show_auth(out, at, auth),
        Control::Version(ClusterVersion { release, downgrade }) => {
            write!(out, "cluster version at {at}: {release}")?;
            out.write_str(match downgrade {
                Downgrade::No => "",
                Downgrade::Begun => ", downgrade begun",
                Downgrade::Written => ", downgrade: all later records are of this release",
            })
        }
        Control::Member(member) => {
            let urls = member.client_ur_ls.join(" ");
            write!(out, "member at {at}: {:x}, name {:?}, URLs [{urls}]", member.id, member.name)
        }
    }
}

/// Shows users and roles by name only.
fn show_auth(out: &mut fmt::Formatter<'_>, at: Position, auth: &Auth) -> fmt::Result {
    let Auth { enabled, revision, users, roles } = auth;
    let state = if *enabled { "enabled" } else { "disabled" };
    write!(out, "auth at {at}: {state}, auth revision {revision}")?;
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
