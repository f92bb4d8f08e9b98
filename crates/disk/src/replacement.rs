//! A standby's new data, which is built beside its old data and then replaces it.
//!
//! ```text
//! member/replacement/member/     an identity and a checkpoint, as after a restore
//! member/replacement/complete    they are durable. Without this file or the next, startup removes all
//! member/replacement/decided     the same file, renamed: the old data is being removed
//! ```
//!
//! A member that has logged a takeover keeps its old data. A takeover that took effect is in the logs
//! of a majority, so the new cluster never gets a quorum then, and no acknowledged write is lost.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

use cored_config::{Config, MEMBER_DIR, WAL_DIR};
use cored_store::mvcc::checkpoint::ValueSettings;
use cored_store::standby::StandbyChange;

use crate::checkpoints::{self, Checkpoints};
use crate::data_dir::{self, IDENTITY};
use crate::file_system::{FileSystem as _, OsFileSystem};
use crate::files::{make_directory, step, sync_directory};
use crate::{Error, logs};

const COMPLETE: &str = "complete";
const DECIDED: &str = "decided";

fn directory(config: &Config) -> PathBuf {
    config.member_dir().join("replacement")
}

/// Removes an earlier attempt, and returns `config` with the directories for the new data.
pub fn begin(config: &Config) -> Result<Config, Error> {
    discard(config)?;
    let data_dir = directory(config);
    make_directory(&data_dir).map_err(Error::directory(&data_dir))?;
    Ok(Config { wal_dir: data_dir.join(WAL_DIR), data_dir, ..config.clone() })
}

/// Makes the next startup use the new data, which must be durable.
pub fn complete(config: &Config) -> Result<(), Error> {
    let path = directory(config).join(COMPLETE);
    OsFileSystem.replace(&path, &path.with_extension("new"), b"").map_err(Error::directory(&path))
}

pub fn discard(config: &Config) -> Result<(), Error> {
    let path = directory(config);
    let remove = || {
        // The marks go first, so that a crash cannot leave one on incomplete data.
        OsFileSystem.remove_if_exists(&path.join(COMPLETE))?;
        OsFileSystem.remove_if_exists(&path.join(DECIDED))?;
        sync_directory(&path)?;
        fs::remove_dir_all(&path)
    };
    if path.exists() { remove().map_err(Error::directory(&path)) } else { Ok(()) }
}

/// At startup, replaces the member's data if the new data is complete, and otherwise removes that.
/// Can be repeated after a crash at any point.
pub fn install(config: &Config) -> Result<(), Error> {
    let path = directory(config);
    if !path.exists() {
        return Ok(());
    }
    let _lock = data_dir::lock(&config.member_dir())?;
    if path.join(COMPLETE).exists() {
        if config.follow.is_some() && !has_taken_over(config)? {
            let renamed = fs::rename(path.join(COMPLETE), path.join(DECIDED));
            renamed.and_then(|()| sync_directory(&path)).map_err(Error::directory(&path))?;
        } else {
            tracing::warn!("this member is no longer a standby, so it keeps its data");
        }
    }
    if path.join(DECIDED).exists() {
        swap(config, &path.join(MEMBER_DIR)).map_err(Error::directory(&config.member_dir()))?;
        tracing::info!("replaced this standby's data by a new copy of its source");
    }
    discard(config)
}

/// Whether the stopped member has logged the end of its time as a standby, committed or not.
fn has_taken_over(config: &Config) -> Result<bool, Error> {
    let member = config.member_dir();
    let Some(identity) = data_dir::read_identity(&OsFileSystem, &member)? else { return Ok(false) };
    let settings = ValueSettings::default();
    let checkpoints = Checkpoints::empty(Arc::new(OsFileSystem), &member, &identity, &settings)?;
    let is_standby = checkpoints.latest_manifest()?.is_some_and(|manifest| {
        logs::standby_changes(&manifest.control).any(|it| it == StandbyChange::Start)
    });
    Ok(!is_standby || logs::has_promotion(&identity, &config.wal_dir)?)
}

/// Moves the checkpoint and then the identity file of `new` into the member's directory.
fn swap(config: &Config, new: &Path) -> io::Result<()> {
    let member = config.member_dir();
    let checkpoint = member.join(checkpoints::DIRECTORY);
    if new.join(checkpoints::DIRECTORY).exists() {
        step()?;
        if checkpoint.exists() {
            fs::remove_dir_all(&checkpoint)?;
        }
        step()?;
        fs::rename(new.join(checkpoints::DIRECTORY), &checkpoint)?;
    }
    sync_directory(&member)?;
    if new.join(IDENTITY).exists() {
        for name in
            OsFileSystem.list(&config.wal_dir)?.iter().filter(|name| logs::is_log_file(name))
        {
            step()?;
            fs::remove_file(config.wal_dir.join(name))?;
        }
        sync_directory(&config.wal_dir)?;
        step()?;
        fs::rename(new.join(IDENTITY), member.join(IDENTITY))?;
    }
    step()?;
    sync_directory(&member)
}

#[cfg(test)]
mod tests {
    use cored_store::mvcc::build::BulkBuild;
    use cored_store::types::Revision;

    use super::*;
    use crate::backup::Backup;
    use crate::data_dir::DataDirectory;
    use crate::files::steps::{self, Fault};
    use crate::restore::{InitialState, restore};

    fn flags(data_dir: &Path) -> Config {
        let flags = [format!("--data-dir={}", data_dir.display()), "--follow=http://a:1".into()];
        cored_config::read(flags, [], 1).expect("valid flags").0
    }

    /// Creates an empty store, and returns its cluster ID.
    fn seed(config: &Config, fingerprint: u64, is_standby: bool) -> u64 {
        let mut backup = Backup { revision: Revision::FIRST, ..Backup::default() };
        backup.control.standby.is_active = is_standby;
        let restored = restore(config, InitialState::of(&backup, Some(fingerprint)), |blocks| {
            let build = BulkBuild::new(blocks, Revision::NEVER, &ValueSettings::default());
            build.finish().map_err(Error::directory(&config.data_dir))
        });
        restored.expect("restored").cluster
    }

    /// The cluster whose identity and checkpoint the member has after its startup.
    fn installed(config: &Config) -> u64 {
        install(config).expect("installed");
        assert!(!directory(config).exists());
        let data_dir = DataDirectory::existing(&config.data_dir).expect("a member");
        data_dir.read_checkpoints().expect("it belongs to that identity");
        data_dir.identity().cluster
    }

    #[test]
    fn only_complete_data_replaces_that_of_a_standby() {
        for (is_complete, is_standby) in [(true, true), (false, true), (true, false)] {
            let temporary = tempfile::tempdir().expect("a directory");
            let config = flags(temporary.path());
            let old = seed(&config, 1, is_standby);
            let new = seed(&begin(&config).expect("a directory"), 2, true);
            if is_complete {
                complete(&config).expect("marked");
            }
            assert_eq!(installed(&config), if is_complete && is_standby { new } else { old });
        }
    }

    #[test]
    fn a_swap_that_is_interrupted_at_any_step_is_completed() {
        for step in 0.. {
            let temporary = tempfile::tempdir().expect("a directory");
            let config = flags(temporary.path());
            seed(&config, 1, true);
            let new = seed(&begin(&config).expect("a directory"), 2, true);
            complete(&config).expect("marked");
            steps::plan(Some((step, Fault::Full)));
            let was_interrupted = install(&config).is_err();
            steps::plan(None);
            assert_eq!(installed(&config), new, "step {step}");
            if !was_interrupted {
                return assert!(step > 2);
            }
        }
    }
}
