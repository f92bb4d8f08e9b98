use std::sync::atomic::{AtomicI32, Ordering::SeqCst};

use super::*;

const SEGMENT_BYTES: u64 = 64 << 10;
const FULL: [i32; 2] = [libc::ENOSPC, libc::EDQUOT];

/// Fails each sync of the directory with `errno`, unless that is 0.
struct FailingDirectory {
    inner: Threads,
    directory: RawFd,
    errno: Arc<AtomicI32>,
    is_syncing: bool,
}

impl Backend for FailingDirectory {
    unsafe fn start(&mut self, id: u64, operation: Operation) -> io::Result<()> {
        self.is_syncing = matches!(operation, Operation::Sync { file } if file == self.directory);
        // SAFETY: the caller's guarantee is passed on.
        unsafe { self.inner.start(id, operation) }
    }

    fn next(&mut self, wait: bool) -> io::Result<Option<(u64, io::Result<usize>)>> {
        let next = self.inner.next(wait)?;
        let errno = self.errno.load(SeqCst);
        if self.is_syncing && errno != 0 {
            return Ok(next.map(|(id, _)| (id, Err(io::Error::from_raw_os_error(errno)))));
        }
        Ok(next)
    }

    fn in_flight(&self) -> usize {
        self.inner.in_flight()
    }

    fn wake_fd(&self) -> BorrowedFd<'_> {
        self.inner.wake_fd()
    }
}

/// A disk with the segments 1 to 3.
struct Fixture {
    disk: DirectDisk,
    errno: Arc<AtomicI32>,
    _top: tempfile::TempDir,
}

impl Fixture {
    fn new() -> Fixture {
        let top = tempfile::tempdir().expect("a temporary directory");
        let directory = Directory::open(top.path()).expect("unlocked");
        let mut disk = DirectDisk::open(&directory, 0, IoBackend::Threads).expect("supported");
        let errno = Arc::new(AtomicI32::new(0));
        disk.backend = Box::new(FailingDirectory {
            inner: Threads::new(0).expect("threads"),
            directory: directory.fd(),
            errno: Arc::clone(&errno),
            is_syncing: false,
        });
        let mut fixture = Fixture { disk, errno, _top: top };
        for segment in 1..=3 {
            assert_eq!(fixture.prepare(segment), [format!("prepared {segment}")]);
        }
        fixture
    }

    /// Requests a segment, and describes the completions until the disk is idle.
    fn prepare(&mut self, segment: u64) -> Vec<String> {
        self.disk.prepare(segment, SEGMENT_BYTES, Buffer::zeroed(BLOCK_BYTES)).expect("started");
        let mut found = Vec::new();
        while let Some(completion) = self.disk.reap(true).expect("a completion") {
            let (job, segment, result) = match completion {
                Completion::Prepared { segment, result } => ("prepared", segment, result),
                Completion::Retired { segment, result } => ("retired", segment, result),
                Completion::Written { .. } => panic!("nothing was written"),
            };
            found.push(match result {
                Ok(()) => format!("{job} {segment}"),
                Err(error) if is_full(&error) => format!("no space for {segment}"),
                Err(_) => format!("failed {segment}"),
            });
        }
        assert!(!self.disk.is_busy());
        found
    }

    fn assert_segments(&self, segments: &[u64]) {
        let names: Vec<_> = segments.iter().map(|it| self.disk.name(*it, "wal")).collect();
        assert_eq!(self.disk.directory.names().expect("readable"), names);
    }
}

#[test]
fn a_segment_whose_name_finds_no_space_is_created_again() {
    for errno in FULL {
        let mut fixture = Fixture::new();
        fixture.errno.store(errno, SeqCst);
        assert_eq!(fixture.prepare(4), ["no space for 4"]);
        fixture.assert_segments(&[1, 2, 3]);
        fixture.errno.store(0, SeqCst);
        assert_eq!(fixture.prepare(4), ["prepared 4"]);
        fixture.assert_segments(&[1, 2, 3, 4]);
    }
}

#[test]
fn no_job_overtakes_a_removal_whose_sync_finds_no_space() {
    for (errno, keeps_spares) in FULL.into_iter().flat_map(|it| [(it, true), (it, false)]) {
        let mut fixture = Fixture::new();
        fixture.disk.keep_spares(keeps_spares).expect("idle");
        fixture.errno.store(errno, SeqCst);
        fixture.disk.retire(1).expect("started");
        fixture.disk.retire(2).expect("queued");
        for _ in 0..2 {
            assert_eq!(fixture.prepare(4), ["no space for 4"]);
            fixture.assert_segments(&[2, 3]);
        }
        fixture.errno.store(0, SeqCst);
        assert_eq!(fixture.prepare(4), ["retired 1", "retired 2", "prepared 4"]);
        fixture.assert_segments(&[3, 4]);
    }
}

#[test]
fn any_other_failure_to_sync_the_directory_stops_the_jobs() {
    let mut fixture = Fixture::new();
    fixture.errno.store(libc::EIO, SeqCst);
    fixture.disk.retire(1).expect("started");
    assert_eq!(fixture.prepare(4), ["failed 1"]);
}

#[test]
fn a_short_write_continues_after_its_whole_blocks() {
    let buffer = Buffer::zeroed(3 * BLOCK_BYTES);
    let start = buffer.as_ptr();
    let bytes = buffer.len() as u32;
    let operation = Operation::Write { file: 0, offset_bytes: 8192, start, bytes, durable: true };
    let mut write = Write { token: 1, operation, buffer, written_bytes: 0 };
    assert!(write.advance(BLOCK_BYTES));
    let Operation::Write { offset_bytes, start, bytes, .. } = write.operation else { panic!() };
    assert_eq!((offset_bytes, bytes), (12288, 8192));
    assert_eq!(start, write.buffer[BLOCK_BYTES..].as_ptr());
    assert!(!write.advance(0), "it would never complete");
    assert!(!write.advance(2 * BLOCK_BYTES));
    assert_eq!(write.written_bytes, write.buffer.len());
}
