//! Frees disk space in small steps.
//!
//! Freeing a gigabyte in one call stalls every durable write on the machine: on ext4 mounted with
//! `discard`, the WAL waited 0.4 to 0.6 s. Files are therefore shrunk in steps, each followed by a
//! sync and a pause that lets the WAL write.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::fd::AsRawFd as _;
use std::path::Path;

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
            let mode = libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_KEEP_SIZE;
            let (offset, len) = (at as libc::off_t, (from - at) as libc::off_t);
            // SAFETY: `fallocate` takes no pointers.
            if unsafe { libc::fallocate(file.as_raw_fd(), mode, offset, len) } != 0 {
                let error = io::Error::last_os_error();
                let unable = error.raw_os_error() == Some(libc::EOPNOTSUPP);
                return if unable { Ok(()) } else { Err(error) };
            }
            step(&file, pace)?;
        }
        from = from.max(until);
    }
    Ok(())
}

/// The first offset at or after `from` that is not in a hole.
fn data(file: &File, from: u64) -> io::Result<Option<u64>> {
    // SAFETY: `lseek` takes no pointers.
    let at = unsafe { libc::lseek(file.as_raw_fd(), from as libc::off_t, libc::SEEK_DATA) };
    match u64::try_from(at) {
        Ok(at) => Ok(Some(at)),
        Err(_) => match io::Error::last_os_error() {
            error if error.raw_os_error() == Some(libc::ENXIO) => Ok(None),
            error => Err(error),
        },
    }
}

/// Finishes a step: syncs the file and pauses.
fn step(file: &File, pace: &mut Throttle) -> io::Result<()> {
    file.sync_all()?;
    pace.pause(0);
    Ok(())
}
