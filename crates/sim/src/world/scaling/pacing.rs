//! Checks in simulated time what clients notice when they write faster than builds can follow.

use super::*;
use crate::limits::Sizes;

const THRESHOLD_BYTES: u64 = 1 << 20;

/// With its key and its overhead, a version takes about 1 KiB of memory.
const VALUE_BYTES: usize = 900;
const VERSION_BYTES: u64 = 1 << 10;

/// The puts in flight. Without pacing, they would fill the threshold within 20 ms.
const CLIENTS: usize = 64;

/// The durations of the builds. One is very late.
const BUILDS_MS: [u64; 5] = [500, 500, 500, 2000, 500];

const STOP_MS_MAX: u64 = 40;

pub(super) fn saturated_writes_are_slowed_but_never_stopped() {
    let sizes = Sizes::like_server(4, Limits::SERVER).with_threshold(THRESHOLD_BYTES);
    let mut bench = Bench::start_with(1, sizes);
    let mut responded_ms = bench.world.now_ms;
    for build_ms in BUILDS_MS {
        let before = bench.checkpoints(0);
        let built_ms = bench.world.now_ms + build_ms;
        while bench.checkpoints(0) == before {
            let missing = (CLIENTS - bench.world.pending.len()) as u64;
            send_evenly(&mut bench, 0, missing, |number| put_of(number, VALUE_BYTES));
            bench.world.members[0].builds_stalled = bench.world.now_ms < built_ms;
            bench.round();

            let now_ms = bench.world.now_ms;
            if bench.world.pending.len() < CLIENTS {
                responded_ms = now_ms;
            }
            assert!(now_ms - responded_ms <= STOP_MS_MAX, "writes stop at {responded_ms} ms");
            // The budget is three thresholds, and the lowest rate adds to it while a build is late.
            let bytes = new_versions(&bench, 0) * VERSION_BYTES;
            assert!(bytes <= 4 * THRESHOLD_BYTES, "{bytes} bytes of new versions");
        }
    }
    assert_eq!(bench.world.statistics.errors, 0);
}

pub(super) fn a_follower_with_a_late_build_keeps_up_while_it_has_memory() {
    let mut bench = Bench::start_with(3, Sizes::scaled_down(THRESHOLD_BYTES));
    let leader = bench.leader();
    let follower = (leader + 1) % 3;
    bench.world.members[follower].builds_stalled = true;
    while new_versions(&bench, follower) * VERSION_BYTES < 4 * THRESHOLD_BYTES {
        send_evenly(&mut bench, leader, CLIENTS as u64, |number| put_of(number, VALUE_BYTES));
        bench.wait(TICK_MS);
        let watermark = |member: usize| bench.world.members[member].order.watermark();
        assert_eq!(watermark(follower), watermark(leader), "the follower falls behind");
    }
}

/// The puts that a member has applied, and that its latest complete checkpoint lacks.
fn new_versions(bench: &Bench, member: usize) -> u64 {
    let member = &bench.world.members[member];
    let checkpointed = member.checkpoints.latest().map_or(0, |latest| latest.manifest.at.0);
    (member.order.watermark().0 - checkpointed) as u64
}
