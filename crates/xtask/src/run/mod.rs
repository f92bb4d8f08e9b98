//! Runs suites. A suite stops at its first failure, and the others still run. Nothing is retried.
//!
//! A suite that cannot run has failed, and so has one with a check that cannot run. The only
//! exceptions are the [`EXCUSES`], and the suites that [`Runner::run_until`] leaves out.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::{Mutex, OnceLock};
use std::time::{Duration, Instant};
use std::{env, io, thread};

use crate::environment::is_ci;
use crate::report::{Excuse, Outcome, Report, Row};
use crate::suites::{DEBUG, EXCUSES, Mode, Need, Suite};

/// Before a deadline, a suite starts only if this many times its usual duration is left.
const TIME_MARGIN: u64 = 2;

pub struct Runner<'a> {
    /// The root of the repository.
    root: &'a Path,
    logs: PathBuf,
    tools: &'a str,
    note_pass: &'a (dyn Fn(&Suite) + Sync),
    /// The result of each need, by name. It is installed once.
    needs: BTreeMap<&'static str, OnceLock<Row>>,
    suites: Mutex<Vec<Row>>,
    excused: Mutex<Vec<&'static Excuse>>,
}

/// How the steps of a suite or a need are run.
#[derive(Clone, Copy)]
struct Conditions {
    niceness: u8,
    /// Whether the output goes to a log, instead of standard output.
    is_logged: bool,
    deadline: Option<Instant>,
}

/// The steps were stopped at their deadline.
#[derive(Debug, PartialEq)]
struct OutOfTime;

