//! Describes a cluster's problems in plain language, the most urgent first. The members report their
//! own [conditions](cored_conditions). This adds what takes several members' views, and says so if a
//! member could not be asked. "Nothing stands out" therefore means that every member has responded,
//! and that every voter has just served a linearizable read.

use std::collections::{BTreeMap, BTreeSet};

use cored_client::Down;
use cored_conditions::Kind;
use serde_json::Value;

use super::connections::{self, ConnectionFailure};
use crate::links::Links;
use crate::load::{time, waits};
use crate::metrics::Sample;

/// A member this many revisions behind is reported as lagging.
const LAG_MAX: f64 = 1000.0;

/// Requests that take at least this long are reported.
const REQUEST_MS: f64 = 1000.0;

const DAY_S: f64 = 86_400.0;

/// A backup is reported as old after this long.
const BACKUP_AGE_S: f64 = 2.0 * DAY_S;

#[derive(Clone, Default)]
pub struct Facts {
    pub name: String,
    pub endpoint: String,
    /// Server name and version.
    pub release: String,
    /// In hexadecimal.
    pub id: String,
    pub is_learner: bool,
    /// Whether only an outdated membership has it: a quorum has confirmed one without it.
    pub is_removed: bool,
    /// Whether its endpoint has just served a linearizable read.
    pub is_serving: bool,
    /// Why it cannot be asked.
    pub down: Option<Down>,
    /// Whether it responds at its peer URL nevertheless.
    pub responds_to_peers: bool,
    /// Two consecutive metric samples, both from after all members were tried.
    pub samples: Option<(Sample, Sample)>,
    pub conditions: Vec<Condition>,
    /// Whether it is a cored that has not returned its conditions.
    pub lacks_conditions: bool,
}

/// A condition, as a member has reported it. A later release may have further kinds.
#[derive(Clone, Default)]
pub struct Condition {
    pub name: String,
    /// Its cause and the next step.
    pub text: String,
    pub fails_writes: bool,
    pub is_warning: bool,
    pub is_symptom: bool,
    /// If set, it is reported together with those of the other members, in place of `text`.
    pub failure: Option<ConnectionFailure>,
}

impl Condition {
    pub fn from_json(it: &Value) -> Condition {
        let text = |name: &str| it[name].as_str().unwrap_or_default();
        Condition {
            name: text("name").to_owned(),
            text: format!("{}. {}", text("cause"), text("next")),
            fails_writes: it["writes_fail"] == true,
            is_warning: it["severity"] == "warning",
            is_symptom: it["is_symptom"] == true,
            failure: ConnectionFailure::from_json(it),
        }
    }

    /// For etcd, which has only the errors of its status.
    pub fn from_status_error(member: &str, error: &str) -> Condition {
        let is_symptom = error.contains("no leader");
        Condition {
            text: format!("{member} reports: {error}."),
            fails_writes: is_symptom || error.contains("alarm:") || error.contains("fenced"),
            is_symptom,
            ..Condition::default()
        }
    }

    fn is(&self, kind: Kind) -> bool {
        self.name == kind.name()
    }
}

impl Facts {
    pub fn sample(&self) -> Option<&Sample> {
        self.samples.as_ref().map(|(_, now)| now)
    }

    pub fn get(&self, name: &str) -> f64 {
        self.samples.as_ref().and_then(|(_, now)| now.get(name)).unwrap_or_default()
    }

    fn connection_failures(&self) -> impl Iterator<Item = (&str, &ConnectionFailure)> {
        self.conditions.iter().filter_map(|it| Some((self.name.as_str(), it.failure.as_ref()?)))
    }
}

pub struct Verdict {
    /// One finding each, the most urgent first.
    pub lines: Vec<String>,
    pub do_writes_fail: bool,
}

