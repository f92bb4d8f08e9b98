use stateright::{Checker, HasDiscoveries, Model};

use crate::{Bounds, Rule, Spec};

const SMALL: Bounds = Bounds { records: 2, elections: 1, slow: 1, restarts: true };

/// Visits every state. Panics with the actions that lead to a violation, or if a state that must be
/// reachable is not.
fn check(bounds: Bounds) {
    let checker = Spec { bounds, without: None }.checker();
    let checker = checker.finish_when(HasDiscoveries::AnyFailures).spawn_dfs().join();
    println!("{bounds:?}: {} states", checker.unique_state_count());
    for (property, path) in checker.discoveries() {
        assert_eq!(
            checker.discovery_classification(property).to_string(),
            "example",
            "\"{property}\" fails after {:#?}",
            path.into_actions()
        );
    }
    checker.assert_properties();
}

#[test]
fn all_properties_hold_in_a_short_history() {
    check(SMALL);
}

#[test]
#[ignore = "takes 10 to 20 s"]
fn all_properties_hold_with_two_elections() {
    check(Bounds { records: 2, elections: 2, slow: 1, restarts: true });
}

#[test]
#[ignore = "takes 10 to 20 s"]
fn all_properties_hold_with_three_records() {
    check(Bounds { records: 3, elections: 1, slow: 1, restarts: true });
}

#[test]
#[ignore = "takes 10 to 20 s"]
fn all_properties_hold_when_all_members_restart() {
    check(Bounds { records: 1, elections: 1, slow: 3, restarts: true });
}

#[test]
#[ignore = "takes 10 to 20 s"]
fn all_properties_hold_when_all_members_are_slow() {
    check(Bounds { records: 3, elections: 1, slow: 3, restarts: false });
}

/// With `--nocapture`, prints a counterexample for each rule.
#[test]
fn every_rule_is_necessary() {
    for (rule, property) in [
        (Rule::Gate, "nothing seen is lost"),
        (Rule::ControlTakesPosition, "one history"),
        (Rule::ApplyCommitted, "nothing seen is lost"),
        (Rule::ApplyDurable, "no member goes back"),
        (Rule::ApplyWithoutGaps, "one history"),
        (Rule::ApplyAnnounced, "reads are linearizable"),
        (Rule::ApplyAfterBarriers, "every member can catch up"),
        (Rule::ResumeAfterBarriers, "nothing seen is lost"),
        (Rule::ResumeAtGap, "replay is complete"),
        (Rule::Void, "one history"),
        (Rule::ServeAfterEpochRecord, "reads are linearizable"),
        (Rule::StepDown, "reads are linearizable"),
        (Rule::ReadConfirmed, "reads are linearizable"),
        (Rule::ReadAtLeadersPosition, "reads are linearizable"),
        (Rule::CutBeforeUnapplied, "replay is complete"),
        (Rule::CutAtPosition, "equal cuts at equal positions"),
        (Rule::ForgetUpToCuts, "every member can catch up"),
        (Rule::InstallNotOlder, "acknowledged entries stay"),
        (Rule::InstallKeepsEntries, "acknowledged entries stay"),
        (Rule::RecoverUpToWatermark, "reads are linearizable"),
        (Rule::OpenAfterLog, "no member goes back"),
        (Rule::AloneIfComplete, "no member goes back"),
    ] {
        let checker = Spec { bounds: SMALL, without: Some(rule) }.checker();
        let checker = checker.finish_when(HasDiscoveries::AnyOf([property].into()));
        let path = checker.spawn_bfs().join().discovery(property);
        let path = path.unwrap_or_else(|| panic!("\"{property}\" holds without {rule:?}"));
        println!("Without {rule:?}, \"{property}\" fails after:");
        path.into_actions().iter().for_each(|action| println!("    {action:?}"));
    }
}
