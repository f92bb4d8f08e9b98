//! `cargo xtask` runs the test suites. [`suites`] defines them, [`select`] chooses those that a
//! change needs, and [`run`] runs them. The suites are shell commands: this crate knows nothing
//! about what they test, and has no dependencies, so that it builds in seconds.

use std::process::ExitCode;
use std::{env, io};

mod cache;
mod environment;
mod run;
mod select;
mod suites;

use cache::Cache;
use suites::{LONG_SUITES, SUITES, Suite};

const USAGE: &str = "\
Usage: cargo xtask [--list] [--all | --since COMMIT | SUITE...]

Without arguments, runs the gate: the lints, the README's commands, the instruction budgets, the
suites that the changed paths select, and one more suite, chosen by the commit hash.

  --all           run every suite, except those that run only by name
  --since COMMIT  run the gate for the changes since this commit
  --list          only print the names of the suites that would run";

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
    let only_lists = arguments.contains(&"--list");
    arguments.retain(|argument| *argument != "--list");
    let manifest = env::var("CARGO_MANIFEST_DIR").map_err(|_| usage())?;
    env::set_current_dir(format!("{manifest}/../.."))?;
    let cache = Cache::open()?;
    let suites: Vec<&Suite> = match arguments[..] {
        [] => select::gate(select::fork_point().as_deref(), &cache.passed())?,
        ["--since", base] => select::gate(Some(base), "")?,
        ["--all"] => SUITES.iter().collect(),
        _ if arguments.iter().all(|name| every_suite().any(|suite| suite.name == *name)) => {
            every_suite().filter(|suite| arguments.contains(&suite.name)).collect()
        }
        _ => return Err(usage()),
    };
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
    let report = run::run(&suites, &cache.tools(), &note_pass)?;
    cache.save(&fresh_profiles);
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
