//! `report`: bundles a cluster's diagnostics into one archive. The first file summarizes any
//! problems in plain language.
//!
//! ```text
//! collect      asks the members
//! verdict      detects problems
//! connections  merges the reports of failed connections
//! status       shows them on one screen, without an archive
//! machine      this machine's state, and the log tails of its members
//! redact       removes keys and users
//! archive      writes the .tar.gz file
//! ```

mod archive;
mod collect;
mod connections;
mod machine;
mod redact;
pub mod status;
mod verdict;

use std::path::PathBuf;

use clap::Args;
use cored_config::escape;
use serde_json::Value;

use crate::failure::Failure;
use crate::flags::Context;
use crate::load::slow_table;
use crate::print::Outcome;
use archive::Archive;
use collect::{ClusterReport, Depth, MemberReport, collect, links};
use verdict::{Facts, Verdict, verdict};

/// Writes a diagnostic archive of a cluster, for a colleague or a bug report.
///
/// The first page summarizes any problems. The archive contains versions, flags, health, metrics,
/// slow requests, this machine's state, and recent logs of the members running on it. It includes
/// the members' names, addresses and paths, but no keys, prefixes, values, users or passwords. The
/// exit code is 1 if writes fail.
#[derive(Args, Debug)]
pub struct Report {
    /// The file to write [default: cored-report-TIME.tar.gz].
    file: Option<PathBuf>,
    /// Also include the tail of this log file, such as the output of `kubectl logs`.
    #[arg(long, value_name = "FILE")]
    log: Vec<PathBuf>,
}

impl Report {
    /// Queries all members concurrently and writes the archive. An unreachable member is reported,
    /// not an error.
    pub async fn run(self, context: Context) -> Outcome {
        let client = context.client()?;
        let cluster = collect(&client, Depth::Full).await;
        let found = &cluster.found;
        let time = machine::time();
        let FirstPage { summary, text: first, do_writes_fail } = first_page(&time, &cluster);
        let directory = format!("cored-report-{}", time.replace([' ', ':'], "-"));
        let mut archive = Archive::new(&directory);
        archive.add("report.txt", &first);
        for MemberReport { facts, pages, .. } in found {
            for (name, page) in pages {
                archive.add(&format!("{}/{name}", facts.name), page);
            }
        }
        archive.add("this-machine.txt", &machine::state());
        let command_lines: Vec<&[String]> =
            found.iter().map(|found| &found.command_line[..]).collect();
        for (name, log) in machine::logs(&command_lines, &self.log)? {
            archive.add(&format!("logs/{name}"), &log);
        }
        let path = self.file.unwrap_or_else(|| format!("{directory}.tar.gz").into());
        archive.write(&path).map_err(Failure::file(&path))?;
        context.out.line(format_args!("{}\n\nWrote {}", summary.trim_end(), path.display()))?;
        if do_writes_fail {
            context.out.flush()?;
            return Err(Failure::AlreadyPrinted);
        }
        Ok(())
    }
}

struct FirstPage {
    /// Its beginning, for the terminal.
    summary: String,
    text: String,
    do_writes_fail: bool,
}

fn first_page(time: &str, cluster: &ClusterReport) -> FirstPage {
    let ClusterReport { members, found, failed_endpoints } = cluster;
    let facts: Vec<Facts> = found.iter().map(|found| found.facts.clone()).collect();
    let mut slow: Vec<Value> = found.iter().flat_map(|found| found.slow.clone()).collect();
    let took = |request: &Value| request["took_ms"].as_f64().unwrap_or_default();
    slow.sort_by(|a, b| took(b).total_cmp(&took(a)));

    let links = links(&facts, members);
    let Verdict { lines, do_writes_fail } =
        verdict(&facts, failed_endpoints, &links, &slow, machine::seconds());
    let item = |line: &String| format!("- {}", escape::one_line(line));
    let mut text = lines.iter().map(item).collect::<Vec<_>>().join("\n");
    let summary = format!("{text}\n\n{}", links.table());
    text += &format!("\n\n{time} UTC, coredctl {}\n\nMembers\n", env!("CARGO_PKG_VERSION"));
    text += &links.table();
    for facts in &facts {
        let why = facts.down.as_ref().map(|down| format!(", {down}")).unwrap_or_default();
        text += &format!("{}: {} {}{why}\n", facts.name, facts.endpoint, facts.release);
    }
    if !slow.is_empty() {
        slow.truncate(20);
        text += &format!("\nThe slowest requests of the last hour\n{}", slow_table(&slow));
    }
    FirstPage { summary, text, do_writes_fail }
}
