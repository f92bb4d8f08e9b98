//! Tests the log on real files: records survive restarts, segments are created and recycled in the
//! background, and unusable files or systems are rejected with a clear error.

use std::collections::BTreeSet;
use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::thread;

use cored_wal::disk::direct::{DirectDisk, Directory, IoBackend, Medium, Rings};
use cored_wal::{Error, Log, Options, RecoverySummary};
use tempfile::TempDir;

mod removal;

use removal::*;

/// A directory on the build's file system, since the usual temporary directory may be a tmpfs.
pub(super) fn scratch() -> TempDir {
    TempDir::new_in(env!("CARGO_TARGET_TMPDIR")).expect("a directory for the test")
}

#[derive(Clone, Copy)]
enum Way {
    Ring,
    Threads,
}

impl Way {
    fn backend(self) -> IoBackend {
        match self {
            Way::Ring => IoBackend::Rings(Rings::new(1).expect("a ring")),
            Way::Threads => IoBackend::Threads,
        }
    }
}

/// Runs each test with both I/O backends.
macro_rules! with_both_backends {
    ($($test:ident)*) => {
        mod ring {
            $(#[test]
            fn $test() {
                if super::may_use_io_uring() {
                    super::$test(super::Way::Ring);
                }
            })*
        }
        mod threads {
            $(#[test]
            fn $test() {
                super::$test(super::Way::Threads);
            })*
        }
    };
}

with_both_backends! {
    records_survive_many_segments_and_reopening
    the_eventfd_signals_a_completion
    the_submitting_thread_issues_no_write
    a_directory_belongs_to_one_process
    files_are_readable_only_by_their_owner
    logs_share_a_directory_and_are_found_again
    retired_segments_are_reused_and_few_are_kept
    retired_segments_beyond_the_spare_limit_are_removed
    spares_that_are_too_small_are_removed
    a_segment_that_has_become_too_small_is_created_again
    a_log_keeps_all_files_of_a_cycle_as_spares_until_it_is_idle
    removed_files_free_their_blocks_in_small_chunks
    a_segment_from_a_spare_does_not_wait_for_removed_files
    new_files_only_take_the_space_that_removed_files_have_freed
    on_a_full_disk_files_are_removed_immediately
    leftovers_of_an_interrupted_preparation_are_removed
    the_eventfd_signals_completions
    a_log_opened_on_one_thread_runs_on_another
    a_truncated_file_is_rejected_with_its_name
    a_log_works_on_tmpfs
    child_that_appends_until_it_is_killed
    acknowledged_records_survive_sigkill
}

/// Whether io_uring is available. If not, fails in CI, and otherwise says so directly on stderr,
/// bypassing the test harness's output capture.
fn may_use_io_uring() -> bool {
    let Err(error) = io_uring::IoUring::new(1) else { return true };
    let rejected = matches!(error.raw_os_error(), Some(libc::ENOSYS | libc::EPERM | libc::EACCES));
    assert!(rejected && std::env::var_os("CI").is_none(), "io_uring: {error}");
    let mut out = std::io::stderr();
    writeln!(out, "skipped, no io_uring: {error}").unwrap();
    false
}

pub(super) fn small() -> Options {
    Options { segment_bytes: 64 << 10, group_bytes_max: 8 << 10, salt: 7, ..Options::default() }
}

fn open(
    directory: &Arc<Directory>,
    way: Way,
    options: &Options,
) -> (Log<DirectDisk>, RecoverySummary, Vec<Vec<u8>>) {
    let disk = DirectDisk::open(directory, options.log, way.backend()).expect("a disk");
    let mut records = Vec::new();
    let (log, recovered) = Log::open(disk, options.clone(), |record| {
        if !record.carry {
            records.push(record.payload.to_vec());
        }
    })
    .expect("the log opens");
    (log, recovered, records)
}

pub(super) fn names(directory: &Directory) -> Vec<String> {
    let entries = fs::read_dir(directory.path()).expect("readable");
    let mut names: Vec<String> =
        entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
    names.sort();
    names
}

