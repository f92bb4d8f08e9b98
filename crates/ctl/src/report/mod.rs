//! `report`: bundles a cluster's diagnostics into one archive. The first file summarizes any
//! problems in plain language.
//!
//! ```text
//! verdict    detects problems
//! status     shows them on one screen, without an archive
//! machine    this machine's state, and the log tails of its members
//! archive    writes the .tar.gz file
//! ```

mod archive;
mod machine;
pub mod status;
mod verdict;

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use cored_client::Down;
use cored_config::without_secrets;
use cored_follow::all;
use cored_proto::etcdserverpb::{Member, MemberListRequest, StatusRequest, StatusResponse};
use futures_lite::future::zip;
use serde_json::Value;

use crate::client::Client;
use crate::failure::Failure;
use crate::flags::Context;
use crate::links::Links;
use crate::load::slow_table;
use crate::metrics::Sample;
use crate::print::Outcome;
use crate::probe::{conditions, label, page};
use crate::survey;
use archive::Archive;
use verdict::{Condition, Facts, Verdict, verdict};

/// Interval between the two metric samples that rates are computed from.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(2);

const SLOW_MAX: usize = 50;

/// Writes a diagnostic archive of a cluster, for a colleague or a bug report.
///
/// The first page summarizes any problems. The archive contains versions, flags, health, metrics,
/// slow requests, this machine's state, and recent logs of the members running on it. It includes
/// names, addresses and paths, but no keys, values or passwords. The exit code is 1 if writes fail.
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
        let (members, found) = collect(&client, Depth::Full).await;
        let time = machine::time();
        let FirstPage { summary, text: first, do_writes_fail } =
            first_page(&time, &members, &found);
        let directory = format!("cored-report-{}", time.replace([' ', ':'], "-"));
        let mut archive = Archive::new(&directory);
        archive.add("report.txt", first.as_bytes());
        for MemberReport { facts, pages, .. } in &found {
            for (name, page) in pages {
                archive.add(&format!("{}/{name}", facts.name), page.as_bytes());
            }
        }
        archive.add("this-machine.txt", machine::state().as_bytes());
        let command_lines: Vec<&[String]> =
            found.iter().map(|found| &found.command_line[..]).collect();
        for (name, log) in machine::logs(&command_lines, &self.log)? {
            archive.add(&format!("logs/{name}"), log.as_bytes());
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

/// How much each member is asked.
#[derive(Clone, Copy, PartialEq)]
enum Depth {
    /// Its status, its conditions and one sample of its metrics, so all rates are zero.
    Current,
    Full,
}

/// A member to query.
struct Target {
    name: String,
    endpoint: String,
    member: Member,
}

/// Queries all members that any endpoint knows, concurrently. Prefers `--endpoints`, because a
/// member's advertised URLs may be unreachable from here.
async fn collect(client: &Client, depth: Depth) -> (Vec<Member>, Vec<MemberReport>) {
    let request = MemberListRequest::default();
    let list = async |endpoint: &String| client.only(endpoint).call(&request).await;
    let endpoints = &client.settings().endpoints;
    let mut members = Vec::<Member>::new();
    let mut given = Vec::new();
    for (endpoint, listed) in endpoints.iter().zip(all(endpoints.iter().map(&list)).await) {
        let Ok(listed) = listed else { continue };
        given.push((listed.header.unwrap_or_default().member_id, endpoint));
        for member in listed.members {
            if members.iter().all(|known| known.id != member.id) {
                members.push(member);
            }
        }
    }
    let target = |member: &Member| {
        let reached = given.iter().find(|(id, _)| *id == member.id).map(|(_, endpoint)| *endpoint);
        // A member that was added but has not started has no URL.
        let endpoint = reached.or(member.client_ur_ls.first()).cloned().unwrap_or_default();
        Target { name: label(member), endpoint, member: member.clone() }
    };
    let mut targets: Vec<_> = members.iter().map(target).collect();
    if targets.is_empty() {
        for endpoint in endpoints {
            targets.push(Target {
                name: endpoint.clone(),
                endpoint: endpoint.clone(),
                member: Member::default(),
            });
        }
    }
    targets.sort_by(|a, b| (&a.name, &a.endpoint).cmp(&(&b.name, &b.endpoint)));
    let query = async |Target { name, endpoint, member }| {
        let client = client.only(&endpoint);
        let id = format!("{:x}", member.id);
        let facts = Facts { name, endpoint, id, ..Facts::default() };
        let (mut found, (down, responds_to_peers)) =
            zip(MemberReport::collect(&client, facts, depth), probe(&client, &member)).await;
        found.facts.down = down;
        found.facts.responds_to_peers = responds_to_peers;
        found
    };
    let found = all(targets.into_iter().map(&query)).await;
    (members, found)
}

/// Why the member cannot be asked, if so, and whether it then responds at a peer URL.
async fn probe(client: &Client, member: &Member) -> (Option<Down>, bool) {
    let url = &client.settings().endpoints[0];
    let down = match url.as_str() {
        "" => Down::Silent { why: "it has not started yet".to_owned(), is_closed: false },
        url => match survey::probe(client, url).await {
            Ok(_) | Err(Down::NoQuorum) => return (None, false),
            Err(down) => down,
        },
    };
    let responses = all(member.peer_ur_ls.iter().map(|url| survey::probe_peer(client, url))).await;
    (Some(down), responses.contains(&true))
}

#[derive(Default)]
struct MemberReport {
    facts: Facts,
    status: Option<StatusResponse>,
    command_line: Vec<String>,
    slow: Vec<Value>,
    /// File names and contents for the archive.
    pages: Vec<(&'static str, String)>,
}

impl MemberReport {
    async fn collect(client: &Client, facts: Facts, depth: Depth) -> MemberReport {
        let mut found = MemberReport { facts, ..MemberReport::default() };
        if found.facts.endpoint.is_empty() {
            return found;
        }
        // Authentication needs a leader, but the metrics do not.
        let sample = async { page(client, "/metrics").await.map(|page| Sample::parse(&page)) };
        let (status, before) = zip(client.call(&StatusRequest {}), sample).await;
        if let Ok(status) = status {
            let condition = |error: &String| Condition::from_status_error(&found.facts.name, error);
            found.facts.conditions = status.errors.iter().map(condition).collect();
            found.facts.release = match &*status.cored_version {
                "" => format!("etcd {}", status.version),
                version => format!("cored {version}"),
            };
            found.pages.push(("status.txt", format!("{status:#?}\n")));
            found.status = Some(status);
        }
        if before.is_none() && found.facts.release.is_empty() {
            return found;
        }
        if depth == Depth::Current {
            found.facts.samples = before.map(|sample| (sample.clone(), sample));
        } else {
            tokio::time::sleep(SAMPLE_INTERVAL).await;
            if let (Some(before), Some(page)) = (before, page(client, "/metrics").await) {
                found.facts.samples = Some((before, Sample::parse(&page)));
                found.pages.push(("metrics.txt", page));
            }
        }
        if let Some(conditions) = conditions(client).await {
            found.facts.conditions = conditions.iter().map(Condition::from_json).collect();
            found.pages.push(("conditions.json", format!("{:#}\n", Value::from(conditions))));
        }
        if depth == Depth::Current {
            return found;
        }
        for (name, path) in
            [("health.json", "/health?serializable=true"), ("version.json", "/version")]
        {
            if let Some(page) = page(client, path).await {
                found.pages.push((name, page));
            }
        }
        if let Ok(variables) = client.json("/debug/vars").await {
            let words = variables["cmdline"].as_array().into_iter().flatten();
            // etcd's command line includes any passwords, so redact them.
            found.command_line =
                without_secrets(words.filter_map(Value::as_str).map(str::to_owned));
            found.pages.push(("flags.txt", format!("{}\n", found.command_line.join("\n"))));
        }
        // Only cored serves this, and only to root.
        if let Ok(mut page) = client.json(&format!("/debug/slow?limit={SLOW_MAX}")).await {
            for request in page["requests"].as_array_mut().into_iter().flatten() {
                request["key"] = "".into();
                request["range_end"] = "".into();
                request["member"] = found.facts.name.as_str().into();
                found.slow.push(request.take());
            }
            found.pages.push(("slow.txt", slow_table(&found.slow)));
        }
        found
    }
}

fn links<'a>(facts: &'a [Facts], members: &'a [Member]) -> Links<'a> {
    // A member that is starting does not know its ID yet.
    let samples =
        facts.iter().filter_map(|it| it.samples.as_ref()).filter(|(_, now)| !now.id.is_empty());
    Links::new(samples.map(|(before, now)| (before, now)), members)
}

struct FirstPage {
    /// Its beginning, for the terminal.
    summary: String,
    text: String,
    do_writes_fail: bool,
}

fn first_page(time: &str, members: &[Member], found: &[MemberReport]) -> FirstPage {
    let facts: Vec<Facts> = found.iter().map(|found| found.facts.clone()).collect();
    let mut slow: Vec<Value> = found.iter().flat_map(|found| found.slow.clone()).collect();
    let took = |request: &Value| request["took_ms"].as_f64().unwrap_or_default();
    slow.sort_by(|a, b| took(b).total_cmp(&took(a)));

    let links = links(&facts, members);
    let Verdict { lines, do_writes_fail } = verdict(&facts, &links, &slow, machine::seconds());
    let mut text = lines.iter().map(|line| format!("- {line}")).collect::<Vec<_>>().join("\n");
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
