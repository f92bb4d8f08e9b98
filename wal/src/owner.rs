//! The cluster and the member that a log belongs to, which every segment's header records.

use std::fmt;

/// The owner of a log. Files with a different owner are rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct Owner {
    pub cluster: u64,
    pub member: u64,
}

impl fmt::Display for Owner {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "member {:x} of cluster {:x}", self.member, self.cluster)
    }
}
