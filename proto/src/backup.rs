//! What a client and a server of `Maintenance.Snapshot` share.

/// The format of a backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Format {
    /// A bbolt file with etcd's buckets.
    Etcd,
    /// The checkpoint's on-disk format. Faster to send and restore, but only cored can read it.
    Native,
}