/// `slow` is sorted slowest first, and `now` is in Unix seconds.
pub fn verdict(
    members: &[Facts],
    failed_endpoints: &[String],
    links: &Links<'_>,
    slow: &[Value],
    now: u64,
) -> Verdict {
    let conditions = || members.iter().flat_map(|member| &member.conditions);
    let texts = |is_selected: fn(&Condition) -> bool| {
        conditions()
            .filter(move |it| it.failure.is_none() && is_selected(it))
            .map(|it| it.text.clone())
    };
    let responding: Vec<&Facts> = members.iter().filter(|it| it.samples.is_some()).collect();
    let backup = backup(&responding, now);

    let mut found: Vec<String> = links.two_clusters().into_iter().collect();
    found.extend(texts(|it| !it.is_warning && !it.is_symptom && it.fails_writes));
    found.extend(texts(|it| !it.is_warning && !it.is_symptom));
    let failures: Vec<_> = members.iter().flat_map(Facts::connection_failures).collect();
    let merged = connections::merge(&failures);
    found.extend(merged.rejections);
    found.extend(links.copies());
    found.extend(silent(members));
    found.extend(merged.others);
    // Members that cannot connect do not hear each other, but the network need not be the cause.
    let ids = || members.iter().filter_map(|it| Some(&it.sample()?.id));
    if !failures.iter().any(|(_, it)| ids().any(|id| it.explains_silence_of(id))) {
        found.extend(links.faults());
    }
    found.extend(texts(|it| it.is_symptom));
    found.extend(responding.iter().filter_map(|member| unexplained(member)));
    // Otherwise these are probably other names for the members that are down.
    if members.iter().all(|it| it.down.is_none()) {
        let line = |endpoint| format!("{endpoint} did not respond as a member. Check --endpoints.");
        found.extend(failed_endpoints.iter().map(line));
    }
    found.extend(texts(|it| it.is_warning));
    found.extend(backup.iter().filter(|(is_recent, _)| !is_recent).map(|(_, line)| line.clone()));
    found.extend(behind(&responding));
    found.extend(releases(&responding));
    found.extend(slow_requests(slow));
    if found.is_empty() {
        found.push("Nothing stands out.".to_owned());
    }
    found.extend(backup.map(|(_, line)| line));
    found.extend(standby(&responding, now));

    // All members report an alarm in the same words.
    let mut seen = BTreeSet::new();
    found.retain(|line| seen.insert(line.clone()));
    let has_leader = |it: &&Facts| it.get("etcd_server_has_leader") > 0.0;
    let is_leaderless = !responding.is_empty() && !responding.iter().any(has_leader);
    // A learner serves no linearizable reads even in a healthy cluster.
    let may_serve = |it: &Facts| it.is_serving || it.is_learner && it.down.is_none();
    // A follower's trouble does not stop the cluster.
    let fails = |member: &Facts| member.conditions.iter().any(|it| it.fails_writes);
    let has_healthy_leader =
        members.iter().any(|it| it.get("etcd_server_is_leader") > 0.0 && !fails(it));
    let do_writes_fail = !members.iter().any(may_serve)
        || is_leaderless
        || !has_healthy_leader && members.iter().any(fails);
    Verdict { lines: found, do_writes_fail }
}

/// Reports the members that cannot be asked. It advises a change only if the others agree.
fn silent(members: &[Facts]) -> Vec<String> {
    let has_leader = members.iter().any(|it| it.get("etcd_server_has_leader") > 0.0);
    let mut found = Vec::new();
    let mut lost = 0;
    // A member that is starting serves no calls, but says so itself.
    let is_starting = |member: &&Facts| member.conditions.iter().any(|it| it.is(Kind::Starting));
    for member in members.iter().filter(|it| !is_starting(it)) {
        let Facts { name, endpoint, id, down, samples, .. } = member;
        let hears = |it: &&Facts| {
            it.samples.as_ref().is_some_and(|(before, now)| now.has_heard_since(before, id))
        };
        found.extend(match down {
            _ if member.is_removed => Some(format!("{name} is no longer a member, but one of the endpoints has an outdated membership with it.")),
            _ if endpoint.is_empty() && down.is_some() && has_leader => Some(format!("{name} was added, but has not joined yet. Start it, or see its log.")),
            // Without a leader it may serve no call. Its conditions say why, or else `unexplained` does.
            None | Some(Down::Silent { .. }) if samples.is_some() => None,
            None => Some(format!("{name} has no metrics at {endpoint}, so little is known about it.")),
            Some(Down::Silent { why, .. }) => {
                let advice = if let Some(other) = members.iter().find(hears) {
                    format!("It is running, because {} hears it. Check its client URL and the firewall.", other.name)
                } else if member.responds_to_peers {
                    // A proxy or another member may respond at that address.
                    "It may be running, because something responds at its peer URL. Check its process, its client URL and the firewall.".to_owned()
                } else if has_leader && name == endpoint {
                    // The membership could not be read, so its name is unknown.
                    "Check its process and its network.".to_owned()
                } else if has_leader {
                    format!("Check its process and its network. If it is lost: `coredctl member replace {name}`.")
                } else {
                    lost += usize::from(!member.is_learner);
                    "Check the endpoint, its process and its network.".to_owned()
                };
                Some(if endpoint.is_empty() {
                    format!("{name} cannot be asked, because {why}. {advice}")
                } else {
                    format!("{name} is not responding at {endpoint}: {why}. {advice}")
                })
            }
            Some(down) => Some(format!("{name} at {endpoint} {down}. Check --user and the TLS flags.")),
        });
    }
    let all = members.iter().filter(|it| !it.is_learner).count();
    if members.iter().any(|it| it.samples.is_some()) && lost > 0 && lost * 2 >= all {
        let line = format!(
            "Only {} of {all} members are responding, and writes need a majority. Start the others. If they \
             are lost: `coredctl recover`.",
            all - lost
        );
        found.insert(0, line);
    }
    found
}

