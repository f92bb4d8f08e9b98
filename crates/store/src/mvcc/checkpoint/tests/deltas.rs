//! When a build writes a delta, and what loading makes of it. `model` compares the results of many
//! such builds with a model.

use std::ops::Range;

use super::*;
use crate::mvcc::ThreadPool;
use crate::mvcc::checkpoint::CorruptionKind;
use crate::mvcc::tests::Checkpoints;

const KEYS: usize = 2_000;

/// A member's checkpoints, of keys with small values in blocks of about 40.
struct Member {
    checkpoints: Checkpoints,
    at: Revision,
}

fn key(number: usize) -> Vec<u8> {
    format!("key-{number:06}").into_bytes()
}

impl Member {
    fn new() -> Member {
        let mut checkpoints = Checkpoints::of(2_000);
        checkpoints.allows_deltas = true;
        let mut member = Member { checkpoints, at: Revision::FIRST };
        member.write(0..KEYS, 0..0);
        member
    }

    fn changes(&mut self, puts: impl Iterator<Item = usize>, deletions: Range<usize>) -> Store {
        let mut store = Store::default();
        for number in puts.chain(deletions.clone()) {
            self.at = self.at.next();
            store.put((self.at, 0), &key(number), b"value", LeaseId::NONE);
        }
        for number in deletions {
            self.at = self.at.next();
            store.delete((self.at, 0), &key(number));
        }
        self.at = self.at.next();
        store
    }

    /// Builds a checkpoint with these changes, and without any history.
    fn write(
        &mut self,
        puts: impl Iterator<Item = usize>,
        deletions: Range<usize>,
    ) -> Arc<Checkpoint> {
        let store = self.changes(puts, deletions);
        self.checkpoints.build(self.at, &[&store.active], self.at)
    }

    /// Changes one key in every block.
    fn scatter(&mut self, first: usize) -> Arc<Checkpoint> {
        self.write((first..KEYS).step_by(20), 0..0)
    }
}

fn deltas(checkpoint: &Checkpoint) -> usize {
    checkpoint.contents().deltas.len()
}

fn versions(checkpoint: &Checkpoint) -> Vec<(Vec<u8>, VersionId)> {
    let history = checkpoint.history(&[KeyRange::all()], Revision::ZERO, Revision::MAX);
    history.map(|version| (version.key.to_vec(), version.id())).collect()
}

#[test]
fn scattered_changes_are_deltas_until_they_are_as_large_as_the_blocks() {
    let mut member = Member::new();
    let counts: Vec<_> = (0..24).map(|round| deltas(&member.scatter(round % 20))).collect();
    let last = counts.iter().position(|count| *count == 0).expect("the blocks are written again");
    assert!(last >= 17 && counts[..last].iter().copied().eq(1..=last), "{counts:?}");
}

#[test]
fn changes_that_fill_their_blocks_need_no_delta() {
    let mut member = Member::new();
    assert_eq!(deltas(&member.write(KEYS..KEYS + 200, 0..0)), 0);
    assert_eq!(deltas(&member.write(0..KEYS + 400, 0..0)), 0);
}

#[test]
fn a_compaction_that_shrinks_the_index_frees_its_files() {
    let mut member = Member::new();
    assert_eq!(deltas(&member.scatter(0)), 1);
    assert_eq!(deltas(&member.write(0..0, 0..KEYS / 2)), 0);
}

#[test]
fn tiny_deltas_do_not_accumulate() {
    let mut member = Member::new();
    member.scatter(0);
    let most = (0..100).map(|number| deltas(&member.write(number..number + 1, 0..0))).max();
    assert_eq!(most, Some(64));
}

#[test]
fn a_defragmentation_a_corrupt_file_and_an_older_format_end_the_deltas() {
    let causes: [fn(&mut Checkpoints); 3] = [
        |it| it.cleaning.defragments_through = Some(u64::MAX),
        |it| {
            let checkpoint = it.checkpoint().expect("built");
            checkpoint.report_faulty(checkpoint.contents().deltas[0].blocks[0].file_id());
        },
        |it| it.allows_deltas = false,
    ];
    for cause in causes {
        let mut member = Member::new();
        let before = member.scatter(0);
        cause(&mut member.checkpoints);
        let after = member.write(0..0, 0..0);
        assert_eq!((deltas(&after), versions(&after)), (0, versions(&before)));
        assert!(after.faulty_files().is_empty());
    }
}

#[test]
fn corruption_that_is_found_during_a_build_is_repaired_by_the_next() {
    let mut member = Member::new();
    let before = Arc::clone(member.checkpoints.checkpoint().expect("built"));
    let built = member.scatter(0);
    before.report_faulty(before.blocks()[0].file_id());
    built.inherit_faults(&before);
    assert!(deltas(&built) == 1 && built.needs_repair());
    let repaired = member.write(0..0, 0..0);
    assert!(repaired.faulty_files().is_empty() && !repaired.needs_repair());
}

#[test]
fn a_disk_without_room_for_the_blocks_takes_another_delta() {
    let mut member = Member::new();
    let block_bytes = member.scatter(0).block_bytes();
    member.checkpoints.cleaning.space_bytes = block_bytes / 2;
    assert_eq!(deltas(&member.scatter(1)), 2);
    // With little more room than that, it is better not to let them accumulate.
    member.checkpoints.cleaning.space_bytes = block_bytes + 1000;
    assert_eq!(deltas(&member.scatter(2)), 0);
    member.checkpoints.cleaning.space_bytes = block_bytes / 2;
    assert_eq!(deltas(&member.scatter(3)), 0, "a full disk gets no first delta");
}

