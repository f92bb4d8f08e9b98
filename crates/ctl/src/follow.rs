//! `follow`: shows a standby cluster's replication status (`cored --follow`), and promotes it.

use std::time::Duration;

use clap::Subcommand;
use cored_client::Down;
use cored_conditions::Kind;
use cored_follow::fence;
use cored_follow::survey::{ProbeResult, Prober as _, Seen, survey};
use cored_proto::coredpb::standby_report::Comparison;
use cored_proto::coredpb::{ReseedRequest, StandbyReport, StandbyStatusRequest, TakeOverRequest};
use cored_proto::etcdserverpb::{Member, MemberListRequest};
use cored_store::standby::State;
use futures_lite::future::zip;
use serde_json::{Value, json};

use crate::client::{Client, Settings};
use crate::failure::{Code, Failure};
use crate::flags::Context;
use crate::print::{Format, Outcome};
use crate::probe::{self, Prober, label};
use crate::source::Remote;
use crate::terminal;

/// The default timeout. Comparing large stores takes minutes.
const TAKEOVER_TIMEOUT: Duration = Duration::from_secs(600);

/// Manages a standby cluster (`cored --follow`).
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
        /// Take over with the data replicated so far. Rejected while any member of the source serves.
        #[arg(long, conflicts_with = "dry_run")]
        without_source: bool,
        /// Do not ask before taking over without the source.
        #[arg(long)]
        yes: bool,
    },
    /// Copies the source again, and replaces the data of all members once the copy is complete.
    Reseed {
        /// Do not ask before replacing the data.
        #[arg(long)]
        yes: bool,
    },
}

/// What one member says about the standby.
struct MemberStatus {
    report: StandbyReport,
    /// The progress of its new copy of the source, from its conditions.
    reseeding: Option<String>,
}

