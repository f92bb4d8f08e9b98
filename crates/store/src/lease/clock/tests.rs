//! Tests of lease deadlines, including a model test in which the log can lose its tail.

use std::collections::{BTreeMap, VecDeque};

use cored_random::Random;

use super::*;

const A: LeaseId = LeaseId(10);
const B: LeaseId = LeaseId(-20);

#[test]
fn a_clock_starts_with_the_logged_remaining_ttls() {
    let mut table = Table::default();
    table.grant(A, 100);
    table.grant(B, 100);
    table.set_left(A, 30);
    let mut clock = Clock::of(&table, 1_000);
    assert!(clock.by_expiry().eq([A, B]));
    assert_eq!(clock.take_times_to_log(11_000, 9), [(B, 90), (A, 20)]);
    assert_eq!(clock.expired(30_999, 9), []);
    assert_eq!(clock.expired(31_000, 9), [A]);
}

#[test]
fn a_lease_behaves_the_same_before_it_is_indexed() {
    let count = 3 * INHERITED_PER_STEP as i64;
    let mut table = Table::default();
    for id in 1..=count {
        table.grant(LeaseId(id), 10);
    }
    let [renewed, revoked, untouched] = [count, count - 1, count - 2].map(LeaseId);
    let mut clock = Clock::of(&table, 1_000);
    assert_eq!(clock.renew(renewed, 5_000), Some(Renewal { ttl_s: 10, must_log: false }));
    clock.revoke(revoked);
    let left = Some(TimeToLive { granted_s: 10, remaining_s: 6 });
    assert_eq!(clock.time_to_live(untouched, 5_000), left);
    assert_eq!(clock.by_expiry().count(), table.len() - 1);
    while clock.inherit_some() {}
    assert_eq!(clock.expired(10_999, usize::MAX), []);
    assert_eq!(clock.expired(11_000, usize::MAX).len(), table.len() - 2);
    assert_eq!(clock.expired(15_000, usize::MAX), [renewed]);
}

#[test]
fn an_expired_lease_is_reported_once_unless_retried() {
    let mut clock = Clock::default();
    clock.grant(A, 10, 1_000);
    clock.grant(B, 5, 1_000);
    assert_eq!(clock.expired(5_999, 9), []);
    assert!(clock.by_expiry().eq([B, A]));
    assert_eq!(clock.time_to_live(B, 5_999), Some(TimeToLive { granted_s: 5, remaining_s: 0 }));
    assert_eq!(clock.expired(20_000, 1), [B], "earliest deadline first");
    assert!(clock.by_expiry().eq([B, A]), "includes leases being revoked");
    assert_eq!(clock.expired(20_000, 9), [A]);
    assert_eq!(clock.expired(20_000, 9), []);
    assert_eq!(clock.renew(A, 20_000), None, "it is being revoked");
    clock.retry(A);
    clock.retry(LeaseId(77));
    assert_eq!(clock.expired(20_000, 9), [A]);
    clock.revoke(A);
    clock.revoke(A);
    clock.retry(A);
    assert_eq!(clock.expired(20_000, 9), []);
    assert_eq!(clock.time_to_live(A, 20_000), None);
}

#[test]
fn renewal_fails_after_the_deadline() {
    let mut clock = Clock::default();
    clock.grant(A, 10, 0);
    assert_eq!(clock.renew(A, 9_999), Some(Renewal { ttl_s: 10, must_log: false }));
    assert_eq!(clock.renew(A, 19_999), None, "expired, though not revoked yet");
    assert_eq!(clock.renew(B, 0), None);
    assert_eq!(clock.expired(19_999, 9), [A]);
}

#[test]
fn a_renewal_must_be_logged_once_a_shorter_ttl_was_logged() {
    let mut table = Table::default();
    table.grant(A, 100);
    let mut clock = Clock::of(&table, 0);
    assert_eq!(clock.take_times_to_log(999, 9), []);
    assert_eq!(clock.take_times_to_log(10_000, 9), [(A, 90)]);
    assert_eq!(clock.take_times_to_log(10_000, 9), []);
    let must_log = Some(Renewal { ttl_s: 100, must_log: true });
    assert_eq!(clock.renew(A, 10_001), must_log, "an in-flight record counts too");
    clock.logged(&[(A, 90)]);
    assert_eq!(clock.renew(A, 10_002), must_log);
    clock.logged(&[(A, 0)]);
    assert_eq!(clock.renew(A, 10_003), Some(Renewal { ttl_s: 100, must_log: false }));
    assert_eq!(clock.take_times_to_log(109_000, 9), []);
    clock.logged(&[(LeaseId(77), 5)]);
}

#[test]
fn a_holder_that_renews_in_time_causes_no_record() {
    let mut clock = Clock::default();
    clock.grant(A, 30, 0);
    for now_ms in (0..300_000).step_by(29_000) {
        assert_eq!(clock.take_times_to_log(now_ms, 9), []);
        assert_eq!(clock.renew(A, now_ms), Some(Renewal { ttl_s: 30, must_log: false }));
    }
}

#[test]
fn a_lease_that_nobody_renews_expires_although_leaders_keep_changing() {
    for term_ms in [1_000, 2_900, 6_900, 200_000] {
        let mut table = Table::default();
        table.grant(A, 600);
        let mut clock = Clock::of(&table, 0);
        let expires = |now_ms: u64| {
            for (id, left_s) in clock.take_times_to_log(now_ms, 9) {
                table.set_left(id, left_s);
            }
            let has_expired = !clock.expired(now_ms, 9).is_empty();
            if now_ms.is_multiple_of(term_ms) {
                clock = Clock::of(&table, now_ms);
            }
            has_expired
        };
        let expired_s = (0..3_000_000).step_by(100).position(expires).expect("it expires") / 10;
        assert!((600..1800).contains(&expired_s), "{expired_s} s with terms of {term_ms} ms");
    }
}