/// Reports what the conditions of a member that responds leave out. A member lists a start or an
/// election only once it has lasted a few seconds, so an empty list does not show that it serves.
fn unexplained(member: &Facts) -> Option<String> {
    let name = &member.name;
    let is_rejected = matches!(member.down, Some(Down::Rejected(..)));
    if is_rejected || member.conditions.iter().any(|it| it.fails_writes) {
        return None;
    }
    // A member that is starting does not know its ID yet.
    Some(if !member.is_serving && member.sample()?.id.is_empty() {
        format!("{name} is starting, and serves no requests yet.")
    } else if member.get("etcd_server_has_leader") == 0.0 {
        format!("{name} has no leader at the moment. If that lasts, it reports the cause.")
    } else if !member.is_serving && !member.is_learner {
        format!("{name} did not serve a linearizable read in time, and reports no cause yet.")
    } else if member.lacks_conditions {
        format!("{name} did not return its conditions, so little is known about it.")
    } else {
        return None;
    })
}

/// A number of seconds, in the largest unit that keeps it readable.
fn age(seconds: f64) -> String {
    match seconds.max(0.0) {
        seconds @ ..120.0 => format!("{seconds:.0} s"),
        seconds @ ..7200.0 => format!("{:.0} minutes", seconds / 60.0),
        seconds if seconds < 2.0 * DAY_S => format!("{:.0} hours", seconds / 3600.0),
        seconds => format!("{:.0} days", seconds / DAY_S),
    }
}

/// The state of a healthy standby, according to the member that knows the most.
fn standby(members: &[&Facts], now: u64) -> Option<String> {
    let caught_up = |it: &Facts| it.get("cored_standby_caught_up_timestamp_seconds");
    let states =
        members.iter().filter_map(|it| Some((caught_up(it), it.sample()?.standby.as_deref()?)));
    let (at, state) = states.max_by(|a, b| a.0.total_cmp(&b.0))?;
    if !matches!(state, "replicating" | "taking over") {
        return None;
    }
    let ago = age(now as f64 - at);
    Some(format!("This standby's state is {state}, and it was last caught up {ago} ago."))
}

/// Whether the latest backup or archive is recent, and its age. Members forget it when they restart.
fn backup(members: &[&Facts], now: u64) -> Option<(bool, String)> {
    let all = |name| members.iter().filter_map(move |it| it.sample()?.get(name));
    let latest = all("cored_backup_last_timestamp_seconds").reduce(f64::max)?;
    let started = all("process_start_time_seconds").reduce(f64::max)?;
    let age_s = now as f64 - if latest > 0.0 { latest } else { started };
    let line = if latest > 0.0 {
        format!("The latest backup or archive is {} old.", age(age_s))
    } else {
        format!("The responding members know of no backup or archive in the last {}.", age(age_s))
    };
    // The member that made the latest backup may have restarted since.
    Some((age_s.min(now as f64 - started) < BACKUP_AGE_S, line))
}

