//! Temporary files, and a private temporary directory. Its files are large and not encrypted, so those
//! of a process that was killed are removed by the next one.

use std::fs::{self, File, Permissions};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::Path;

use tempfile::TempDir;

use crate::failure::Failure;
pub use crate::file::temporary_directory;

const PREFIX: &str = "coredctl-cache-";

/// The directory is locked before it has any file, and removed on drop.
#[derive(Debug)]
pub struct Cache {
    directory: TempDir,
    _lock: File,
}

impl Cache {
    pub fn create() -> Result<Cache, Failure> {
        let parent = temporary_directory();
        let failed = Failure::file(&parent);
        for entry in fs::read_dir(&parent).into_iter().flatten().flatten() {
            // Best effort: another process may be removing it too.
            let _ = remove_if_abandoned(&entry);
        }
        let mut builder = tempfile::Builder::new();
        builder.prefix(PREFIX).permissions(Permissions::from_mode(0o700));
        let directory = builder.tempdir_in(&parent).map_err(&failed)?;
        let lock = File::open(directory.path()).map_err(&failed)?;
        lock.lock().map_err(&failed)?;
        Ok(Cache { directory, _lock: lock })
    }

    pub fn path(&self) -> &Path {
        self.directory.path()
    }
}

/// Creates a file without a name, which exists as long as it is open or mapped.
pub fn temporary_file() -> Result<File, Failure> {
    let directory = temporary_directory();
    tempfile::tempfile_in(&directory).map_err(Failure::file(&directory))
}

fn remove_if_abandoned(entry: &fs::DirEntry) -> std::io::Result<()> {
    if !entry.file_name().as_encoded_bytes().starts_with(PREFIX.as_bytes()) {
        return Ok(());
    }
    let path = entry.path();
    let metadata = entry.metadata()?;
    let is_own = metadata.is_dir() && metadata.uid() == rustix::process::geteuid().as_raw();
    if is_own && fs::read_dir(&path)?.next().is_some() && File::open(&path)?.try_lock().is_ok() {
        fs::remove_dir_all(&path)?;
    }
    Ok(())
}
