//! Asks all members of a cluster for their state. It draws no conclusions.
//!
//! The order of the questions matters. Suppose that m2 is killed, and `status` is run immediately.
//! m2's port is closed, and m0's metrics say that it has heard m2 a moment ago. Both are true,
//! but it does not follow that m2 is running. So the metrics are sampled only after all members were
//! tried, and m2 counts as heard only if m0 receives something from it between two such samples.

use std::time::Duration;

use cored_client::Down;
use cored_config::without_secrets;
use cored_follow::all;
use cored_proto::etcdserverpb::{Member, MemberListRequest, StatusRequest, StatusResponse};
use futures_lite::future::zip;
use serde_json::Value;

use super::redact;
use super::verdict::{Condition, Facts};
use crate::client::{Client, Response as _};
use crate::links::Links;
use crate::load::slow_table;
use crate::metrics::Sample;
use crate::probe::{conditions, label, page};
use crate::survey::probe_peer;

/// Interval between two samples of the metrics. It spans several pings between the members.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(2);

const SLOW_MAX: usize = 50;

/// How much each member is asked.
#[derive(Clone, Copy, PartialEq)]
pub enum Depth {
    /// Its status, its conditions and its metrics. These are sampled twice only if one sample could
    /// mislead. Otherwise all rates are zero.
    Current,
    Full,
}

pub struct ClusterReport {
    /// The members that any endpoint knows.
    pub members: Vec<Member>,
    /// One for each member, or for each endpoint if none has listed the members.
    pub found: Vec<MemberReport>,
    /// The `--endpoints` that have not listed the members, and belong to no known member.
    pub failed_endpoints: Vec<String>,
}

