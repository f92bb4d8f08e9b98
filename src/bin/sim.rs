//! Runs the simulation with many seeds, or with one seed and a trace. If a seed violates a rule or
//! an assertion fails, prints the violation of the lowest such seed and exits with 1.

use std::io::Write as _;
use std::process::ExitCode;

use cored::sim::{Broken, Outcome, Plan, run_all};

/// As in the server. With the allocator of glibc, a run takes a fifth longer.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

const USAGE: &str = "\
usage: sim [flags]
  --members N    simulate a cluster that begins with N members (without: a single member)
  --nonsense     three members, of which one sends messages with wrong fields: only assertions count
  --follow       the cluster follows another one at first, and takes over from it
  --load         clients write as fast as they can: only the limits of memory and logs count
  --seed N       run seed N
  --seeds N      run N seeds (1000, or 1 with --seed), from seed 0 or from that of --seed
  --steps N      number of random steps before all work is finished
  --until T      end each run after T simulated milliseconds, without the checks at its end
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
        Ok(Outcome { fingerprint, answered, crashes }) => {
            println!("fingerprint {fingerprint:016x}");
            println!("{seeds} seeds, {answered} answers, {crashes} crashes: no violation");
            0.into()
        }
        Err(Broken { seed, promise }) => {
            println!("seed {seed}: {promise}");
            1.into()
        }
    }
}

/// Reads the command line. `None` if it is invalid.
fn read(mut arguments: impl Iterator<Item = String>) -> Option<Options> {
    let (mut seed, mut seeds, mut members, mut steps) = (None, None, None, None);
    let (mut until_ms, mut trace) = (None, None);
    let (mut nonsense, mut load, mut follows) = (false, false, false);
    while let Some(flag) = arguments.next() {
        if flag == "--trace" {
            trace = Some(print as fn(&str));
            continue;
        }
        if flag == "--nonsense" {
            nonsense = true;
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
        _ if nonsense => Plan::nonsense(),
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
