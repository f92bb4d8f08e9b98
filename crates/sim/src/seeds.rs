//! Runs many independent seeds in parallel, and groups their failures.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::{Mutex, Once};
use std::time::Duration;
use std::{fmt, panic, thread};

use nix::time::ClockId;

use super::{Outcome, Plan, Statistics, run};

thread_local! {
    /// While this is `Some`, a panic stores its location and message here instead of printing them.
    static PANIC_TEXT: RefCell<Option<String>> = const { RefCell::new(None) };
}

/// Which seeds to run. The batch stops at the first of its three limits.
#[derive(Clone, Debug)]
pub struct Batch {
    pub seeds: Range<u64>,
    /// CPU time, summed over all threads.
    pub cpu_max: Duration,
    pub failures_max: usize,
    pub threads: usize,
    /// Called with the first failure of each group, as soon as it occurs.
    pub on_failure: fn(&FailedSeed),
}

/// A seed that violated a guarantee or failed an assertion.
#[derive(Clone, Debug)]
pub struct FailedSeed {
    pub seed: u64,
    pub text: String,
}

/// The results of a batch.
#[derive(Debug, Default)]
pub struct Report {
    /// The number of seeds that ran.
    pub seeds: u64,
    pub cpu: Duration,
    /// Combines the fingerprints of the seeds that passed, independently of their order.
    pub fingerprint: u64,
    /// The sums over the seeds that passed.
    pub statistics: Statistics,
    /// Failures with the same text, apart from numbers and data.
    groups: BTreeMap<String, Vec<FailedSeed>>,
}

impl Batch {
    /// Runs all of `seeds`, on all CPUs.
    pub fn new(seeds: Range<u64>) -> Batch {
        let threads = thread::available_parallelism().map_or(1, usize::from);
        Batch {
            seeds,
            cpu_max: Duration::MAX,
            failures_max: usize::MAX,
            threads,
            on_failure: |_| {},
        }
    }

    pub fn run(&self, plan: Plan) -> Report {
        // A single seed prints its panic as usual, with a backtrace if requested.
        let is_quiet = self.seeds.end - self.seeds.start > 1;
        let state = Mutex::new((self.seeds.clone(), Report::default()));
        let locked = || state.lock().expect("no run holds the lock");
        let next_seed = || {
            let (seeds, report) = &mut *locked();
            let seed = seeds.next()?;
            if report.cpu >= self.cpu_max || report.failed() >= self.failures_max {
                return None;
            }
            Some(seed)
        };
        let work = || {
            while let Some(seed) = next_seed() {
                let before = thread_cpu();
                let result = run_catching(seed, plan, is_quiet);
                let report = &mut locked().1;
                report.seeds += 1;
                report.cpu += thread_cpu() - before;
                match result {
                    Ok(Outcome { fingerprint, statistics }) => {
                        report.fingerprint ^= fingerprint;
                        report.statistics.add(&statistics);
                    }
                    Err(text) => report.add_failure(FailedSeed { seed, text }, self.on_failure),
                }
            }
        };
        thread::scope(|scope| {
            for _ in 0..self.threads {
                scope.spawn(work);
            }
        });
        state.into_inner().expect("as above").1
    }
}

impl Report {
    /// The number of seeds that failed.
    pub fn failed(&self) -> usize {
        self.groups.values().map(Vec::len).sum()
    }

    fn add_failure(&mut self, failure: FailedSeed, on_failure: fn(&FailedSeed)) {
        let group = self.groups.entry(pattern(&failure.text)).or_default();
        if group.is_empty() {
            on_failure(&failure);
        }
        group.insert(group.partition_point(|it| it.seed < failure.seed), failure);
    }
}

/// Prints each group's lowest seed, starting with the lowest of all, and then the statistics.
impl fmt::Display for Report {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut groups: Vec<_> = self.groups.values().collect();
        groups.sort_by_key(|group| group[0].seed);
        let width = if self.seeds > 1 { 400 } else { usize::from(u16::MAX) };
        for group in groups {
            writeln!(out, "seed {}: {:.width$}", group[0].seed, group[0].text)?;
            if group.len() > 1 {
                let others: Vec<_> = group[1..].iter().take(10).map(|it| it.seed).collect();
                writeln!(out, "  and {} more like it, starting with {others:?}", group.len() - 1)?;
            }
        }
        write!(out, "{} seeds in {:.2} CPU-seconds: ", self.seeds, self.cpu.as_secs_f64())?;
        match self.failed() {
            0 => writeln!(out, "no violation")?,
            failed => writeln!(out, "{failed} failed")?,
        }
        let passed = self.seeds - self.failed() as u64;
        if passed == 0 {
            return Ok(());
        }
        writeln!(out, "fingerprint {:016x}", self.fingerprint)?;
        self.statistics.print(out, passed, self.cpu)
    }
}

/// Runs a seed. Fails with the text of its violation or panic.
fn run_catching(seed: u64, plan: Plan, is_quiet: bool) -> Result<Outcome, String> {
    static HOOK: Once = Once::new();
    HOOK.call_once(|| {
        let print = panic::take_hook();
        panic::set_hook(Box::new(move |info| {
            PANIC_TEXT.with_borrow_mut(|text| match text {
                Some(text) => *text = info.to_string().replace('\n', " "),
                None => print(info),
            });
        }));
    });
    PANIC_TEXT.set(is_quiet.then(String::new));
    let result = panic::catch_unwind(|| run(seed, plan));
    let panic_text = PANIC_TEXT.take().unwrap_or_else(|| "an assertion failed".to_owned());
    result.map_err(|_| panic_text)?.map_err(|violation| violation.to_string())
}

fn thread_cpu() -> Duration {
    ClockId::CLOCK_THREAD_CPUTIME_ID.now().expect("Linux has this clock").into()
}

/// The first line of a failure's text, without numbers and anything in brackets.
fn pattern(text: &str) -> String {
    let mut depth = 0_u32;
    let first_line = text.lines().next().unwrap_or_default();
    let is_kept = |c: &char| {
        depth += u32::from("([{".contains(*c));
        let is_outside = depth == 0;
        depth = depth.saturating_sub(u32::from(")]}".contains(*c)));
        is_outside && !c.is_ascii_digit()
    };
    first_line.chars().filter(is_kept).collect()
}

#[cfg(test)]
mod tests {
    use super::pattern;

    #[test]
    fn failures_that_differ_only_in_their_data_form_one_group() {
        let one = pattern("Range(Request { key: [1] }) returned revision 7, but 9 was seen");
        assert_eq!(
            one,
            pattern("Range(Request { end: [] }) returned revision 20, but 21 was seen")
        );
        assert_ne!(one, pattern("Range(Request { key: [1] }) returned a deleted key"));
    }
}
