//! `follow`: shows a standby cluster's replication status (`cored --follow`), and promotes it.

mod direct;
mod members;

use std::time::Duration;

use clap::Subcommand;
use cored_client::Down;
use cored_conditions::Kind;
use cored_follow::fence;
use cored_proto::coredpb::standby_report::Comparison;
use cored_proto::coredpb::{StandbyReport, StandbyStatusRequest, TakeOverRequest};
use cored_proto::etcdserverpb::MemberListRequest;
use cored_store::standby::{State, WRITES_WINDOW_MS};
use futures_lite::future::zip;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use crate::client::{Client, Settings};
use crate::failure::{Code, Failure};
use crate::flags::Context;
use crate::print::{Format, Outcome};
use crate::source::Remote;
use crate::{probe, survey};
use direct::{DirectWrites, Window};
use members::Members;

/// The default timeout. Comparing large stores takes minutes.
const TAKEOVER_TIMEOUT: Duration = Duration::from_secs(600);

/// How often a takeover looks for new direct writes while it waits for the earlier ones to age.
const DIRECT_WRITES_INTERVAL: Duration = Duration::from_millis(500);

/// Manages a live migration (`cored --follow`).
#[derive(Subcommand, Debug)]
pub enum Follow {
    /// Shows the state, the replication lag, writes that bypass the standby, and anything that would
    /// prevent a takeover.
    ///
    /// Fails while the standby is seeding, is stalled or has diverged.
    Status,
    /// Takes over from the source cluster, which then rejects writes.
    ///
    /// The data of both clusters is compared first. Client writes pause for a few milliseconds. If
    /// anything fails, the source accepts writes again within ten seconds, or as soon as the standby
    /// or this command reaches it.
    ///
    /// If a client has written to the source directly in the last 15 seconds, the command waits until
    /// that has not happened for as long, and fails if it happens again.
    TakeOver {
        /// Rehearse: compare the data, check every member, and list everything that would go wrong.
        #[arg(long)]
        dry_run: bool,
        /// Take over although clients still write to the source directly. Their writes then fail.
        #[arg(long)]
        allow_direct_writes: bool,
    },
}

