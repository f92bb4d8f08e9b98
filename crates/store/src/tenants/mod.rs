//! Limits per user and per key prefix, which operators set to share a cluster between tenants. The
//! user name or prefix to which a limit applies is its *subject*.
//!
//! The limits are replicated control state, a [`Table`]. Each member measures the usage by itself,
//! with [`Meters`] that all its cores share. Each limit is enforced by the component that knows how
//! much a request adds:
//!
//! ```text
//! limit                   enforced by
//! requests, write bytes   the API of the client's member
//! watchers                the watch hub of the client's core
//! leases                  the leader's coordinator
//! bytes, keys             the leader's shard that evaluates the write; see `txn::Growth`
//! ```

mod meter;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::ops::Bound::{Included, Unbounded};
use std::sync::Arc;

use bytes::Bytes;
pub use cored_proto::coredpb::Limit;
pub use cored_proto::coredpb::limit::Kind;

pub use meter::{Meter, MeterTable, Meters, Recount, WatcherQuota, WatcherSlot};

const KINDS: [Kind; 6] =
    [Kind::Requests, Kind::WriteBytes, Kind::Watchers, Kind::Leases, Kind::Bytes, Kind::Keys];

/// The kinds whose subject is a prefix. All others apply to a user.
pub const PREFIX_KINDS: [Kind; 2] = [Kind::Bytes, Kind::Keys];

/// The name under which default limits are stored. A default limit applies to each user who has no
/// limit of that kind and lacks the root role. No real user has this name.
pub const DEFAULT_USER: &[u8] = b"";

/// The approximate memory of one subject's limits and meters, excluding the subject's name.
const SUBJECT_BYTES: usize = 256;

/// About how many copies of a subject's entry a member holds outside the shards.
const SUBJECT_COPIES: usize = 4;

/// A subject's limits, indexed by [`Kind`].
type Maxima = [Option<i64>; KINDS.len()];

/// A kind's name in flags, errors and metrics.
pub fn name(kind: Kind) -> &'static str {
    match kind {
        Kind::Requests => "requests",
        Kind::WriteBytes => "write-bytes",
        Kind::Watchers => "watchers",
        Kind::Leases => "leases",
        Kind::Bytes => "bytes",
        Kind::Keys => "keys",
    }
}

/// The error message for a request that exceeds a limit.
pub fn rejection(kind: Kind, subject: &[u8], max: i64) -> String {
    let scope = if PREFIX_KINDS.contains(&kind) { "prefix" } else { "user" };
    let unit = if matches!(kind, Kind::Requests | Kind::WriteBytes) { "/s" } else { "" };
    format!(
        "limit exceeded: {} of {scope} \"{}\" is {max}{unit}",
        name(kind),
        subject.escape_ascii()
    )
}

/// All limits by subject, which is a user name or a prefix.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Table {
    /// Every entry has at least one limit.
    by_subject: BTreeMap<Bytes, Maxima>,
}

impl Table {
    /// Sets each limit, or removes it if its maximum is negative.
    pub fn apply(&mut self, limits: &[Limit]) {
        for limit in limits {
            let maxima = self.by_subject.entry(Bytes::copy_from_slice(&limit.subject)).or_default();
            maxima[limit.kind() as usize] = if limit.max >= 0 { Some(limit.max) } else { None };
            if *maxima == Maxima::default() {
                self.by_subject.remove(&limit.subject);
            }
        }
    }

    /// The approximate memory that the limits take in a member with this many shards. A prefix
    /// needs one more copy per shard, because each shard counts its own keys under every limited
    /// prefix.
    pub fn memory_bytes(&self, shards: usize) -> usize {
        let mut bytes = 0;
        for (subject, maxima) in &self.by_subject {
            let is_prefix = PREFIX_KINDS.iter().any(|kind| maxima[*kind as usize].is_some());
            let copies = SUBJECT_COPIES + if is_prefix { shards } else { 0 };
            bytes += copies * (SUBJECT_BYTES + subject.len());
        }
        bytes
    }

    /// The limits of the [`DEFAULT_USER`], if it has any. The kinds in [`PREFIX_KINDS`] are left
    /// out: for those, the empty subject is the empty prefix, and not a user.
    fn defaults(&self) -> Option<Maxima> {
        let mut maxima = *self.by_subject.get(DEFAULT_USER)?;
        for kind in PREFIX_KINDS {
            maxima[kind as usize] = None;
        }
        if maxima == Maxima::default() { None } else { Some(maxima) }
    }

    pub fn has_defaults(&self) -> bool {
        self.defaults().is_some()
    }

    /// The changes that turn this table into one with exactly `limits`: the removals, and then all
    /// of `limits`, even the unchanged ones. Empty if nothing differs.
    pub fn changes_to(&self, limits: &[Limit]) -> Vec<Limit> {
        let mut wanted = Table::default();
        wanted.apply(limits);
        if wanted == *self {
            return Vec::new();
        }
        let mut changes = Vec::new();
        for limit in self.limits() {
            let maxima = wanted.by_subject.get(&limit.subject).copied().unwrap_or_default();
            if maxima[limit.kind() as usize].is_none() {
                changes.push(Limit { max: -1, ..limit });
            }
        }
        changes.extend(wanted.limits());
        changes
    }

