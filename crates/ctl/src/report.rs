//! `report`: bundles a cluster's diagnostics into one archive. The first file summarizes any
//! problems in plain language.
//!
//! ```text
//! verdict    detects problems
//! machine    this machine's state, and the log tails of its members
//! archive    writes the .tar.gz file
//! ```

mod archive;
mod machine;
mod verdict;

use std::path::PathBuf;
use std::time::{Duration, Instant};

use clap::Args;
use cored_config::without_secrets;
use cored_proto::etcdserverpb::alarm_request::AlarmAction;
use cored_proto::etcdserverpb::{
    AlarmRequest, AlarmResponse, Member, MemberListRequest, StatusRequest,
};
use serde_json::Value;

use crate::client::Client;
use crate::failure::Failure;
use crate::flags::Context;
use crate::load::slow_table;
use crate::print::Outcome;
use crate::top::{self, Sample};
use archive::Archive;
use verdict::{Facts, verdict};

/// Interval between the two metric samples that rates are computed from.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(2);

const SLOW_MAX: usize = 50;

/// Writes a diagnostic archive of a cluster, for a colleague or a bug report.
///
/// The first page summarizes any problems. The archive contains versions, flags, health, metrics,
/// slow requests, this machine's state, and recent logs of the members running on it. It includes
/// names, addresses and paths, but no keys, values or passwords.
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
        let members = client.call(&MemberListRequest::default()).await;
        let members = members.map(|response| response.members).unwrap_or_default();
        let get = AlarmRequest { action: AlarmAction::Get.into(), ..<_>::default() };
        let alarms = client.call(&get).await.unwrap_or_default();
        let pending: Vec<_> = targets(&client, &members)
            .await
            .into_iter()
            .map(|(name, endpoint)| {
                tokio::task::spawn_local(MemberReport::collect(
                    client.only(&endpoint),
                    name,
                    endpoint,
                ))
            })
            .collect();
        let mut found = Vec::new();
        for pending in pending {
            found.push(pending.await.expect("the query task does not panic"));
        }

        let time = machine::time();
        let first = first_page(&time, &members, &alarms, &found);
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
        let (verdict, _) = first.split_once("\n\nMembers\n").unwrap_or((&first, ""));
        context.out.line(format_args!("{verdict}\n\nWrote {}", path.display()))
    }
}

/// Returns each member's name and endpoint. Prefers `--endpoints`, because a member's advertised
/// URLs may be unreachable from here.
async fn targets(client: &Client, members: &[Member]) -> Vec<(String, String)> {
    let mut given = Vec::new();
    for endpoint in &client.settings().endpoints {
        let status = client.only(endpoint).call(&StatusRequest {}).await;
        let id = status.ok().and_then(|status| status.header).map(|header| header.member_id);
        given.push((id, endpoint.clone()));
    }
    if members.is_empty() {
        return given.into_iter().map(|(_, endpoint)| (endpoint.clone(), endpoint)).collect();
    }
    let endpoint = |member: &Member| {
        let reached = given.iter().find(|(id, _)| *id == Some(member.id));
        reached.map(|(_, endpoint)| endpoint).or(member.client_ur_ls.first()).cloned()
    };
    let name = |member: &Member| match &*member.name {
        "" => format!("{:x}", member.id),
        name => name.to_owned(),
    };
    // A member that was added but has not started has no URL.
    members.iter().map(|member| (name(member), endpoint(member).unwrap_or_default())).collect()
}

struct MemberReport {
    facts: Facts,
    command_line: Vec<String>,
    slow: Vec<Value>,
    /// File names and contents for the archive.
    pages: Vec<(&'static str, String)>,
}

impl MemberReport {
    async fn collect(client: Client, name: String, endpoint: String) -> MemberReport {
        let facts = Facts { name, endpoint, ..Facts::default() };
        let mut found =
            MemberReport { facts, command_line: Vec::new(), slow: Vec::new(), pages: Vec::new() };
        if found.facts.endpoint.is_empty() {
            found.facts.error = Some("it has not started yet".to_owned());
            return found;
        }
        match client.call(&StatusRequest {}).await {
            Ok(status) => {
                found.facts.release = match &*status.cored_version {
                    "" => format!("etcd {}", status.version),
                    version => format!("cored {version}"),
                };
                found.pages.push(("status.txt", format!("{status:#?}\n")));
            }
            Err(error) => {
                found.facts.error = Some(error.to_string());
                return found;
            }
        }
        let before =
            page(&client, "/metrics").await.map(|page| Sample::parse(&page, Instant::now()));
        tokio::time::sleep(SAMPLE_INTERVAL).await;
        if let (Some(before), Some(page)) = (before, page(&client, "/metrics").await) {
            found.facts.round_trips = verdict::round_trips(&page);
            found.facts.samples = Some((before, Sample::parse(&page, Instant::now())));
            found.pages.push(("metrics.txt", page));
        }
        for (name, path) in
            [("health.json", "/health?serializable=true"), ("version.json", "/version")]
        {
            found.pages.extend(page(&client, path).await.map(|page| (name, page)));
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

/// Fetches the body of `path`, or `None` on any failure.
async fn page(client: &Client, path: &str) -> Option<String> {
    let page = client.page(path).await.ok()?;
    let (head, body) = page.split_once("\r\n\r\n")?;
    (head.split(' ').nth(1) == Some("200")).then(|| body.to_owned())
}

fn first_page(
    time: &str,
    members: &[Member],
    alarms: &AlarmResponse,
    found: &[MemberReport],
) -> String {
    let name = |id: u64| {
        let member = members.iter().find(|member| member.id == id);
        member.map_or_else(|| format!("{id:x}"), |member| member.name.clone())
    };
    let alarms: Vec<(String, &str)> =
        alarms.alarms.iter().map(|it| (name(it.member_id), it.alarm().as_str_name())).collect();
    let mut facts: Vec<Facts> = found.iter().map(|found| found.facts.clone()).collect();
    for (to, _) in facts.iter_mut().flat_map(|facts| &mut facts.round_trips) {
        *to = u64::from_str_radix(to, 16).map_or_else(|_| to.clone(), name);
    }
    let mut slow: Vec<Value> = found.iter().flat_map(|found| found.slow.clone()).collect();
    let took = |request: &Value| request["took_ms"].as_f64().unwrap_or_default();
    slow.sort_by(|a, b| took(b).total_cmp(&took(a)));

    let mut text = format!("{time} UTC, coredctl {}\n\n", env!("CARGO_PKG_VERSION"));
    let lines = verdict(&facts, &alarms, &slow, machine::seconds());
    text += &lines.iter().map(|line| format!("- {line}")).collect::<Vec<_>>().join("\n");
    let endpoints: Vec<String> = facts.iter().map(|facts| facts.endpoint.clone()).collect();
    let samples = |is_later: bool| {
        let one = |facts: &Facts| {
            let (before, now) = facts.samples.clone().ok_or(Failure::AlreadyPrinted)?;
            Ok(if is_later { now } else { before })
        };
        facts.iter().map(one).collect()
    };
    text += "\n\nMembers\n";
    text += &top::show(&endpoints, members, &samples(false), &samples(true));
    for facts in &facts {
        let why = facts.error.as_ref().map(|error| format!(", {error}")).unwrap_or_default();
        text += &format!("{}: {} {}{why}\n", facts.name, facts.endpoint, facts.release);
    }
    if !slow.is_empty() {
        slow.truncate(20);
        text += &format!("\nThe slowest requests of the last hour\n{}", slow_table(&slow));
    }
    text
}