/// Blocks until an operation has completed since the last call.
fn wait(log: &Log<DirectDisk>) {
    assert_eq!(rustix::io::read(log.wake_fd().unwrap(), &mut [0; 8]), Ok(8));
}

/// Waits for all background operations to complete, calling `after_step` after each step.
pub(super) fn wait_until_idle(log: &mut Log<DirectDisk>, mut after_step: impl FnMut()) {
    while log.is_busy() {
        wait(log);
        log.complete().unwrap();
        after_step();
    }
}

fn records_survive_many_segments_and_reopening(way: Way) {
    let scratch = scratch();
    let directory = Directory::open(scratch.path().join("a/wal")).unwrap();
    let mut expected: Vec<Vec<u8>> = Vec::new();
    for round in 0..5_u8 {
        let (mut log, recovered, records) = open(&directory, way, &small());
        assert_eq!(records, expected, "round {round}");
        assert!(recovered.torn.is_none());
        for number in 0..100_u8 {
            let payload = vec![number ^ round; 1000 + usize::from(number) * 30];
            log.append(3, 1, &[&payload]);
            log.submit().unwrap();
            expected.push(payload);
            if number % 10 == 0 {
                log.flush().unwrap();
            }
        }
        log.close().unwrap();
    }
    assert!(names(&directory).len() > 20, "too few segments");
}

fn the_eventfd_signals_a_completion(way: Way) {
    let scratch = scratch();
    let directory = Directory::open(scratch.path().join("wal")).unwrap();
    let (mut log, ..) = open(&directory, way, &small());
    // Let the segment preparation started by `open` finish, so that the waits below see only the
    // write.
    wait_until_idle(&mut log, || {});
    let last = log.append(0, 1, &[b"alone"]);
    log.submit().unwrap();
    assert!(log.is_busy());
    while log.durable() < last {
        wait(&log);
        log.complete().unwrap();
    }
    assert_eq!(log.in_flight(), 0);
}

fn a_directory_belongs_to_one_process(way: Way) {
    let scratch = scratch();
    let path = scratch.path().join("wal");
    let directory = Directory::open(&path).unwrap();
    let error = Directory::open(&path).unwrap_err();
    assert!(matches!(error, Error::Locked { .. }));
    assert!(error.to_string().contains("another process is using it"), "{error}");
    let disk = DirectDisk::open(&directory, 0, way.backend()).unwrap();
    drop(directory);
    assert!(Directory::open(&path).is_err(), "a disk keeps it locked");
    drop(disk);
    Directory::open(&path).expect("free again");
}

fn files_are_readable_only_by_their_owner(way: Way) {
    let scratch = scratch();
    let directory = Directory::open(scratch.path().join("deep/wal")).unwrap();
    let (mut log, ..) = open(&directory, way, &small());
    log.append(0, 0, &[b"secret"]);
    log.close().unwrap();
    let mode = |path: &Path| fs::metadata(path).unwrap().permissions().mode() & 0o777;
    assert_eq!(mode(directory.path()), 0o700);
    let files = names(&directory);
    assert!(!files.is_empty());
    for name in files {
        assert_eq!(mode(&directory.path().join(name)), 0o600);
    }
}

fn logs_share_a_directory_and_are_found_again(way: Way) {
    let scratch = scratch();
    let directory = Directory::open(scratch.path().join("wal")).unwrap();
    assert_eq!(directory.logs().unwrap(), []);
    for log in [0, 7, 3] {
        let options = Options { log, ..small() };
        let (mut opened, ..) = open(&directory, way, &options);
        opened.append(log, 1, &[&log.to_le_bytes()]);
        opened.close().unwrap();
    }
    fs::write(directory.path().join("00009-000000000001.new"), b"unfinished").unwrap();
    fs::write(directory.path().join("somebody's"), b"note").unwrap();
    assert_eq!(directory.logs().unwrap(), [0, 3, 7]);
    for log in [0, 3, 7] {
        let (_, _, records) = open(&directory, way, &Options { log, ..small() });
        assert_eq!(records, [log.to_le_bytes()]);
    }
    assert!(directory.path().join("somebody's").exists(), "a foreign file was removed");
}