impl<'a> Runner<'a> {
    /// A runner for any of `suites`. It calls `note_pass` as soon as one has passed.
    pub fn new(
        root: &'a Path,
        logs: PathBuf,
        tools: &'a str,
        suites: &[&Suite],
        note_pass: &'a (dyn Fn(&Suite) + Sync),
    ) -> io::Result<Runner<'a>> {
        fs::create_dir_all(&logs)?;
        let needs = suites.iter().flat_map(|suite| suite.needs);
        Ok(Runner {
            root,
            logs,
            tools,
            note_pass,
            needs: needs.map(|need| (need.name, OnceLock::new())).collect(),
            suites: Mutex::default(),
            excused: Mutex::default(),
        })
    }

    /// Runs all `suites`, however long that takes. To keep the CPUs busy while tests wait for
    /// servers, all needs are installed concurrently from the start, and suites that only compute
    /// run in the background.
    pub fn run_all(&self, suites: &[&Suite]) {
        let (alone, shared): (Vec<&Suite>, _) =
            suites.iter().partition(|it| it.mode == Mode::Alone);
        thread::scope(|scope| {
            let needs = suites.iter().flat_map(|suite| suite.needs);
            // The debug build would keep the lints waiting for cargo's lock.
            for need in needs.filter(|need| need.name != DEBUG.name) {
                scope.spawn(move || self.install(need));
            }
            for suite in shared {
                if suite.mode == Mode::Background {
                    let conditions = Conditions { niceness: 19, is_logged: true, deadline: None };
                    scope.spawn(move || self.test(suite, conditions));
                } else {
                    self.test(suite, foreground(None));
                }
            }
        });
        alone.into_iter().for_each(|suite| self.test(suite, foreground(None)));
    }

    /// Runs `suites` one at a time, and leaves out each that might not finish by the `deadline`.
    ///
    /// A build or an installation takes seconds if it is cached, and many minutes if not, so it is
    /// simply stopped once its suite no longer fits. A suite that has started is never left out,
    /// because a hang would then pass the gate. If it is still running at the deadline, it fails.
    pub fn run_until(&self, suites: &[&Suite], deadline: Instant) {
        for suite in suites {
            let reserved = Duration::from_secs(TIME_MARGIN * suite.seconds);
            let latest_start = deadline.checked_sub(reserved);
            if latest_start.is_some_and(|it| self.prepare(suite, it).is_ok()) {
                self.test(suite, foreground(Some(deadline)));
            } else {
                self.record(Row { name: suite.name, seconds: 0, outcome: Outcome::LeftOut });
            }
        }
    }

    pub fn finish(self, unselected: Vec<&'static str>, duration: Duration) -> Report {
        Report {
            needs: self.needs.into_values().filter_map(OnceLock::into_inner).collect(),
            suites: self.suites.into_inner().expect("no thread panicked"),
            excused: self.excused.into_inner().expect("no thread panicked"),
            unselected,
            logs: self.logs,
            duration,
        }
    }

    /// Installs the needs of a suite, up to the first that fails.
    fn prepare(&self, suite: &Suite, deadline: Instant) -> Result<(), OutOfTime> {
        for need in suite.needs {
            let result = &self.needs[need.name];
            if result.get().is_none() && Instant::now() < deadline {
                self.announce(suite, need);
                let row = self.need_steps(need, Some(deadline))?;
                result.get_or_init(|| row);
            }
            if result.get().ok_or(OutOfTime)?.outcome != Outcome::Passed {
                return Ok(());
            }
        }
        if Instant::now() < deadline { Ok(()) } else { Err(OutOfTime) }
    }

    fn test(&self, suite: &Suite, conditions: Conditions) {
        let is_missing = |need: &&Need| {
            if self.needs[need.name].get().is_none() {
                self.announce(suite, need);
            }
            self.install(need).outcome != Outcome::Passed
        };
        if let Some(need) = suite.needs.iter().find(is_missing) {
            let outcome = Outcome::Failed(format!("needs {}", need.name));
            return self.record(Row { name: suite.name, seconds: 0, outcome });
        }
        if conditions.is_logged {
            println!("\n=== {} runs: {}", suite.name, self.log(suite.name).display());
        }
        let started = Instant::now();
        File::create(self.not_run_list(suite.name)).expect("the log directory is writable");
        let outcome = match self.steps(suite.name, suite.steps, conditions) {
            Ok(Outcome::Passed) => self.judge_checks_not_run(suite),
            Ok(outcome) => outcome,
            Err(OutOfTime) => Outcome::Failed(format!(
                "it was still running at the deadline, and should take {} s",
                suite.seconds
            )),
        };
        if conditions.is_logged {
            self.print_log(suite.name);
        }
        if outcome == Outcome::Passed {
            (self.note_pass)(suite);
        }
        self.record(Row { name: suite.name, seconds: started.elapsed().as_secs(), outcome });
    }

    /// Judges the checks that the steps of a suite have reported with `not_run`.
    fn judge_checks_not_run(&self, suite: &Suite) -> Outcome {
        let checks = fs::read_to_string(self.not_run_list(suite.name)).expect("it was created");
        for check in checks.lines() {
            match EXCUSES.iter().find(|excuse| excuse.check == check) {
                Some(excuse) => self.excused.lock().expect("no thread panicked").push(excuse),
                None => return Outcome::Failed(format!("{check} did not run")),
            }
        }
        Outcome::Passed
    }

    fn record(&self, row: Row) {
        self.suites.lock().expect("no thread panicked").push(row);
    }

    fn announce(&self, suite: &Suite, need: &Need) {
        println!("\n=== {} waits for {}: {}", suite.name, need.name, self.log(need.name).display());
    }

    /// Installs a need, or waits for the thread that does.
    fn install(&self, need: &Need) -> &Row {
        let install = || self.need_steps(need, None).expect("there is no deadline");
        self.needs[need.name].get_or_init(install)
    }

    fn need_steps(&self, need: &Need, deadline: Option<Instant>) -> Result<Row, OutOfTime> {
        let started = Instant::now();
        let conditions = Conditions { niceness: 0, is_logged: true, deadline };
        let outcome = self.steps(need.name, need.steps, conditions)?;
        if outcome != Outcome::Passed {
            self.print_log(need.name);
        }
        Ok(Row { name: need.name, seconds: started.elapsed().as_secs(), outcome })
    }

    /// Runs steps until one fails.
    fn steps(
        &self,
        name: &str,
        steps: &[&str],
        conditions: Conditions,
    ) -> Result<Outcome, OutOfTime> {
        let create = || File::create(self.log(name)).expect("the log directory is writable");
        let log = conditions.is_logged.then(create);
        for step in steps {
            let mut command = self.shell(name, step, conditions);
            if let Some(log) = &log {
                let copy = || log.try_clone().expect("a free file descriptor");
                command.stdout(copy()).stderr(copy());
            }
            if command.status().expect("`nice` is installed").success() {
                continue;
            }
            if conditions.deadline.is_some_and(|deadline| Instant::now() >= deadline) {
                return Err(OutOfTime);
            }
            return Ok(Outcome::Failed((*step).to_owned()));
        }
        Ok(Outcome::Passed)
    }

    fn shell(&self, name: &str, step: &str, conditions: Conditions) -> Command {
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
        command.args(["-n", &conditions.niceness.to_string()]);
        if let Some(deadline) = conditions.deadline {
            // `timeout` starts a process group, which Ctrl-C does not reach. So it is interrupted
            // when this process exits. It would take a duration of 0 for no limit.
            let seconds = deadline.saturating_duration_since(Instant::now()).as_secs() + 1;
            command.args(["setpriv", "--pdeathsig=INT", "timeout", "--kill-after=20"]);
            command.arg(seconds.to_string());
        }
        command.args(["bash", "-euo", "pipefail", "-c", &format!("{PRELUDE}\n{step}"), name, step]);
        command.current_dir(self.root).stdin(Stdio::null());
        // Test what a new user gets: the environment must not affect the build.
        for name in env::vars_os().filter_map(|(name, _)| name.into_string().ok()) {
            let starts = |prefix: &&str| name.starts_with(prefix);
            if ["CARGO_", "RUST"].iter().any(starts) && !KEPT.iter().any(starts) {
                command.env_remove(name);
            }
        }
        // With this variable, a test fails where it would otherwise be skipped.
        command.env("CI", "true");
        command.env("CACHED", self.tools).env("NOT_RUN", self.not_run_list(name));
        command
    }

    fn log(&self, name: &str) -> PathBuf {
        self.logs.join(format!("{name}.log"))
    }

    fn not_run_list(&self, name: &str) -> PathBuf {
        self.logs.join(format!("{name}.not-run"))
    }

    fn print_log(&self, name: &str) {
        let log = fs::read(self.log(name)).expect("the log was just written");
        print!("{}", String::from_utf8_lossy(&log));
    }
}

fn foreground(deadline: Option<Instant>) -> Conditions {
    // Nobody watches CI, and the report repeats the end of a log.
    Conditions { niceness: 0, is_logged: is_ci(), deadline }
}

#[cfg(test)]
mod tests;
