//! The summary of a run. Each suite has passed, failed or not run, and the summary says which.

use std::path::PathBuf;
use std::time::Duration;
use std::{fmt, fs};

use crate::environment::is_ci;

#[derive(Clone, Debug, PartialEq)]
pub enum Outcome {
    Passed,
    /// With the step, the need or the check that is to blame.
    Failed(String),
    /// The gate had no time for it.
    LeftOut,
}

pub struct Row {
    pub name: &'static str,
    pub seconds: u64,
    pub outcome: Outcome,
}

/// A check that may pass the gate without running.
#[derive(Debug, PartialEq)]
pub struct Excuse {
    pub check: &'static str,
    pub reason: &'static str,
}

pub struct Report {
    pub needs: Vec<Row>,
    pub suites: Vec<Row>,
    pub excused: Vec<&'static Excuse>,
    /// The suites that the gate's changes do not select.
    pub unselected: Vec<&'static str>,
    pub logs: PathBuf,
    pub duration: Duration,
}

impl Report {
    pub fn has_failed(&self) -> bool {
        self.suites.iter().any(|row| matches!(row.outcome, Outcome::Failed(_)))
    }

    /// Writes the end of a suite's output, which is usually why it has failed.
    fn write_log_end(&self, out: &mut fmt::Formatter<'_>, name: &str) -> fmt::Result {
        const LINES: usize = 50;
        // A suite that lacked a need has not run.
        let Ok(log) = fs::read(self.logs.join(format!("{name}.log"))) else { return Ok(()) };
        let log = String::from_utf8_lossy(&log);
        writeln!(out, "\n=== the end of {name}")?;
        let skipped = log.lines().count().saturating_sub(LINES);
        log.lines().skip(skipped).try_for_each(|line| writeln!(out, "{line}"))
    }
}

impl fmt::Display for Report {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        for row in &self.suites {
            if is_ci() && matches!(row.outcome, Outcome::Failed(_)) {
                self.write_log_end(out, row.name)?;
            }
        }
        let mut left_out = Vec::new();
        for (title, rows) in [("builds and installs", &self.needs), ("suites", &self.suites)] {
            writeln!(out, "\n=== {title}")?;
            for Row { name, seconds, outcome } in rows {
                match outcome {
                    Outcome::Passed => writeln!(out, "{name:<20}{seconds:>6} s  ok")?,
                    Outcome::Failed(why) => {
                        writeln!(out, "{name:<20}{seconds:>6} s  FAILED: {why}")?
                    }
                    Outcome::LeftOut => left_out.push(*name),
                }
            }
        }
        if !(left_out.is_empty() && self.unselected.is_empty() && self.excused.is_empty()) {
            writeln!(out, "\n=== did not run")?;
        }
        if !left_out.is_empty() {
            writeln!(out, "left out for lack of time: {}", left_out.join(" "))?;
        }
        if !self.unselected.is_empty() {
            writeln!(out, "not selected by the changes: {}", self.unselected.join(" "))?;
        }
        for Excuse { check, reason } in &self.excused {
            writeln!(out, "{check}: {reason}")?;
        }
        let verdict = if self.has_failed() { "FAILED" } else { "passed" };
        writeln!(out, "\n=== {verdict} in {} s; the times above overlap", self.duration.as_secs())
    }
}
