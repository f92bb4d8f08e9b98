//! Runs the simulation over many seeds, or over one seed with a trace. If any seed violates an
//! invariant or fails an assertion, prints the lowest such seed and exits with status 1.

use std::io::Write as _;
use std::process::ExitCode;

use cored_sim::{FailedSeed, Outcome, Plan, run_all};

/// Same allocator as the server. Runs take 20% longer with glibc's.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

const USAGE: &str = "\
usage: sim [flags]
  --members N    simulate a cluster that starts with N members (default: a single member)
  --nonsense     three members, one of which sends malformed messages; checks only assertions
  --follow       the cluster starts as a standby and takes over from its source
  --load         clients write as fast as they can; checks only the memory and log limits
  --seed N       run seed N
  --seeds N      run N seeds (1000, or 1 with --seed), starting at 0 or at --seed
  --steps N      number of random steps before all work is finished
  --until T      stop each run after T simulated milliseconds, skipping the final checks
  --trace        print what happens; only for a single seed
";

struct Options {
    first: u64,
    seeds: u64,
    plan: Plan,
}

fn main() -> ExitCode {
    let Some(Options { first, seeds, plan }) = read(std::env::args().skip(1)) else {
        eprint!("{USAGE}");
        return 2.into();
    };
    match run_all(first..first.saturating_add(seeds), plan) {
        Ok(Outcome { fingerprint, replied, crashes }) => {
            println!("fingerprint {fingerprint:016x}");
            println!("{seeds} seeds, {replied} responses, {crashes} crashes: no violation");
            0.into()
        }
        Err(FailedSeed { seed, promise }) => {
            println!("seed {seed}: {promise}");
            1.into()
        }
    }
}

/// Parses the command line. Returns `None` if it is invalid.
fn read(mut arguments: impl Iterator<Item = String>) -> Option<Options> {
    let (mut seed, mut seeds, mut members, mut steps) = (None, None, None, None);
    let (mut until_ms, mut trace) = (None, None);
    let (mut malformed, mut load, mut follows) = (false, false, false);
    while let Some(flag) = arguments.next() {
        if flag == "--trace" {
            trace = Some(print as fn(&str));
            continue;
        }
        if flag == "--nonsense" {
            malformed = true;
            continue;
        }
        if flag == "--follow" {
            follows = true;
            continue;
        }
        if flag == "--load" {
            load = true;
            continue;
        }
        let value: u64 = arguments.next()?.parse().ok()?;
        match flag.as_str() {
            "--seed" => seed = Some(value),
            "--seeds" => seeds = Some(value),
            "--steps" => steps = Some(value),
            "--members" => members = Some(value),
            "--until" => until_ms = Some(value),
            _ => return None,
        }
    }
    let seeds = seeds.unwrap_or(if seed.is_some() { 1 } else { 1000 });
    if trace.is_some() && seeds != 1 {
        return None;
    }
    let plan = match members {
        _ if malformed => Plan::malformed(),
        _ if load => Plan::load(members.unwrap_or(1) as usize),
        Some(members) => Plan::cluster(members as usize),
        None => Plan::default(),
    };
    let (until_ms, steps) = (until_ms.unwrap_or(plan.until_ms), steps.unwrap_or(plan.steps));
    let plan = Plan { until_ms, trace, steps, follows, ..plan };
    Some(Options { first: seed.unwrap_or(0), seeds, plan })
}

fn print(line: &str) {
    // Standard output may be closed, for instance by `head`.
    let _ = writeln!(std::io::stdout(), "{line}");
}
