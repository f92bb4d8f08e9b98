//! Gives the files that a tool creates to the owner of the data directory. Operators run tools as
//! root, and the member's user could not open what they leave behind.

use std::ffi::CStr;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::{MetadataExt as _, fchown};
use std::path::{Path, PathBuf};
use std::{fs, io};

use cored_config::MEMBER_DIR;
use rustix::fs::{CWD, Dir, Mode, OFlags, openat};

use crate::data_dir::IDENTITY;
use crate::logs::is_log_file;

#[derive(Clone, Copy, Debug)]
struct Owner {
    uid: u32,
    gid: u32,
}

/// Where the logs are.
#[derive(Debug)]
enum WalLocation {
    InMemberDir,
    /// A separate directory that the tool will create.
    New(PathBuf),
    /// A separate directory that exists already, and may have other files.
    Existing(PathBuf),
}

/// Hands root's files over when it is dropped, so that a failed tool does so too.
#[derive(Debug)]
pub(crate) struct OwnerGuard {
    member_dir: PathBuf,
    wal_dir: WalLocation,
    /// Set if this process is root and the directory is another user's.
    owner: Option<Owner>,
}

impl OwnerGuard {
    /// Must be called before the tool creates anything.
    pub(crate) fn new(data_dir: &Path, wal_dir: &Path) -> OwnerGuard {
        let member_dir = data_dir.join(MEMBER_DIR);
        // The data directory may be a mount point that belongs to root.
        let found = match fs::metadata(&member_dir) {
            // A tool that was killed has left a `member` of root's without an identity.
            Ok(found) if found.uid() != 0 || member_dir.join(IDENTITY).exists() => Some(found),
            _ => fs::metadata(data_dir).ok(),
        };
        let is_root = rustix::process::geteuid().is_root();
        let owner = match found {
            Some(found) if is_root && found.uid() != 0 => {
                Some(Owner { uid: found.uid(), gid: found.gid() })
            }
            _ => None,
        };
        let wal_dir = if wal_dir.starts_with(&member_dir) {
            WalLocation::InMemberDir
        } else if wal_dir.exists() {
            WalLocation::Existing(wal_dir.to_owned())
        } else {
            WalLocation::New(wal_dir.to_owned())
        };
        OwnerGuard { member_dir, wal_dir, owner }
    }

    fn hand_over_all(&self, owner: Owner) -> io::Result<()> {
        hand_over(CWD, &self.member_dir, owner, 2)?;
        match &self.wal_dir {
            WalLocation::InMemberDir => Ok(()),
            WalLocation::New(path) => hand_over(CWD, path, owner, 1),
            WalLocation::Existing(path) => {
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
        if let Some(owner) = self.owner
            && let Err(error) = self.hand_over_all(owner)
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
        fchown(&file, Some(owner.uid), Some(owner.gid))?;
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
