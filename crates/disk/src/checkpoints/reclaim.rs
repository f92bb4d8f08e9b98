//! Frees the disk space of obsolete and incomplete checkpoints, in small steps.
//!
//! Freeing a gigabyte in one call stalls every durable write on the machine: on ext4 mounted with
//! `discard`, the WAL waited 0.4 to 0.6 s. Files are therefore shrunk in steps, each followed by a
//! sync and a pause that lets the WAL write.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::{Arc, Weak};

use cored_engine::checkpoint_format::ALIGN_BYTES;
use cored_store::mvcc::base::Base;

use super::{BLOCKS, Checkpoints, MANIFEST, NEW, Throttle, list, published};
use crate::file_system::{Access, File, FileSystem};

const STEP_BYTES: u64 = 1 << 20;

impl Checkpoints {
    /// Removes obsolete files and blocks. Errors are only logged, since they merely waste disk
    /// space.
    pub fn tidy_up(&mut self) {
        if let Err(error) = self.tidy() {
            tracing::warn!(%error, path = %self.path.display(), "cannot clean up old checkpoints");
        }
    }

    /// Removes files that are neither referenced by the latest manifest nor mapped, and punches
    /// holes for blocks that neither the latest manifest nor a live image uses.
    fn tidy(&mut self) -> io::Result<()> {
        if self.is_replaced {
            // The peer's files would look unreferenced.
            return Ok(());
        }
        self.check_in_place()?;
        let mut pace = self.pace();
        let latest = self.latest.as_ref().map(|found| &found.manifest);
        self.retired.retain(|_, mapped| mapped.strong_count() > 0);
        // Startup would choose the manifest of a failed attempt, so it must go before its blocks.
        for number in published(&*self.fs, &self.path)? {
            if latest.is_none_or(|latest| latest.number < number) {
                self.discard(number)?;
            }
        }
        for (number, kind) in list(&*self.fs, &self.path)? {
            let named = match kind.as_str() {
                MANIFEST => latest.is_some_and(|latest| latest.number == number),
                BLOCKS => self.files.contains_key(&number) || self.retired.contains_key(&number),
                _ => false,
            };
            if !named {
                remove_in_steps(&*self.fs, &self.name(number, &kind), &mut pace)?;
            }
        }
        let Some(latest) = latest else { return Ok(()) };
        self.older.retain(|base| base.strong_count() > 0);
        // Keep the blocks of older images that still have readers. Right after a build, these
        // include the image from which the new one was built.
        let older: Vec<Arc<Base>> = self.older.iter().filter_map(Weak::upgrade).collect();
        let mut used: BTreeMap<u64, Vec<(u64, u64)>> = BTreeMap::new();
        for row in older.iter().flat_map(|base| base.blocks()).chain(&latest.blocks) {
            let end = (row.offset + u64::from(row.len)).next_multiple_of(ALIGN_BYTES);
            used.entry(row.file).or_default().push((row.offset, end));
        }
        // Files that only older images need are removed as a whole, above.
        used.retain(|number, _| self.files.contains_key(number));
        for (number, mut used) in used {
            used.sort_unstable();
            punch(&*self.fs, &self.name(number, BLOCKS), &used, &mut pace)?;
        }
        Ok(())
    }

    /// Removes the files of a failed attempt, because on a full disk the next attempt needs the
    /// space. The manifest is removed first, atomically and durably: startup requires any manifest
    /// it finds to be complete, along with its blocks.
    pub(super) fn discard(&self, number: u64) -> io::Result<()> {
        let remove =
            |kind| match remove_in_steps(&*self.fs, &self.name(number, kind), &mut self.pace()) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
                _ => Ok(()),
            };
        self.fs.remove_if_exists(&self.name(number, MANIFEST))?;
        self.fs.sync_directory(&self.path)?;
        remove(BLOCKS)?;
        remove(NEW)
    }
}

/// Removes a file. It must not be mapped.
fn remove_in_steps(fs: &dyn FileSystem, path: &Path, pace: &mut Throttle) -> io::Result<()> {
    // If the file cannot be opened, `remove` below reports the error.
    if let Ok(file) = fs.open(path, Access::Update) {
        let mut len = file.len_bytes()?;
        while len > STEP_BYTES {
            len -= STEP_BYTES;
            file.truncate(len)?;
            step(&*file, pace)?;
        }
    }
    fs.remove(path)
}

/// Punches holes between a file's used ranges, if the file system supports it. `used` lists their
/// start and end offsets in ascending order.
fn punch(
    fs: &dyn FileSystem,
    path: &Path,
    used: &[(u64, u64)],
    pace: &mut Throttle,
) -> io::Result<()> {
    let file = fs.open(path, Access::Update)?;
    let end = file.len_bytes()?;
    let mut from = 0;
    for &(start, until) in used.iter().chain([&(end, end)]) {
        while let Some(at) = file.next_data(from)?.filter(|at| *at < start) {
            from = start.min(at + STEP_BYTES);
            match file.punch_hole(at, from - at) {
                Err(error) if error.kind() == io::ErrorKind::Unsupported => return Ok(()),
                punched => punched?,
            }
            step(&*file, pace)?;
        }
        from = from.max(until);
    }
    Ok(())
}

/// Finishes a step: syncs the file and pauses.
fn step(file: &dyn File, pace: &mut Throttle) -> io::Result<()> {
    file.sync()?;
    pace.pause(0);
    Ok(())
}
