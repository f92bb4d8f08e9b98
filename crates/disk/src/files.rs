//! File operations: durable directories, unnamed files and disk usage.

use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::Path;

/// Only the owner may read a member's files.
pub(crate) const FILE_MODE: u32 = 0o600;
pub(crate) const DIRECTORY_MODE: u32 = 0o700;

/// A fault injection point, called before each disk operation of a checkpoint. Tests make it fail
/// or kill the process.
pub fn step() -> io::Result<()> {
    #[cfg(test)]
    steps::next()?;
    Ok(())
}

/// Makes the entries of a directory durable. An empty path is the current directory.
pub(crate) fn sync_directory(path: &Path) -> io::Result<()> {
    let here = Path::new(".");
    File::open(if path.as_os_str().is_empty() { here } else { path })?.sync_all()
}

/// Creates a directory and its missing parents, durably.
pub(crate) fn make_directory(path: &Path) -> io::Result<()> {
    let Some(parent) = path.parent() else { return Ok(()) };
    if path.is_dir() {
        return Ok(());
    }
    make_directory(parent)?;
    DirBuilder::new().recursive(true).mode(DIRECTORY_MODE).create(path)?;
    sync_directory(parent)
}

/// Durably moves `path` into `directory`.
pub(crate) fn move_into(directory: &Path, path: &Path) -> io::Result<()> {
    step()?;
    fs::rename(path, directory.join(path.file_name().expect("a name was joined")))?;
    sync_directory(directory)?;
    sync_directory(path.parent().expect("a name was joined"))
}

/// Lists a directory's entries, sorted. A missing directory counts as empty.
pub(crate) fn names(directory: &Path) -> io::Result<Vec<String>> {
    let mut names = Vec::new();
    if directory.is_dir() {
        for entry in fs::read_dir(directory)? {
            names.extend(entry?.file_name().into_string());
        }
    }
    names.sort_unstable();
    Ok(names)
}

/// Creates an unnamed file in `directory`, creating the directory if needed. Without `O_TMPFILE`, as
/// in gVisor and on NFS, the file has a name until this returns. A crash leaves no data behind.
pub fn unnamed(directory: &Path) -> io::Result<File> {
    DirBuilder::new().recursive(true).mode(DIRECTORY_MODE).create(directory)?;
    tempfile::tempfile_in(directory)
}

/// The disk space used by a file, or recursively by a directory.
pub fn disk_bytes(path: &Path) -> u64 {
    let Ok(metadata) = fs::symlink_metadata(path) else { return 0 };
    let within = match fs::read_dir(path) {
        Ok(entries) => entries.flatten().map(|entry| disk_bytes(&entry.path())).sum(),
        Err(_) => 0,
    };
    // `st_blocks` counts units of 512 bytes on all file systems.
    within + metadata.blocks() * 512
}

#[cfg(test)]
pub mod steps {
    use std::cell::Cell;
    use std::io;

    /// A fault to inject.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub enum Fault {
        Full,
        /// The process exits abruptly, as with `kill -9`.
        Killed,
    }

    thread_local! {
        static TAKEN: Cell<u64> = const { Cell::new(0) };
        static PLANNED: Cell<Option<(u64, Fault)>> = const { Cell::new(None) };
    }

    /// Resets this thread's step counter to 0, and schedules a fault at the given step.
    pub(crate) fn plan(planned: Option<(u64, Fault)>) {
        TAKEN.set(0);
        PLANNED.set(planned);
    }

    /// Number of steps since [`plan`].
    pub(crate) fn taken() -> u64 {
        TAKEN.get()
    }

    pub fn next() -> io::Result<()> {
        let step = TAKEN.replace(TAKEN.get() + 1);
        match PLANNED.get() {
            Some((at, Fault::Full)) if at == step => {
                Err(io::Error::from_raw_os_error(libc::ENOSPC))
            }
            Some((at, Fault::Killed)) if at == step => signal_hook::low_level::exit(9),
            _ => Ok(()),
        }
    }
}
