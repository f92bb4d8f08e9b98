//! What a client and a server of `Maintenance.Snapshot` share.

/// The error of a member without a quorum. `coredctl` also prints it if its login, which takes a
/// quorum too, times out.
pub const WITHOUT_QUORUM: &str = "no leader confirms that this caller may take a backup. If the \
    other members do not return, stop this one, copy its data directory, run `cored \
    --force-new-cluster --data-dir COPY --listen-client-urls http://127.0.0.1:12379 \
    --advertise-client-urls http://127.0.0.1:12379`, and then `coredctl --endpoints 127.0.0.1:12379 \
    --command-timeout 1h snapshot save FILE`, with --user if needed. If the member has a --wal-dir, \
    copy that too, and pass the copy";

/// The error of a member that may serve a backup to the caller, but cannot tell whether it is complete.
pub const MAY_BE_STALE: &str = "no leader confirms that this member has all acknowledged writes. If \
    the other members do not return, `coredctl snapshot save --allow-stale FILE` saves what it has";

/// The error of a standby that cannot leave the backup to its source.
pub const ONLY_A_COPY: &str = "this standby has lost its source, and may lack writes that the source \
    has acknowledged. If the source does not return, `coredctl snapshot save --allow-stale FILE` saves \
    what the standby has";

/// The format of a backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Format {
    /// A bbolt file with etcd's buckets.
    Etcd,
    /// The checkpoint's on-disk format. Faster to send and restore, but only cored can read it.
    Native,
}