#[test]
fn deltas_need_little_more_free_space_than_the_blocks_take() {
    let mut member = Member::new();
    member.write(KEYS..10 * KEYS, 0..0);
    let recovery_bytes = member.checkpoints.checkpoint().expect("built").recovery_bytes();
    member.checkpoints.cleaning.space_bytes = recovery_bytes * 5 / 4;
    assert_eq!(deltas(&member.scatter(0)), 1);
}

/// A member with a full disk tries to defragment every ten seconds.
#[test]
fn deltas_are_bounded_even_if_the_blocks_never_fit() {
    let mut member = Member::new();
    let before = member.scatter(0);
    member.checkpoints.cleaning.space_bytes = 0;
    member.checkpoints.cleaning.defragments_through = Some(u64::MAX);
    for _ in 0..5 {
        assert_eq!(deltas(&member.write(0..0, 0..0)), 2);
    }
    assert_eq!(versions(&member.checkpoints.reopen()), versions(&before));
    let most = (0..140).map(|number| deltas(&member.write(number..number + 1, 0..0))).max();
    assert_eq!(most, Some(128));
}

#[test]
fn a_key_that_is_deleted_and_compacted_between_two_checkpoints_stays_deleted_after_a_restart() {
    let mut member = Member::new();
    member.scatter(0);
    let built = member.write(0..0, 5..6);
    assert_eq!((deltas(&built), built.latest(&key(5))), (2, None));
    assert_eq!(versions(&member.checkpoints.reopen()), versions(&built));
}

#[test]
fn startup_merges_the_deltas_in_several_passes_and_steps() {
    let mut member = Member::new();
    member.checkpoints.settings.step_bytes = 1;
    for round in 0..12 {
        // The first blocks vanish, and the last one grows.
        let appended = KEYS + 10 * round..KEYS + 10 * (round + 1);
        let built = member.write((100 + round..KEYS).step_by(20).chain(appended), 0..8 * round);
        assert_eq!(versions(&member.checkpoints.reopen()), versions(&built), "round {round}");
    }
    assert!(deltas(member.checkpoints.checkpoint().expect("built")) > 5);
}

#[test]
fn a_delta_is_merged_in_small_steps() {
    let mut member = Member::new();
    member.checkpoints.settings.step_bytes = 10_000;
    let store = member.changes((0..KEYS).step_by(20), 0..0);
    let mut before = Arc::clone(member.checkpoints.checkpoint().expect("built"));
    let mut steps = 0;
    while before.at() < member.at {
        let after = member.checkpoints.step(member.at, &[&store.active], member.at);
        let added = after.loaded.iter().filter(|new| !before.loaded.iter().any(|old| old.is(new)));
        let added_bytes: u64 = added.map(|block| block.memory_bytes()).sum();
        assert!(added_bytes <= 20_000, "{added_bytes}");
        before = after;
        steps += 1;
    }
    assert!(steps >= 5 && deltas(&before) == 1, "{steps}");
}

#[test]
fn a_delta_that_is_corrupt_or_out_of_order_does_not_load() {
    let mut member = Member::new();
    let contents = member.scatter(0).contents().clone();
    let load = |member: &Member, contents| {
        let error = member.checkpoints.load(member.at, contents).expect_err("it is invalid");
        corruption(error).why
    };
    let mut swapped = contents.clone();
    swapped.deltas[0].blocks.swap(0, 1);
    assert_eq!(load(&member, swapped), CorruptionKind::OutOfOrder);
    let row = &contents.deltas[0].blocks[1];
    member.checkpoints.disk.flip_bit(row.file_id(), row.offset + 7);
    assert_eq!(load(&member, contents), CorruptionKind::Checksum);
}

#[derive(Debug)]
struct ScopedThreads;

impl ThreadPool for ScopedThreads {
    fn run(&self, helpers: usize, work: &(dyn Fn() + Sync)) {
        std::thread::scope(|scope| (0..=helpers).for_each(|_| _ = scope.spawn(work)));
    }

    fn threads_max(&self) -> usize {
        usize::MAX
    }
}

#[test]
fn results_are_in_the_order_of_their_tasks_whichever_finishes_first() {
    let workers = crate::mvcc::Workers { pool: Some(Arc::new(ScopedThreads)), threads: 2 };
    // The first task waits until the other thread has finished the second, and begun the third.
    let both = std::sync::Barrier::new(2);
    let each = |task: &usize| {
        if *task != 1 {
            both.wait();
        }
        *task
    };
    assert_eq!(workers.map(&[0, 1, 2], each), [0, 1, 2]);
}

#[test]
fn threads_build_the_same_checkpoints_as_one_thread_with_their_tasks() {
    let build = |pool: Option<Arc<dyn ThreadPool>>| {
        let mut member = Member::new();
        member.checkpoints.settings.inline_bytes = 0;
        member.checkpoints.settings.segment_bytes = 300;
        member.checkpoints.settings.step_bytes = 10_000;
        member.checkpoints.settings.workers = crate::mvcc::Workers { pool, threads: 4 };
        Vec::from_iter((0..30).map(|round| member.scatter(round * round % 19).contents().clone()))
    };
    assert!(build(Some(Arc::new(ScopedThreads))) == build(None));
}
