//! The disk writes made while opening a log: creating the first segment of a new log, or making a
//! recovered log safe to append to. All functions block.

use std::io;

use crate::buffer::Buffer;
use crate::disk::{Completion, Disk, check_write_len};
use crate::error::Error;
use crate::options::Options;
use crate::recover::{RecoveredState, Void};
use crate::segment::{self, SegmentHeader};

/// The maximum write size when zeroing a torn tail.
const VOID_BYTES_MAX: u64 = 1 << 20;

pub(super) fn first_segment<D: Disk>(
    disk: &mut D,
    options: &Options,
    epoch: u64,
) -> Result<SegmentHeader, Error> {
    let header = SegmentHeader::new(options, 1, options.first_segment_bytes(), epoch);
    let failed = |source| Error::io("prepare", segment::file_name(options.log, 1), 0, source);
    disk.prepare(1, header.segment_bytes, header.encode()).map_err(failed)?;
    match disk.reap(true).map_err(failed)? {
        Some(Completion::Prepared { result, .. }) => result.map_err(failed)?,
        other => unreachable!("only a segment was requested, not {other:?}"),
    }
    Ok(header)
}

/// Makes the recovered records durable and zeroes the blocks of a discarded torn write
/// (`found.voids`).
pub(super) fn sync_and_zero_tail<D: Disk>(
    disk: &mut D,
    options: &Options,
    found: &RecoveredState,
) -> Result<(), Error> {
    // Sync the segment with the last frame, and the one before it. Two writes may have been in
    // flight at the crash, one in each.
    let current = found.current;
    for header in &found.headers[current.saturating_sub(1)..=current] {
        disk.sync(header.segment).map_err(|source| {
            Error::io("sync", segment::file_name(options.log, header.segment), 0, source)
        })?;
    }
    for void in &found.voids {
        overwrite(disk, options, void)?;
    }
    Ok(())
}

/// Removes the preallocated segments after the end of the log, if any of them is smaller than the
/// current options allow. Such a segment may be too small for the carried state plus one group.
/// Segments are removed from last to first, so that a crash leaves no gap in their numbers.
pub(super) fn retire_small_segments<D: Disk>(
    disk: &mut D,
    options: &Options,
    found: &mut RecoveredState,
) -> Result<(), Error> {
    let ready = &found.headers[found.current + 1..];
    if ready.iter().all(|header| header.segment_bytes >= options.first_segment_bytes()) {
        return Ok(());
    }
    for SegmentHeader { segment, .. } in found.headers.drain(found.current + 1..).rev() {
        remove(disk, segment).map_err(|source| {
            Error::io("retire", segment::file_name(options.log, segment), 0, source)
        })?;
    }
    Ok(())
}

/// Removes a segment whose number will be used again. Its file must not become a spare (a file
/// kept for reuse): a spare keeps the number in its name, so it could collide with the files of the
/// new segment. Turning spares off also removes the existing ones.
fn remove<D: Disk>(disk: &mut D, segment: u64) -> io::Result<()> {
    disk.keep_spares(false)?;
    disk.retire(segment)?;
    // The removals of the spares complete first.
    loop {
        let Some(Completion::Retired { segment: removed, result }) = disk.reap(true)? else {
            unreachable!("only removals were requested");
        };
        result?;
        if removed == segment {
            return disk.keep_spares(true);
        }
    }
}

/// Durably zeroes the blocks of `void`.
fn overwrite<D: Disk>(disk: &mut D, options: &Options, void: &Void) -> Result<(), Error> {
    let mut at = void.from_bytes;
    while at < void.to_bytes {
        let bytes = (void.to_bytes - at).min(VOID_BYTES_MAX) as usize;
        let failed = |source| {
            Error::io("overwrite", segment::file_name(options.log, void.segment), at, source)
        };
        disk.write(0, void.segment, at, Buffer::zeroed(bytes)).map_err(failed)?;
        match disk.reap(true).map_err(failed)? {
            Some(Completion::Written { result, .. }) => {
                result.and_then(|written| check_write_len(written, bytes)).map_err(failed)?
            }
            other => unreachable!("only a write was requested, not {other:?}"),
        }
        at += bytes as u64;
    }
    Ok(())
}
