//! `member replace`: removes a lost member, and adds an empty one with the same peer URLs.
//!
//! Between the two steps, the cluster has forgotten those URLs, and whether it was a learner. They are therefore saved in a file
//! first, so that an interrupted run can be repeated.

use std::path::{Path, PathBuf};
use std::time::Duration;

use cored_client::Down;
use cored_config::Url;
use cored_follow::survey::{ProbeResult, Seen, survey};
use cored_proto::etcdserverpb::{Member, MemberAddRequest, MemberListRequest, MemberRemoveRequest};

use crate::client::{Call, Client, Error};
use crate::failure::Failure;
use crate::flags::Context;
use crate::member::print_variables;
use crate::print::Outcome;
use crate::probe::{self, Prober, describe, label};
use crate::terminal;

/// A cluster rejects membership changes for a few seconds after an election or a disconnect.
const RETRY_DELAY: Duration = Duration::from_millis(250);
const ATTEMPTS_MAX: usize = 40;

pub async fn run(context: &Context, name: &str, peer_urls: Option<&str>, has_yes: bool) -> Outcome {
    let (client, out) = (context.client()?, &context.out);
    let listed = match client.call(&MemberListRequest { linearizable: true }).await {
        Ok(listed) => listed,
        Err(error) => return Err(explain(&client, error).await),
    };
    let cluster_id = listed.header.unwrap_or_default().cluster_id;
    let (saved, mut members) = (saved_urls_path(cluster_id, name), listed.members);
    let old = members.iter().find(|member| member.name == name).cloned();
    let seen = match &old {
        Some(old) => survey_member(&client, old, cluster_id).await,
        None => Vec::new(),
    };
    if seen.iter().any(|it| matches!(it.seen, Seen::Serving(_) | Seen::Down(Down::NoQuorum))) {
        return match saved.is_some_and(|path| std::fs::remove_file(path).is_ok()) {
            true => out.line(format_args!("{name} has been replaced, and is running.")),
            false => Err(Failure::Rejected(format!("{name} is running: {}", describe(&seen)))),
        };
    }
    let earlier =
        saved.as_ref().and_then(|path| serde_json::from_slice(&std::fs::read(path).ok()?).ok());
    let known: Option<(Vec<String>, bool)> =
        old.as_ref().map(|old| (old.peer_ur_ls.clone(), old.is_learner)).or(earlier);
    let is_learner = known.as_ref().is_some_and(|(_, is_learner)| *is_learner);
    let known = known.map(|(urls, _)| urls);
    let given = peer_urls.map(|urls| urls.split(',').map(str::to_owned).collect());
    let Some(peer_ur_ls) = given.or(known.clone()) else {
        return Err(Failure::Rejected(format!(
            "no member is named {name}. If it was removed already, pass its --peer-urls"
        )));
    };
    let parsed = Url::parse_all(&peer_ur_ls).ok_or_else(|| {
        Failure::bad_args("--peer-urls must be URLs such as http://10.0.0.1:2380")
    })?;
    let peer_ur_ls: Vec<String> = parsed.iter().map(Url::to_string).collect();
    let urls = peer_ur_ls.join(",");
    let is_new = |member: &&Member| member.name.is_empty() && member.peer_ur_ls == peer_ur_ls;
    // An earlier run may have added a member with other URLs.
    let is_outdated = |member: &&Member| {
        member.name.is_empty() && !is_new(member) && Some(&member.peer_ur_ls) == known.as_ref()
    };
    let old = old.or_else(|| members.iter().find(is_outdated).cloned());
    let is_taken = |member: &&Member| {
        !is_new(member)
            && old.as_ref() != Some(member)
            && member.peer_ur_ls.iter().any(|url| peer_ur_ls.contains(url))
    };
    if let Some(other) = members.iter().find(is_taken) {
        return Err(Failure::Rejected(format!(
            "member {:x} already has one of these peer URLs",
            other.id
        )));
    }
    if let Some(old) = old.as_ref().filter(|old| old.name == name) {
        let evidence = ensure_lost(&client, &members, old, &seen).await?;
        eprintln!("{evidence}");
        terminal::confirm(has_yes, &format!("Remove {name}, and add it again without data?"))?;
    }
    let text = serde_json::json!([peer_ur_ls, is_learner]).to_string();
    if saved.and_then(|path| save(&path, &text)).is_none() {
        out.line_now(format_args!("If this is interrupted, run it again with --peer-urls={urls}"))?;
    }
    if let Some(old) = &old {
        members = change(&client, &MemberRemoveRequest { id: old.id }).await?.members;
        out.line(format_args!("Removed {name} ({:x}).", old.id))?;
    }
    if !members.iter().any(|member| is_new(&member)) {
        members = change(&client, &MemberAddRequest { peer_ur_ls: peer_ur_ls.clone(), is_learner })
            .await?
            .members;
    }
    let id = members.iter().find(is_new).map_or(0, |member| member.id);
    out.line(format_args!(
        "Added {name} ({id:x}). Start it with an empty data directory and these settings:"
    ))?;
    print_variables(out, &members, (id, name), &urls)
}

fn save(path: &Path, text: &str) -> Option<()> {
    std::fs::create_dir_all(path.parent()?).ok()?;
    std::fs::write(path, text).ok()
}

/// Adds to `error` why the members cannot be listed.
async fn explain(client: &Client, error: Error) -> Failure {
    let (_, seen) = probe::survey_cluster(client).await;
    let has_no_quorum = seen.iter().any(|it| matches!(it.seen, Seen::Down(Down::NoQuorum)));
    let advice = match has_no_quorum && !seen.iter().any(ProbeResult::may_serve) {
        true => ". Without a majority, run `coredctl recover`",
        false => "",
    };
    Failure::from(error).within("", &format!(": {}{advice}", describe(&seen)))
}

/// What is seen of `member`, at its own URLs or at an endpoint.
async fn survey_member(client: &Client, member: &Member, cluster_id: u64) -> Vec<ProbeResult> {
    let (prober, endpoints) = (Prober::Members(client), &client.settings().endpoints);
    let mut seen = survey(&prober, endpoints, std::slice::from_ref(member), cluster_id).await;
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

/// A file in the user's state directory, if there is one.
fn saved_urls_path(cluster_id: u64, name: &str) -> Option<PathBuf> {
    let home = || Some(PathBuf::from(std::env::var_os("HOME")?).join(".local/state"));
    let state = std::env::var_os("XDG_STATE_HOME").map(PathBuf::from).or_else(home)?;
    Some(
        state.join(format!(
            "coredctl/replace-{cluster_id:x}-{:08x}",
            crc32c::crc32c(name.as_bytes())
        )),
    )
}
