//! What commands may conclude about a member that they cannot reach. The cause is usually on this
//! side: a flag, a certificate or a firewall. So a member counts as lost only if it is silent at all its
//! URLs, and the other members do not hear it either.

use std::time::Duration;

use cored_config::escape;
use cored_follow::all;
use cored_proto::etcdserverpb::{Member, MemberListRequest};
use serde_json::Value;
use tokio::time::{sleep, timeout};

use crate::client::Client;
use crate::metrics::{SILENT_S, Sample};
use crate::survey::{ProbeResult, survey};

/// Returns the members that any endpoint knows, and what is seen at all their URLs and the endpoints.
pub async fn survey_cluster(client: &Client) -> (Vec<Member>, Vec<ProbeResult>) {
    let settings = client.settings();
    let request = MemberListRequest::default();
    let list =
        async |url: &String| timeout(settings.dial_timeout, client.only(url).call(&request)).await;
    let mut members = Vec::<Member>::new();
    let mut cluster_id = 0;
    for listed in all(settings.endpoints.iter().map(&list)).await.into_iter().flatten().flatten() {
        cluster_id = listed.header.unwrap_or_default().cluster_id;
        members.extend(listed.members);
    }
    // A new member knows its client URLs before the others do.
    members.sort_by_key(|member| (member.id, member.client_ur_ls.is_empty()));
    members.dedup_by_key(|member| member.id);
    let seen = survey(client, &settings.endpoints, &members, cluster_id).await;
    (members, seen)
}

/// One result after the other, for an error message.
pub fn describe(seen: &[ProbeResult]) -> String {
    seen.iter().map(ProbeResult::to_string).collect::<Vec<_>>().join("; ")
}

/// A member's name on one line, or its ID if it has not started yet.
pub fn label(member: &Member) -> String {
    if member.name.is_empty() { format!("{:x}", member.id) } else { escape::one_line(&member.name) }
}

/// Fetches the body of `path`, or `None` on any failure.
pub async fn page(client: &Client, path: &str) -> Option<String> {
    let page = client.page(path).await.ok()?;
    (page.status == 200).then_some(page.body)
}

/// A member's conditions, which it serves without a login, also while it starts. `None` if it does
/// not respond, or is an etcd.
pub async fn conditions(client: &Client) -> Option<Vec<Value>> {
    let mut list: Value =
        serde_json::from_str(&page(client, cored_conditions::PATH).await?).ok()?;
    list["conditions"].as_array_mut().map(std::mem::take)
}

/// What one member says about some others.
pub struct Witness<'a> {
    pub member: &'a Member,
    /// One of those that it hears, if any.
    pub hears: Option<&'a Member>,
}

/// Asks the other `members`, through their metrics, whether they hear any of the `missing` ones.
/// Returns those that have responded.
pub async fn witnesses<'a>(
    client: &Client,
    members: &'a [Member],
    missing: &[&'a Member],
) -> Vec<Witness<'a>> {
    let others = || members.iter().filter(|member| !missing.contains(member));
    let urls = || others().flat_map(|it| &it.client_ur_ls).chain(&client.settings().endpoints);
    let scrape =
        async |url: &String| Some(Sample::parse(&page(&client.only(url), "/metrics").await?));
    let ask = async || {
        let samples = all(urls().map(&scrape)).await;
        let witness = |member: &'a Member| {
            let sample = samples.iter().flatten().find(|it| it.id == format!("{:x}", member.id))?;
            let hears = missing.iter().find(|it| sample.hears(&format!("{:x}", it.id))).copied();
            Some(Witness { member, hears })
        };
        others().filter_map(witness).collect::<Vec<_>>()
    };
    // It may have stopped just now. One wait is not enough, because members update the metric only
    // periodically.
    for _ in 0..2 {
        let found = ask().await;
        if found.iter().all(|it| it.hears.is_none()) {
            return found;
        }
        sleep(Duration::from_secs_f64(SILENT_S)).await;
    }
    ask().await
}
