//! Reads a segment during recovery, with several reads in flight.

use std::collections::VecDeque;
use std::io;

use super::DirectDisk;
use super::operation::Operation;

/// Concurrency and size of the reads during recovery.
const READS_MAX: usize = 8;
const READ_BYTES: usize = 1 << 20;

impl DirectDisk {
    /// Reads up to `bytes` of a segment, from `offset_bytes`, into the memory at `start`. Keeps
    /// several reads in flight. Whenever the contiguous prefix read so far grows, calls `arrived`
    /// with its length. Returns the prefix's final length.
    ///
    /// # Safety
    /// The memory must be valid for writes. Until this returns, the caller may access only the
    /// prefix that was reported to `arrived`, which is not written again.
    pub(super) unsafe fn read_into(
        &mut self,
        segment: u64,
        offset_bytes: u64,
        start: *mut u8,
        bytes: usize,
        arrived: &mut dyn FnMut(usize),
    ) -> io::Result<usize> {
        assert_eq!(self.backend.in_flight(), 0, "reads happen only during recovery");
        let file = self.fd(segment)?;
        let mut requested = 0;
        let mut end = bytes;
        let mut failed = None;
        // The first `upto` bytes have been read. `completed` has one flag for each later read, in
        // file order, which is set when that read completes.
        let mut upto = 0;
        let mut completed = VecDeque::new();
        loop {
            while requested < end && failed.is_none() && self.backend.in_flight() < READS_MAX {
                let read_bytes = READ_BYTES.min(end - requested);
                let read = Operation::Read {
                    file,
                    offset_bytes: offset_bytes + requested as u64,
                    start: start.wrapping_add(requested),
                    bytes: read_bytes as u32,
                };
                // SAFETY: the caller provides the range, the reads do not overlap, and this loop
                // collects every completion before it exits.
                if let Err(error) = unsafe { self.backend.start(requested as u64, read) } {
                    failed = Some(error);
                }
                requested += read_bytes;
                completed.push_back(false);
            }
            let next = self.backend.next(true);
            match next.unwrap_or_else(|error| abort_reading(&error)) {
                None => break,
                Some((at, Ok(read))) => {
                    let at = at as usize;
                    if read < READ_BYTES.min(bytes - at) {
                        end = end.min(at + read);
                    }
                    completed[(at - upto) / READ_BYTES] = true;
                }
                Some((_, Err(error))) => failed = Some(error),
            }
            let before = upto;
            while completed.front() == Some(&true) {
                completed.pop_front();
                upto += READ_BYTES;
            }
            if upto.min(end) > before.min(end) && failed.is_none() {
                arrived(upto.min(end));
            }
        }
        match failed {
            Some(error) => Err(error),
            None => Ok(end),
        }
    }
}

/// Aborts the process when waiting for reads has failed. The kernel may still write into the
/// caller's buffer at any time, so even unwinding, which frees that buffer, would be unsound.
fn abort_reading(error: &io::Error) -> ! {
    // The panic hook reports the error in the log.
    let report = || panic!("the WAL's io_uring failed with reads in flight: {error}");
    let _ = std::panic::catch_unwind(std::panic::AssertUnwindSafe(report));
    std::process::abort();
}