fn retired_segments_are_reused_and_few_are_kept(way: Way) {
    let scratch = scratch();
    let directory = Directory::open(scratch.path().join("wal")).unwrap();
    let (mut log, ..) = open(&directory, way, &small());
    let mut inodes = BTreeSet::new();
    for _ in 0..30 {
        let until = log.offset().segment + 2;
        while log.offset().segment < until {
            log.append(0, 1, &[&[5; 7000]]);
            log.flush().unwrap();
        }
        log.recycle_below(log.offset().segment).unwrap();
        log.flush().unwrap();
        for name in names(&directory) {
            // A file may be renamed between the two calls.
            let found = fs::metadata(directory.path().join(name));
            inodes.extend(found.map(|found| found.ino()));
        }
    }
    assert!(log.offset().segment > 60);
    log.close().unwrap();
    let files = names(&directory);
    assert!(files.len() <= 8, "{files:?}");
    assert!(inodes.len() < 30, "{} files were made", inodes.len());
    let (log, _, records) = open(&directory, way, &small());
    assert!(!records.is_empty());
    log.close().unwrap();
}

fn spares_that_are_too_small_are_removed(way: Way) {
    let scratch = scratch();
    let directory = Directory::open(scratch.path().join("wal")).unwrap();
    let growing = Options { segment_bytes: 512 << 10, ..small() };
    let (mut log, ..) = open(&directory, way, &growing);
    let mut sizes = BTreeSet::new();
    while log.offset().segment < 14 {
        log.append(0, 1, &[&[5; 7000]]);
        log.flush().unwrap();
        log.recycle_below(log.offset().segment).unwrap();
        wait_until_idle(&mut log, || ());
        let lens = |name| fs::metadata(directory.path().join(name)).unwrap().len() >> 10;
        sizes = names(&directory).into_iter().map(lens).collect();
    }
    assert_eq!(sizes, BTreeSet::from([512]));
    log.close().unwrap();
}

/// The removal of the old file must not overlap the creation of the new one, since both would use
/// the same temporary name.
fn a_segment_that_has_become_too_small_is_created_again(way: Way) {
    let scratch = scratch();
    let directory = Directory::open(scratch.path().join("wal")).unwrap();
    let (mut log, ..) = open(&directory, way, &small());
    for _ in 0..3 {
        log.append(0, 1, &[&[5; 7000]]);
        log.flush().unwrap();
    }
    wait_until_idle(&mut log, || ());
    log.close().unwrap();
    let second = directory.path().join("00000-000000000002.wal");
    assert_eq!(fs::metadata(&second).unwrap().len(), 64 << 10);
    // The removal of another spare must not be mistaken for that of the segment.
    fs::write(directory.path().join("00000-000000000000.spare"), vec![9; 64 << 10]).unwrap();

    let larger = Options { segment_bytes: 128 << 10, ..small() };
    let (mut log, ..) = open(&directory, way, &larger);
    log.end_cycle().unwrap();
    log.append(0, 1, &[b"more"]);
    log.flush().unwrap();
    wait_until_idle(&mut log, || ());
    assert_eq!(fs::metadata(&second).unwrap().len(), 128 << 10);
    log.close().unwrap();
}

fn a_log_keeps_all_files_of_a_cycle_as_spares_until_it_is_idle(way: Way) {
    let scratch = scratch();
    let directory = Directory::open(scratch.path().join("wal")).unwrap();
    let (mut log, ..) = open(&directory, way, &small());
    while log.offset().segment < 13 {
        log.append(0, 1, &[&[5; 7000]]);
        log.flush().unwrap();
    }
    for spares in [12, 0] {
        log.end_cycle().unwrap();
        log.recycle_below(13).unwrap();
        wait_until_idle(&mut log, || ());
        let files = names(&directory);
        assert_eq!(files.iter().filter(|name| name.ends_with(".spare")).count(), spares);
    }
    log.close().unwrap();
}

