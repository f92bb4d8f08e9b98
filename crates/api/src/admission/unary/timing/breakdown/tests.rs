use cored_store::types::Revision;

use super::*;

/// The number of the request that is broken down.
const NUMBER: u64 = 7;

/// The timelines of a member with two cores. The request arrives on core 0 at 10 ms, and is dequeued
/// at 12 ms. The store is at revision 1.
struct Member {
    cores: Vec<Arc<CoreMetrics>>,
    states: [ProgressSample; 2],
    began: Instant,
}

fn at(revision: i64) -> Position {
    Revision(revision).into()
}

impl Member {
    fn new(leads: bool, has_peers: bool) -> Member {
        let began = Instant::now();
        let states = [ProgressSample { leads, ..ProgressSample::idle(began) }; 2];
        let mut member = Member { cores: vec![Arc::default(), Arc::default()], states, began };
        if has_peers {
            member.cores[0].peers.lock().push(Arc::new(cored_metrics::Peer::new(2)));
        }
        member.turn(0, 0, |_| ());
        member.turn(1, 0, |_| ());
        member
    }

    fn leader() -> Member {
        Member::new(true, true)
    }

    fn follower() -> Member {
        Member::new(false, true)
    }

    fn time(&self, ms: u64) -> Instant {
        self.began + Duration::from_millis(ms)
    }

    fn turn(&mut self, core: usize, ms: u64, change: impl FnOnce(&mut ProgressSample)) {
        self.states[core] =
            ProgressSample { at: self.time(ms), occupied_us: 0, ..self.states[core] };
        change(&mut self.states[core]);
        self.cores[core].progress.lock().record(self.states[core]);
    }

    fn dequeue(&mut self, requested: u64) {
        self.turn(0, 12, |it| {
            it.taken = NUMBER;
            it.requested = requested;
        });
    }

    /// Core 1 logs the request as revision 3.
    fn log(&mut self, ms: u64) {
        self.turn(1, ms, |it| {
            it.latest = at(3);
            it.finished = at(2);
            it.logged += 1;
        });
    }

    fn delay(&self, number: u64, cause: Wait, from_ms: u64, to_ms: u64) {
        let mut delayed = self.cores[0].delayed.lock();
        delayed.begin(number, cause, self.time(from_ms));
        delayed.end(number, self.time(to_ms));
    }

    /// The waits in milliseconds of a request that ends at 100 ms.
    fn waits(&self, needs: Needs, lane: Option<u16>, revision: Option<i64>) -> String {
        let request = RequestTrace { number: NUMBER, needs, revision: revision.map(Revision) };
        let breakdown = Breakdown::new(&self.cores, &self.cores[0], self.time(10), self.time(100));
        let waits = breakdown.of(request, lane.map(LaneId));
        let causes = Wait::ALL.into_iter().filter(|wait| !waits[*wait].is_zero());
        let texts: Vec<_> =
            causes.map(|it| format!("{} {}", it.name(), waits[it].as_millis())).collect();
        texts.join(", ")
    }

    fn put(&self) -> String {
        self.waits(Needs::Commit, Some(1), Some(3))
    }

    fn failed_put(&self) -> String {
        self.waits(Needs::Commit, Some(1), None)
    }

    fn range(&self) -> String {
        self.waits(Needs::Confirmation, None, Some(1))
    }
}

#[test]
fn a_write_waits_for_its_disk_its_quorum_and_other_lanes() {
    let mut member = Member::leader();
    member.dequeue(0);
    member.log(12);
    assert_eq!(member.failed_put(), "disk 88, core 2");
    member.turn(1, 20, |it| it.durable = 1);
    assert_eq!(member.failed_put(), "disk 8, quorum 80, core 2");
    member.turn(1, 50, |it| it.finished = at(3));
    assert_eq!(member.failed_put(), "disk 8, quorum 30, lane 50, core 2");
    member.turn(1, 100, |it| it.watermark = at(3));
    assert_eq!(member.put(), "disk 8, quorum 30, lane 50, core 2");
}

#[test]
fn a_failed_write_is_not_taken_for_the_one_just_before_it() {
    let mut member = Member::new(true, false);
    member.turn(1, 11, |it| {
        it.logged = 1;
        it.durable = 1;
    });
    member.dequeue(0);
    member.log(12);
    assert_eq!(member.failed_put(), "disk 88, core 2");
}

#[test]
fn a_failed_write_is_found_if_its_lane_logs_it_before_the_clients_core_finishes_its_turn() {
    let mut member = Member::new(true, false);
    member.log(11);
    member.turn(0, 15, |it| {
        it.taken = NUMBER;
        it.occupied_us = 5000;
    });
    assert_eq!(member.failed_put(), "disk 85, core 5");
}

#[test]
fn a_failed_write_that_its_lane_logs_late_is_not_taken_for_one_before_its_arrival() {
    let mut member = Member::new(true, false);
    member.turn(1, 9, |it| {
        it.logged = 1;
        it.durable = 1;
    });
    member.turn(0, 12, |it| {
        it.taken = NUMBER;
        it.occupied_us = 5000;
    });
    member.log(20);
    assert_eq!(member.failed_put(), "disk 80, core 2");
}