#[test]
fn a_clean_shutdown_logs_the_remaining_ttls() {
    let mut table = Table::default();
    table.grant(A, 100);
    table.set_left(A, 40);
    let mut clock = Clock::of(&table, 0);
    clock.grant(B, 60, 0);
    assert_eq!(clock.time_to_live(A, 0), Some(TimeToLive { granted_s: 100, remaining_s: 40 }));
    assert_eq!(clock.all_remaining(3_100), [(B, 57), (A, 37)]);
    assert_eq!(clock.all_remaining(3_100), [], "they are logged already");
    clock.grant(A, 9_000_000_000, u64::MAX - 5);
    assert_eq!(clock.expired(u64::MAX - 1, 9), [B], "A's deadline saturates");
}

#[derive(Clone, Copy)]
struct ModelLease {
    ttl_s: i64,
    deadline_ms: u64,
    /// The remaining TTL that the lease would get after a crash.
    durable_s: i64,
    ending: bool,
}

#[test]
fn a_crash_never_shortens_what_was_acknowledged() {
    for seed in 0..30_u64 {
        run_random_history(seed);
    }
}

fn run_random_history(seed: u64) {
    let mut random = Random::new(seed);
    let mut next = |below| random.below(below);
    let mut clock = Clock::default();
    let mut model: BTreeMap<LeaseId, ModelLease> = BTreeMap::new();
    // Records that are not durable yet, in order.
    let mut log: VecDeque<(LeaseId, i64)> = VecDeque::new();
    let mut now_ms = 0;
    for _ in 0..2_000 {
        now_ms += next(1_500);
        let id = LeaseId(next(12) as i64);
        match next(8) {
            0 if !model.contains_key(&id) => {
                let ttl_s = 2 + next(120) as i64;
                clock.grant(id, ttl_s, now_ms);
                let deadline_ms = now_ms + ttl_s as u64 * 1000;
                let known = ModelLease { ttl_s, deadline_ms, durable_s: ttl_s, ending: false };
                model.insert(id, known);
            }
            1 if next(4) == 0 => {
                clock.revoke(id);
                model.remove(&id);
                log.retain(|(other, _)| *other != id);
            }
            2 | 3 => {
                let renewed = clock.renew(id, now_ms);
                let known = model.get_mut(&id);
                let Some(known) = known.filter(|k| !k.ending && k.deadline_ms > now_ms) else {
                    assert_eq!(renewed, None);
                    continue;
                };
                known.deadline_ms = now_ms + known.ttl_s as u64 * 1000;
                let Renewal { ttl_s, must_log } = renewed.expect("the lease is alive");
                assert_eq!(ttl_s, known.ttl_s);
                if must_log {
                    log.push_back((id, 0));
                } else {
                    // Acknowledged without logging, so the lease must get its full TTL after any
                    // crash.
                    assert_eq!(known.durable_s, known.ttl_s);
                    assert!(log.iter().all(|(other, left_s)| *other != id || *left_s == 0));
                }
            }
            4 => {
                let max = next(4) as usize;
                let mut due: Vec<(u64, LeaseId)> = model
                    .iter()
                    .filter(|(_, known)| !known.ending && known.deadline_ms <= now_ms)
                    .map(|(id, known)| (known.deadline_ms, *id))
                    .collect();
                due.sort_unstable();
                let due: Vec<LeaseId> = due.into_iter().take(max).map(|(_, id)| id).collect();
                assert_eq!(clock.expired(now_ms, max), due);
                for id in due {
                    model.get_mut(&id).expect("in the model").ending = true;
                    if next(2) == 0 {
                        clock.retry(id);
                        model.get_mut(&id).expect("in the model").ending = false;
                    }
                }
            }
            5 if next(20) == 0 => {
                // A crash: records that are not durable are lost.
                log.clear();
                let mut table = Table::default();
                for (&id, known) in &mut model {
                    table.grant(id, known.ttl_s);
                    table.set_left(id, known.durable_s);
                    known.deadline_ms = now_ms + known.durable_s as u64 * 1000;
                    known.ending = false;
                }
                clock = Clock::of(&table, now_ms);
            }
            _ => {
                for _ in 0..next(4) {
                    let Some((id, left_s)) = log.pop_front() else { break };
                    clock.logged(&[(id, left_s)]);
                    let known = model.get_mut(&id).expect("revoking clears its records");
                    known.durable_s = if left_s == 0 { known.ttl_s } else { left_s };
                }
            }
        }
        for (id, left_s) in clock.take_times_to_log(now_ms, 100) {
            let known = model[&id];
            let left_ms = known.deadline_ms.saturating_sub(now_ms);
            assert_eq!(left_s, (left_ms.div_ceil(1000) as i64).max(1));
            log.push_back((id, left_s));
        }
        for (id, known) in &model {
            let left_s = (known.deadline_ms.saturating_sub(now_ms) / 1000) as i64;
            assert_eq!(
                clock.time_to_live(*id, now_ms),
                Some(TimeToLive { granted_s: known.ttl_s, remaining_s: left_s })
            );
        }
    }
}
