//! Completes an exchange of data in which a member of 0.3 to 0.5 has crashed. Those releases staged
//! new data under other names. With half of it in place, a member could start with an empty store.

use std::path::Path;
use std::{fs, io};

use cored_config::{Config, MEMBER_DIR};

use crate::data_dir::{self, DB, IDENTITY};
use crate::file_system::{FileSystem as _, OsFileSystem};
use crate::files::{move_into, names, step};
use crate::staging::COMMITTED;
use crate::{Error, checkpoints, logs};

/// The conversion of an etcd's directory. The placeholder of etcd's database commits it.
const CONVERTING: &str = "converting";

/// A standby's new copy of its source. The file `DECIDED` in it commits it.
const REPLACEMENT: &str = "replacement";
const DECIDED: &str = "decided";

/// Can be repeated after a crash at any point.
pub(super) fn finish(config: &Config) -> Result<(), Error> {
    let member = config.member_dir();
    let converting = member.join(CONVERTING);
    let replacement = member.join(REPLACEMENT);
    // While etcd's database is in place, its conversion starts over.
    let is_converted =
        converting.exists() && member.join(DB).exists() && !data_dir::has_etcd_db(&member);
    if is_converted && converting.join(MEMBER_DIR).join(IDENTITY).exists() {
        let _lock = data_dir::lock(&member)?;
        // It has the layout of a commit without old data.
        let renamed = if member.join(IDENTITY).exists() || member.join(COMMITTED).exists() {
            // The conversion has started over since.
            fs::remove_dir_all(&converting)
        } else {
            OsFileSystem.rename(&converting, &member.join(COMMITTED))
        };
        let synced = renamed.and_then(|()| OsFileSystem.sync_directory(&member));
        synced.map_err(Error::directory(&converting))?;
    }
    if replacement.join(DECIDED).exists() {
        let _lock = data_dir::lock(&member)?;
        replace(config, &replacement).map_err(Error::directory(&member))?;
    }
    Ok(())
}

/// Repeats the steps of 0.5: the checkpoint moves first, and the identity last.
fn replace(config: &Config, replacement: &Path) -> io::Result<()> {
    let member = config.member_dir();
    let new = replacement.join(MEMBER_DIR);
    if new.join(checkpoints::DIRECTORY).exists() {
        let old = member.join(checkpoints::DIRECTORY);
        if old.exists() {
            step()?;
            fs::remove_dir_all(old)?;
        }
        move_into(&member, &new.join(checkpoints::DIRECTORY))?;
    }
    if new.join(IDENTITY).exists() {
        for name in names(&config.wal_dir)?.iter().filter(|name| logs::is_log_file(name)) {
            OsFileSystem.remove(&config.wal_dir.join(name))?;
        }
        if config.wal_dir.exists() {
            OsFileSystem.sync_directory(&config.wal_dir)?;
        }
        move_into(&member, &new.join(IDENTITY))?;
    }
    step()?;
    fs::remove_dir_all(replacement)
}
