//! Runs suites whose steps are stand-ins, with the real shell functions.

use super::*;

const HOUR_S: u64 = 3600;
const BROKEN: Need = Need { name: "broken", steps: &["false"] };
const ENDLESS: Need = Need { name: "endless", steps: &["sleep 1000"] };

const fn suite(name: &'static str, steps: &'static [&'static str]) -> Suite {
    Suite { name, about: "", mode: Mode::Foreground, seconds: 0, needs: &[], steps }
}

fn report(suites: &[&Suite], run: impl FnOnce(&Runner<'_>)) -> Report {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let logs = env::temp_dir().join(format!("xtask-{}-{}", std::process::id(), suites[0].name));
    let runner = Runner::new(&root, logs, "", suites, &|_| ()).expect("a directory");
    run(&runner);
    let report = runner.finish(Vec::new(), Duration::ZERO);
    fs::remove_dir_all(&report.logs).expect("removed");
    report
}

fn outcomes(report: &Report) -> Vec<Outcome> {
    report.suites.iter().map(|row| row.outcome.clone()).collect()
}

fn passes(suite: &Suite) -> bool {
    !report(&[suite], |runner| runner.run_all(&[suite])).has_failed()
}

fn after(seconds: u64) -> Instant {
    Instant::now() + Duration::from_secs(seconds)
}

#[test]
fn a_suite_that_lacks_a_need_fails() {
    const ROOT: Need = Need { name: "root", ..BROKEN };
    assert!(!passes(&Suite { needs: &[ROOT], ..suite("lacking", &["true"]) }));
}

#[test]
fn a_test_that_would_be_skipped_fails() {
    const SKIP: &str = "PYTHONPATH=tests python3 -B -c 'import harness; harness.skip(\"a tool\")'";
    assert!(passes(&suite("variable", &[r#"[ "$CI" = true ]"#])));
    assert!(!passes(&suite("skipping", &[SKIP])));
}

#[test]
fn a_check_that_has_not_run_needs_an_excuse_and_is_named() {
    assert!(!passes(&suite("unexcused", &["not_run advisories; not_run licenses"])));
    let excused = suite("excused", &["not_run advisories"]);
    let report = report(&[&excused], |runner| runner.run_all(&[&excused]));
    assert!(!report.has_failed());
    assert!(report.to_string().contains("=== did not run\nadvisories: "), "{report}");
}

#[test]
fn each_filter_must_match_a_test() {
    const CARGO: &str = r#"cargo() {
        echo 'archive::slow: test'
        [[ $* == *--ignored* ]] || echo 'follow::quick: test'
    }"#;
    let passes_with = |arguments: &str| {
        let step = format!("{CARGO}; tests {arguments}").leak();
        passes(&suite("filters", Vec::leak(vec![&*step])))
    };
    assert!(passes_with("--test integration archive:: -- --ignored --test-threads 1 slow"));
    assert!(passes_with("--lib quick"));
    assert!(!passes_with("--test integration -- --ignored archive:: renamed:: slow"));
    assert!(!passes_with("--lib follow:: -- --ignored archive::"));
    assert!(!passes_with("--lib follow:: -- archive::"), "it is ignored");
    assert!(!passes_with("--lib"));
}

#[test]
fn a_suite_that_might_not_fit_is_left_out_and_a_shorter_one_runs() {
    let long = Suite { seconds: HOUR_S, needs: &[BROKEN], ..suite("long", &["false"]) };
    let short = Suite { seconds: 60, ..suite("short", &["true"]) };
    let suites = [&long, &short];
    let report = report(&suites, |runner| runner.run_until(&suites, after(HOUR_S * 3 / 2)));
    assert_eq!(outcomes(&report), [Outcome::LeftOut, Outcome::Passed]);
    assert!(!report.has_failed());
    assert!(report.to_string().contains("left out for lack of time: long\n"), "{report}");
}

#[test]
fn a_need_is_stopped_when_its_suite_no_longer_fits_but_a_broken_one_fails() {
    let waiting = Suite { seconds: HOUR_S, needs: &[ENDLESS], ..suite("waiting", &["false"]) };
    let broken = Suite { needs: &[BROKEN, ENDLESS], ..suite("unprepared", &["true"]) };
    let suites = [&waiting, &broken];
    let deadline = after(TIME_MARGIN * HOUR_S + 1);
    let report = report(&suites, |runner| runner.run_until(&suites, deadline));
    assert_eq!(outcomes(&report), [Outcome::LeftOut, Outcome::Failed("needs broken".into())]);
}

#[test]
fn a_suite_that_hangs_until_the_deadline_fails() {
    let hanging = suite("hanging", &["sleep 1000"]);
    let report = report(&[&hanging], |runner| runner.test(&hanging, foreground(Some(after(0)))));
    assert!(matches!(&outcomes(&report)[..], [Outcome::Failed(why)] if why.contains("deadline")));
}
