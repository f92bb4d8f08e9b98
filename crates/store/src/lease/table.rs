//! The table of existing leases, with their granted and last logged remaining TTLs. Every core has
//! a copy. Deadlines are tracked by the coordinator's [`Clock`](super::Clock).

use bytes::Bytes;
use imbl::OrdMap;

use crate::probe::visit_entries;
use crate::types::LeaseId;

/// A lease as recorded in the log.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LoggedLease {
    pub ttl_s: i64,
    /// The last logged remaining TTL; 0 means `ttl_s`.
    pub left_s: i64,
}

/// All existing leases, and the users who own them. Cloning takes constant time.
///
/// Invariants: every lease in `owners` is in `leases`. `owned` and `owners_bytes` are derived from
/// `owners`, and always match it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Table {
    leases: OrdMap<LeaseId, LoggedLease>,
    /// The owner of each lease that has one. A lease counts toward its owner's limit on leases.
    owners: OrdMap<LeaseId, Bytes>,
    /// The number of leases in `owners` for each user; never 0.
    owned: OrdMap<Bytes, usize>,
    /// The total length of the names in `owners`.
    owners_bytes: usize,
}

impl Table {
    /// Adds a lease with its full TTL.
    pub fn grant(&mut self, lease: LeaseId, ttl_s: i64) {
        self.insert(lease, LoggedLease { ttl_s, left_s: 0 });
    }

    pub fn insert(&mut self, lease: LeaseId, logged: LoggedLease) {
        self.leases.insert(lease, logged);
    }

    /// Sets a lease's remaining TTL. Does nothing if the lease does not exist.
    pub fn set_left(&mut self, lease: LeaseId, left_s: i64) {
        if let Some(logged) = self.leases.get_mut(&lease) {
            logged.left_s = left_s;
        }
    }

    pub fn revoke(&mut self, lease: LeaseId) -> Option<LoggedLease> {
        if let Some(user) = self.owners.remove(&lease) {
            debug_assert!(self.contains(lease), "a lease that does not exist has an owner");
            let count = self.owned.get_mut(&user).expect("an owner has leases");
            *count -= 1;
            self.owners_bytes -= user.len();
            if *count == 0 {
                self.owned.remove(&user);
            }
        }
        self.leases.remove(&lease)
    }

    /// Counts a lease toward `user`. Does nothing if the lease does not exist or has an owner.
    pub fn set_owner(&mut self, lease: LeaseId, user: &Bytes) {
        if self.contains(lease) && !self.owners.contains_key(&lease) {
            self.owners.insert(lease, user.clone());
            self.owners_bytes += user.len();
            *self.owned.entry(user.clone()).or_default() += 1;
        }
    }

    pub fn owners(&self) -> impl Iterator<Item = (LeaseId, &Bytes)> {
        self.owners.iter().map(|(lease, user)| (*lease, user))
    }

    /// The total length of the owners' names. A name counts once for each of its leases, because
    /// both this table and a checkpoint store it that often.
    pub fn owners_bytes(&self) -> usize {
        self.owners_bytes
    }

    /// The number of leases that count toward `user`.
    pub fn owned_by(&self, user: &[u8]) -> usize {
        self.owned.get(user).copied().unwrap_or(0)
    }

    pub fn contains(&self, lease: LeaseId) -> bool {
        self.leases.contains_key(&lease)
    }

    pub fn get(&self, lease: LeaseId) -> Option<LoggedLease> {
        self.leases.get(&lease).copied()
    }

    /// All leases, by ascending ID.
    pub fn iter(&self) -> impl Iterator<Item = (LeaseId, LoggedLease)> + '_ {
        self.leases.iter().inspect(|_| visit_entries(1)).map(|(lease, logged)| (*lease, *logged))
    }

    pub fn len(&self) -> usize {
        self.leases.len()
    }

    pub fn is_empty(&self) -> bool {
        self.leases.is_empty()
    }
}
