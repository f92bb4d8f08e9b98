//! `snapshot restore`: creates a new member's data directory from a cored or etcd backup. When
//! restoring from an archive, the later changes are merged into the backup key by key.
//!
//! Keys keep their revisions, but the cluster and member IDs are new. Existing files are never
//! modified.

use std::path::Path;

use clap::Args;
use cored_config::Config;
use cored_disk::restore::{Blocks, InitialState, RestoredIds, restore as make};
use cored_disk::staging::{self, Stage};
use cored_store::mvcc::build::BulkBuild;
use cored_store::mvcc::checkpoint::{Contents, ValueSettings};
use cored_store::types::Revision;

use super::archive::{LaterChanges, MergedKeys, RestorePoint, TakeUsers};
use super::backup::Backup;
use super::failure::Failure;
use super::file::{BackupFile, Kind};
use super::{native, new_revision};

/// The flags that [`restore`] itself needs.
#[derive(Args, Clone, Debug, Default, PartialEq, Eq)]
pub struct Options {
    /// WAL directory, if not in the data directory. It must not exist.
    #[arg(long)]
    pub wal_dir: Option<String>,
    /// Accept a file without a valid checksum, such as one copied from an etcd data directory.
    #[arg(long)]
    pub skip_hash_check: bool,
    /// Raise the revision to this one and compact the history, which ends old watches with an error.
    /// Members that are restored separately need the same one [default: the time in microseconds].
    #[arg(long, value_name = "REVISION", conflicts_with_all = ["bump_revision", "mark_compacted"])]
    pub bump_to: Option<i64>,
    /// Keep the revision and the history, as etcdutl does. Clients that have seen later revisions may
    /// then miss changes.
    #[arg(long, conflicts_with_all = ["bump_to", "bump_revision"])]
    pub keep_revision: bool,
    /// Raise the revision by this amount instead. The result must exceed any that clients have seen.
    #[arg(long, default_value_t = 0)]
    pub bump_revision: u64,
    /// Mark everything up to the increased revision as compacted. Required with --bump-revision.
    #[arg(long)]
    pub mark_compacted: bool,
    /// Restore a backup of etcd even if cored cannot store all of its data.
    #[arg(long)]
    pub drop_unsupported_data: bool,
    /// Do not restore users and roles.
    #[arg(long)]
    pub without_auth: bool,
    /// Which users and roles to restore if the archive does not know those of the point.
    #[arg(long, value_name = "WHICH", requires = "archive")]
    #[arg(conflicts_with_all = ["file", "without_auth"])]
    pub take_users: Option<TakeUsers>,
}

/// Claims the directories of `config`, which must have no data. From now on, no member starts on them
/// unless the stage is committed or dropped, so this precedes any download.
pub fn begin(config: &Config, options: &Options) -> Result<Stage, Failure> {
    let exists = |path: &Path| path.symlink_metadata().is_ok();
    let is_empty = |path: &Path| std::fs::read_dir(path).is_ok_and(|mut it| it.next().is_none());
    let is_repeated = staging::is_interrupted(config);
    let path = &config.data_dir;
    if exists(path) && !is_empty(path) && !is_repeated {
        let text = format!("data-dir {path:?} not empty or could not be read");
        return Err(Failure::Occupied(text));
    }
    if let Some(path) = options.wal_dir.as_ref().map(Path::new)
        && exists(path)
        && !(is_repeated && is_empty(path))
    {
        return Err(Failure::Occupied(format!("wal-dir {path:?} exists")));
    }
    Ok(Stage::begin(config)?)
}

/// Creates a member's data from the backup, which is the snapshot of `point` if there is one. `config`
/// is that of a [`Stage`].
pub fn restore(
    file: &BackupFile,
    point: Option<&RestorePoint>,
    config: &Config,
    options: &Options,
) -> Result<RestoredIds, Failure> {
    if (options.bump_revision > 0) != options.mark_compacted {
        // etcd's message.
        return Err(Failure::bad_args("--mark-compacted required if --revision-bump > 0"));
    }
    if !file.has_checksum() && !options.skip_hash_check {
        let text = "snapshot missing hash but --skip-hash-check=false";
        return Err(Failure::Rejected(text.into()));
    }
    let later = point.map(RestorePoint::later).unwrap_or_default();
    // The cluster ID derives from this, and must differ between restore points of one archive.
    let fingerprint = file.digest(!options.skip_hash_check)?.wrapping_add(later.revision.0 as u64);
    let initial = |backup: &Backup| InitialState::of(backup, Some(fingerprint));
    match file.kind {
        Kind::Etcd => {
            let snapshot = file.etcd()?;
            if !options.drop_unsupported_data
                && let Some(what) = snapshot.unsupported().map_err(Failure::etcd(&file.path))?
            {
                let text = format!("{what}; --drop-unsupported-data restores the rest");
                return Err(Failure::Rejected(format!("{}: {text}", file.path.display())));
            }
            let backup = changed(snapshot.backup.clone(), file, point, &later, options)?;
            make(config, initial(&backup), |blocks| {
                build(MergedKeys::of_etcd(file, &snapshot, later)?, &backup, config, blocks)
            })
        }
        Kind::Own => {
            let snapshot = file.own()?;
            let backup = changed(snapshot.backup.clone(), file, point, &later, options)?;
            make(config, initial(&backup), |blocks| {
                if later.is_empty() {
                    snapshot.copy_to(blocks).map_err(|error| match error {
                        native::Error::Io(error) => Failure::file(&config.data_dir)(error),
                        error => Failure::own(&file.path)(error),
                    })
                } else {
                    build(MergedKeys::of_own(file, &snapshot, later), &backup, config, blocks)
                }
            })
        }
    }
}

/// Applies the later changes and the options to the backup's revision, leases and users.
fn changed(
    mut backup: Backup,
    file: &BackupFile,
    point: Option<&RestorePoint>,
    later: &LaterChanges<'_>,
    options: &Options,
) -> Result<Backup, Failure> {
    if let Some(point) = point {
        backup.control.leases = later.leases(file, &backup)?;
        // The archive does not record when the alarms of its snapshot were cleared.
        backup.control.alarms = Default::default();
        let choice =
            if options.without_auth { Some(TakeUsers::Earlier) } else { options.take_users };
        point.users(&backup)?.choose(point.revision, choice)?.apply_to(&mut backup);
    }
    backup.revision = backup.revision.max(later.revision);
    if options.without_auth {
        backup.control.auth = Default::default();
    }
    let bump = match options.bump_to {
        Some(revision) => new_revision::bump(backup.revision.0, revision)?.cast_unsigned(),
        None => options.bump_revision,
    };
    let bumped = backup.bumped(bump).filter(|b| b.revision < Revision::RESTORE_LIMIT);
    bumped.ok_or_else(|| Failure::Rejected("the resulting revision is too large".into()))
}

fn build(
    mut keys: MergedKeys<'_>,
    backup: &Backup,
    config: &Config,
    blocks: &mut Blocks,
) -> Result<Contents, Failure> {
    let mut build = BulkBuild::new(blocks, backup.control.compacted, &ValueSettings::default());
    while let versions @ [first, ..] = keys.next_key()? {
        build.add(first.key, versions).map_err(Failure::file(&config.data_dir))?;
    }
    build.finish().map_err(Failure::file(&config.data_dir))
}
