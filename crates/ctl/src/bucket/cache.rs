//! A private temporary directory. Its files are large and not encrypted, so those of a process that
//! was killed are removed by the next one.

use std::fs::{self, File, Permissions};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use rustix::fs::Access;
use tempfile::TempDir;

use crate::failure::Failure;

const PREFIX: &str = "coredctl-cache-";

/// The directory is locked before it has any file, and removed on drop.
#[derive(Debug)]
pub struct Cache {
    directory: TempDir,
    _lock: File,
}

impl Cache {
    pub fn create() -> Result<Cache, Failure> {
        let parent = parent();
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

    /// Makes an error about the content of a cached file name its object, which is under `url`.
    pub fn name_object(mut failure: Failure, url: &Path) -> Failure {
        if let Failure::Corrupt { path, .. }
        | Failure::Newer { path, .. }
        | Failure::NotABackup { path, .. } = &mut failure
            && path.to_string_lossy().contains(PREFIX)
        {
            *path = url.join(path.file_name().unwrap_or_default());
        }
        failure
    }

    pub fn path(&self) -> &Path {
        self.directory.path()
    }
}

/// `$TMPDIR`, or else `/var/tmp`, because `/tmp` is often in memory.
fn parent() -> PathBuf {
    let on_disk = PathBuf::from("/var/tmp");
    let is_usable = rustix::fs::access(&on_disk, Access::WRITE_OK).is_ok();
    if is_usable && std::env::var_os("TMPDIR").is_none() { on_disk } else { std::env::temp_dir() }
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
