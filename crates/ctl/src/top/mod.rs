//! `top`: a live view of a cluster's activity, from each member's `/metrics`.

mod sample;

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use clap::Args;
use cored_proto::etcdserverpb::{Member, MemberListRequest};
use tokio::time::sleep_until;

use crate::client::{Client, Settings};
use crate::endpoint::endpoints;
use crate::failure::{Code, Failure};
use crate::flags::Context;
use crate::links::Links;
use crate::load::time;
use crate::print::{Outcome, size, table};
use sample::{Buckets, Calls, add};
pub use sample::{SILENT_S, Sample, quantile, since};

const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

/// A member that takes longer to respond is shown without numbers.
const SAMPLE_TIMEOUT: Duration = Duration::from_secs(2);

const METHODS_MAX: usize = 12;

/// Shows a cluster's requests, latencies, members and watchers, refreshed every second.
///
/// LAG: revisions behind the most up-to-date member. BEHIND: watchers that are catching up, because
/// they started in the past or their clients are slow. REACHES: the round trip from the member of
/// a row to that of a column. etcd reports request latency only with
/// --metrics extensive.
#[derive(Args, Debug)]
pub struct Top {
    /// Print one sample and exit. This is the default without a terminal.
    #[arg(long)]
    once: bool,
    /// Use all members of the cluster instead of --endpoints.
    #[arg(long)]
    cluster: bool,
}

impl Top {
    /// Runs until interrupted, or prints a single sample.
    pub async fn run(self, context: Context) -> Outcome {
        let client = context.client()?;
        let endpoints = endpoints(&client, self.cluster).await?;
        let is_once = self.once || !context.out.is_terminal();
        let (mut before, mut due) = (samples(&client, &endpoints).await, Instant::now());
        loop {
            due = (due + SAMPLE_INTERVAL).max(Instant::now());
            sleep_until(due.into()).await;
            let now = samples(&client, &endpoints).await;
            let members = client.only(&endpoints[0]).call(&MemberListRequest::default()).await;
            let members = members.map(|response| response.members).unwrap_or_default();
            let text = show(&endpoints, &members, &before, &now);
            let has_response = now.iter().any(Result::is_ok);
            if is_once {
                context.out.bytes(text.as_bytes())?;
                return match now.into_iter().next() {
                    Some(Err(why)) if !has_response => Err(why),
                    _ => Ok(()),
                };
            }
            // Redraw from the top, clearing the rest of each line and everything below.
            let lines = text.replace('\n', "\x1b[K\n");
            context.out.bytes(format!("\x1b[H{lines}\x1b[J").as_bytes())?;
            context.out.flush()?;
            before = now;
        }
    }
}

/// One sample or error per member.
pub type Samples = Vec<Result<Sample, Failure>>;

async fn samples(client: &Client, endpoints: &[String]) -> Samples {
    let command_timeout = client.settings().command_timeout.min(SAMPLE_TIMEOUT);
    let client = Client::new(Settings { command_timeout, ..client.settings().clone() });
    let fetch = async |endpoint: &String| match client.only(endpoint).page("/metrics").await {
        Ok(page) if page.contains("etcd_server_id") => Ok(Sample::parse(&page)),
        Ok(_) => Err(Failure::new(Code::BadConnection, "the server has no etcd metrics")),
        Err(error) => Err(Failure::call(Code::BadConnection, &error)),
    };
    cored_follow::all(endpoints.iter().map(&fetch)).await
}