fn retired_segments_beyond_the_spare_limit_are_removed(way: Way) {
    let scratch = scratch();
    let directory = Directory::open(scratch.path().join("wal")).unwrap();
    let (mut log, ..) = open(&directory, way, &small());
    while log.offset().segment < 9 {
        log.append(0, 1, &[&[5; 7000]]);
        log.flush().unwrap();
    }
    // The second cycle has written nothing.
    log.end_cycle().unwrap();
    log.end_cycle().unwrap();
    assert_eq!(log.recycle_below(9).unwrap(), 8);
    // Closing waits for the background operations.
    log.close().unwrap();
    let files = names(&directory);
    assert!(!files.iter().any(|name| name.ends_with("000008.wal")), "{files:?}");
    assert!(files.len() <= 3, "{files:?}");
    let (log, recovered, _) = open(&directory, way, &small());
    assert_eq!(recovered.oldest_segment, 9);
    log.close().unwrap();
}

fn leftovers_of_an_interrupted_preparation_are_removed(way: Way) {
    let scratch = scratch();
    let directory = Directory::open(scratch.path().join("wal")).unwrap();
    let (mut log, ..) = open(&directory, way, &small());
    while log.offset().segment < 10 {
        log.append(0, 1, &[&[5; 7000]]);
        log.flush().unwrap();
    }
    log.append(0, 1, &[b"kept"]);
    log.flush().unwrap();
    assert_eq!(log.recycle_below(10).unwrap(), 9);
    log.close().unwrap();
    let file = |name: &str| directory.path().join(name);
    fs::write(file("00000-000000000011.new"), vec![1; 5000]).unwrap();
    fs::write(file("00000-000000000000.new"), b"a probe").unwrap();
    for number in 1..10 {
        fs::write(file(&format!("00000-{number:012}.spare")), vec![9; 64 << 10]).unwrap();
    }
    let (log, _, records) = open(&directory, way, &small());
    assert_eq!(records.last().unwrap(), b"kept");
    let files = names(&directory);
    assert!(!files.iter().any(|name| name.ends_with(".new")), "{files:?}");
    assert_eq!(files.iter().filter(|name| name.ends_with(".spare")).count(), 9);
    log.close().unwrap();
}

fn the_eventfd_signals_completions(way: Way) {
    let scratch = scratch();
    let directory = Directory::open(scratch.path().join("wal")).unwrap();
    let (mut log, ..) = open(&directory, way, &small());
    for number in 1..200 {
        let sequence = log.append(0, 1, &[&[7; 900]]);
        log.submit().unwrap();
        while log.durable() < sequence {
            // Blocks until the eventfd is signalled; polling would not test that.
            let wake = log.wake_fd().expect("real files have one");
            assert_eq!(rustix::io::read(wake, &mut [0; 8]), Ok(8));
            log.complete().unwrap();
        }
        assert_eq!(log.durable().0, number);
    }
    log.close().unwrap();
}

fn a_log_opened_on_one_thread_runs_on_another(way: Way) {
    let scratch = scratch();
    let directory = Directory::open(scratch.path().join("wal")).unwrap();
    for round in 0..10_usize {
        let directory = directory.clone();
        let opened = thread::spawn(move || {
            let (mut log, _, records) = open(&directory, way, &small());
            assert_eq!(records.len(), round * 20);
            for _ in 0..10 {
                log.append(0, 1, &[&[1; 6000]]);
                log.submit().unwrap();
            }
            // Writes and a preparation are still in flight when this thread exits.
            log
        });
        let mut log = opened.join().unwrap();
        for _ in 0..10 {
            log.append(0, 1, &[&[1; 6000]]);
            log.submit().unwrap();
        }
        log.close().unwrap();
    }
}

fn a_truncated_file_is_rejected_with_its_name(way: Way) {
    let scratch = scratch();
    let directory = Directory::open(scratch.path().join("wal")).unwrap();
    let (mut log, ..) = open(&directory, way, &small());
    log.append(0, 1, &[&[1; 6000]]);
    log.close().unwrap();
    let path = directory.path().join("00000-000000000001.wal");
    for bytes in [0, 100, 4096, 4097, 60_000] {
        let content = fs::read(&path).unwrap();
        fs::write(&path, &content[..bytes]).unwrap();
        let disk = DirectDisk::open(&directory, 0, way.backend()).unwrap();
        let error = Log::open(disk, small(), |_| {}).unwrap_err();
        assert!(
            matches!(&error, Error::Corrupt { file, .. } if file == "00000-000000000001.wal"),
            "{error}"
        );
        fs::write(&path, &content).unwrap();
    }
    assert_eq!(open(&directory, way, &small()).2.len(), 1);
}

