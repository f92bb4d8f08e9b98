//! Frees disk space in small steps.
//!
//! Freeing a gigabyte in one call stalls every durable write on the machine: on ext4 mounted with
//! `discard`, the WAL waited 0.4 to 0.6 s. Files are therefore shrunk in steps, each followed by a
//! sync and a pause that lets the WAL write.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::path::Path;

use rustix::fs::{FallocateFlags, SeekFrom, fallocate, seek};
use rustix::io::Errno;

use super::Throttle;

const STEP_BYTES: u64 = 1 << 20;

/// Removes a file. It must not be mapped.
pub(super) fn remove(path: &Path, pace: &mut Throttle) -> io::Result<()> {
    // If the file cannot be opened, `remove_file` below reports the error.
    if let Ok(file) = OpenOptions::new().write(true).open(path) {
        let mut len = file.metadata()?.len();
        while len > STEP_BYTES {
            len -= STEP_BYTES;
            file.set_len(len)?;
            step(&file, pace)?;
        }
    }
    fs::remove_file(path)
}

/// Punches holes between a file's used ranges, if the file system supports it. `used` lists their
/// start and end offsets in ascending order.
pub(super) fn punch(path: &Path, used: &[(u64, u64)], pace: &mut Throttle) -> io::Result<()> {
    let file = OpenOptions::new().read(true).write(true).open(path)?;
    let end = file.metadata()?.len();
    let mut from = 0;
    for &(start, until) in used.iter().chain([&(end, end)]) {
        while let Some(at) = data(&file, from)?.filter(|at| *at < start) {
            from = start.min(at + STEP_BYTES);
            let mode = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
            match fallocate(&file, mode, at, from - at) {
                Err(Errno::OPNOTSUPP) => return Ok(()),
                punched => punched?,
            }
            step(&file, pace)?;
        }
        from = from.max(until);
    }
    Ok(())
}

/// The first offset at or after `from` that is not in a hole.
fn data(file: &File, from: u64) -> io::Result<Option<u64>> {
    match seek(file, SeekFrom::Data(from)) {
        Err(Errno::NXIO) => Ok(None),
        at => Ok(Some(at?)),
    }
}

/// Finishes a step: syncs the file and pauses.
fn step(file: &File, pace: &mut Throttle) -> io::Result<()> {
    file.sync_all()?;
    pace.pause(0);
    Ok(())
}