/// Formats the activity between two samples as tables.
pub fn show(endpoints: &[String], members: &[Member], before: &Samples, now: &Samples) -> String {
    let latest = now.iter().flatten().filter_map(revision).fold(0.0, f64::max);
    let mut methods = BTreeMap::<&str, Calls>::new();
    let mut rows = Vec::new();
    for ((endpoint, before), now) in endpoints.iter().zip(before).zip(now) {
        let (Ok(before), Ok(now)) = (before, now) else {
            let mut row = vec![endpoint.clone(), "no response".to_owned()];
            row.resize(MEMBER_COLUMNS.len(), String::new());
            rows.push(row);
            continue;
        };
        let mut all = Calls::default();
        for (name, calls) in &now.methods {
            let empty = Calls::default();
            let earlier = before.methods.get(name).unwrap_or(&empty);
            let took = since(&calls.took, &earlier.took);
            let received = now.per_second(before, calls.received - earlier.received);
            let failed = now.per_second(before, calls.failed - earlier.failed);
            for sum in [&mut all, methods.entry(name).or_default()] {
                sum.received += received;
                sum.failed += failed;
                add(&mut sum.took, &took);
            }
        }
        rows.push(member_row(endpoint, members, before, now, &all, latest));
    }
    let mut methods: Vec<_> =
        methods.into_iter().filter(|(_, calls)| calls.received > 0.0).collect();
    methods.sort_by(|a, b| b.1.received.total_cmp(&a.1.received));
    let row = |(name, calls): &(&str, Calls)| {
        let [p50, p99] = latencies(&calls.took);
        vec![(*name).to_owned(), rate(calls.received), rate(calls.failed), p50, p99]
    };
    let methods: Vec<_> = methods.iter().take(METHODS_MAX).map(row).collect();
    let pairs = before
        .iter()
        .zip(now)
        .filter_map(|(before, now)| Some((before.as_ref().ok()?, now.as_ref().ok()?)));
    table(&MEMBER_COLUMNS, &rows)
        + &Links::new(pairs, members).table()
        + &table(&["METHOD", "CALLS/S", "FAILED/S", "P50", "P99"], &methods)
        + &limits(before, now)
}

/// The limits that are closest to their maximum on some member. Empty if there are none.
fn limits(before: &Samples, now: &Samples) -> String {
    let mut all = BTreeMap::<_, [f64; 3]>::new();
    for (before, now) in before.iter().zip(now) {
        let (Ok(before), Ok(now)) = (before, now) else { continue };
        for (limit, &[max, used, rejected]) in &now.limits {
            let [_, used_before, rejected_before] =
                *before.limits.get(limit).unwrap_or(&[max, used, rejected]);
            let is_rate = matches!(&*limit.1, "requests" | "write-bytes");
            let used = if is_rate { now.per_second(before, used - used_before) } else { used };
            let [_, most, sum] = *all.entry(limit).or_default();
            all.insert(
                limit,
                [max, most.max(used), sum + now.per_second(before, rejected - rejected_before)],
            );
        }
    }
    let mut all: Vec<_> = all.into_iter().collect();
    all.sort_by(|(_, a), (_, b)| (b[1] / b[0]).total_cmp(&(a[1] / a[0])));
    let row = |((subject, name), [max, used, rejected]): &(&(String, String), [f64; 3])| {
        let show =
            |it: f64| if name.ends_with("bytes") { size(it as u64) } else { format!("{it:.0}") };
        vec![subject.clone(), name.clone(), show(*max), show(*used), rate(*rejected)]
    };
    let rows: Vec<_> = all.iter().take(METHODS_MAX).map(row).collect();
    let names = ["USER OR PREFIX", "LIMIT", "MAX", "USED", "REJECTED/S"];
    if rows.is_empty() { String::new() } else { table(&names, &rows) }
}

const MEMBER_COLUMNS: [&str; 14] = [
    "MEMBER", "ROLE", "REVISION", "LAG", "CALLS/S", "P50", "P99", "DISK P50", "DISK P99", "CPU",
    "CORES", "MEMORY", "WATCHERS", "BEHIND",
];

