//! `follow`: shows a standby cluster's replication status (`cored --follow`), and promotes it.

use std::time::Duration;

use clap::Subcommand;
use cored_proto::etcdserverpb::{AlarmRequest, AlarmType, alarm_request::AlarmAction};
use serde_json::Value;

use crate::client::{Client, Settings};
use crate::failure::{Code, Failure};
use crate::flags::Context;
use crate::print::{Format, Outcome};

/// The default timeout. Comparing large stores takes minutes.
const TAKEOVER_TIMEOUT: Duration = Duration::from_secs(600);

/// Manages a standby cluster (`cored --follow`).
#[derive(Subcommand, Debug)]
pub enum Follow {
    /// Shows the replication lag and anything that would prevent a takeover.
    Status,
    /// Takes over from the source cluster, which then rejects writes.
    ///
    /// The data of both clusters is compared first. Client writes pause for a few milliseconds. If
    /// anything fails, the source accepts writes again within ten seconds, or as soon as the standby
    /// or this command reaches it.
    TakeOver {
        /// Rehearse: compare the data, and list everything that would go wrong.
        #[arg(long)]
        dry_run: bool,
        /// Take over with the data replicated so far. Rejected while any member of the source serves.
        #[arg(long, conflicts_with = "dry_run")]
        without_source: bool,
    },
}

impl Follow {
    /// Sends the command to the leader.
    pub async fn run(self, context: Context) -> Outcome {
        let (verb, path) = match self {
            Follow::Status => ("GET", "/debug/follow"),
            Follow::TakeOver { dry_run: true, .. } => ("GET", "/debug/follow?check"),
            Follow::TakeOver { without_source: true, .. } => {
                ("POST", "/debug/take-over?without-source")
            }
            Follow::TakeOver { .. } => ("POST", "/debug/take-over"),
        };
        let mut settings = context.settings()?;
        if !context.has_command_timeout() {
            settings.command_timeout = TAKEOVER_TIMEOUT;
        }
        let report = leader_report(settings, verb, path).await?;
        if context.out.format() == Format::Json {
            context.out.json(&report)?;
        } else {
            show(&context, &report, verb == "POST")?;
        }
        if let Some(fence) = report["fence"].as_str().filter(|_| verb == "POST") {
            lift_fence(&context, &report, fence).await?;
        }
        let rejections = report["refusals"].as_array().map_or(0, Vec::len);
        if rejections > 0 && !matches!(self, Follow::Status) {
            return Err(Failure::new(Code::Error, "the cluster is not ready to take over"));
        }
        Ok(())
    }
}

fn texts(list: &Value) -> Vec<&str> {
    list.as_array().into_iter().flatten().filter_map(Value::as_str).collect()
}

/// Clears the alarm of a failed takeover, which the standby could not clear itself.
async fn lift_fence(context: &Context, report: &Value, fence: &str) -> Outcome {
    let endpoints = texts(&report["source"]).into_iter().map(str::to_owned).collect();
    let source = Client::new(Settings { endpoints, ..context.settings()? });
    let (action, alarm) = (AlarmAction::Deactivate.into(), AlarmType::Corrupt.into());
    let request = AlarmRequest { action, alarm, member_id: fence.parse().unwrap_or_default() };
    match source.call(&request).await {
        Ok(_) => eprintln!("Lifted the fence from this machine. The source accepts writes again."),
        Err(error) => eprintln!("This machine cannot lift the fence either: {error}"),
    }
    Ok(())
}

/// Returns the leader's report, or any member's if the cluster is not a standby.
async fn leader_report(settings: Settings, verb: &str, path: &str) -> Result<Value, Failure> {
    let mut failure = Failure::new(Code::Error, "none of the --endpoints is the leader");
    for endpoint in &settings.endpoints {
        let client =
            Client::new(Settings { endpoints: vec![endpoint.clone()], ..settings.clone() });
        // A silent member must not use up the time for the takeover.
        let probe = tokio::time::timeout(settings.dial_timeout, client.json_by("GET", "/version"));
        if settings.endpoints.len() > 1 && probe.await.is_err() {
            failure = Failure::new(Code::BadConnection, format!("{endpoint} does not respond"));
            continue;
        }
        match client.json_by(verb, path).await {
            Ok(report) if report["follows"] == false || report["leads"] == true => {
                return Ok(report);
            }
            Ok(_) => {}
            Err(error) => failure = Failure::from(error).within(&format!("{endpoint}: "), ""),
        }
    }
    Err(failure)
}

fn show(context: &Context, report: &Value, is_change: bool) -> Outcome {
    let out = &context.out;
    let revision = &report["revision"];
    let source = texts(&report["source"]).join(",");
    if report["follows"] == false {
        if source.is_empty() {
            return out.line(format_args!("The cluster is not a standby."));
        }
        match report["waited_ms"].as_u64() {
            Some(ms) => {
                out.line(format_args!("Took over at revision {revision}. Writes waited {ms} ms."))?;
            }
            None => {
                out.line(format_args!(
                    "Serving since revision {revision}. {}",
                    last_contact(report)
                ))?;
                return out.line(format_args!(
                    "If the members of {source} come back, stop them: they would accept writes."
                ));
            }
        }
        out.line(format_args!(
            "Now stop the members of {source}. They reject writes but still serve reads."
        ))?;
        return out.line(format_args!(
            "To go back instead, stop this cluster, then: etcdctl --endpoints {source} alarm disarm"
        ));
    }
    out.line(format_args!("source    {source}"))?;
    match report["source_revision"].as_i64() {
        Some(latest) => {
            let behind = (latest - revision.as_i64().unwrap_or(0)).max(0);
            out.line(format_args!("revision  {revision}, {behind} behind"))?;
        }
        None => {
            out.line(format_args!("revision  {revision}, lag unknown. {}", last_contact(report)))?
        }
    }
    out.line(format_args!("leases    {}", report["leases"]))?;
    let compared = &report["compared"];
    if compared.is_object() {
        let is_equal = if compared["equal"] == true { "equal" } else { "different" };
        let (at, ms) = (&compared["revision"], &compared["took_ms"]);
        out.line(format_args!("hashes    {is_equal} at revision {at}, compared in {ms} ms"))?;
    }
    for warning in texts(&report["warnings"]) {
        out.line(format_args!("warning   {warning}"))?;
    }
    let rejections = texts(&report["refusals"]);
    for rejection in &rejections {
        out.line(format_args!("blocked   {rejection}"))?;
    }
    if rejections.is_empty() && !is_change {
        out.line(format_args!("ready     coredctl follow take-over"))?;
    }
    Ok(())
}

fn last_contact(report: &Value) -> String {
    report["heard_ms"].as_u64().map_or_else(
        || "No contact with the source since startup.".to_owned(),
        |ms| format!("Last contact with the source was {:.1} s ago.", ms as f64 / 1e3),
    )
}
