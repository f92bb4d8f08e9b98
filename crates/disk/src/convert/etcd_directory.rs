//! Locks an etcd data directory, and verifies that its database holds all of the cluster's data.
//! That is true in two cases:
//!
//! - It was created by `etcdutl snapshot restore` and etcd has not served from it, so the WAL
//!   contains only the initial members.
//! - The cluster has a single member, and the database has applied every WAL entry, as after a
//!   clean shutdown.
//!
//! This module never modifies the directory.

use cored_config::Config;
use cored_engine::lane::Cut;
use cored_proto::etcdserverpb as pb;
use cored_store::cluster::Members;
use cored_store::redo::Configuration;
use cored_wal::disk::direct::FileLock;
use memmap2::Mmap;
use sha2::{Digest as _, Sha256};

use super::{ORIGINAL, names, rejected, wal};
use crate::Error;
use crate::backup::etcd::{self, Snapshot};
use crate::checkpoints;
use crate::data_dir::{self, DB, IDENTITY, SNAP};
use crate::restore::CUT;

/// A locked etcd data directory. etcd cannot start on it while this value lives.
pub(super) struct EtcdDirectory {
    db: Mmap,
    segments: Vec<wal::Segment>,
    _lock: FileLock,
}

impl EtcdDirectory {
    /// Fails with [`Error::Locked`] if etcd is running, and with [`Error::Etcd`] if the
    /// directory cannot be converted.
    pub(super) fn lock(config: &Config) -> Result<EtcdDirectory, Error> {
        let member = config.member_dir();
        let wal_dir = &config.wal_dir;
        let path = member.join(DB);
        let lock = data_dir::lock_db(&member)?;
        // A running etcd briefly releases that lock when it replaces its database, but never its
        // WAL locks.
        let segments = wal::segments(wal_dir).map_err(Error::directory(wal_dir))?;
        for segment in &segments {
            if segment.is_locked().map_err(Error::directory(wal_dir))? {
                return Err(Error::Locked { path: member, pid: None });
            }
        }
        let logs = names(wal_dir).map_err(Error::directory(wal_dir))?;
        let wal = wal_dir.display();
        let why = if config.follow.is_some() {
            "--follow needs a data directory of its own".to_owned()
        } else if [IDENTITY, checkpoints::DIRECTORY].iter().any(|name| member.join(name).exists()) {
            "it also contains cored files".to_owned()
        } else if logs.iter().filter(|name| name.ends_with(".wal")).count() > segments.len() {
            format!("{wal} contains a cored WAL")
        } else if !names(&wal_dir.join(ORIGINAL)).map_err(Error::directory(wal_dir))?.is_empty() {
            format!("{wal}/{ORIGINAL} has the WAL of an earlier conversion")
        } else if segments.is_empty() {
            format!("{wal} has no WAL (see --wal-dir)")
        } else {
            // SAFETY: etcd and its tools change the file only while they hold its lock.
            let db = unsafe { Mmap::map(lock.file()) }.map_err(Error::directory(&path))?;
            return Ok(EtcdDirectory { db, segments, _lock: lock });
        };
        Err(rejected(config, why))
    }

    pub(super) fn db(&self) -> &[u8] {
        &self.db
    }

    /// Fails with [`Error::Unsupported`] if the conversion would drop data, unless the flags allow that.
    pub(super) fn check_supported(
        &self,
        snapshot: &Snapshot<'_>,
        config: &Config,
    ) -> Result<(), Error> {
        let corrupt = |error| rejected(config, format!("{DB}: {error}"));
        let mut found = Vec::from_iter(snapshot.unsupported().map_err(corrupt)?);
        match wal::v2_keys(&self.segments, &config.member_dir().join(SNAP)) {
            Some(keys) => found.extend(keys.describe()),
            // etcd 3.6, which introduced this version, does not start with such keys.
            None if snapshot.version.is_some() => {}
            None => {
                let why =
                    "its Raft snapshot or its WAL is incomplete, and may hide data of the v2 API";
                found.push(why.to_owned());
            }
        }
        if found.is_empty() {
            return Ok(());
        }
        let what = found.join(", and ");
        if !config.drops_unsupported_data {
            return Err(Error::Unsupported { path: config.data_dir.clone(), what });
        }
        tracing::warn!(
            "--drop-unsupported-data: etcd's directory is not converted in full: {what}"
        );
        Ok(())
    }