impl Follow {
    pub async fn run(self, context: Context) -> Outcome {
        let (takeover, allows_direct) = match self {
            Follow::Status => (None, true),
            Follow::TakeOver { dry_run, allow_direct_writes } => {
                (Some(TakeOverRequest { dry_run }), allow_direct_writes)
            }
        };
        let is_change = takeover.is_some_and(|it| !it.dry_run);
        // A password is typed only once.
        let client = context.client()?;
        let mut report = request(&context, &client, None).await?;
        let mut found = Findings::default();
        if report.follows && state(&report) != Some(State::Diverged) {
            let shown = if takeover.is_none() { Some(&report) } else { None };
            found = Findings::of(&client, shown, allows_direct).await;
        }
        // A dry run lists everything, whatever was found so far.
        if takeover.is_some() && (found.rejections.is_empty() || !is_change) {
            report = request(&context, &client, takeover).await?;
        }
        report.rejections.extend(found.rejections);
        report.warnings.extend(found.warnings);
        // A member that is down does not endanger a takeover, but an operator should know why it is.
        if takeover.is_some() && !is_change {
            report.rejections.extend(found.silent);
        } else {
            report.warnings.extend(found.silent);
        }
        if context.out.format() == Format::Json {
            context.out.json(&to_json(&report, found.direct.as_ref()))?;
        } else {
            show(&context, &report, found.direct.as_ref(), is_change)?;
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

/// What no single member can tell.
#[derive(Default)]
struct Findings {
    rejections: Vec<String>,
    warnings: Vec<String>,
    /// The members that have not responded.
    silent: Vec<String>,
    direct: Option<DirectWrites>,
}

impl Findings {
    /// Asks all members. Unless it `allows_direct` writes, it waits until they have aged out of the
    /// members' window, or until there is a new one, which blocks the takeover.
    ///
    /// It leaves out the reasons that are `shown` in a member's report anyway. A takeover passes `None`:
    /// its report comes from the leader, which checks its own reasons again, but no other member's.
    async fn of(client: &Client, shown: Option<&StandbyReport>, allows_direct: bool) -> Findings {
        let mut first: Option<DirectWrites> = None;
        // The window does not move if the source is lost meanwhile.
        let deadline = Instant::now() + Duration::from_millis(2 * WRITES_WINDOW_MS);
        loop {
            let members = Members::ask(client).await;
            let mut found = Findings::default();
            let direct = match &members {
                Ok(members) => {
                    let known = shown.map_or(members.leader_rejections(), |it| &it.rejections);
                    found.rejections = members.rejections(known);
                    found.silent.clone_from(&members.silent);
                    direct_writes(members).await
                }
                Err(error) => Err(format!("the members cannot be listed: {error}")),
            };
            let problem = match direct {
                Ok(direct) if direct.count == 0 => {
                    let seconds = direct.window_ms / 1000;
                    if direct.window_ms < WRITES_WINDOW_MS {
                        found.warnings.push(format!(
                            "the members have seen only {seconds} s of the source's writes"
                        ));
                    }
                    return found;
                }
                Ok(direct) if allows_direct => return Findings { direct: Some(direct), ..found },
                Ok(direct)
                    if first.as_ref().is_some_and(|first| direct.last > first.last)
                        || Instant::now() > deadline =>
                {
                    found.direct = Some(direct);
                    "clients still write to the source directly. Move them to this cluster"
                        .to_owned()
                }
                Ok(direct) => {
                    if first.is_none() {
                        eprintln!("{direct}. Waiting to see whether their clients have moved.");
                        first = Some(direct);
                    }
                    sleep(DIRECT_WRITES_INTERVAL).await;
                    continue;
                }
                Err(why) => {
                    format!("it is unknown whether clients write to the source directly: {why}")
                }
            };
            if allows_direct {
                found.warnings.push(problem);
            } else {
                found
                    .rejections
                    .push(format!("{problem}. --allow-direct-writes takes over anyway"));
            }
            return found;
        }
    }
}

async fn direct_writes(members: &Members) -> Result<DirectWrites, String> {
    let window = Window::of(members).ok_or("no member reports on the source's revisions")?;
    let revision = |member: &&members::Member| member.status.report.as_ref().map(|it| it.revision);
    let member = members.reached.iter().max_by_key(revision).expect("one has reported");
    window.direct_writes(&member.client).await.map_err(|error| format!("{}: {error}", member.name))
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
        None => member.read_without_retries(&StandbyStatusRequest::default()).await?.report,
    };
    report.ok_or_else(|| crate::client::Error::NotGrpc("missing report".into()))
}

/// Returns a status from any member, or the report of a `takeover` from the leader.
async fn request(
    context: &Context,
    client: &Client,
    takeover: Option<TakeOverRequest>,
) -> Result<StandbyReport, Failure> {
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
            Err(error) => failures.push(match survey::probe(client, &url).await {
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
fn to_json(report: &StandbyReport, direct: Option<&DirectWrites>) -> Value {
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
    if let Some(pause_ms) = report.expected_pause_ms {
        fields["expected_pause_ms"] = json!(pause_ms);
    }
    if let Some(DirectWrites { count, window_ms, prefixes, .. }) = direct {
        fields["direct_writes"] =
            json!({ "count": count, "window_ms": window_ms, "prefixes": prefixes });
    }
    fields
}

fn show(
    context: &Context,
    report: &StandbyReport,
    direct: Option<&DirectWrites>,
    is_change: bool,
) -> Outcome {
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
            "To go back instead, which discards all writes to this cluster, stop it, then: etcdctl \
             --endpoints {source} alarm disarm"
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
    if let Some(ms) = report.expected_pause_ms {
        out.line(format_args!("pause     about {ms} ms"))?;
    }
    if let Some(direct) = direct {
        out.line(format_args!("direct    {direct}"))?;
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
    } else if rejections.is_empty()
        && direct.is_none()
        && !is_change
        && state(report).is_none_or(State::is_healthy)
    {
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
        let text = |report| to_json(&report, None).to_string();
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
