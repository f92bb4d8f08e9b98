//! Gives the files that a tool creates to the owner of the data directory. Operators run tools as
//! root, and the member's user could not open what they leave behind.

use std::ffi::CStr;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::{MetadataExt as _, fchown};
use std::path::{Path, PathBuf};
use std::{fs, io};

use cored_config::MEMBER_DIR;
use rustix::fs::{CWD, Dir, Mode, OFlags, openat};

use crate::logs::is_log_file;

/// The user and group ID.
type Owner = (u32, u32);

/// Hands root's files over when it is dropped, so that a failed tool does so too.
#[derive(Debug)]
pub(crate) struct OwnerGuard {
    member_dir: PathBuf,
    /// If it is outside, and whether it is new.
    wal_dir: Option<(PathBuf, bool)>,
    /// Set if this process is root and the directory is another user's.
    owner: Option<Owner>,
}

impl OwnerGuard {
    /// Must be called before the tool creates anything.
    pub(crate) fn new(data_dir: &Path, wal_dir: &Path) -> OwnerGuard {
        let member_dir = data_dir.join(MEMBER_DIR);
        // The data directory may be a mount point that belongs to root.
        let found = fs::metadata(&member_dir).or_else(|_| fs::metadata(data_dir)).ok();
        let is_root = rustix::process::geteuid().is_root();
        let owner = found.filter(|it| is_root && it.uid() != 0).map(|it| (it.uid(), it.gid()));
        let is_outside = !wal_dir.starts_with(&member_dir);
        let wal_dir = is_outside.then(|| (wal_dir.to_owned(), !wal_dir.exists()));
        OwnerGuard { member_dir, wal_dir, owner }
    }

    fn hand_over_all(&self, owner: Owner) -> io::Result<()> {
        hand_over(CWD, &self.member_dir, owner, 2)?;
        match &self.wal_dir {
            None => Ok(()),
            Some((path, true)) => hand_over(CWD, path, owner, 1),
            // It may have other files.
            Some((path, false)) => {
                let directory = fs::File::open(path)?;
                for name in names(directory.as_fd())?.iter().filter(|name| is_log_file(name)) {
                    hand_over(directory.as_fd(), Path::new(name), owner, 0)?;
                }
                Ok(())
            }
        }
    }
}

impl Drop for OwnerGuard {
    fn drop(&mut self) {
        if let Some(Err(error)) = self.owner.map(|owner| self.hand_over_all(owner))
            && error.kind() != io::ErrorKind::NotFound
        {
            let path = self.member_dir.display();
            eprintln!("Warning: cannot give the files in {path} to its owner: {error}");
        }
    }
}

/// Changes the owner of `name`, and of what is up to `depth` levels below it, wherever it is root.
/// The owner may plant links to root's files at any time, so this follows none.
fn hand_over(parent: BorrowedFd<'_>, name: &Path, owner: Owner, depth: usize) -> io::Result<()> {
    let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let file = fs::File::from(openat(parent, name, flags, Mode::empty())?);
    let found = file.metadata()?;
    let is_listed = found.is_dir() && depth > 0;
    if is_listed {
        for name in names(file.as_fd())? {
            hand_over(file.as_fd(), Path::new(&name), owner, depth - 1)?;
        }
    }
    if found.uid() == 0 && (is_listed || found.is_file() && found.nlink() == 1) {
        fchown(&file, Some(owner.0), Some(owner.1))?;
    }
    Ok(())
}

/// Leaves out names that are not UTF-8, because a member's are.
fn names(directory: BorrowedFd<'_>) -> io::Result<Vec<String>> {
    let mut names = Vec::new();
    for entry in Dir::read_from(directory)? {
        let entry = entry?;
        let name = CStr::to_str(entry.file_name()).ok().filter(|it| ![".", ".."].contains(it));
        names.extend(name.map(str::to_owned));
    }
    Ok(names)
}
