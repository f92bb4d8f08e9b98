//! Which cluster a client is talking to. An address does not say that, and neither does etcd's
//! cluster ID, which follows from the flags and so survives the loss of all data.

use std::fmt;

/// The gRPC metadata in which a client names the cluster that it expects, and in which a cored then
/// responds with its own. A member does not execute a call that is meant for another cluster.
pub const CLUSTER_METADATA: &str = "cored-cluster";

/// Names one history of a cluster. A field is 0 if it is unknown.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ClusterIdentity {
    pub cluster_id: u64,
    /// A random ID, which is new after a wipe, a restore and a forced start. etcd has none, and a
    /// cored states it only from the cluster version 0.6 on.
    pub incarnation: u64,
}

impl ClusterIdentity {
    /// The `incarnation` of a cluster that is known to have none. With 0 instead, a cored that has the
    /// same cluster ID would be admitted.
    pub const ETCD: u64 = u64::MAX;

    /// What a server that states no incarnation ID counts as, where this cluster is expected.
    pub fn unstated(self, cluster_id: u64) -> ClusterIdentity {
        let incarnation = if self.incarnation == Self::ETCD { Self::ETCD } else { 0 };
        ClusterIdentity { cluster_id, incarnation }
    }

    /// Whether the two are known to be different clusters.
    pub fn contradicts(self, other: ClusterIdentity) -> bool {
        let differs = |a: u64, b: u64| a != 0 && b != 0 && a != b;
        differs(self.cluster_id, other.cluster_id) || differs(self.incarnation, other.incarnation)
    }

    /// Whether a server that says `found` may be taken for this cluster. Once the incarnation is
    /// known, the server must confirm it.
    pub fn admits(self, found: ClusterIdentity) -> bool {
        !self.contradicts(found) && (self.incarnation == 0 || found.incarnation != 0)
    }

    /// Fills the unknown fields from `other`.
    pub fn or(self, other: ClusterIdentity) -> ClusterIdentity {
        let known = |a: u64, b: u64| if a != 0 { a } else { b };
        ClusterIdentity {
            cluster_id: known(self.cluster_id, other.cluster_id),
            incarnation: known(self.incarnation, other.incarnation),
        }
    }

    /// The value of [`CLUSTER_METADATA`]: both IDs in hexadecimal, separated by a slash.
    pub fn to_metadata(self) -> String {
        format!("{:x}/{:x}", self.cluster_id, self.incarnation)
    }

    pub fn from_metadata(value: &[u8]) -> Option<ClusterIdentity> {
        let (cluster_id, incarnation) = str::from_utf8(value).ok()?.split_once('/')?;
        Some(ClusterIdentity {
            cluster_id: u64::from_str_radix(cluster_id, 16).ok()?,
            incarnation: u64::from_str_radix(incarnation, 16).ok()?,
        })
    }
}

/// For example `cdf818194e3a8c32 (incarnation 5be1f0c98d21a743)`.
impl fmt::Display for ClusterIdentity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.incarnation {
            0 => write!(f, "{:x}", self.cluster_id),
            Self::ETCD => write!(f, "{:x} (etcd)", self.cluster_id),
            incarnation => write!(f, "{:x} (incarnation {incarnation:x})", self.cluster_id),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_known_incarnation_must_be_confirmed() {
        let of = |cluster_id, incarnation| ClusterIdentity { cluster_id, incarnation };
        let etcd = of(1, ClusterIdentity::ETCD);
        for (expected, found, admits, contradicts) in [
            (of(0, 0), of(1, 7), true, false),
            (of(1, 0), of(1, 7), true, false),
            (of(1, 0), of(2, 0), false, true),
            (of(1, 7), of(1, 7), true, false),
            (of(1, 7), of(1, 8), false, true),
            (of(1, 7), of(1, 0), false, false),
            (of(1, 7), of(0, 0), false, false),
            (etcd, etcd.unstated(1), true, false),
            (etcd, of(1, 7), false, true),
            (etcd, of(1, 0), false, false),
        ] {
            assert_eq!(expected.admits(found), admits, "{expected} {found}");
            assert_eq!(expected.contradicts(found), contradicts, "{expected} {found}");
            assert_eq!(ClusterIdentity::from_metadata(found.to_metadata().as_bytes()), Some(found));
        }
    }
}