#[test]
fn failing_to_create_the_directory_reports_its_path() {
    let scratch = scratch();
    let file = scratch.path().join("file");
    fs::write(&file, b"in the way").unwrap();
    let error = Directory::open(file.join("wal")).unwrap_err();
    assert!(error.to_string().contains("file/wal"), "{error}");
}

/// Installs a seccomp filter that makes a system call fail with `errno` on the calling thread. If
/// `flags` is non-zero, only calls with one of these bits in the third argument fail.
fn forbid(call: i64, flags: u32, errno: i32) {
    let step = |code: u32, jump: u8, value: u32| libc::sock_filter {
        code: code as u16,
        jt: 0,
        jf: jump,
        k: value,
    };
    let load = libc::BPF_LD | libc::BPF_W | libc::BPF_ABS;
    let compare = if flags == 0 { libc::BPF_JGE } else { libc::BPF_JSET };
    let mut filter = [
        step(load, 0, 0),
        step(libc::BPF_JMP | libc::BPF_JEQ | libc::BPF_K, 3, call as u32),
        step(load, 0, 32),
        step(libc::BPF_JMP | compare | libc::BPF_K, 1, flags),
        step(libc::BPF_RET, 0, libc::SECCOMP_RET_ERRNO | errno as u32),
        step(libc::BPF_RET, 0, libc::SECCOMP_RET_ALLOW),
    ];
    let program = libc::sock_fprog { len: filter.len() as u16, filter: filter.as_mut_ptr() };
    // SAFETY: both calls affect only the calling thread, and the filter outlives the call.
    unsafe {
        assert_eq!(libc::prctl(libc::PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0), 0);
        let mode = libc::SECCOMP_MODE_FILTER;
        assert_eq!(libc::prctl(libc::PR_SET_SECCOMP, mode, &program), 0);
    }
}

#[test]
fn a_file_system_without_durable_writes_is_named_in_the_error() {
    let scratch = scratch();
    let directory = Directory::open(scratch.path().join("wal")).unwrap();
    let error = thread::spawn(move || {
        forbid(libc::SYS_pwritev2, 0, libc::EINVAL);
        DirectDisk::open(&directory, 0, IoBackend::Threads).unwrap_err()
    });
    let error = error.join().unwrap();
    assert!(matches!(error, Error::Unsupported { .. }), "{error}");
    let text = error.to_string();
    assert!(text.contains("a durable write does not work"), "{text}");
    assert!(text.contains(&scratch.path().display().to_string()), "{text}");
}

#[test]
fn logs_reuse_the_rings_that_were_created_for_them() {
    if !may_use_io_uring() {
        return;
    }
    let scratch = scratch();
    let directory = Directory::open(scratch.path().join("wal")).unwrap();
    let rings = Way::Ring.backend();
    let run = move || {
        forbid(libc::SYS_io_uring_setup, 0, libc::ENOMEM);
        // Opening a disk fails if it uses threads.
        forbid(libc::SYS_pwritev2, 0, libc::EINVAL);
        let first = DirectDisk::open(&directory, 0, rings.clone()).unwrap();
        let second = DirectDisk::open(&directory, 1, rings.clone());
        assert!(matches!(second, Err(Error::Unsupported { .. })), "{second:?}");
        drop(first);
        DirectDisk::open(&directory, 1, rings).unwrap();
    };
    thread::spawn(run).join().unwrap();
}

#[test]
fn the_log_works_without_o_direct_or_rwf_dsync() {
    let direct = libc::O_DIRECT as u32;
    for (call, flags, errno, medium) in [
        (libc::SYS_fcntl, direct, libc::EINVAL, Medium::Buffered),
        (libc::SYS_pwritev2, 0, libc::EOPNOTSUPP, Medium::Direct),
    ] {
        let scratch = scratch();
        let run = move || {
            forbid(call, flags, errno);
            assert_eq!(write_and_reopen(scratch.path(), Way::Threads), medium);
        };
        thread::spawn(run).join().unwrap();
    }
}

