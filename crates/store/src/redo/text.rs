//! Formats redo records as one human-readable line each. Values are shown only by size, and
//! passwords not at all.

use std::fmt;

use super::control::show_control;
use super::{ChangeRef, Configuration, Part, Record, RecordRef};
use crate::types::{DisplayKey, LeaseId};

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
pub(super) fn list<T>(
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
