//! Runs the simulation over many seeds, or over one seed with a trace. Prints the failures, grouped
//! by their text, and the useful work. Exits with status 1 if any seed failed.

use std::io::Write as _;
use std::process::ExitCode;
use std::time::{Duration, SystemTime};

use cored_sim::{Batch, Cost, Draws, Plan, count_work};

/// Same allocator as the server. Runs take 20% longer with glibc's.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

const USAGE: &str = "\
usage: sim --counts [CORES…]   print the work per core under fixed loads (1, 2, 16 and 64 cores)
       sim [flags]
  --members N    simulate a cluster that starts with N members (default: a single member)
  --nonsense     three members, one of which sends malformed messages; checks only assertions
  --follow       the cluster starts as a standby and takes over from its source
  --load         clients write as fast as they can; checks only the memory and log limits
  --costs        each seed runs the next of the fixed loads that check what checkpoints cost
  --seed N       run seed N
  --seeds N      run N seeds (1000, or 1 with --seed), starting at 0 or at --seed
  --seconds N    run for N CPU-seconds, summed over all threads, starting at a fresh seed or --seed
  --failures N   stop once N seeds have failed
  --threads N    run N seeds in parallel (default: the number of CPUs)
  --steps N      number of random steps before all work is finished
  --until T      stop each run after T simulated milliseconds, skipping the final checks
  --set NAME=N   replace a value that the seed draws; a trace starts with all of them
  --trace        print what happens; only for a single seed
";

fn main() -> ExitCode {
    let mut arguments = std::env::args().skip(1).peekable();
    if arguments.next_if_eq("--counts").is_some() {
        let cores = arguments.map(|it| it.parse().ok().filter(|cores| (1..=256).contains(cores)));
        return cores.collect::<Option<Vec<_>>>().map_or_else(usage, |it| print_counts(&it));
    }
    let Some((batch, plan)) = read(arguments) else { return usage() };
    let draws = Draws::of(batch.seeds.start, plan);
    if let Some((name, _)) = plan.overrides.iter().find(|(name, _)| !draws.contains(name)) {
        eprint!("no value is named {name}; seed {} draws:\n{draws}", batch.seeds.start);
        return 2.into();
    }
    if batch.cpu_max < Duration::MAX {
        eprintln!("starting at seed {}", batch.seeds.start);
    }
    let report = batch.run(plan);
    print(report.to_string().trim_end());
    u8::from(report.failed() > 0).into()
}

fn usage() -> ExitCode {
    eprint!("{USAGE}");
    2.into()
}

fn print_counts(cores: &[u16]) -> ExitCode {
    let cores = if cores.is_empty() { &[1, 2, 16, 64] } else { cores };
    let runs: Vec<_> = cores.iter().map(|cores| count_work(*cores)).collect();
    print(&Cost::heading());
    for row in 0..runs[0].len() {
        runs.iter().for_each(|costs| print(&costs[row].to_string()));
    }
    ExitCode::SUCCESS
}

/// Parses the command line. Returns `None` if it is invalid.
fn read(mut arguments: impl Iterator<Item = String>) -> Option<(Batch, Plan)> {
    let mut seed = None;
    let mut seeds = None;
    let mut seconds = None;
    let mut members = None;
    let mut steps = None;
    let mut until_ms = u64::MAX;
    let mut trace = None;
    let mut overrides = Vec::new();
    let mut malformed = false;
    let mut load = false;
    let mut costs = false;
    let mut follows = false;
    let mut batch = Batch::new(0..0);
    while let Some(flag) = arguments.next() {
        let mut number = || arguments.next()?.parse::<u64>().ok();
        match flag.as_str() {
            "--trace" => trace = Some(print as fn(&str)),
            "--nonsense" => malformed = true,
            "--follow" => follows = true,
            "--load" => load = true,
            "--costs" => costs = true,
            "--seed" => seed = Some(number()?),
            "--seeds" => seeds = Some(number()?),
            "--seconds" => seconds = Some(number()?),
            "--failures" => batch.failures_max = number().filter(|it| *it > 0)? as usize,
            "--threads" => batch.threads = number().filter(|it| *it > 0)? as usize,
            "--steps" => steps = Some(number()?),
            "--members" => members = Some(number().filter(|it| *it > 0)? as usize),
            "--until" => until_ms = number()?,
            "--set" => {
                let (name, value) = arguments.next()?.leak().split_once('=')?;
                overrides.push((name, value.parse().ok()?));
            }
            _ => return None,
        }
    }
    let (first, seeds) = match seconds {
        Some(seconds) => {
            batch.cpu_max = Duration::from_secs(seconds);
            batch.on_failure = |it| eprintln!("found seed {}: {:.200}", it.seed, it.text);
            (seed.unwrap_or_else(fresh_seed), seeds.unwrap_or(u64::MAX))
        }
        None => (seed.unwrap_or(0), seeds.unwrap_or(if seed.is_some() { 1 } else { 1000 })),
    };
    if trace.is_some() && seeds != 1 {
        return None;
    }
    batch.seeds = first..first.saturating_add(seeds);
    let plan = match members {
        _ if malformed => Plan::malformed(),
        _ if load => Plan::load(members.unwrap_or(1)),
        Some(members) => Plan::cluster(members),
        None => Plan::default(),
    };
    let steps = steps.unwrap_or(plan.steps);
    let overrides = &*overrides.leak();
    Some((batch, Plan { until_ms, trace, steps, follows, costs, overrides, ..plan }))
}

/// The time in microseconds. A seed takes longer than that, so no earlier batch has reached it.
fn fresh_seed() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().map_or(0, |since| since.as_micros() as u64)
}

fn print(line: &str) {
    // Standard output may be closed, for instance by `head`.
    let _ = writeln!(std::io::stdout(), "{line}");
}
