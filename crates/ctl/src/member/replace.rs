//! `member replace`: exchanges a lost member for an empty one with the same peer URLs.
//!
//! That is one change, and the roster keeps the name until the new member has started. The command
//! can therefore be repeated from any machine. etcd needs two changes, and so does a cluster
//! that has no cluster version yet.

use std::time::Duration;

use cored_client::Down;
use cored_config::Url;
use cored_proto::coredpb::{MemberReplaceRequest, RosterListRequest};
use cored_proto::etcdserverpb::{Member, MemberAddRequest, MemberListRequest, MemberRemoveRequest};

use super::print_variables;
use crate::client::{Call, Client, Error};
use crate::failure::Failure;
use crate::flags::Context;
use crate::print::Outcome;
use crate::probe::{self, describe, label};
use crate::survey::{ProbeResult, Seen, survey};
use crate::terminal;

/// A cluster rejects membership changes for a few seconds after an election or a disconnect.
const RETRY_DELAY: Duration = Duration::from_millis(250);
const ATTEMPTS_MAX: usize = 40;

pub async fn run(context: &Context, name: &str, peer_urls: Option<&str>, has_yes: bool) -> Outcome {
    let client = context.client()?;
    let out = &context.out;
    let listed = match client.call(&MemberListRequest { linearizable: true }).await {
        Ok(listed) => listed,
        Err(error) => return Err(explain(&client, error).await),
    };
    let cluster_id = listed.header.unwrap_or_default().cluster_id;
    let members = listed.members;
    let roster = match client.call(&RosterListRequest {}).await {
        Err(error) if error.is_unimplemented() => None,
        listed => Some(listed?.entries),
    };
    let has_name = |member: &&Member| {
        let mut entries = roster.iter().flatten();
        member.name == name || entries.any(|it| it.member_id == member.id && it.name == name)
    };
    let Some(old) = members.iter().find(has_name) else {
        return Err(Failure::Rejected(format!("no member is named {name}")));
    };
    let old = &Member { name: name.to_owned(), ..old.clone() };
    let urls = new_urls(peer_urls, old, &members)?;
    let seen = survey_member(&client, old, cluster_id).await;
    if seen.iter().any(|it| matches!(it.seen, Seen::Serving(_) | Seen::Down(Down::NoQuorum))) {
        return Err(Failure::Rejected(format!("{name} is running: {}", describe(&seen))));
    }
    eprintln!("{}", ensure_lost(&client, &members, old, &seen).await?);
    terminal::confirm(has_yes, &format!("Remove {name}, and add it again without data?"))?;
    let members = if roster.is_some() {
        let replace = MemberReplaceRequest { member_id: old.id, peer_urls: urls.clone() };
        change(&client, &replace).await?.members
    } else {
        eprintln!(
            "If this is interrupted, finish with `member add --peer-urls={}`.",
            urls.join(",")
        );
        change(&client, &MemberRemoveRequest { id: old.id }).await?;
        let add = MemberAddRequest { peer_ur_ls: urls.clone(), is_learner: old.is_learner };
        change(&client, &add).await?.members
    };
    let id = members.iter().find(|it| it.peer_ur_ls == urls).map_or(0, |member| member.id);
    if id != old.id {
        out.line(format_args!("Removed {name} ({:x}).", old.id))?;
    }
    out.line(format_args!(
        "Added {name} ({id:x}). Start it with an empty data directory and these settings:"
    ))?;
    print_variables(out, &members, id, name, &urls.join(","))
}

/// The peer URLs for the replacement of `old`, as the membership will list them.
fn new_urls(given: Option<&str>, old: &Member, members: &[Member]) -> Result<Vec<String>, Failure> {
    let Some(given) = given else { return Ok(old.peer_ur_ls.clone()) };
    let given: Vec<String> = given.split(',').map(str::to_owned).collect();
    let parsed = Url::parse_all(&given).ok_or_else(|| {
        Failure::bad_args("--peer-urls must be URLs such as http://10.0.0.1:2380")
    })?;
    let mut urls: Vec<String> = parsed.iter().map(Url::to_string).collect();
    urls.sort();
    for other in members.iter().filter(|it| it.id != old.id) {
        if other.peer_ur_ls.iter().any(|url| urls.contains(url)) {
            let why = format!("member {:x} already has one of these peer URLs", other.id);
            return Err(Failure::Rejected(why));
        }
    }
    Ok(urls)
}

/// Adds to `error` why the members cannot be listed.
async fn explain(client: &Client, error: Error) -> Failure {
    let (_, seen) = probe::survey_cluster(client).await;
    let has_no_quorum = seen.iter().any(|it| matches!(it.seen, Seen::Down(Down::NoQuorum)));
    let advice = if has_no_quorum && !seen.iter().any(ProbeResult::may_serve) {
        ". Without a majority, run `coredctl recover`"
    } else {
        ""
    };
    Failure::from(error).within("", &format!(": {}{advice}", describe(&seen)))
}

/// What is seen of `member`, at its own URLs or at an endpoint.
async fn survey_member(client: &Client, member: &Member, cluster_id: u64) -> Vec<ProbeResult> {
    let endpoints = &client.settings().endpoints;
    let mut seen = survey(client, endpoints, std::slice::from_ref(member), cluster_id).await;
    seen.retain(|it| match &it.seen {
        Seen::Serving(header) => header.member_id == member.id,
        _ => member.client_ur_ls.contains(&it.url) || member.peer_ur_ls.contains(&it.url),
    });
    seen
}

/// Fails unless this machine and a majority of the voters agree that `old` is lost. Returns the evidence.
async fn ensure_lost(
    client: &Client,
    members: &[Member],
    old: &Member,
    seen: &[ProbeResult],
) -> Result<String, Failure> {
    let name = &old.name;
    let here =
        if seen.is_empty() { format!("{name} has no usable client URL") } else { describe(seen) };
    if seen.iter().any(ProbeResult::may_serve) {
        return Err(Failure::Rejected(format!("{name} may be running: {here}")));
    }
    let witnesses = probe::witnesses(client, members, &[old]).await;
    if let Some(witness) = witnesses.iter().find(|it| it.hears.is_some()) {
        let other = label(witness.member);
        return Err(Failure::Rejected(format!(
            "{name} is running, because {other} hears it. From here, {here}"
        )));
    }
    let voters = members.iter().filter(|it| !it.is_learner).count();
    let names: Vec<_> =
        witnesses.iter().filter(|it| !it.member.is_learner).map(|it| label(it.member)).collect();
    if 2 * names.len() <= voters {
        return Err(Failure::Rejected(format!(
            "{here}, but only {} of {voters} members could be asked whether they hear {name}. Pass --endpoints that serve their /metrics",
            names.len()
        )));
    }
    Ok(format!("{here}. It is not heard by {} either.", names.join(", ")))
}

/// Changes the membership. Retries only while the cluster certainly has not.
async fn change<C: Call>(client: &Client, request: &C) -> Result<C::Response, Error> {
    for _ in 1..ATTEMPTS_MAX {
        match client.call(request).await {
            Err(Error::Status { message, .. }) if message.ends_with("unhealthy cluster") => {
                tokio::time::sleep(RETRY_DELAY).await;
            }
            response => return response,
        }
    }
    client.call(request).await
}
