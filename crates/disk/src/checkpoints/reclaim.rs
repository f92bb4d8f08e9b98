//! Frees the disk space of obsolete and incomplete checkpoints, in small steps.
//!
//! Freeing a gigabyte in one call stalls every durable write on the machine: on ext4 mounted with
//! `discard`, the WAL waited 0.4 to 0.6 s. Files are therefore shrunk in steps, each followed by a
//! sync and a pause that lets the WAL write.

use std::io;
use std::path::Path;

use super::{Checkpoints, MANIFEST, Throttle, file_id, list, published};
use crate::file_system::{Access, FileSystem};

const STEP_BYTES: u64 = 1 << 20;

impl Checkpoints {
    /// Removes obsolete files. Errors are only logged, since they merely waste disk
    /// space.
    pub fn tidy_up(&mut self) {
        if let Err(error) = self.tidy() {
            tracing::warn!(%error, path = %self.path.display(), "cannot clean up old checkpoints");
        }
    }

    /// Removes files that are neither referenced by the latest manifest nor open.
    fn tidy(&mut self) -> io::Result<()> {
        if self.is_replaced || self.corrupt.is_some() {
            // The files of the latest manifest would look unreferenced.
            return Ok(());
        }
        self.check_in_place()?;
        let mut pace = self.pace();
        let latest = self.latest.as_ref().map(|found| &found.manifest);
        self.retired.retain(|_, file| file.strong_count() > 0);
        // Startup would choose the manifest of a failed attempt, so it must go before its files.
        for number in published(&*self.fs, &self.path)? {
            if latest.is_none_or(|latest| latest.number < number) {
                self.discard(number)?;
            }
        }
        for (number, kind) in list(&*self.fs, &self.path)? {
            let is_latest = kind == MANIFEST && latest.is_some_and(|it| it.number == number);
            if !is_latest && !self.is_used(number, &kind) {
                remove_in_steps(&*self.fs, &self.name(number, &kind), &mut pace)?;
            }
        }
        Ok(())
    }

    fn is_used(&self, number: u64, kind: &str) -> bool {
        file_id(number, kind).is_some_and(|file| {
            self.checkpoint().is_some_and(|it| it.files().contains_key(&file))
                || self.retired.contains_key(&file)
                || self.copied.has(file)
        })
    }

    pub(super) fn discard_or_warn(&self, number: u64) {
        if let Err(error) = self.discard(number) {
            tracing::warn!(%error, number, "cannot remove an incomplete checkpoint");
        }
    }

    /// Removes the files of a failed attempt, because on a full disk the next attempt needs the
    /// space. The manifest is removed first, atomically and durably: startup requires any manifest
    /// it finds to be complete, along with its files.
    fn discard(&self, number: u64) -> io::Result<()> {
        self.fs.remove_if_exists(&self.name(number, MANIFEST))?;
        self.fs.sync_directory(&self.path)?;
        let mut files = list(&*self.fs, &self.path)?;
        files.retain(|(of, kind)| *of == number && !self.is_used(number, kind));
        files.iter().try_for_each(|(_, kind)| {
            remove_in_steps(&*self.fs, &self.name(number, kind), &mut self.pace())
        })
    }
}

/// Removes a file. No checkpoint may have it open.
pub(super) fn remove_in_steps(
    fs: &dyn FileSystem,
    path: &Path,
    pace: &mut Throttle,
) -> io::Result<()> {
    // If the file cannot be opened, `remove` below reports the error.
    if let Ok(file) = fs.open(path, Access::Update) {
        let mut len = file.len_bytes()?;
        while len > STEP_BYTES {
            len -= STEP_BYTES;
            file.truncate(len)?;
            file.sync()?;
            pace.pause(0);
        }
    }
    fs.remove(path)?;
    pace.pause(0);
    Ok(())
}
