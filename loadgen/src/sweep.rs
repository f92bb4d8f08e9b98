//! Searches for the highest rate at which p99 stays below a limit, by doubling the rate until it
//! fails and then bisecting. This module only picks the next rate; it runs nothing.

use std::fmt::{self, Write};
use std::time::Duration;

use serde_json::{Value, json};

use crate::numbers::{grouped, milliseconds, milliseconds_or_dash};
use crate::record::quantile_ns;
use crate::run::{Job, Measurements};
use crate::validity;

/// A verdict on a p99 needs this many samples, so that ten of them lie above it. With 100 samples,
/// one slow request would decide it.
const SAMPLES_MIN: u64 = 1000;
/// The samples that a run aims at. The margin allows for random arrivals.
pub(crate) const SAMPLES_PLANNED: f64 = 2.0 * SAMPLES_MIN as f64;
/// The first rate, unless --rate is given or --duration needs a higher one.
const FIRST_PER_S: f64 = 1000.0;
/// The search stops when a good rate and a failed rate differ by at most this fraction.
const GAP: f64 = 0.05;
/// The search gives up after this many runs, in case the results are too noisy to converge.
const RUNS_MAX: usize = 60;
const RATE_MAX_PER_S: u64 = 500_000_000;
/// Above this CPU utilization, the load generator itself may be causing the high latencies.
const BUSY: f64 = 0.9;

/// A run at one rate.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Step {
    pub rate_per_s: u64,
    /// Response time.
    pub p99_ns: Option<u64>,
    /// Whether p99 was below the limit, the rate was reached, and all requests succeeded.
    pub holds: bool,
    /// Why the rate does not hold, whatever its p99 is.
    pub fault: Option<&'static str>,
    /// The load generator's CPU utilization, as a fraction of its threads' capacity.
    pub own_use: f64,
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let rate = grouped(self.rate_per_s as f64);
        let p99 = milliseconds_or_dash(self.p99_ns);
        write!(
            f,
            "{rate} per second: p99 {p99} ms, {}",
            if self.holds { "held" } else { "not held" }
        )?;
        self.fault.map_or(Ok(()), |fault| write!(f, ": {fault}"))
    }
}

/// A search and its runs so far.
#[derive(Clone, Debug)]
pub struct Sweep {
    slo: Duration,
    first_per_s: u64,
    steps: Vec<Step>,
    /// Why the latest run allows no verdict. The search then fails.
    inconclusive: Option<String>,
}

impl Sweep {
    /// `duration` is that of each run, if the user has set it.
    pub fn new(slo: Duration, rate_per_s: Option<f64>, duration: Option<Duration>) -> Sweep {
        let enough_per_s = duration.map_or(0.0, |it| SAMPLES_PLANNED / it.as_secs_f64());
        let first_per_s = rate_per_s.unwrap_or(FIRST_PER_S.max(enough_per_s)) as u64;
        let first_per_s = first_per_s.clamp(1, RATE_MAX_PER_S);
        Sweep { slo, first_per_s, steps: Vec::new(), inconclusive: None }
    }

    /// Records the run at the rate that [`Sweep::next_rate`] returned. Returns `None` if the run
    /// allows no verdict.
    pub fn add(
        &mut self,
        rate_per_s: u64,
        job: &Job,
        measured: &Measurements,
        has_failures: bool,
    ) -> Option<Step> {
        if let Some(reason) = why_inconclusive(job, measured, has_failures) {
            let rate = grouped(rate_per_s as f64);
            self.inconclusive = Some(format!("stopped at {rate} per second: {reason}"));
            return None;
        }
        // Requests that were not sent in time count in the response times.
        let p99_ns = quantile_ns(&job.headline(&measured.record).response, 0.99);
        let fault = if has_failures {
            Some("requests failed or events were missed")
        } else if measured.is_behind(job) {
            Some("the rate was not reached")
        } else {
            None
        };
        let holds =
            fault.is_none() && p99_ns.is_some_and(|ns| u128::from(ns) < self.slo.as_nanos());
        let threads = f64::from(job.plan.threads);
        let own_use = match measured.spent {
            Some(spent) => spent.own.as_secs_f64() / spent.wall.as_secs_f64().max(1e-9) / threads,
            None => 0.0,
        };
        let step = Step { rate_per_s, p99_ns, holds, fault, own_use };
        self.steps.push(step);
        Some(step)
    }

