//! What makes an archive's files one history. Their names prove nothing: whoever can write to a bucket
//! can copy, rename and delete objects, even encrypted ones.
//!
//! ```text
//! 0.changes ◀── 8.changes ◀── 20.changes      each has a link: its clusters, its own name, and the
//!                  │              │           SHA-256 of its predecessor
//!                  ▼              ▼
//!               1.users ◀───── 2.users        likewise. A change file names the latest one so far
//!                  │
//!                  ▼
//!              7.snapshot                     an ordinary backup, so a users file names its SHA-256
//! ```
//!
//! Only the removal of the latest or the oldest files cannot be noticed. What is left is then an
//! archive that ends earlier or begins later. The files of 0.5 have no links, and are accepted only
//! before those that have one.

use std::io::ErrorKind;

use super::changes::{ChangeFile, Kind};
use super::directory::Files;
use super::link::{NO_HASH, Reference, hash};
use crate::failure::Failure;
use crate::file::BackupFile;
use crate::print::Outcome;

impl ChangeFile {
    /// Fails unless this file was written directly after `previous`.
    pub fn check_follows(&self, previous: &ChangeFile) -> Outcome {
        let follows = match self.link {
            Some(link) => link.previous == previous.hash(),
            None => previous.link.is_none(),
        };
        if follows {
            return Ok(());
        }
        let name = previous.path.file_name().unwrap_or_default().display();
        Err(Failure::corrupt(
            &self.path,
            format!("it does not follow {name}: a file is missing or replaced"),
        ))
    }

    /// The latest users file that existed when this change file was written, if any did.
    pub fn latest_users(&self) -> Option<Reference> {
        let last = self.records().filter(|record| record.kind == Kind::LatestUsers).last()?;
        Reference::decode(last.content)
    }
}

impl Files {
    /// Fails unless the users that `changes` has seen are still there, or have expired.
    pub fn check_users_of(&self, changes: &ChangeFile) -> Outcome {
        let Some(Reference { number, hash: expected }) = changes.latest_users() else {
            return Ok(());
        };
        let path = self.users_file(number);
        match std::fs::read(&path) {
            Ok(bytes) if hash(&bytes) == expected => Ok(()),
            Ok(_) => Err(Failure::corrupt(&path, "it is not the file that the changes refer to")),
            Err(error) if error.kind() != ErrorKind::NotFound => Err(Failure::file(&path)(error)),
            Err(_) if self.users.first().is_some_and(|oldest| number < *oldest) => Ok(()),
            Err(_) => Err(Failure::corrupt(&path, "it is missing")),
        }
    }

    /// Fails unless this archive has saved `snapshot` at `revision`, and has all users files since. The
    /// caller must verify the snapshot's checksum. `last` is the archive's last change file.
    pub fn check_snapshot(
        &self,
        revision: i64,
        snapshot: &BackupFile,
        last: Option<&ChangeFile>,
    ) -> Outcome {
        // Every snapshot of an archive has a checksum, unless it was truncated.
        let checksum = snapshot
            .checksum()
            .ok_or_else(|| Failure::corrupt(&snapshot.path, "it has no checksum"))?;
        let found = snapshot.backup()?.revision;
        if found.0 != revision {
            return Err(Failure::corrupt(&snapshot.path, format!("it has the revision {found}")));
        }
        let names_it =
            |it: &Reference| it.number == revision && [checksum, NO_HASH].contains(&it.hash);
        let mut has_links = last.is_some_and(|file| file.link.is_some());
        let mut later: Option<ChangeFile> = None;
        for number in self.users.iter().rev() {
            let file = self.open_users(*number)?;
            if let Some(later) = &later {
                later.check_follows(&file)?;
            }
            if let Some(link) = file.link {
                has_links = true;
                if let Some(last) = last
                    && last.clusters().first != link.clusters.first
                {
                    return Err(Failure::corrupt(
                        &file.path,
                        "it belongs to another archive than the changes",
                    ));
                }
            }
            if file.snapshots().any(|it| names_it(&it)) {
                return Ok(());
            }
            later = Some(file);
        }
        if has_links {
            Err(Failure::corrupt(&snapshot.path, "this archive has not saved it"))
        } else {
            Ok(())
        }
    }
}