fn member_row(
    endpoint: &str,
    members: &[Member],
    before: &Sample,
    now: &Sample,
    all: &Calls,
    latest: f64,
) -> Vec<String> {
    let is = |name| now.get(name).is_some_and(|value| value > 0.0);
    let known = members.iter().find(|member| format!("{:x}", member.id) == now.id);
    let role = match known {
        _ if is("etcd_server_is_leader") => "leader",
        _ if !is("etcd_server_has_leader") => "no leader",
        Some(member) if member.is_learner => "learner",
        _ => "follower",
    };
    let name = known.map_or("", |member| &member.name);
    let count = |value: Option<f64>| value.map_or_else(|| "–".to_owned(), |it| format!("{it}"));
    let cpu = now.rate(before, "process_cpu_seconds_total");
    let memory = now.get("process_resident_memory_bytes");
    let [p50, p99] = latencies(&all.took);
    let [disk50, disk99] = latencies(&since(&now.disk, &before.disk));
    vec![
        if name.is_empty() { endpoint.to_owned() } else { format!("{endpoint} {name}") },
        role.to_owned(),
        count(revision(now)),
        count(revision(now).map(|revision| latest - revision)),
        rate(all.received),
        p50,
        p99,
        disk50,
        disk99,
        cpu.map_or_else(|| "–".to_owned(), |cores| format!("{:.0}%", cores * 100.0)),
        count(now.get("cored_cores")),
        memory.map_or_else(|| "–".to_owned(), |bytes| size(bytes as u64)),
        count(now.get("etcd_debugging_mvcc_watcher_total")),
        count(now.get("etcd_debugging_mvcc_slow_watcher_total")),
    ]
}

fn revision(sample: &Sample) -> Option<f64> {
    sample.get("etcd_debugging_mvcc_current_revision")
}

fn rate(rate: f64) -> String {
    if rate >= 10.0 { format!("{rate:.0}") } else { format!("{rate:.1}") }
}

/// The median and the 99th percentile.
fn latencies(buckets: &Buckets) -> [String; 2] {
    [0.5, 0.99].map(|part| quantile(buckets, part).map_or_else(|| "–".to_owned(), time))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shows_members_and_methods() {
        let page = |puts: u32, revision: u32, leads: u8| {
            format!(
                "cored_cores 2
cored_request_duration_seconds_bucket{{grpc_method=\"Put\",le=\"0.001\"}} {puts}
cored_request_duration_seconds_bucket{{grpc_method=\"Put\",le=\"+Inf\"}} {puts}
etcd_debugging_mvcc_current_revision {revision}
etcd_server_has_leader 1
etcd_server_id{{server_id=\"ab\"}} 1
etcd_server_is_leader {leads}
grpc_server_msg_received_total{{grpc_method=\"Put\"}} {puts}
process_cpu_seconds_total {leads}
process_resident_memory_bytes 1e+07
"
            )
        };
        let silent = || Err(Failure::AlreadyPrinted);
        let sample = |page: String, s| Ok(Sample::parse_at(&page, Duration::from_secs(s)));
        let before = vec![sample(page(0, 0, 0), 0), sample(page(0, 0, 0), 0), silent()];
        let now = vec![sample(page(40, 100, 1), 2), sample(page(4, 90, 0), 2), silent()];
        let members = [Member { id: 0xab, name: "m1".to_owned(), ..Member::default() }];
        let endpoints = ["a:1", "b:1", "c:1"].map(str::to_owned);
        let text = show(&endpoints, &members, &before, &now);
        let words = |line: &str| {
            line.split(['│', ' ']).filter(|it| !it.is_empty()).collect::<Vec<_>>().join(" ")
        };
        let lines: Vec<String> =
            text.lines().filter(|line| line.starts_with('│')).map(words).collect();
        let expected = [
            "a:1 m1 leader 100 0 20 500 µs 990 µs – – 50% 2 10 MB – –",
            "b:1 m1 follower 90 10 2.0 500 µs 990 µs – – 0% 2 10 MB – –",
            "c:1 no response",
            "METHOD CALLS/S FAILED/S P50 P99",
            "Put 22 0.0 500 µs 990 µs",
        ];
        assert_eq!(lines[1..], expected, "{text}");
    }
}