    /// The rate to try next, or `None` when done. A failed run is retried once, since it may have
    /// been disturbed. A successful search ends with a run at the resulting rate.
    pub fn next_rate(&self) -> Option<u64> {
        if self.is_abandoned() {
            return None;
        }
        let Some(last) = self.steps.last() else { return Some(self.first_per_s) };
        if self.runs(last.rate_per_s) == (0, 1) {
            return Some(last.rate_per_s);
        }
        match (self.highest(), self.lowest_failed()) {
            (None, failed) => failed.filter(|&rate| rate > 1).map(|rate| rate / 2),
            (Some(held), None) => (held < RATE_MAX_PER_S).then_some(held * 2),
            (Some(held), Some(failed)) => {
                let gap = failed - held;
                if gap > 1 && gap as f64 > GAP * held as f64 {
                    return Some(held + gap / 2);
                }
                // Confirm the result with a second run, since one good run may be luck.
                (self.runs(held).0 < 2).then_some(held)
            }
        }
    }

    fn is_abandoned(&self) -> bool {
        self.inconclusive.is_some() || self.steps.len() == RUNS_MAX
    }

    /// The rate that a finished search has found.
    pub fn result(&self) -> Option<u64> {
        if self.is_abandoned() { None } else { self.highest() }
    }

    /// How many runs at this rate met the limit, and how many did not.
    fn runs(&self, rate_per_s: u64) -> (usize, usize) {
        let at_rate = self.steps.iter().filter(|step| step.rate_per_s == rate_per_s);
        let (held, failed): (Vec<&Step>, Vec<&Step>) = at_rate.partition(|step| step.holds);
        (held.len(), failed.len())
    }

    /// The lowest rate that failed twice.
    fn lowest_failed(&self) -> Option<u64> {
        let rates = self.steps.iter().map(|step| step.rate_per_s);
        rates.filter(|&rate| self.runs(rate).1 >= 2).min()
    }

    /// The highest rate that met the limit and is below every rate that failed twice.
    fn highest(&self) -> Option<u64> {
        let end = self.lowest_failed().unwrap_or(u64::MAX);
        let held = self.steps.iter().filter(|step| step.holds && step.rate_per_s < end);
        held.map(|step| step.rate_per_s).max()
    }

    /// A human-readable summary of the result and its evidence.
    pub fn conclusion(&self) -> String {
        let limit = milliseconds(u64::try_from(self.slo.as_nanos()).unwrap_or(u64::MAX));
        let mut out = match self.result() {
            Some(rate) => format!(
                "p99 stays below {limit} ms up to {} requests per second ({})\n",
                grouped(rate as f64),
                self.evidence(rate)
            ),
            None => format!("no rate was found at which p99 stays below {limit} ms\n"),
        };
        if let Some(rate) = self.lowest_failed() {
            let _ = writeln!(out, "not at {} ({})", grouped(rate as f64), self.evidence(rate));
            let is_busy = |step: &Step| step.rate_per_s == rate && step.own_use > BUSY;
            if self.steps.iter().any(is_busy) {
                out.push_str(
                    "the load generator was saturated at that rate, so the server may be faster: try more --threads\n",
                );
            }
        }
        if let Some(reason) = &self.inconclusive {
            let _ = writeln!(out, "{reason}");
        }
        if self.steps.len() == RUNS_MAX {
            let _ = writeln!(out, "the results vary too much: stopped after {RUNS_MAX} runs");
        }
        out
    }

    fn evidence(&self, rate_per_s: u64) -> String {
        let (held, failed) = self.runs(rate_per_s);
        let at_rate = self.steps.iter().filter(|step| step.rate_per_s == rate_per_s);
        let fault = at_rate.clone().find_map(|step| step.fault);
        let fault = fault.map(|fault| format!("; {fault}")).unwrap_or_default();
        let p99s: Vec<String> = at_rate.map(|step| milliseconds_or_dash(step.p99_ns)).collect();
        format!("held in {held} of {} runs, p99 {} ms{fault}", held + failed, p99s.join(" and "))
    }

    pub fn json(&self) -> Value {
        let step = |step: &Step| {
            json!({
                "rate": step.rate_per_s, "p99_ms": step.p99_ns.map(|ns| ns as f64 / 1e6),
                "holds": step.holds, "fault": step.fault, "own_use": step.own_use,
            })
        };
        json!({
            "slo_ms": self.slo.as_secs_f64() * 1e3, "highest_per_s": self.result(),
            "failed_per_s": self.lowest_failed(), "conclusion": self.conclusion(),
            "runs": self.steps.iter().map(step).collect::<Vec<_>>(),
        })
    }
}

