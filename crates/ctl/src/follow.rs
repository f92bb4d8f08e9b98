//! `follow`: shows a standby cluster's replication status (`cored --follow`), and promotes it.

use std::time::Duration;

use clap::Subcommand;
use cored_client::Down;
use cored_conditions::Kind;
use cored_follow::fence;
use cored_proto::coredpb::standby_report::Comparison;
use cored_proto::coredpb::{StandbyReport, StandbyStatusRequest, TakeOverRequest};
use cored_proto::etcdserverpb::MemberListRequest;
use cored_store::standby::State;
use futures_lite::future::zip;
use serde_json::{Value, json};

use crate::client::{Client, Settings};
use crate::failure::{Code, Failure};
use crate::flags::Context;
use crate::print::{Format, Outcome};
use crate::source::Remote;
use crate::{probe, survey};

/// The default timeout. Comparing large stores takes minutes.
const TAKEOVER_TIMEOUT: Duration = Duration::from_secs(600);

/// Manages a live migration (`cored --follow`).
#[derive(Subcommand, Debug)]
pub enum Follow {
    /// Shows the state, the replication lag and anything that would prevent a takeover.
    ///
    /// Fails while the standby is seeding, is stalled or has diverged.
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
    },
}

impl Follow {
    pub async fn run(self, context: Context) -> Outcome {
        let takeover = match self {
            Follow::Status => None,
            Follow::TakeOver { dry_run } => Some(TakeOverRequest { dry_run }),
        };
        let is_change = takeover.is_some_and(|it| !it.dry_run);
        let report = request(&context, takeover).await?;
        if context.out.format() == Format::Json {
            context.out.json(&to_json(&report))?;
        } else {
            show(&context, &report, is_change)?;
        }
        if let Some(fence) = report.fence
            && is_change
        {
            lift_fence(&context, &report, fence).await?;
        }
        if !report.rejections.is_empty() && takeover.is_some() {
            return Err(Failure::new(Code::Error, "the cluster is not ready to take over"));
        }
        if let Some(state) = state(&report)
            && !state.is_healthy()
            && takeover.is_none()
        {
            return Err(Failure::new(
                Code::Error,
                format!("the standby's state is {}", state.name()),
            ));
        }
        Ok(())
    }
}

/// `None` if only the leader can respond.
fn state(report: &StandbyReport) -> Option<State> {
    State::ALL.into_iter().find(|state| report.state() == state.to_proto())
}

/// Clears the alarm of a failed takeover, which the standby could not clear itself.
async fn lift_fence(context: &Context, report: &StandbyReport, fence: u64) -> Outcome {
    let source = Client::new(Settings { endpoints: report.source.clone(), ..context.settings()? });
    match fence::lift(&Remote(&source), fence).await {
        Ok(_) => eprintln!("Lifted the fence from this machine."),
        Err(error) => eprintln!("This machine cannot lift the fence either: {error}"),
    }
    Ok(())
}

async fn request_at(
    member: &Client,
    takeover: Option<TakeOverRequest>,
) -> Result<StandbyReport, crate::client::Error> {
    let report = match takeover {
        Some(takeover) => member.call(&takeover).await?.report,
        // Retries at a member without a leader would keep the other members from being asked.
        None => member.read_without_retries(&StandbyStatusRequest {}).await?.report,
    };
    report.ok_or_else(|| crate::client::Error::NotGrpc("missing report".into()))
}

/// Returns a status from any member, or the report of a `takeover` from the leader.
async fn request(
    context: &Context,
    takeover: Option<TakeOverRequest>,
) -> Result<StandbyReport, Failure> {
    let client = context.client()?;
    let mut patient = client.settings().clone();
    if !context.has_command_timeout() {
        patient.command_timeout = TAKEOVER_TIMEOUT;
    }
    let mut urls = patient.endpoints.clone();
    let patient = Client::new(patient);
    let mut failures = Vec::new();
    let mut next = 0;
    while let Some(url) = urls.get(next).cloned() {
        next += 1;
        // A silent member must not use up the time for the takeover.
        let member = client.only(&url);
        let (version, conditions) = zip(member.json("/version"), probe::conditions(&member)).await;
        let report = match version {
            Ok(_) => request_at(&patient.only(&url), takeover).await,
            Err(error) => Err(error),
        };
        let starting = conditions.iter().flatten().find(|it| it["name"] == Kind::Starting.name());
        if let (Err(_), Some(starting)) = (&report, starting.and_then(|it| it["cause"].as_str())) {
            failures.push(starting.to_owned());
            continue;
        }
        match report {
            Ok(report) if !report.follows || state(&report).is_some() => return Ok(report),
            Ok(_) => {
                let listed = member.call(&MemberListRequest::default()).await.unwrap_or_default();
                let others = listed.members.into_iter().flat_map(|it| it.client_ur_ls);
                urls.extend(others.filter(|other| !urls.contains(other)).collect::<Vec<_>>());
                failures.push(format!("{url} is not the leader"));
            }
            Err(error) => failures.push(match survey::probe(&client, &url).await {
                Err(down)
                    if !matches!(error, crate::client::Error::Status { .. })
                        || matches!(down, Down::Rejected(..)) =>
                {
                    format!("{url} {down}")
                }
                _ => format!("{url}: {error}"),
            }),
        }
    }
    Err(Failure::new(Code::Error, failures.join("; ")))
}

