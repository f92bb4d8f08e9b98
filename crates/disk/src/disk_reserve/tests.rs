//! Tests of allocating and releasing reserves, and of how logs react.

use cored_engine::DiskSpace;
use cored_wal::testing::{FaultRates, MemoryDisk};
use cored_wal::{Log, Options};

use super::log_reserve::*;
use super::*;

fn directory() -> tempfile::TempDir {
    let binary = std::env::current_exe().expect("the test binary");
    let beside = binary.parent().expect("it is in a directory");
    tempfile::tempdir_in(beside).expect("a temporary directory")
}

#[test]
fn a_reserve_allocates_real_blocks_and_is_released_once() {
    let directory = directory();
    let path = directory.path();
    let (reserve, _thread) = DiskReserve::open(path, &path.join("wal"), 2, 1 << 20);
    assert_eq!(fs::read_dir(path).expect("a directory").count(), 0, "nothing is allocated yet");
    reserve.state.make();
    assert!(!reserve.state.short.load(SeqCst));
    let file = fs::metadata(path.join(RESERVE)).expect("a reserve");
    assert_eq!(file.len(), RESERVE_BYTES_MIN);
    assert!(file.blocks() * 512 >= file.len(), "it has no holes");
    assert!(reserve.release() && !path.join(RESERVE).exists());
    assert!(reserve.state.short.load(SeqCst));
    assert!(!reserve.release(), "it is released only once");
    reserve.state.poll();
    assert!(!reserve.state.short.load(SeqCst) && path.join(RESERVE).exists(), "there is space");
}

#[test]
fn a_sparse_reserve_is_recreated() {
    let directory = directory();
    let path = directory.path();
    let sparse = fs::File::create(path.join(RESERVE)).expect("a file");
    sparse.set_len(1 << 30).expect("its length");
    let (reserve, _thread) = DiskReserve::open(path, path, 1, 0);
    reserve.state.make();
    let file = fs::metadata(path.join(RESERVE)).expect("a reserve");
    assert_eq!(file.len(), RESERVE_BYTES_MIN);
    assert!(file.blocks() * 512 >= file.len(), "it has no holes");
}

#[test]
fn a_reserve_is_sized_from_the_flags() {
    let directory = directory();
    let path = directory.path();
    for (cores, wal_mib, reserve_mib) in [(2, 48, 2 * 4 + 48), (8, 1, 8 * 4 + 1), (1, 1, 16)] {
        let (reserve, _thread) = DiskReserve::open(path, path, cores, wal_mib << 20);
        reserve.state.make();
        reserve.state.resize();
        assert_eq!(fs::metadata(path.join(RESERVE)).expect("a reserve").len() >> 20, reserve_mib);
    }
}

#[test]
fn the_recovery_part_is_given_up_without_making_the_disk_full() {
    let directory = directory();
    let path = directory.path();
    let (reserve, _thread) = DiskReserve::open(path, path, 1, 0);
    let state = &reserve.state;
    let reserve_mib = || state.reserves.lock()[0].file_bytes() >> 20;
    state.make();
    state.checkpoint_recovery_bytes.store(20 << 20, SeqCst);
    state.resize();
    assert_eq!(reserve_mib(), 16 + 20);
    reserve.shrink();
    assert_eq!((reserve_mib(), state.is_full.load(SeqCst)), (16, false));
    state.resize();
    assert_eq!(reserve_mib(), 16 + 20);
    assert!(reserve.release());
    state.resize();
    assert_eq!(reserve_mib(), 0);
}

#[test]
fn keys_that_no_checkpoint_has_yet_call_for_a_measurement() {
    let space = Some(Space { size: 1 << 30, free: 200 << 20, reserved: 0 });
    let directory = PathBuf::new();
    let (reserve, reserve_thread) = DiskReserve::of(vec![Reserve {
        directory,
        bytes: 100 << 20,
        is_in_memory: false,
        has_checkpoints: true,
        space,
    }]);
    let mut cores = [(); 2].map(|()| LogReserve::new(reserve.clone(), Box::new(|| ())));
    cores[0].set_new_recovery_bytes(50 << 20);
    cores[1].set_new_recovery_bytes(16 << 20);
    assert_eq!(reserve_thread.full.try_recv(), Ok(()), "the thread is woken");
    reserve.state.check_estimate();
    assert_eq!(cores[0].take_change(), None);
    // They must leave room for the whole reserve.
    cores[1].set_new_recovery_bytes(17 << 20);
    reserve.state.check_estimate();
    assert_eq!(cores[0].take_change(), Some(DiskSpace::MayBeFull));
    assert!(!reserve.state.finds_full());
    // A checkpoint has the keys now, but the disk has not been measured with it.
    cores[0].set_new_recovery_bytes(0);
    reserve.state.check_estimate();
    assert_eq!(cores[0].take_change(), None);
}

/// Returns a log whose disk has room for only one segment and has failed to allocate the next.
fn log_on_full_disk(reserve_of_log: &mut LogReserve) -> (MemoryDisk, Log<MemoryDisk>) {
    let options = Options { segment_bytes: 1 << 20, ..Options::default() };
    let disk = MemoryDisk::new(1);
    disk.set_capacity(Some(1 << 20));
    let mut log = Log::open(disk.clone(), options, |_| ()).expect("an empty log").0;
    while !log.is_prepare_blocked() {
        log.append(0, 0, &[&[7; 100_000]]);
        log.flush().expect("there is space for it");
        log.complete().expect("nothing fails");
        reserve_of_log.turn(&mut log, 0).expect("nothing fails");
    }
    reserve_of_log.turn(&mut log, 0).expect("nothing fails");
    (disk, log)
}

