//! Runs suites, and reports their results and times. A suite stops at its first failure, and the
//! others still run. Nothing is retried.
//!
//! To keep the CPUs busy while tests wait for servers, all needs are installed concurrently from
//! the start, and suites that only compute run in the background.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::process::{Command, Stdio};
use std::sync::{Mutex, OnceLock};
use std::time::Instant;
use std::{env, fmt, io, thread};

use crate::environment::{is_ci, output};
use crate::suites::{DEBUG, Mode, Need, ROOT, Suite};

const LOGS: &str = "target/xtask/logs";

#[derive(Clone, PartialEq)]
enum Outcome {
    Passed,
    /// With the step or the need that failed.
    Failed(String),
    /// Only outside CI.
    SkippedWithoutRoot,
}

struct Row {
    name: String,
    seconds: u64,
    outcome: Outcome,
}

pub struct Report {
    needs: Vec<Row>,
    suites: Vec<Row>,
    seconds: u64,
}

struct Runner<'a> {
    tools: &'a str,
    note_pass: &'a (dyn Fn(&Suite) + Sync),
    /// The result of each need, by name. It is installed once.
    needs: BTreeMap<&'a str, OnceLock<Row>>,
    suites: Mutex<Vec<Row>>,
}

/// Calls `note_pass` as soon as a suite has passed.
pub fn run(
    suites: &[&Suite],
    tools: &str,
    note_pass: &(dyn Fn(&Suite) + Sync),
) -> io::Result<Report> {
    let started = Instant::now();
    fs::create_dir_all(LOGS)?;
    output("cargo", &["fetch", "--locked"])?;
    let needs = || suites.iter().flat_map(|suite| suite.needs);
    let results = needs().map(|need| (need.name, OnceLock::new())).collect();
    let runner = Runner { tools, note_pass, needs: results, suites: Mutex::default() };
    let (alone, shared): (Vec<&Suite>, _) = suites.iter().partition(|it| it.mode == Mode::Alone);
    thread::scope(|scope| {
        let runner = &runner;
        // The debug build would keep the lints waiting for cargo's lock.
        for need in needs().filter(|need| need.name != DEBUG.name) {
            scope.spawn(move || runner.install(need));
        }
        for suite in shared {
            if suite.mode == Mode::Background {
                scope.spawn(move || runner.test(suite));
            } else {
                runner.test(suite);
            }
        }
    });
    alone.into_iter().for_each(|suite| runner.test(suite));
    Ok(Report {
        needs: runner.needs.into_values().filter_map(OnceLock::into_inner).collect(),
        suites: runner.suites.into_inner().expect("no thread panicked"),
        seconds: started.elapsed().as_secs(),
    })
}