#[derive(Default)]
pub struct MemberReport {
    pub facts: Facts,
    pub status: Option<StatusResponse>,
    pub command_line: Vec<String>,
    pub slow: Vec<Value>,
    /// File names and contents for the archive.
    pub pages: Vec<(&'static str, String)>,
    /// Whether it has returned its status or its metrics. Otherwise it is asked nothing more.
    responds: bool,
    /// The IDs of all members, if it has listed them linearizably.
    confirmed_members: Vec<u64>,
}

/// The members, and where to ask each.
struct Targets {
    members: Vec<Member>,
    targets: Vec<Target>,
    failed_endpoints: Vec<String>,
}

/// A member to query.
struct Target {
    name: String,
    endpoint: String,
    member: Member,
}

/// Queries all members that any endpoint knows, concurrently.
pub async fn collect(client: &Client, depth: Depth) -> ClusterReport {
    let Targets { members, targets, failed_endpoints } = find_targets(client).await;
    let mut found = all(targets.iter().map(|it| MemberReport::contact(client, it))).await;
    let confirmed: Vec<u64> = found.iter().flat_map(|it| it.confirmed_members.clone()).collect();
    for (found, Target { member, .. }) in found.iter_mut().zip(&targets) {
        found.facts.is_removed =
            member.id != 0 && !confirmed.is_empty() && !confirmed.contains(&member.id);
    }
    all(found.iter_mut().map(|it| it.sample(client))).await;
    if depth == Depth::Full || needs_second_sample(&found, &members) {
        tokio::time::sleep(SAMPLE_INTERVAL).await;
        all(found.iter_mut().map(|it| it.sample(client))).await;
    }
    all(found.iter_mut().map(|it| it.fetch_details(client, depth))).await;
    ClusterReport { members, found, failed_endpoints }
}

/// Prefers `--endpoints`, because a member's advertised URLs may be unreachable from here.
async fn find_targets(client: &Client) -> Targets {
    let request = MemberListRequest::default();
    let list = async |endpoint: &String| {
        let client = client.only(endpoint);
        zip(client.call(&request), peer_urls(&client)).await
    };
    let endpoints = &client.settings().endpoints;
    let mut members = Vec::<Member>::new();
    let mut given = Vec::new();
    let mut failed = Vec::new();
    for (endpoint, (listed, peer_urls)) in
        endpoints.iter().zip(all(endpoints.iter().map(&list)).await)
    {
        let Ok(listed) = listed else {
            failed.push((endpoint, peer_urls));
            continue;
        };
        given.push((listed.header.unwrap_or_default().member_id, endpoint));
        members.extend(listed.members);
    }
    // A member that lags may not know a new member's name and client URLs yet.
    members.sort_by_key(|member| (member.id, member.client_ur_ls.is_empty()));
    members.dedup_by_key(|member| member.id);
    // A member that has never reached the others lists no members, and has announced no client URL. Only
    // its own conditions say why.
    let mut failed_endpoints = Vec::new();
    for (endpoint, peer_urls) in failed {
        let is_there = |member: &&Member| {
            member.client_ur_ls.is_empty()
                && member.peer_ur_ls.iter().any(|url| peer_urls.contains(url))
        };
        match members.iter().find(is_there) {
            Some(member) => given.push((member.id, endpoint)),
            None => failed_endpoints.push(endpoint.clone()),
        }
    }
    let target = |member: &Member| {
        let reached = given.iter().find(|(id, _)| *id == member.id).map(|(_, endpoint)| *endpoint);
        // A member that has never joined has no URL.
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
    Targets { members, targets, failed_endpoints }
}

/// The peer URLs that the process at an endpoint advertises. It serves them even while it starts.
async fn peer_urls(client: &Client) -> Vec<String> {
    let page = page(client, cored_conditions::PATH).await.unwrap_or_default();
    let page: Value = serde_json::from_str(&page).unwrap_or_default();
    serde_json::from_value(page["peer_urls"].clone()).unwrap_or_default()
}

/// One sample describes the last second or two. A link looks broken in it if a member has only just
/// started or resumed, and a member looks alive in it if it has only just stopped.
fn needs_second_sample(found: &[MemberReport], members: &[Member]) -> bool {
    let facts: Vec<Facts> = found.iter().map(|it| it.facts.clone()).collect();
    let seems_alive = |Facts { id, .. }: &Facts| {
        facts.iter().filter_map(Facts::sample).any(|it| it.is_connected(id) && it.hears(id))
    };
    facts.iter().filter(|it| it.down.is_some()).any(seems_alive)
        || !links(&facts, members).faults().is_empty()
}

pub fn links<'a>(facts: &'a [Facts], members: &'a [Member]) -> Links<'a> {
    // A member that is starting does not know its ID yet.
    let samples =
        facts.iter().filter_map(|it| it.samples.as_ref()).filter(|(_, now)| !now.id.is_empty());
    Links::new(samples.map(|(before, now)| (before, now)), members)
}

impl MemberReport {
    /// Finds out whether a member responds and serves.
    async fn contact(client: &Client, target: &Target) -> MemberReport {
        let Target { name, endpoint, member } = target;
        let client = client.only(endpoint);
        let facts = Facts {
            name: name.clone(),
            endpoint: endpoint.clone(),
            id: format!("{:x}", member.id),
            is_learner: member.is_learner,
            ..Facts::default()
        };
        let mut found = MemberReport { facts, ..MemberReport::default() };
        if endpoint.is_empty() {
            found.note_silent("it has announced no client URL");
        } else {
            found.ask(&client, member.id).await;
        }
        if found.facts.down.is_some() {
            let responses = all(member.peer_ur_ls.iter().map(|url| probe_peer(&client, url))).await;
            found.facts.responds_to_peers = responses.contains(&true);
        }
        found
    }

    /// `id` is 0 if it is unknown which member to expect.
    async fn ask(&mut self, client: &Client, id: u64) {
        // Authentication needs a leader, but the metrics do not.
        let state = zip(client.call(&StatusRequest {}), page(client, "/metrics"));
        let ((status, metrics), ()) = zip(state, self.read(client)).await;
        self.status = status.ok();
        let responder = match (&self.status, &metrics) {
            (Some(status), _) => format!("{:x}", status.header().member_id),
            (None, Some(page)) => Sample::parse(page).id,
            (None, None) => return,
        };
        // Several members may advertise one URL, and a member may take over the address of another.
        if id != 0 && !responder.is_empty() && responder != self.facts.id {
            return self.note_silent("another member responds there");
        }
        self.responds = true;
    }

    /// Tries a linearizable read that needs no permission.
    async fn read(&mut self, client: &Client) {
        self.facts.down = match client.probe(&MemberListRequest { linearizable: true }).await {
            Ok(listed) => {
                self.facts.is_serving = true;
                self.confirmed_members = listed.members.iter().map(|it| it.id).collect();
                None
            }
            Err(Down::NoQuorum) => None,
            Err(down) => Some(down),
        };
    }

    /// Waiting for a silent member takes seconds, in which the others may have elected a leader.
    async fn refresh(&mut self, client: &Client) {
        let Facts { is_serving, is_learner, .. } = self.facts;
        let has_leader = self.facts.get("etcd_server_has_leader") > 0.0;
        if has_leader && !is_serving && !is_learner && self.status.is_some() {
            self.read(client).await;
        }
        if self.status.is_some()
            && let Ok(status) = client.call(&StatusRequest {}).await
        {
            self.status = Some(status);
        }
        if let Some(status) = &self.status {
            let condition = |error: &String| Condition::from_status_error(&self.facts.name, error);
            self.facts.conditions = status.errors.iter().map(condition).collect();
            self.facts.release = match &*status.cored_version {
                "" => format!("etcd {}", status.version),
                version => format!("cored {version}"),
            };
            self.pages.push(("status.txt", format!("{status:#?}\n")));
        }
    }

    fn note_silent(&mut self, why: &str) {
        self.facts.down = Some(Down::Silent { why: why.to_owned(), is_closed: false });
    }

    /// Takes the first or the second sample of the metrics. A failure discards the first, which is
    /// outdated then.
    async fn sample(&mut self, client: &Client) {
        if !self.responds {
            return;
        }
        let before = self.facts.samples.take().map(|(before, _)| before);
        let Some(page) = page(&client.only(&self.facts.endpoint), "/metrics").await else { return };
        let now = Sample::parse(&page);
        self.facts.samples = Some((before.unwrap_or_else(|| now.clone()), now));
        self.pages.retain(|(name, _)| *name != "metrics.txt");
        self.pages.push(("metrics.txt", redact::metrics(&page)));
    }

    async fn fetch_details(&mut self, client: &Client, depth: Depth) {
        if !self.responds {
            return;
        }
        let client = &client.only(&self.facts.endpoint);
        self.refresh(client).await;
        if let Some(conditions) = conditions(client).await {
            self.facts.conditions = conditions.iter().map(Condition::from_json).collect();
            self.pages.push(("conditions.json", format!("{:#}\n", Value::from(conditions))));
        } else {
            // etcd has no conditions.
            self.facts.lacks_conditions =
                self.facts.sample().is_some_and(|it| it.get("cored_cores").is_some());
        }
        if depth == Depth::Current {
            return;
        }
        for (name, path) in
            [("health.json", "/health?serializable=true"), ("version.json", "/version")]
        {
            if let Some(page) = page(client, path).await {
                self.pages.push((name, page));
            }
        }
        if let Ok(variables) = client.json("/debug/vars").await {
            let words = variables["cmdline"].as_array().into_iter().flatten();
            // etcd's command line includes any passwords, so redact them.
            self.command_line = without_secrets(words.filter_map(Value::as_str).map(str::to_owned));
            self.pages.push(("flags.txt", format!("{}\n", self.command_line.join("\n"))));
        }
        // Only cored serves this, and only to root.
        if let Ok(mut page) = client.json(&format!("/debug/slow?limit={SLOW_MAX}")).await {
            for request in page["requests"].as_array_mut().into_iter().flatten() {
                redact::slow_request(request);
                request["member"] = self.facts.name.as_str().into();
                self.slow.push(request.take());
            }
            self.pages.push(("slow.txt", slow_table(&self.slow)));
        }
    }
}
