//! The table of existing leases, with their granted and last logged remaining TTLs. Every core has
//! a copy. Deadlines are tracked by the coordinator's [`Clock`](super::Clock).

use std::collections::BTreeMap;

use crate::types::LeaseId;

/// A lease as recorded in the log.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LoggedLease {
    pub ttl_s: i64,
    /// The last logged remaining TTL; 0 means `ttl_s`.
    pub left_s: i64,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Table(BTreeMap<LeaseId, LoggedLease>);

impl Table {
    /// Adds a lease with its full TTL.
    pub fn grant(&mut self, lease: LeaseId, ttl_s: i64) {
        self.insert(lease, LoggedLease { ttl_s, left_s: 0 });
    }

    pub fn insert(&mut self, lease: LeaseId, logged: LoggedLease) {
        self.0.insert(lease, logged);
    }

    /// Sets a lease's remaining TTL. Does nothing if the lease does not exist.
    pub fn set_left(&mut self, lease: LeaseId, left_s: i64) {
        if let Some(logged) = self.0.get_mut(&lease) {
            logged.left_s = left_s;
        }
    }

    pub fn revoke(&mut self, lease: LeaseId) -> Option<LoggedLease> {
        self.0.remove(&lease)
    }

    pub fn contains(&self, lease: LeaseId) -> bool {
        self.0.contains_key(&lease)
    }

    /// All leases, by ascending ID.
    pub fn iter(&self) -> impl Iterator<Item = (LeaseId, LoggedLease)> + '_ {
        self.0.iter().map(|(lease, logged)| (*lease, *logged))
    }

    pub fn len(&self) -> usize {
        self.0.len()
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}