fn a_log_works_on_tmpfs(way: Way) {
    let scratch = TempDir::new_in("/dev/shm").expect("a directory in memory");
    assert_eq!(write_and_reopen(scratch.path(), way), Medium::Memory);
}

/// Writes some segments, recycles them, reopens the log, and returns the medium.
fn write_and_reopen(path: &Path, way: Way) -> Medium {
    let directory = Directory::open(path.join("wal")).unwrap();
    for round in 0..3 {
        let (mut log, _, records) = open(&directory, way, &small());
        assert_eq!(records.last(), (round > 0).then(|| vec![round - 1; 7000]).as_ref());
        let until = log.offset().segment + 5;
        while log.offset().segment < until {
            log.append(0, 1, &[&[round; 7000]]);
            log.flush().unwrap();
        }
        log.recycle_below(until - 1).unwrap();
        log.close().unwrap();
    }
    DirectDisk::open(&directory, 0, way.backend()).unwrap().medium()
}

const CHILD: &str = "CORED_WAL_TEST_DIRECTORY";

/// Not a test, but the child process that the next test kills. It appends forever and prints the
/// durable sequence.
fn child_that_appends_until_it_is_killed(way: Way) {
    let Ok(path) = std::env::var(CHILD) else { return };
    let directory = Directory::open(path).unwrap();
    let (mut log, ..) = open(&directory, way, &small());
    let mut out = std::io::stdout();
    loop {
        for _ in 0..5 {
            let next = log.append(2, 1, &[&[0; 8]]).0 + 1;
            log.append(2, 1, &[&next.to_le_bytes(), &vec![next as u8; (next % 5000) as usize]]);
        }
        log.submit().unwrap();
        if let Some(durable) = log.complete().unwrap() {
            writeln!(out, "\ndurable {}", durable.0).unwrap();
        }
    }
}

fn acknowledged_records_survive_sigkill(way: Way) {
    let scratch = scratch();
    let path = scratch.path().join("wal");
    let child = match way {
        Way::Ring => "direct::ring::child_that_appends_until_it_is_killed",
        Way::Threads => "direct::threads::child_that_appends_until_it_is_killed",
    };
    let mut reported = 0;
    for round in 1..12 {
        let mut child = Command::new(std::env::current_exe().unwrap())
            .args(["--exact", child, "--nocapture"])
            .env(CHILD, &path)
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let lines = BufReader::new(child.stdout.take().unwrap()).lines();
        let mut durable = lines.map_while(Result::ok).filter_map(|line| {
            line.strip_prefix("durable ").map(|number| number.parse::<u64>().unwrap())
        });
        let last_reported = durable.by_ref().take(round * 3).last();
        reported = last_reported.expect("the child reports").max(reported);
        child.kill().unwrap();
        child.wait().unwrap();
        let directory = Directory::open(&path).expect("the lock is released on exit");
        let (log, recovered, records) = open(&directory, way, &small());
        assert!(recovered.latest.0 >= reported, "round {round}");
        assert_eq!(records.len() as u64, recovered.records);
        for record in records.iter().filter(|record| record.len() > 8) {
            let (head, body) = record.split_first_chunk::<8>().unwrap();
            let number = u64::from_le_bytes(*head);
            assert_eq!(body, vec![number as u8; (number % 5000) as usize]);
        }
        drop(log);
    }
}

/// A thread that issues a write can end up waiting for its flush.
fn the_submitting_thread_issues_no_write(way: Way) {
    let written = || {
        let counters = fs::read_to_string("/proc/thread-self/io").unwrap_or_default();
        counters.lines().find(|line| line.starts_with("write_bytes")).map(str::to_owned)
    };
    let scratch = scratch();
    let (mut log, ..) = open(&Directory::open(scratch.path().join("wal")).unwrap(), way, &small());
    let before = written();
    for _ in 0..100 {
        log.append(0, 1, &[&[7; 300]]);
        log.submit().unwrap();
        wait_until_idle(&mut log, || ());
    }
    assert_eq!(written(), before);
}
