//! Moves a member's data out of the way, once its cluster has committed a new ID for it.
//!
//! The last such data is kept for inspection. Either directory may be a mount point or a link, so only
//! their entries move:
//!
//! ```text
//! member/retired/     the identity and the checkpoint
//! WAL_DIR/retired/    the logs
//! ```

use std::path::Path;
use std::{fs, io};

use cored_config::Config;
use cored_wal::disk::direct::{FileLock, IoBackend};

use crate::data_dir::{self, IDENTITY};
use crate::file_system::{FileSystem as _, OsFileSystem};
use crate::files::{disk_bytes, make_directory, sync_directory};
use crate::logs::{self, WalDirectory};
use crate::{Error, checkpoints};

const RETIRED: &str = "retired";

/// The data is kept only if this many times its size is free, which the new copy needs to work with.
const ROOM_FACTOR: u64 = 3;

/// Locks `member` and the WAL directory, whatever they contain, and creates them if they are missing.
pub fn lock(config: &Config) -> Result<(FileLock, WalDirectory), Error> {
    let member = data_dir::member_dir(&config.data_dir)?;
    make_directory(&member).map_err(Error::directory(&member))?;
    Ok((data_dir::lock(&member)?, WalDirectory::open(&config.wal_dir, IoBackend::Threads)?))
}

pub fn exists(config: &Config) -> bool {
    config.member_dir().join(RETIRED).exists()
}

/// The names of the files that hold a member's data, intact or not.
#[derive(PartialEq, Eq)]
pub struct DataFiles {
    of_member: Vec<String>,
    logs: Vec<String>,
}

impl DataFiles {
    pub fn list(config: &Config) -> Result<DataFiles, Error> {
        let mut of_member = vec![checkpoints::DIRECTORY.to_owned(), IDENTITY.to_owned()];
        of_member.retain(|name| config.member_dir().join(name).exists());
        let mut logs = Vec::new();
        if config.wal_dir.exists() {
            logs = OsFileSystem.list(&config.wal_dir).map_err(Error::directory(&config.wal_dir))?;
            logs.retain(|name| logs::is_log_file(name));
            logs.sort();
        }
        Ok(DataFiles { of_member, logs })
    }

    pub fn is_empty(&self) -> bool {
        self.of_member.is_empty() && self.logs.is_empty()
    }

    /// No other process may use the directories. The identity moves last, so after a crash the next startup
    /// finds incomplete data of a removed member.
    pub fn retire(self, config: &Config) -> Result<(), Error> {
        for (parent, names) in
            [(&config.wal_dir, self.logs), (&config.member_dir(), self.of_member)]
        {
            if !names.is_empty() {
                move_aside(parent, &names).map_err(Error::directory(parent))?;
            }
        }
        Ok(())
    }
}

/// Makes these entries of `parent` the only ones in its subdirectory [`RETIRED`].
fn move_aside(parent: &Path, names: &[String]) -> io::Result<()> {
    let retired = parent.join(RETIRED);
    make_empty_directory(&retired)?;
    for name in names {
        fs::rename(parent.join(name), retired.join(name))?;
    }
    sync_directory(&retired)?;
    sync_directory(parent)?;
    let space = rustix::fs::statvfs(parent)?;
    if space.f_bavail * space.f_frsize < ROOM_FACTOR * disk_bytes(&retired) {
        tracing::warn!(path = %parent.display(), "deleting the former data, because the new copy needs its space");
        return make_empty_directory(&retired);
    }
    tracing::warn!(path = %retired.display(), "moved the former data aside; it can be deleted");
    Ok(())
}

fn make_empty_directory(path: &Path) -> io::Result<()> {
    if path.exists() {
        fs::remove_dir_all(path)?;
    }
    make_directory(path)
}