#[test]
fn a_single_member_never_waits_for_a_quorum() {
    let mut member = Member::new(true, false);
    member.dequeue(0);
    member.log(12);
    member.turn(1, 20, |it| it.durable = 1);
    assert_eq!(member.put(), "disk 8, core 82");
    assert_eq!(member.range(), "core 2");
}

#[test]
fn a_core_that_notices_a_completed_write_late_is_to_blame() {
    let mut member = Member::leader();
    member.dequeue(0);
    member.log(12);
    member.turn(1, 100, |it| {
        it.durable = 1;
        it.occupied_us = 80_000;
    });
    assert_eq!(member.put(), "disk 8, core 82");
}

#[test]
fn a_pause_is_not_charged_to_a_write_that_completes_some_turns_later() {
    let mut member = Member::new(true, false);
    member.dequeue(0);
    member.log(12);
    for (from, to) in [(1, 5), (15, 95)] {
        member.cores[0].progress.lock().record_pause(member.time(from)..member.time(to));
    }
    member.turn(1, 95, |it| it.occupied_us = 80_000);
    member.turn(1, 97, |it| it.durable = 1);
    assert_eq!(member.put(), "disk 5, core 85");
}

#[test]
fn a_request_that_is_never_dequeued_waits_for_its_core() {
    assert_eq!(Member::leader().failed_put(), "core 90");
}

#[test]
fn only_a_requests_own_delays_count() {
    for cause in [Wait::Latch, Wait::Value, Wait::Backpressure, Wait::Memory] {
        let mut member = Member::leader();
        member.dequeue(0);
        // Another request's record is slow while this one is set aside.
        member.turn(1, 14, |it| it.logged = 1);
        member.turn(1, 80, |it| it.durable = 1);
        member.log(90);
        member.delay(NUMBER + 1, Wait::Latch, 0, 100);
        for breakdown in [Member::put, Member::failed_put] {
            member.delay(NUMBER, cause, 12, 90);
            assert_eq!(breakdown(&member), format!("disk 10, {} 78, core 2", cause.name()));
        }
    }
}

#[test]
fn a_write_waits_for_a_large_revision_only_if_that_comes_first() {
    for (large, expected) in [(2, "large_revision 88, core 2"), (4, "disk 88, core 2")] {
        let mut member = Member::leader();
        member.dequeue(0);
        member.log(12);
        member.turn(1, 100, |it| {
            it.durable = 1;
            it.large_revision = Revision(large);
            it.watermark = at(3);
        });
        assert_eq!(member.put(), expected);
    }
}

#[test]
fn a_read_on_the_leader_waits_for_a_quorum_unless_it_is_serializable() {
    let mut member = Member::leader();
    member.dequeue(1);
    member.log(12);
    assert_eq!(member.range(), "quorum 88, core 2");
    member.turn(0, 60, |it| it.confirmed = 1);
    assert_eq!(member.range(), "quorum 48, core 2");
    assert_eq!(member.waits(Needs::Nothing, None, Some(1)), "core 2");
    // A transaction that reads nothing above the watermark does not wait for the pending write.
    assert_eq!(member.waits(Needs::Leader, Some(1), Some(1)), "quorum 48, core 2");
}

#[test]
fn a_lease_grant_waits_for_lane_0() {
    let mut member = Member::leader();
    member.turn(0, 12, |it| {
        it.taken = NUMBER;
        it.latest = it.latest.next_control();
        it.logged = 1;
    });
    member.turn(0, 30, |it| it.durable = 1);
    assert_eq!(member.waits(Needs::Commit, None, Some(1)), "disk 18, quorum 70, core 2");
}

#[test]
fn a_forwarded_write_waits_for_the_leader_and_then_for_this_member() {
    for lag in [Wait::Backpressure, Wait::Memory] {
        let mut member = Member::follower();
        member.dequeue(0);
        assert_eq!(member.failed_put(), "quorum 88, core 2");
        member.turn(1, 14, |it| it.logged = 1);
        member.turn(0, 20, |it| {
            it.latest = at(3);
            it.lag = lag;
        });
        assert_eq!(member.failed_put(), "disk 80, quorum 8, core 2");
        member.turn(1, 50, |it| it.durable = 1);
        member.turn(0, 90, |it| it.finished = at(3));
        member.turn(1, 95, |it| it.watermark = at(3));
        assert_eq!(member.put(), format!("disk 30, quorum 13, {} 40, core 7", lag.name()));
    }
}

#[test]
fn a_forwarded_write_waits_for_a_large_revision_on_both_members() {
    let mut member = Member::follower();
    member.dequeue(0);
    member.turn(0, 50, |it| {
        it.latest = at(3);
        it.large_revision = Revision(2);
    });
    member.turn(1, 100, |it| it.watermark = at(3));
    assert_eq!(member.put(), "large_revision 88, core 2");
}

#[test]
fn a_read_on_a_follower_waits_for_the_leader_and_then_for_this_member() {
    let mut member = Member::follower();
    member.dequeue(1);
    member.turn(1, 14, |it| it.logged = 1);
    assert_eq!(member.range(), "quorum 88, core 2");
    member.turn(0, 20, |it| {
        it.confirmed = 1;
        it.latest = at(2);
    });
    member.turn(1, 70, |it| {
        it.durable = 1;
        it.watermark = at(2);
    });
    member.delay(NUMBER, Wait::Value, 70, 99);
    assert_eq!(member.range(), "disk 50, quorum 8, value 29, core 2");
}
