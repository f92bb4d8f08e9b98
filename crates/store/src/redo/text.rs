//! Formats redo records as one human-readable line each. Values are shown only by size, and
//! passwords not at all.

use std::fmt;

use super::control::show_control;
use super::list::list;
use super::{ChangeRef, Configuration, Part, Record, RecordRef};
use crate::types::{DisplayKey, LeaseId};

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
                list(out, *writes, |out, (key, change)| show_write(out, key, change))
            }
            RecordRef::Other(Record::Control { at, control }) => show_control(out, *at, control),
            RecordRef::Other(Record::Members(configuration)) => show_members(out, configuration),
            RecordRef::Other(Record::Write { .. }) => {
                unreachable!("the reader returns writes as the other variant")
            }
        }
    }
}

fn show_write(out: &mut fmt::Formatter<'_>, key: &[u8], change: ChangeRef<'_>) -> fmt::Result {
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
        if member.is_learner {
            out.write_str(" (learner)")?;
        } else if joining.contains(&member.id) {
            out.write_str(" (joining)")?;
        }
        Ok(())
    })
}