fn why_inconclusive(job: &Job, measured: &Measurements, has_failures: bool) -> Option<String> {
    if job.plan.invocation.has_no_space() {
        return Some("the cluster has run out of space".to_owned());
    }
    // A failure refutes a rate, however few latencies were recorded.
    if has_failures {
        return None;
    }
    // The events of one write are delayed together, so they count as one sample.
    let requests = job.requests(&measured.record).response.len();
    let samples = requests.min(job.headline(&measured.record).response.len());
    if samples < SAMPLES_MIN {
        return Some(format!(
            "too few samples for a p99 ({samples} of {SAMPLES_MIN}); a longer --duration gives more"
        ));
    }
    if measured.is_behind(job) {
        return None;
    }
    validity::defects(job, measured).into_iter().next()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs a sweep in which `holds`, given the rate and the run's index, decides each outcome.
    fn search(first: f64, holds: impl Fn(u64, usize) -> bool) -> Sweep {
        let mut sweep = Sweep::new(Duration::from_millis(10), Some(first), None);
        while let Some(rate_per_s) = sweep.next_rate() {
            let holds = holds(rate_per_s, sweep.steps.len());
            let p99_ns = Some(if holds { 2_000_000 } else { 30_000_000 });
            sweep.steps.push(Step { rate_per_s, p99_ns, holds, fault: None, own_use: 0.1 });
        }
        sweep
    }

    #[test]
    fn a_sharp_limit_is_found_from_both_sides() {
        for limit in [1, 7, 1000, 12_345, 2_000_000] {
            for first in [1.0, 1000.0, 100_000.0] {
                let sweep = search(first, |rate, _| rate <= limit);
                let (held, failed) = (sweep.highest().unwrap(), sweep.lowest_failed().unwrap());
                assert!(held <= limit && limit < failed, "{limit}: {held} to {failed}");
                assert!((failed - held) as f64 <= (GAP * held as f64).max(1.0));
                let last = sweep.steps.last().unwrap();
                assert!(last.holds && last.rate_per_s == held);
                assert_eq!(sweep.runs(held), (2, 0));
                assert!(sweep.steps.len() < 45, "{limit} from {first}: {}", sweep.steps.len());
            }
        }
    }

    #[test]
    fn one_disturbed_run_does_not_change_the_result() {
        let quiet = search(1000.0, |rate, _| rate <= 5000).highest();
        for disturbed in 0..12 {
            let sweep = search(1000.0, |rate, run| rate <= 5000 && run != disturbed);
            assert_eq!(sweep.highest(), quiet, "run {disturbed}");
        }
    }

    #[test]
    fn the_search_terminates_for_unlimited_and_erratic_servers() {
        let sweep = search(1000.0, |_, _| false);
        assert_eq!((sweep.highest(), sweep.lowest_failed()), (None, Some(1)));
        assert!(sweep.conclusion().contains("no rate was found"));
        assert!(search(1000.0, |_, _| true).highest() >= Some(RATE_MAX_PER_S));
        let erratic = search(1000.0, |rate, run| rate <= 1000 || run % 3 == 0);
        assert!(erratic.steps.len() <= RUNS_MAX);
    }

    #[test]
    fn a_search_that_is_cut_off_has_no_result() {
        // Each rate fails once, so the search has not converged after its last run.
        let sweep = search(1.0, |rate, run| rate < 1 << 27 && run % 2 == 1);
        assert_eq!(sweep.steps.len(), RUNS_MAX);
        assert_eq!(sweep.result(), None);
        assert!(!sweep.conclusion().contains("up to"), "{}", sweep.conclusion());
    }

    #[test]
    fn short_runs_start_at_a_rate_that_gives_enough_samples() {
        let first = |duration_ms| {
            Sweep::new(Duration::ZERO, None, Some(Duration::from_millis(duration_ms))).next_rate()
        };
        assert_eq!([first(500), first(10_000)], [Some(4000), Some(1000)]);
    }

    #[test]
    fn the_conclusion_names_both_sides() {
        let text = search(1000.0, |rate, _| rate <= 1000).conclusion();
        assert_eq!(
            text,
            "p99 stays below 10.00 ms up to 1,000 requests per second \
             (held in 2 of 2 runs, p99 2.000 and 2.000 ms)\n\
             not at 1,031 (held in 0 of 2 runs, p99 30.00 and 30.00 ms)\n"
        );
    }
}
