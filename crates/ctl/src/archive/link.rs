//! The records by which an archive's files name themselves and each other; see [`chain`](super::chain).

use cored_client::ClusterIdentity;
use sha2::{Digest as _, Sha256};

/// A SHA-256.
pub type Hash = [u8; 32];

/// The hash of a predecessor that does not exist, and of a snapshot that 0.5 has saved.
pub const NO_HASH: Hash = [0; 32];

pub fn hash(bytes: &[u8]) -> Hash {
    Sha256::digest(bytes).into()
}

/// The name of a file, with its number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Name {
    Changes(i64),
    Users(i64),
}

/// Whose history a file has.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Clusters {
    /// The cluster from which it was read.
    pub source: ClusterIdentity,
    /// The source of the archive's first file. It names the archive, and is the origin of every cluster
    /// that is restored from it.
    pub first: ClusterIdentity,
}

/// The first record of a file.
///
/// ```text
/// offset  size  field, little-endian
///      0     8  the source's incarnation ID; the file's header has its cluster ID
///      8    16  the cluster ID and the incarnation ID of the archive's first source
///     24     8  1 for a change file, 2 for a users file
///     32     8  the number in the file's name
///     40    32  the SHA-256 of the previous file of that kind
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Link {
    pub clusters: Clusters,
    pub name: Name,
    pub previous: Hash,
}

impl Link {
    pub fn encode(&self, out: &mut Vec<u8>) {
        let Clusters { source, first } = self.clusters;
        let (kind, number) = match self.name {
            Name::Changes(number) => (1, number.cast_unsigned()),
            Name::Users(number) => (2, number.cast_unsigned()),
        };
        for field in [source.incarnation, first.cluster_id, first.incarnation, kind, number] {
            out.extend(field.to_le_bytes());
        }
        out.extend(self.previous);
    }

    pub fn decode(cluster_id: u64, content: &[u8]) -> Option<Link> {
        let id = |at| number(content, at).cast_unsigned();
        let name = match number(content, 24) {
            1 => Name::Changes(number(content, 32)),
            2 => Name::Users(number(content, 32)),
            _ => return None,
        };
        let clusters = Clusters {
            source: ClusterIdentity { cluster_id, incarnation: id(0) },
            first: ClusterIdentity { cluster_id: id(8), incarnation: id(16) },
        };
        Some(Link { clusters, name, previous: content.get(40..)?.try_into().ok()? })
    }
}

/// Names another file by its number and its content.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Reference {
    pub number: i64,
    pub hash: Hash,
}

impl Reference {
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.extend(self.number.to_le_bytes());
        out.extend(self.hash);
    }

    pub fn decode(content: &[u8]) -> Option<Reference> {
        Some(Reference { number: number(content, 0), hash: content.get(8..)?.try_into().ok()? })
    }
}

/// Reads the little-endian integer at `at`; 0 if out of bounds.
pub fn number(bytes: &[u8], at: usize) -> i64 {
    let bytes = bytes.get(at..).and_then(|bytes| bytes.first_chunk());
    bytes.map_or(0, |bytes| i64::from_le_bytes(*bytes))
}
