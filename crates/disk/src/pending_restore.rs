//! A marker that keeps an empty member from bootstrapping an empty cluster in place of a restore.
//!
//! `snapshot restore --bootstrap` runs before the member starts, and restores nothing if another
//! member still has data. If that member later loses its data too, all members are empty, and the
//! restore must run again. The marker is an empty file, and has no effect once the member has an ID.

use std::fs::File;

use cored_config::Config;

use crate::Error;
use crate::files::{make_directory, sync_directory};
use crate::owner::OwnerGuard;

const MARKER: &str = "restore-pending";

/// Creates the marker durably, and the directory `member` if it is missing.
pub fn mark(config: &Config) -> Result<(), Error> {
    let _owner = OwnerGuard::new(&config.data_dir, &config.wal_dir);
    let member = config.member_dir();
    make_directory(&member).map_err(Error::directory(&member))?;
    File::create(member.join(MARKER)).map_err(Error::directory(&member))?;
    sync_directory(&member).map_err(Error::directory(&member))
}

pub fn is_marked(config: &Config) -> bool {
    config.member_dir().join(MARKER).exists()
}
