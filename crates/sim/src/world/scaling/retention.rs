//! Checks that a leader retains entries by their bytes: enough of them that a member seldom needs a
//! copy, and few enough for the leader's memory.

use super::*;
use crate::job::Job;
use crate::limits::Sizes;

const THRESHOLD_BYTES: u64 = 1 << 20;

/// So large that an entry and its version take about the same memory: a hundredth of the threshold.
const VALUE_BYTES: usize = 10 << 10;

/// After this long, a silent member counts as down.
const DOWN_MS: u64 = 6000;

struct Cluster {
    bench: Bench,
    leader: usize,
    /// The member that falls behind.
    follower: usize,
}

impl Cluster {
    fn with_follower_down() -> Cluster {
        let mut bench = Bench::start_with(3, Sizes::scaled_down(THRESHOLD_BYTES));
        let leader = bench.leader();
        let follower = (leader + 1) % 3;
        bench.wait(2000);
        bench.world.isolate(follower);
        bench.wait(DOWN_MS);
        Cluster { bench, leader, follower }
    }

    /// Writes this percentage of the threshold. Returns the most memory that the leader's entries
    /// have taken meanwhile, as such a percentage.
    fn write(&mut self, percent: u64) -> u64 {
        let mut bytes_max = 0;
        for number in 0..percent {
            self.bench.complete(self.leader, put_of(number % 4, VALUE_BYTES));
            self.bench.await_tick();
            let engine = &self.bench.world.members[self.leader].cores[0].engine;
            bytes_max = bytes_max.max(engine.entry_bytes());
        }
        bytes_max * 100 / THRESHOLD_BYTES
    }

    /// Ends the follower's isolation. The messages that were sent during it are lost.
    fn reconnect(&mut self) {
        if !self.bench.world.network.is_reachable(self.leader, self.follower) {
            self.bench.world.network.disconnect(self.follower);
            self.bench.world.network.repair();
        }
    }

    /// Reconnects the follower, and stops its background thread after the first chunk of a copy.
    fn start_copy_that_stalls(&mut self) {
        self.reconnect();
        let needs_copy = (0..100).any(|_| {
            self.bench.await_tick();
            self.bench.world.members[self.follower].is_copying()
        });
        assert!(needs_copy, "the follower copies no checkpoint");
        let world = &mut self.bench.world;
        world.members[self.leader].builds_stalled = true;
        world.advance_copy(self.follower);
        let Some(Job::Download(download)) = world.members[self.follower].jobs.front_mut() else {
            panic!("the copy does not start");
        };
        download.pause_ms = DOWN_MS;
        world.members[self.leader].builds_stalled = false;
        world.advance_copy(self.follower);
        world.members[self.follower].builds_stalled = true;
    }

    /// Waits until the follower has caught up. Returns how many checkpoints it has ever copied.
    fn catch_up(&mut self) -> u64 {
        self.reconnect();
        self.bench.wait(20_000);
        let watermark = |member: usize| self.bench.world.members[member].order.watermark();
        assert_eq!(watermark(self.follower), watermark(self.leader), "the follower stays behind");
        // A member restarts after each copy, and for no other reason here.
        self.bench.world.statistics.crashes
    }
}

pub(super) fn a_short_absence_needs_no_copy_however_many_checkpoints_it_spans() {
    let mut cluster = Cluster::with_follower_down();
    for _ in 0..4 {
        cluster.write(10);
        cluster.bench.complete(cluster.leader, Request::Checkpoint);
    }
    assert_eq!(cluster.catch_up(), 0, "a short absence needs a copy");
}

pub(super) fn a_member_that_stays_away_costs_half_a_threshold_of_entries() {
    let mut cluster = Cluster::with_follower_down();
    let percent = cluster.write(200);
    assert!(percent <= 60, "the entries take {percent} % of the threshold");
    assert_eq!(cluster.catch_up(), 1);
}

pub(super) fn a_member_that_responds_but_takes_no_entries_costs_a_bounded_amount() {
    let mut cluster = Cluster::with_follower_down();
    cluster.write(60);
    // It needs a copy now, and never starts one.
    cluster.bench.world.members[cluster.follower].builds_stalled = true;
    cluster.reconnect();
    let percent = cluster.write(300);
    assert!(percent <= 160, "the entries take {percent} % of the threshold");
}

pub(super) fn a_copy_that_a_checkpoint_overtakes_need_not_be_repeated() {
    let mut cluster = Cluster::with_follower_down();
    cluster.write(60);
    cluster.bench.complete(cluster.leader, Request::Checkpoint);
    cluster.start_copy_that_stalls();
    // The entries exceed their limit at the leader's next checkpoint.
    cluster.write(170);
    cluster.bench.world.members[cluster.follower].builds_stalled = false;
    assert_eq!(cluster.catch_up(), 1, "the copy is repeated");
}
