use std::cell::RefCell;

use super::*;

mod coverage;
mod scaling;

thread_local!(static LINES: RefCell<Vec<String>> = RefCell::default());

fn keep(line: &str) {
    LINES.with_borrow_mut(|lines| lines.push(line.to_owned()));
}

#[test]
fn a_seed_determines_the_run() {
    let one = run(7, Plan::default()).expect("no violation");
    let two = run(7, Plan::default()).expect("no violation");
    assert_eq!(one, two);
    assert_ne!(one.fingerprint, run(8, Plan::default()).expect("no violation").fingerprint);
    assert!(one.statistics.responses > 20, "{one:?}");
}

#[test]
fn a_trace_shows_the_run_and_does_not_change_it() {
    let (one, three) = (Plan::default(), Plan { steps: 3000, ..Plan::cluster(3) });
    let common = ["asks member ", "response to request ", "leads epoch ", ": write at "];
    for (plan, also) in [(one, "checkpoint at revision "), (three, "gets from member ")] {
        let plan = Plan { overrides: &[("checkpoint_log_bytes", 16_000)], ..plan };
        let outcome = run(4, Plan { trace: Some(keep), ..plan }).expect("no violation");
        assert_eq!(outcome, run(4, plan).expect("no violation"));
        let lines = LINES.take();
        for part in common.into_iter().chain([also]) {
            assert!(lines.iter().any(|line| line.contains(part)), "no {part:?}");
        }
        let longest = lines.iter().max_by_key(|line| line.len()).expect("lines");
        assert!(longest.len() < 600, "{longest}");
    }
}

#[test]
fn a_run_stops_at_the_given_time() {
    let plan = Plan { until_ms: 1000, trace: Some(keep), ..Plan::default() };
    run(7, plan).expect("no violation");
    let last = LINES.take().pop().expect("lines");
    let now_ms: u64 = last.trim_start().split(' ').next().unwrap_or_default().parse().expect("ms");
    assert!((500..1000).contains(&now_ms), "{last}");
}

#[test]
fn no_violation_with_one_member() {
    no_violation(Plan::default(), 250);
}

#[test]
fn no_violation_with_three_members() {
    no_violation(Plan::cluster(3), 70);
}

#[test]
fn no_violation_with_five_members() {
    no_violation(Plan::cluster(5), 15);
}

#[test]
fn no_violation_while_a_single_member_grows_into_a_cluster() {
    no_violation(Plan::cluster(1), 20);
}

#[test]
fn no_violation_while_a_standby_takes_over() {
    no_violation(Plan { follows: true, ..Plan::default() }, 40);
    no_violation(Plan { follows: true, ..Plan::cluster(3) }, 30);
}

#[test]
fn a_standby_rejects_a_source_with_the_same_hash_and_other_values() {
    let overrides = &[("rewrite_source", 1), ("values", 1)];
    no_violation(Plan { follows: true, overrides, ..Plan::default() }, 40);
}

#[test]
fn malformed_messages_do_not_crash_other_members() {
    no_violation(Plan::malformed(), 60);
}

#[test]
fn sustained_writes_stay_within_the_memory_limits() {
    no_violation(Plan::load(1), 4);
    no_violation(Plan::load(3), 1);
}

/// Runs `seeds` seeds, or `COREDSIM_TIMES` times as many.
fn no_violation(plan: Plan, seeds: u64) {
    let times = std::env::var("COREDSIM_TIMES").map_or(1, |times| times.parse().expect("a number"));
    let report = Batch::new(0..seeds * times).run(plan);
    assert_eq!(report.failed(), 0, "\n{report}");
}