impl Runner<'_> {
    fn test(&self, suite: &Suite) {
        let is_missing = |need: &&Need| {
            if self.needs[need.name].get().is_none() {
                println!("\n=== {0} waits for {1}: {LOGS}/{1}.log", suite.name, need.name);
            }
            self.install(need).outcome != Outcome::Passed
        };
        let not_run = |outcome| Row { name: suite.name.to_owned(), seconds: 0, outcome };
        let row = match suite.needs.iter().find(is_missing) {
            Some(need) if need.name == ROOT.name && !is_ci() => {
                not_run(Outcome::SkippedWithoutRoot)
            }
            Some(need) => not_run(Outcome::Failed(format!("needs {}", need.name))),
            // Nobody watches CI, and the report repeats the end of a log.
            None if suite.mode == Mode::Background || is_ci() => {
                let log = format!("{LOGS}/{}.log", suite.name);
                let niceness = if suite.mode == Mode::Background { 19 } else { 0 };
                println!("\n=== {} runs: {log}", suite.name);
                let row = self.steps(suite.name, suite.steps, niceness, Some(&log));
                print_log(&log);
                row
            }
            None => self.steps(suite.name, suite.steps, 0, None),
        };
        if row.outcome == Outcome::Passed {
            (self.note_pass)(suite);
        }
        self.suites.lock().expect("no thread panicked").push(row);
    }

    /// Installs a need, or waits for the thread that does.
    fn install(&self, need: &Need) -> &Row {
        self.needs[need.name].get_or_init(|| {
            let log = format!("{LOGS}/{}.log", need.name);
            let row = self.steps(need.name, need.steps, 0, Some(&log));
            if row.outcome != Outcome::Passed {
                print_log(&log);
            }
            row
        })
    }

    /// Runs steps until one fails. Their output goes to `log`, if there is one.
    fn steps(&self, name: &str, steps: &[&str], niceness: u8, log: Option<&str>) -> Row {
        let started = Instant::now();
        let log = log.map(|path| File::create(path).expect("the log directory is writable"));
        let fails = |step: &&&str| {
            let mut command = self.shell(name, step, niceness);
            if let Some(log) = &log {
                let copy = || log.try_clone().expect("a free file descriptor");
                command.stdout(copy()).stderr(copy());
            }
            !command.status().expect("`nice` is installed").success()
        };
        let failed = steps.iter().find(fails);
        let outcome = failed.map_or(Outcome::Passed, |step| Outcome::Failed((*step).to_owned()));
        Row { name: name.to_owned(), seconds: started.elapsed().as_secs(), outcome }
    }

    fn shell(&self, name: &str, step: &str, niceness: u8) -> Command {
        const PRELUDE: &str = r#". crates/xtask/functions.sh; printf '\n=== %s: %s\n' "$0" "$1""#;
        const KEPT: &[&str] = &[
            "CARGO_HOME",
            "CARGO_HTTP_",
            "CARGO_NET_",
            "CARGO_REGISTR",
            "CARGO_SOURCE_",
            "RUSTUP_",
        ];
        let mut command = Command::new("nice");
        command.args(["-n", &niceness.to_string(), "bash", "-euo", "pipefail", "-c"]);
        command.args([&format!("{PRELUDE}\n{step}"), name, step]).stdin(Stdio::null());
        // Test what a new user gets: the environment must not affect the build.
        for name in env::vars_os().filter_map(|(name, _)| name.into_string().ok()) {
            let starts = |prefix: &&str| name.starts_with(prefix);
            if ["CARGO_", "RUST"].iter().any(starts) && !KEPT.iter().any(starts) {
                command.env_remove(name);
            }
        }
        command.env("CACHED", self.tools);
        command
    }
}

fn print_log(path: &str) {
    print!("{}", String::from_utf8_lossy(&fs::read(path).expect("the log was just written")));
}

/// Writes the end of a suite's output, which is usually why it has failed.
fn write_log_end(out: &mut fmt::Formatter<'_>, name: &str) -> fmt::Result {
    const LINES: usize = 50;
    // A suite that lacked a need has not run.
    let Ok(log) = fs::read(format!("{LOGS}/{name}.log")) else { return Ok(()) };
    let log = String::from_utf8_lossy(&log);
    writeln!(out, "\n=== the end of {name}")?;
    let skipped = log.lines().count().saturating_sub(LINES);
    log.lines().skip(skipped).try_for_each(|line| writeln!(out, "{line}"))
}

impl Report {
    pub fn has_failed(&self) -> bool {
        self.suites.iter().any(|row| matches!(row.outcome, Outcome::Failed(_)))
    }
}

impl fmt::Display for Report {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        for row in &self.suites {
            if is_ci() && matches!(row.outcome, Outcome::Failed(_)) {
                write_log_end(out, &row.name)?;
            }
        }
        for (title, rows) in [("builds and installs", &self.needs), ("suites", &self.suites)] {
            writeln!(out, "\n=== {title}")?;
            for Row { name, seconds, outcome } in rows {
                write!(out, "{name:<20}{seconds:>6} s  ")?;
                match outcome {
                    Outcome::Passed => writeln!(out, "ok")?,
                    Outcome::Failed(step) => writeln!(out, "FAILED: {step}")?,
                    Outcome::SkippedWithoutRoot => writeln!(out, "skipped: needs root")?,
                }
            }
        }
        let verdict = if self.has_failed() { "FAILED" } else { "passed" };
        writeln!(out, "\n=== {verdict} in {} s; the times above overlap", self.seconds)
    }
}