    /// The changes that turn an empty table into this one, sorted by subject and kind.
    pub fn limits(&self) -> Vec<Limit> {
        let mut limits = Vec::new();
        for (subject, maxima) in &self.by_subject {
            for kind in KINDS {
                let Some(max) = maxima[kind as usize] else { continue };
                limits.push(Limit {
                    kind: kind.into(),
                    subject: subject.clone(),
                    max,
                    ..Limit::default()
                });
            }
        }
        limits
    }
}

/// The limits of a [`Table`] with their meters.
#[derive(Debug, Default)]
pub struct Tenants {
    by_subject: BTreeMap<Bytes, Tenant>,
}

/// A user or prefix that has limits.
#[derive(Clone, Debug)]
pub struct Tenant {
    maxima: Maxima,
    /// The limits of the [`DEFAULT_USER`], if they apply.
    defaults: Maxima,
    pub meters: Arc<Meters>,
}

impl Tenant {
    pub fn max(&self, kind: Kind) -> Option<i64> {
        self.maxima[kind as usize].or(self.defaults[kind as usize])
    }

    fn is_prefix(&self) -> bool {
        PREFIX_KINDS.iter().any(|kind| self.max(*kind).is_some())
    }
}

impl Tenants {
    /// Attaches meters to the limits in `table`. Default limits apply to the user names in `users`.
    pub fn new<'a>(
        table: &Table,
        meters: &MeterTable,
        users: impl IntoIterator<Item = &'a Bytes>,
    ) -> Tenants {
        let tenant = |subject: &Bytes, maxima| Tenant {
            maxima,
            defaults: Maxima::default(),
            meters: meters.of(subject),
        };
        let mut all: BTreeMap<_, _> = table
            .by_subject
            .iter()
            .map(|(subject, own)| (subject.clone(), tenant(subject, *own)))
            .collect();
        if let Some(defaults) = table.defaults() {
            for user in users {
                let entry = all.entry(user.clone());
                entry.or_insert_with(|| tenant(user, Maxima::default())).defaults = defaults;
            }
        }
        Tenants { by_subject: all }
    }

    /// The tenants to which `subject`'s limit of this kind applies: the subject itself, or for a
    /// default limit, all users who inherit it.
    pub fn bound_by(&self, subject: &[u8], kind: Kind) -> Vec<&Tenant> {
        if subject != DEFAULT_USER || PREFIX_KINDS.contains(&kind) {
            return self.get(subject).into_iter().collect();
        }
        let inherits =
            |tenant: &&Tenant| tenant.maxima[kind as usize].is_none() && tenant.max(kind).is_some();
        self.by_subject.values().filter(inherits).collect()
    }

    pub fn get(&self, subject: &[u8]) -> Option<&Tenant> {
        self.by_subject.get(subject)
    }

    pub fn iter(&self) -> impl Iterator<Item = (&Bytes, &Tenant)> {
        self.by_subject.iter()
    }

    pub fn prefixes(&self) -> impl Iterator<Item = (&Bytes, &Tenant)> {
        self.by_subject.iter().filter(|(_, tenant)| tenant.is_prefix())
    }

    /// Finds the limited prefix with this CRC-32C, which is how
    /// [`TxnError::PrefixFull`](crate::txn::TxnError::PrefixFull) identifies it.
    pub fn prefix_by_crc(&self, crc: u32) -> Option<(&Bytes, &Tenant)> {
        self.prefixes().find(|(prefix, _)| crc32c::crc32c(prefix) == crc)
    }

    /// All limits, each with its usage and its count of rejections on this member, sorted by
    /// subject and kind. A default limit reports the highest usage among the users who inherit it,
    /// and the sum of their rejections.
    pub fn report(&self) -> Vec<Limit> {
        let mut limits = Vec::new();
        for (subject, tenant) in &self.by_subject {
            for kind in KINDS {
                let Some(max) = tenant.maxima[kind as usize] else { continue };
                let mut used = 0;
                let mut rejected = 0;
                for bound in self.bound_by(subject, kind) {
                    used = used.max(bound.meters[kind].used());
                    rejected += bound.meters[kind].rejected();
                }
                limits.push(Limit {
                    kind: kind.into(),
                    subject: subject.clone(),
                    max,
                    used,
                    rejected,
                });
            }
        }
        limits
    }
}

/// Iterates over the entries whose key is a prefix of `key`, longest first.
pub(crate) fn prefixes_of<'a, T>(
    entries: &'a BTreeMap<Bytes, T>,
    key: &[u8],
) -> impl Iterator<Item = (&'a Bytes, &'a T)> {
    // The greatest length that the next prefix can have, or `None` after the empty prefix.
    let mut longest = Some(key.len());
    std::iter::from_fn(move || {
        loop {
            let probe = &key[..longest?];
            let (found, entry) =
                entries.range::<[u8], _>((Unbounded, Included(probe))).next_back()?;
            let shared = found.iter().zip(probe).take_while(|(a, b)| a == b).count();
            if shared == found.len() {
                longest = shared.checked_sub(1);
                return Some((found, entry));
            }
            // `found` is not a prefix of `key`. A prefix longer than `shared` would sort after
            // `found`, so the search would have returned it instead. Continue with the shorter
            // ones.
            longest = Some(shared);
        }
    })
}