impl Follow {
    pub async fn run(self, context: Context) -> Outcome {
        let takeover = match self {
            Follow::Status => None,
            Follow::Reseed { yes } => return reseed(&context, yes).await,
            Follow::TakeOver { dry_run, without_source, yes } => {
                if without_source {
                    confirm_loss(&context, yes).await?;
                }
                Some(TakeOverRequest { dry_run, without_source })
            }
        };
        let is_change = takeover.is_some_and(|it| !it.dry_run);
        let status = request(&context, takeover).await?;
        if context.out.format() == Format::Json {
            context.out.json(&to_json(&status))?;
        } else {
            show(&context, &status, is_change)?;
        }
        let report = status.report;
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

/// Looks at the source from this machine, which may reach more of it than the standby does, and asks
/// the operator. The standby then does the same.
async fn confirm_loss(context: &Context, has_yes: bool) -> Outcome {
    let client = context.client()?;
    let report = request(context, None).await?.report;
    if !report.follows {
        return Ok(());
    }
    let prober = Prober::Keys(&client);
    let seen = survey(&prober, &report.source, &report.source_members, report.source_id).await;
    seen.iter().for_each(|it| eprintln!("From here, {it}"));
    report.warnings.iter().for_each(|it| eprintln!("From the standby, {it}"));
    if let Some(alive) = seen.iter().find(|it| it.may_serve()) {
        return Err(Failure::new(
            Code::Error,
            format!("the source may still accept writes: {alive}"),
        ));
    }
    eprintln!("The standby has revision {}. {}", report.revision, caught_up(&report));
    let has_diverged = state(&report) == Some(State::Diverged);
    if has_diverged {
        eprintln!(
            "It has diverged, and lacks all of the source's later writes: {}",
            report.reason.as_deref().unwrap_or_default()
        );
    }
    // A script that cannot be asked goes on only if every host says that its member has exited.
    let has_exited =
        |it: &ProbeResult| matches!(it.seen, Seen::Down(Down::Silent { is_closed: true, .. }));
    let is_clear = !has_diverged && !seen.is_empty() && seen.iter().all(has_exited);
    let question =
        "If any client can still write to the source, both clusters will accept writes. Take over?";
    if has_yes {
        return Ok(());
    }
    let is_confirmed = terminal::ask(question)?.unwrap_or(is_clear);
    if is_confirmed { Ok(()) } else { Err(terminal::unconfirmed()) }
}

/// Tells the member whose name sorts first to copy the source. The others follow by themselves.
async fn reseed(context: &Context, has_yes: bool) -> Outcome {
    let client = context.client()?;
    let status = request(context, None).await?;
    if !status.report.follows {
        return Err(Failure::new(Code::Error, "the cluster is not a standby"));
    }
    let members = client.call(&MemberListRequest::default()).await?.members;
    let first = reach_first(&client, &members).await?;
    show(context, &status, true)?;
    context.out.flush()?;
    if !status.report.source_serves {
        let text = "the standby cannot read its source, so it may have the only copy of the data";
        return Err(Failure::new(Code::Error, text));
    }
    let question = "This replaces the standby's data, which may have writes that the source has lost. Continue?";
    terminal::confirm(has_yes, question)?;
    first.call(&ReseedRequest {}).await?;
    context.out.line(
        "The standby is copying its source, and keeps its data until that is complete. Then each \
         member restarts. See `coredctl follow status`.",
    )
}

/// Returns a client for the member that copies the source.
async fn reach_first(client: &Client, members: &[Member]) -> Result<Client, Failure> {
    let named = members.iter().filter(|it| !it.client_ur_ls.is_empty());
    let Some(first) = named.min_by_key(|it| &it.name) else {
        return Err(Failure::Rejected("no member has started".into()));
    };
    let list = MemberListRequest::default();
    // The endpoints reach a member also if its advertised URL does not.
    let urls = [&client.settings().endpoints[..], &first.client_ur_ls].concat();
    let identify =
        async |url: &String| Some(client.only(url).probe(&list).await.ok()?.header?.member_id);
    let ids = cored_follow::all(urls.iter().map(&identify)).await;
    match ids.iter().position(|id| *id == Some(first.id)) {
        Some(at) => Ok(client.only(&urls[at])),
        None => Err(Failure::Rejected(format!(
            "{} must copy the source for the others, but does not respond. Start it, or remove it first",
            label(first)
        ))),
    }
}

/// Clears the alarm of a failed takeover, which the standby could not clear itself.
async fn lift_fence(context: &Context, report: &StandbyReport, fence: u64) -> Outcome {
    let source = Client::new(Settings { endpoints: report.source.clone(), ..context.settings()? });
    match fence::lift(&Remote(&source), fence).await {
        Ok(_) => eprintln!("Lifted the fence from this machine. The source accepts writes again."),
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
) -> Result<MemberStatus, Failure> {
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
        let cause_of = |kind: Kind| {
            let found = conditions.iter().flatten().find(|it| it["name"] == kind.name());
            found.and_then(|it| it["cause"].as_str())
        };
        if let (Err(_), Some(starting)) = (&report, cause_of(Kind::Starting)) {
            failures.push(starting.to_owned());
            continue;
        }
        match report {
            Ok(report) if !report.follows || state(&report).is_some() => {
                let reseeding = cause_of(Kind::Reseeding).map(str::to_owned);
                return Ok(MemberStatus { report, reseeding });
            }
            Ok(_) => {
                let listed = member.call(&MemberListRequest::default()).await.unwrap_or_default();
                let others = listed.members.into_iter().flat_map(|it| it.client_ur_ls);
                urls.extend(others.filter(|other| !urls.contains(other)).collect::<Vec<_>>());
                failures.push(format!("{url} is not the leader"));
            }
            Err(error) => failures.push(match Prober::Members(&client).probe(&url).await {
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
fn to_json(status: &MemberStatus) -> Value {
    let report = &status.report;
    let state = state(report).map(State::name);
    if !report.follows && report.source.is_empty() {
        return json!({
            "follows": false,
            "state": state,
            "revision": report.revision,
            "reseeding": status.reseeding,
        });
    }
    let urls = |it: &Member| json!({ "client": it.client_ur_ls, "peer": it.peer_ur_ls });
    let members: Vec<Value> = report.source_members.iter().map(urls).collect();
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
        "source_serves": report.source_serves,
        "source_id": report.source_id.to_string(),
        "source_members": members,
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
    } else if !report.follows {
        fields["seen"] = json!(report.seen);
    }
    fields["reseeding"] = json!(status.reseeding);
    fields
}

fn show(context: &Context, status: &MemberStatus, is_change: bool) -> Outcome {
    let report = &status.report;
    let out = &context.out;
    let revision = report.revision;
    let source = report.source.join(",");
    if !report.follows {
        if source.is_empty() {
            return out.line("The cluster is not a standby.");
        }
        match report.waited_ms {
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
    if let Some(progress) = &status.reseeding {
        out.line(format_args!("reseeding {progress}"))?;
    } else if state(report) == Some(State::Diverged) {
        out.line("next      coredctl follow reseed")?;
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
        let text = |report| to_json(&MemberStatus { report, reseeding: None }).to_string();
        let state = State::Serving.to_proto().into();
        let serving = StandbyReport { state, revision: 7, ..<_>::default() };
        let expected = r#"{"follows":false,"state":"serving","revision":7,"reseeding":null}"#;
        assert_eq!(text(serving.clone()), expected);

        let without_source = StandbyReport { source: vec!["a".into()], ..serving };
        assert!(text(without_source.clone()).ends_with(r#"null,"seen":[],"reseeding":null}"#));
        let with_source = StandbyReport { waited_ms: Some(0), ..without_source.clone() };
        assert!(text(with_source).ends_with(r#"null,"waited_ms":0,"reseeding":null}"#));

        let standby = StandbyReport {
            follows: true,
            state: State::TakingOver.to_proto().into(),
            source_members: vec![Member { peer_ur_ls: vec!["p".into()], ..<_>::default() }],
            compared: Some(Comparison { revision: 6, equal: true, took_ms: 1 }),
            fence: Some(9),
            ..without_source
        };
        let expected = concat!(
            r#"{"follows":true,"leads":false,"state":"taking over","reason":null,"#,
            r#""caught_up_ms":null,"source":["a"],"source_serves":false,"source_id":"0","#,
            r#""source_members":[{"client":[],"peer":["p"]}],"source_revision":null,"revision":7,"#,
            r#""heard_ms":null,"leases":0,"compared":{"revision":6,"equal":true,"took_ms":1},"#,
            r#""refusals":[],"warnings":[],"fence":"9","reseeding":null}"#,
        );
        assert_eq!(text(standby), expected);
    }
}
