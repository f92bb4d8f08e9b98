//! `cargo xtask` runs the test suites. [`suites`] defines them, [`select`] chooses those that a
//! change needs, and [`run`] runs them. The suites are shell commands: this crate knows nothing
//! about what they test, and has no dependencies, so that it builds in seconds.

use std::process::ExitCode;
use std::time::{Duration, Instant};
use std::{env, io};

mod cache;
mod environment;
mod report;
mod run;
mod select;
mod suites;

use cache::Cache;
use environment::output;
use run::Runner;
use select::Plan;
use suites::{LONG_SUITES, SUITES, Suite};

/// The gate takes at most 45 minutes, which is half of CI's limit. Building this crate and stopping
/// the last step get one of them.
const GATE_TIME: Duration = Duration::from_mins(44);

const USAGE: &str = "\
Usage: cargo xtask [--list] [--all | --since COMMIT | SUITE...]

Without arguments, runs the gate: the lints and the README's commands, and then as many of the
suites that the changed paths select as fit into 45 minutes in all, those of the latest changes first.

  --all           run every suite, except those that run only by name
  --since COMMIT  run the gate for the changes since this commit
  --list          only print the selected suites, in their order";

fn main() -> ExitCode {
    let arguments: Vec<String> = env::args().skip(1).collect();
    match execute(arguments.iter().map(String::as_str).collect()) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("{error}");
            ExitCode::from(2)
        }
    }
}

/// Returns whether no suite failed.
fn execute(mut arguments: Vec<&str>) -> io::Result<bool> {
    let started = Instant::now();
    let only_lists = arguments.contains(&"--list");
    arguments.retain(|argument| *argument != "--list");
    let manifest = env::var("CARGO_MANIFEST_DIR").map_err(|_| usage())?;
    env::set_current_dir(format!("{manifest}/../.."))?;
    let cache = Cache::open()?;
    let plan = match arguments[..] {
        [] => select::gate(select::fork_point().as_deref(), &cache.passed())?,
        ["--since", base] => select::gate(Some(base), "")?,
        ["--all"] => Plan::of(SUITES.iter().collect()),
        _ if arguments.iter().all(|name| every_suite().any(|suite| suite.name == *name)) => {
            Plan::of(every_suite().filter(|suite| arguments.contains(&suite.name)).collect())
        }
        _ => return Err(usage()),
    };
    let suites = [&plan.required[..], &plan.optional].concat();
    if only_lists {
        suites.iter().for_each(|suite| println!("{}", suite.name));
        return Ok(true);
    }

    // A pass counts only if the suite saw exactly one commit.
    let commit = select::clean_commit();
    let note_pass = |suite: &Suite| {
        if let Some(commit) = &commit
            && select::clean_commit().as_ref() == Some(commit)
            && let Err(error) = cache.add_passed(commit, suite.name)
        {
            eprintln!("The pass of {} was not recorded: {error}", suite.name);
        }
    };
    let fresh_profiles = cache.restore()?;
    output("cargo", &["fetch", "--locked"])?;
    let root = env::current_dir()?;
    let tools = cache.tools();
    let runner = Runner::new(&root, root.join("target/xtask/logs"), &tools, &suites, &note_pass)?;
    runner.run_all(&plan.required);
    cache.save(&fresh_profiles);
    runner.run_until(&plan.optional, started + GATE_TIME);
    let report = runner.finish(plan.unselected, started.elapsed());
    print!("{report}");
    Ok(!report.has_failed())
}

fn every_suite() -> impl Iterator<Item = &'static Suite> {
    SUITES.iter().chain(LONG_SUITES)
}

fn usage() -> io::Error {
    let suites = every_suite().map(|suite| format!("\n  {:<20}{}", suite.name, suite.about));
    io::Error::other(format!("{USAGE}\n\nSuites:{}", suites.collect::<String>()))
}