/// The output of `-w json`. Scripts depend on it, so it does not follow the protobuf message.
fn to_json(report: &StandbyReport) -> Value {
    let state = state(report).map(State::name);
    if !report.follows && report.source.is_empty() {
        return json!({ "follows": false, "state": state, "revision": report.revision });
    }
    let compared = report
        .compared
        .map(|it| json!({ "revision": it.revision, "equal": it.equal, "took_ms": it.took_ms }));
    let mut fields = json!({
        "follows": report.follows,
        "leads": report.leads,
        "state": state,
        "reason": report.reason,
        "caught_up_ms": report.caught_up_ms,
        "source": report.source,
        "source_revision": report.source_revision,
        "revision": report.revision,
        "heard_ms": report.heard_ms,
        "leases": report.leases,
        "compared": compared,
        "refusals": report.rejections,
        "warnings": report.warnings,
        "fence": report.fence.map(|id| id.to_string()),
    });
    if let Some(waited_ms) = report.waited_ms {
        fields["waited_ms"] = json!(waited_ms);
    }
    fields
}

fn show(context: &Context, report: &StandbyReport, is_change: bool) -> Outcome {
    let out = &context.out;
    let revision = report.revision;
    let source = report.source.join(",");
    if !report.follows {
        let Some(ms) = report.waited_ms else { return out.line("The cluster is not a standby.") };
        out.line(format_args!("Took over at revision {revision}. Writes waited {ms} ms."))?;
        out.line(format_args!(
            "Stop the members of {source} immediately. They reject writes, but serve stale reads, and \
             etcd still renews leases."
        ))?;
        return out.line(format_args!(
            "To go back instead, stop this cluster, then: etcdctl --endpoints {source} alarm disarm"
        ));
    }
    if let Some(state) = state(report) {
        out.line(format_args!("state     {}. {}", state.name(), caught_up(report)))?;
    }
    out.line(format_args!("source    {source}"))?;
    match report.source_revision {
        Some(latest) => {
            let behind = (latest - revision).max(0);
            out.line(format_args!("revision  {revision}, {behind} behind"))?;
        }
        None => {
            out.line(format_args!("revision  {revision}, lag unknown. {}", last_contact(report)))?
        }
    }
    out.line(format_args!("leases    {}", report.leases))?;
    if let Some(Comparison { revision: at, equal, took_ms: ms }) = report.compared {
        let is_equal = if equal { "equal" } else { "different" };
        out.line(format_args!("hashes    {is_equal} at revision {at}, compared in {ms} ms"))?;
    }
    for warning in &report.warnings {
        out.line(format_args!("warning   {warning}"))?;
    }
    let rejections = &report.rejections;
    for rejection in rejections {
        out.line(format_args!("blocked   {rejection}"))?;
    }
    if state(report) == Some(State::Diverged) {
        out.line(
            "next      save a snapshot here if the source has lost data. Then start a new migration",
        )?;
    } else if let Some(reason) = &report.reason
        && !rejections.contains(reason)
    {
        out.line(format_args!("blocked   {reason}"))?;
    } else if rejections.is_empty() && !is_change && state(report).is_none_or(State::is_healthy) {
        out.line("ready     coredctl follow take-over")?;
    }
    Ok(())
}

fn caught_up(report: &StandbyReport) -> String {
    match report.caught_up_ms {
        Some(ms) => format!("It was last caught up {:.1} s ago.", ms as f64 / 1e3),
        None => "It has not caught up yet.".to_owned(),
    }
}

fn last_contact(report: &StandbyReport) -> String {
    match report.heard_ms {
        Some(ms) => format!("Last contact with the source was {:.1} s ago.", ms as f64 / 1e3),
        None => "No contact with the source since startup.".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_json_output_is_stable() {
        let text = |report| to_json(&report).to_string();
        let state = State::Serving.to_proto().into();
        let serving = StandbyReport { state, revision: 7, ..<_>::default() };
        assert_eq!(text(serving.clone()), r#"{"follows":false,"state":"serving","revision":7}"#);

        let with_source = StandbyReport { source: vec!["a".into()], ..serving };
        let took_over = StandbyReport { waited_ms: Some(0), ..with_source.clone() };
        assert!(text(took_over).ends_with(r#"null,"waited_ms":0}"#));

        let standby = StandbyReport {
            follows: true,
            state: State::TakingOver.to_proto().into(),
            compared: Some(Comparison { revision: 6, equal: true, took_ms: 1 }),
            fence: Some(9),
            ..with_source
        };
        let expected = concat!(
            r#"{"follows":true,"leads":false,"state":"taking over","reason":null,"#,
            r#""caught_up_ms":null,"source":["a"],"source_revision":null,"revision":7,"#,
            r#""heard_ms":null,"leases":0,"compared":{"revision":6,"equal":true,"took_ms":1},"#,
            r#""refusals":[],"warnings":[],"fence":"9"}"#,
        );
        assert_eq!(text(standby), expected);
    }
}
