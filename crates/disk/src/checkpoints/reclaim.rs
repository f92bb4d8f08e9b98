//! Frees disk space in small steps.
//!
//! Freeing a gigabyte in one call stalls every durable write on the machine: on ext4 mounted with
//! `discard`, the WAL waited 0.4 to 0.6 s. Files are therefore shrunk in steps, each followed by a
//! sync and a pause that lets the WAL write.

use std::io;
use std::path::Path;

use super::Throttle;
use crate::file_system::{Access, File, FileSystem};

const STEP_BYTES: u64 = 1 << 20;

/// Removes a file. It must not be mapped.
pub(super) fn remove(fs: &dyn FileSystem, path: &Path, pace: &mut Throttle) -> io::Result<()> {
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
pub(super) fn punch(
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