    /// Returns the membership of the converted cluster, and the entry after which its log continues.
    /// `snapshot` must have been read from [`EtcdDirectory::db`]. All IDs are etcd's, except the cluster
    /// ID of a restored cluster. Fails with [`Error::Etcd`] if the database may be missing data.
    pub(super) fn members(
        &self,
        snapshot: &Snapshot<'_>,
        config: &Config,
    ) -> Result<(Members, Cut), Error> {
        let corrupt = |error| rejected(config, format!("{DB}: {error}"));
        let applied = snapshot.consistent_index().map_err(corrupt)?;
        let log = wal::read(&self.segments, applied)
            .map_err(|error| rejected(config, format!("its WAL cannot be read: {error}")))?;
        let own_id = log.member;
        let mut cluster_id = log.cluster;
        let mut members = match log.restored_members() {
            Some(members) => members.to_vec(),
            None => {
                let mut members = snapshot.members().map_err(corrupt)?;
                // A restore by etcd 3.4 leaves the members of the backup in the database.
                if members.len() > 1
                    && let Some(possible) =
                        wal::possible_members(&self.segments, &config.member_dir().join(SNAP))
                {
                    members.retain(|member| possible.contains(&member.id));
                }
                if !matches!(&members[..], [only] if only.id == own_id) {
                    let why = "its database lists other members, which may have later data";
                    return Err(rejected(&with_voters(config, &members), why.to_owned()));
                }
                check_applied(&log, applied).map_err(|why| rejected(config, why))?;
                members
            }
        };
        members.sort_by_key(|member| member.id);
        // Within one cluster ID, clients expect that no term or index falls.
        let mut last = Cut { index: log.last_index.max(CUT.index), term: log.term.max(CUT.term) };
        if log.restored_members().is_some() {
            last = CUT;
            // As in a restore by coredctl, only several members need a reproducible ID.
            cluster_id = if members.len() == 1 {
                data_dir::random()
            } else {
                restored_cluster_id(cluster_id, snapshot).map_err(corrupt)?
            };
        }
        let configuration = Configuration { members, ..Configuration::default() };
        Ok((Members { cluster_id, own_id, directory_id: 0, configuration }, last))
    }
}

/// Returns `config` with the current voters as `--initial-cluster`. The flag itself is stale if the
/// cluster has grown.
fn with_voters(config: &Config, members: &[pb::Member]) -> Config {
    let voters = members.iter().filter(|member| !member.is_learner && !member.name.is_empty());
    let pairs = voters.flat_map(|it| it.peer_ur_ls.iter().map(|url| format!("{}={url}", it.name)));
    let initial_cluster = Config::parse_cluster(&pairs.collect::<Vec<_>>().join(","))
        .unwrap_or_else(|_| config.initial_cluster.clone());
    Config { initial_cluster, ..config.clone() }
}

/// Checks that a database with consistent index `applied` contains everything in the WAL.
fn check_applied(log: &wal::Log, applied: u64) -> Result<(), String> {
    if let Some(index) = log.first_unapplied {
        Err(format!(
            "{DB} may lack entry {index} of the WAL, as after a crash. To fix this, restart etcd, \
             write any key, and stop etcd with SIGTERM"
        ))
    } else if applied > log.last_index {
        Err(format!("{DB} has applied entry {applied}, but the WAL ends at {}", log.last_index))
    } else {
        Ok(())
    }
}

/// Derives the cluster ID of a restored cluster from etcd's cluster ID and the snapshot's contents.
/// etcdutl derives its ID from flags alone, so members restored from different snapshots, or with
/// different options, would otherwise form one cluster with diverging data. And with the flags of the
/// original cluster, its clients would see the term fall.
fn restored_cluster_id(of_etcd: u64, snapshot: &Snapshot<'_>) -> Result<u64, etcd::Error> {
    let mut hash = Sha256::new_with_prefix(of_etcd.to_be_bytes());
    hash.update(snapshot.backup.revision.0.to_be_bytes());
    hash.update(snapshot.backup.control.compacted.0.to_be_bytes());
    hash.update(snapshot.backup.records());
    for version in snapshot.versions() {
        let it = version?;
        let lengths = [it.key.len() as i64, it.value.len() as i64];
        let numbers = [it.modified.0, it.sub.into(), it.create.0, it.version, it.lease.0];
        lengths.iter().chain(&numbers).for_each(|number| hash.update(number.to_be_bytes()));
        hash.update(it.key);
        hash.update(it.value.bytes());
    }
    Ok(u64::from_be_bytes(*hash.finalize().first_chunk().expect("32 bytes")))
}