fn behind(members: &[&Facts]) -> Vec<String> {
    let revision = |member: &Facts| member.get("etcd_debugging_mvcc_current_revision");
    let latest = members.iter().map(|it| revision(it)).fold(0.0, f64::max);
    // A member that is starting reports no revision.
    let lag = |member: &&&Facts| revision(member) > 0.0 && latest - revision(member) >= LAG_MAX;
    let line = |member: &&Facts| {
        format!(
            "{} is {} revisions behind the most up-to-date member.",
            member.name,
            latest - revision(member)
        )
    };
    members.iter().filter(lag).map(line).collect()
}

fn releases(members: &[&Facts]) -> Option<String> {
    let mut members = members.iter().filter(|member| !member.release.is_empty());
    let first = members.next()?;
    let other = members.find(|member| member.release != first.release)?;
    Some(format!(
        "Members run different releases: {} {}, {} {}.",
        first.name, first.release, other.name, other.release
    ))
}

/// Summarizes where slow requests spent most of their time.
fn slow_requests(slow: &[Value]) -> Option<String> {
    let number = |request: &Value, name: &str| request[name].as_f64().unwrap_or_default();
    let slow: Vec<&Value> = slow.iter().filter(|it| number(it, "took_ms") >= REQUEST_MS).collect();
    let longest = number(slow.first()?, "took_ms");
    let mut sums = BTreeMap::new();
    for (cause, ms) in slow.iter().flat_map(|request| waits(request)) {
        *sums.entry(cause).or_insert(0.0) += ms;
    }
    let (most, _) = sums.into_iter().max_by(|a, b| a.1.total_cmp(&b.1))?;
    let text = "In the last hour, requests took up to";
    Some(format!("{text} {}. They waited longest for: {most}.", time(longest)))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use serde_json::json;

    use super::*;

    fn no_links() -> Links<'static> {
        Links::new(std::iter::empty(), &[])
    }

    fn member(name: &str, metrics: &str, conditions: &[Value]) -> Facts {
        let page = format!("etcd_server_has_leader 1\n{metrics}");
        let samples = [0, 2].map(|s| Sample::parse_at(&page, Duration::from_secs(s)));
        Facts {
            name: name.to_owned(),
            release: "etcd 3.7.5".to_owned(),
            is_serving: true,
            samples: Some(samples.into()),
            conditions: conditions.iter().map(Condition::from_json).collect(),
            ..Facts::default()
        }
    }

    #[test]
    fn causes_come_before_symptoms_and_warnings_and_each_once() {
        let slow = json!({"cause": "slow", "next": "Look.", "severity": "warning"});
        let waits =
            json!({"cause": "waits", "next": "Wait.", "is_symptom": true, "writes_fail": true});
        let fenced = json!({"cause": "fenced", "next": "Move.", "writes_fail": true});
        let warned = [member("a", "", std::slice::from_ref(&slow))];
        assert!(!verdict(&warned, &[], &no_links(), &[], 0).do_writes_fail);
        let members = [member("a", "", &[slow, fenced.clone()]), member("b", "", &[waits, fenced])];
        let found = verdict(&members, &[], &no_links(), &[], 0);
        assert_eq!(found.lines, ["fenced. Move.", "waits. Wait.", "slow. Look."]);
        assert!(found.do_writes_fail);
        assert_eq!(findings(&[member("a", "", &[])]), ["Nothing stands out."]);
    }

    #[test]
    fn only_a_started_member_with_a_known_name_is_advised_to_be_replaced() {
        let advice = |name: &str, endpoint: &str| {
            let down = Some(Down::Silent { why: "timeout".to_owned(), is_closed: false });
            let facts =
                Facts { name: name.into(), endpoint: endpoint.into(), down, ..<_>::default() };
            silent(&[member("a", "", &[]), facts]).concat()
        };
        assert!(advice("b", "b:2379").ends_with("`coredctl member replace b`."));
        assert!(advice("b:2379", "b:2379").ends_with("Check its process and its network."));
        assert_eq!(
            advice("b", ""),
            "b was added, but has not joined yet. Start it, or see its log."
        );
    }

    fn findings(members: &[Facts]) -> Vec<String> {
        verdict(members, &[], &no_links(), &[], 0).lines
    }

    #[test]
    fn a_member_is_running_only_if_it_is_heard_after_it_has_failed_to_respond() {
        let advice = |received_bytes: [u32; 2], responds_to_peers| {
            let samples = received_bytes.map(|bytes| {
                Sample::parse(&format!(
                    "etcd_server_has_leader 1\ncored_peer_silent_seconds{{member=\"b\"}} 0.1\n\
                     etcd_network_peer_received_bytes_total{{From=\"b\"}} {bytes}"
                ))
            });
            let witness = Facts { samples: Some(samples.into()), ..member("a", "", &[]) };
            let down = Facts {
                id: "b".to_owned(),
                endpoint: "b:2379".to_owned(),
                down: Some(Down::Silent { why: "refused".to_owned(), is_closed: true }),
                responds_to_peers,
                ..Facts::default()
            };
            silent(&[witness, down]).concat()
        };
        assert!(advice([5, 9], false).contains("It is running, because a hears it"));
        assert!(advice([5, 5], false).contains("Check its process"));
        assert!(advice([5, 5], true).contains("It may be running"));
    }

    #[test]
    fn nothing_stands_out_only_if_all_members_serve_and_have_reported() {
        let healthy = member("a", "etcd_server_id{server_id=\"a\"} 1", &[]);
        let not_serving = [Facts { is_serving: false, ..healthy.clone() }];
        assert!(findings(&not_serving)[0].starts_with("a did not serve a linearizable read"));
        assert!(verdict(&not_serving, &[], &no_links(), &[], 0).do_writes_fail);
        let learner = Facts { is_learner: true, is_serving: false, ..healthy.clone() };
        assert_eq!(findings(&[learner]), ["Nothing stands out."]);
        let leaderless = member("a", "etcd_server_has_leader 0", &[]);
        assert!(findings(&[leaderless])[0].starts_with("a has no leader"));
        let unread = Facts { lacks_conditions: true, ..healthy.clone() };
        assert!(findings(&[unread])[0].starts_with("a did not return its conditions"));
        let found = verdict(&[healthy], &["x:1".to_owned()], &no_links(), &[], 0);
        assert_eq!(found.lines, ["x:1 did not respond as a member. Check --endpoints."]);
    }

    #[test]
    fn a_member_that_is_starting_has_no_known_lag() {
        let starting = Facts { is_serving: false, ..member("b", "etcd_server_has_leader 0", &[]) };
        let members = [member("a", "etcd_debugging_mvcc_current_revision 9000", &[]), starting];
        assert_eq!(findings(&members), ["b is starting, and serves no requests yet."]);
    }

    #[test]
    fn a_removed_member_is_not_advised_to_be_replaced() {
        let down = Some(Down::Silent { why: "timeout".to_owned(), is_closed: false });
        let removed = Facts { name: "b".to_owned(), is_removed: true, down, ..Facts::default() };
        let found = findings(&[member("a", "", &[]), removed]);
        assert!(found.len() == 1 && found[0].starts_with("b is no longer a member"), "{found:?}");
    }

    #[test]
    fn reports_what_takes_several_members_views() {
        let latest = "etcd_debugging_mvcc_current_revision 9000
process_start_time_seconds 1\ncored_backup_last_timestamp_seconds 740800\n";
        let old = "etcd_debugging_mvcc_current_revision 2000\n";
        let mut members = [member("a", latest, &[]), member("b", old, &[]), Facts::default()];
        members[1].release = "cored 0.2.0".to_owned();
        members[1].conditions.push(Condition::from_status_error("b", "memberID:2 alarm:CORRUPT"));
        members[2].name = "c".to_owned();
        members[2].endpoint = "c:2379".to_owned();
        members[2].down =
            Some(Down::Silent { why: "connection refused".to_owned(), is_closed: true });
        let slow = [json!({"took_ms": 2500.0, "disk_ms": 2400.0, "core_ms": 100.0})];
        let expected = [
            "b reports: memberID:2 alarm:CORRUPT.",
            "c is not responding at c:2379: connection refused. Check its process and its network. If it is lost: `coredctl member replace c`.",
            "The latest backup or archive is 3 days old.",
            "b is 7000 revisions behind the most up-to-date member.",
            "Members run different releases: a etcd 3.7.5, b cored 0.2.0.",
            "In the last hour, requests took up to 2.50 s. They waited longest for: disk.",
        ];
        assert_eq!(verdict(&members, &[], &no_links(), &slow, 1_000_000).lines, expected);
    }
}