fn fill(log: &mut Log<MemoryDisk>) {
    while !log.is_stuck() {
        log.append(0, 0, &[&[7; 100_000]]);
        log.submit().expect("nothing fails");
        log.complete().expect("nothing fails");
    }
}

#[test]
fn a_log_on_a_full_disk_releases_the_reserve_and_retries() {
    let (reserve, reserve_thread) = DiskReserve::of(Vec::new());
    let mut reserve_of_log = LogReserve::new(reserve.clone(), Box::new(|| ()));
    let (disk, mut log) = log_on_full_disk(&mut reserve_of_log);
    assert_eq!(reserve_thread.full.try_recv(), Ok(()), "the thread is woken");
    assert!(reserve.state.wanted.load(SeqCst));
    assert_eq!(reserve_of_log.take_change(), None);
    assert!(!reserve.release(), "there is none");
    assert_eq!(reserve_thread.full.try_recv(), Ok(()), "the thread must start polling for space");
    assert_eq!(reserve_of_log.take_change(), Some(DiskSpace::Full));
    assert_eq!(reserve_of_log.take_change(), None, "reported only once");
    fill(&mut log);
    disk.set_capacity(None);
    reserve_of_log.turn(&mut log, 0).expect("nothing fails");
    assert!(log.is_stuck(), "free space has not been reported yet");
    reserve.state.poll();
    assert_eq!(reserve_of_log.take_change(), Some(DiskSpace::Free));
    reserve_of_log.turn(&mut log, STUCK_MS - 1).expect("there is space");
    log.flush().expect("there is space");
    assert!(!log.is_prepare_blocked());
    reserve_of_log.turn(&mut log, 2 * STUCK_MS).expect("it is not stuck any more");
}

#[test]
fn a_log_stuck_past_the_timeout_fails_with_the_disk_error() {
    let reserve = DiskReserve::without_reserve();
    let mut reserve_of_log = LogReserve::new(reserve.clone(), Box::new(|| ()));
    let (_disk, mut log) = log_on_full_disk(&mut reserve_of_log);
    reserve_of_log.turn(&mut log, 0).expect("it has space in its segment");
    reserve_of_log.turn(&mut log, 2 * STUCK_MS).expect("it has space in its segment");
    fill(&mut log);
    reserve_of_log.turn(&mut log, 100_000).expect("it waits");
    reserve.state.space_generation.fetch_add(1, SeqCst);
    reserve_of_log.turn(&mut log, 100_000 + STUCK_MS - 1).expect("it tries again");
    log.complete().expect("nothing fails");
    let error =
        reserve_of_log.turn(&mut log, 100_000 + STUCK_MS).expect_err("the timeout has expired");
    assert!(error.is_full(), "{error}");
    assert!(log.flush().is_err(), "and it has failed");
}

#[test]
fn a_write_without_space_releases_the_reserve_and_is_retried_until_the_timeout() {
    let (reserve, _thread) = DiskReserve::of(Vec::new());
    let mut reserve_of_log = LogReserve::new(reserve.clone(), Box::new(|| ()));
    let disk = MemoryDisk::new(1);
    let mut log = Log::open(disk.clone(), Options::default(), |_| ()).expect("an empty log").0;
    let mut turn = |log: &mut Log<MemoryDisk>, now_ms| {
        log.complete().and_then(|_| reserve_of_log.turn(log, now_ms))
    };
    let write_without_space = |log: &mut Log<MemoryDisk>| {
        disk.set_odds(FaultRates { full: 1_000_000, ..FaultRates::default() });
        let sequence = log.append(0, 0, &[b"record"]);
        log.submit().expect("the write starts");
        sequence
    };
    let first = write_without_space(&mut log);
    turn(&mut log, 0).expect("it waits");
    assert!(reserve.state.wanted.load(SeqCst) && log.durable() < first);
    disk.set_odds(FaultRates::default());
    turn(&mut log, RETRY_MS).expect("it retries");
    turn(&mut log, RETRY_MS).expect("there is space");
    assert_eq!(log.durable(), first);

    write_without_space(&mut log);
    for now_ms in (STUCK_MS..2 * STUCK_MS).step_by(RETRY_MS as usize) {
        turn(&mut log, now_ms).expect("it waits");
    }
    let error = turn(&mut log, 2 * STUCK_MS).expect_err("the timeout has expired");
    assert!(error.is_full(), "{error}");
}

#[test]
fn the_thread_recreates_the_reserve_after_any_release() {
    let directory = directory();
    let (reserve, reserve_thread) = DiskReserve::open(directory.path(), directory.path(), 1, 0);
    let (rung, rings) = mpsc::channel();
    let wake_cores = move || {
        let _ = rung.send(());
    };
    reserve_thread.start(wake_cores).expect("a thread");
    let path = directory.path().join(RESERVE);
    let wait_for_one = || {
        while !path.exists() {
            rings.recv_timeout(10 * POLL_INTERVAL).expect("the thread polls");
        }
    };
    wait_for_one();
    assert!(reserve.release() && !path.exists());
    wait_for_one();
    reserve.found_full();
    rings.recv_timeout(10 * POLL_INTERVAL).expect("the thread is woken");
    wait_for_one();
}
