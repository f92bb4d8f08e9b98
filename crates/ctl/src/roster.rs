//! `member apply`: sets the members that the cluster should have, and shows how far it has come.

use std::collections::BTreeSet;
use std::time::Duration;

use cored_config::encoding::BYTE_ORDER_MARK;
use cored_config::{Config, Url};
use cored_proto::coredpb::roster_entry::State;
use cored_proto::coredpb::{RosterApplyRequest, RosterEntry, RosterListRequest};
use cored_proto::etcdserverpb::{Member, MemberListRequest};

use crate::args::is_stray;
use crate::client::{Client, Error};
use crate::failure::Failure;
use crate::flags::Context;
use crate::print::{Format, Outcome};

const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Calls fail while the leader changes or a member exits, but not this often in a row.
const FAILURES_MAX: usize = 10;

pub async fn apply(context: &Context, roster: &str, waits: bool) -> Outcome {
    let parsed = parse(roster)?;
    let entry = |(name, urls): (String, Vec<Url>)| {
        let peer_urls = urls.iter().map(Url::to_string).collect();
        RosterEntry { name, peer_urls, ..RosterEntry::default() }
    };
    let request = RosterApplyRequest { entries: parsed.into_iter().map(entry).collect() };
    let client = context.client()?;
    let response = client.call(&request).await?;
    if waits {
        wait(client, &request.entries, response.members.clone()).await?;
    }
    let names: Vec<&str> = request.entries.iter().map(|it| it.name.as_str()).collect();
    let names = names.join(", ");
    match context.out.format() {
        Format::Simple if waits => context.out.line(format_args!("The members are {names}.")),
        Format::Simple => context.out.line(format_args!("The roster is {names}.")),
        _ => context.out.message(&response),
    }
}

/// Parses entries such as `a=URL`. Commas or line breaks separate them, so that `"$(cat FILE)"` works.
fn parse(roster: &str) -> Result<Vec<(String, Vec<Url>)>, Failure> {
    let invalid = |entry: &str| {
        Failure::bad_args(format!(
            "the roster must be like a=http://10.0.0.1:2380,b=http://10.0.0.2:2380, but it has {entry:?}"
        ))
    };
    let roster = roster.replace(BYTE_ORDER_MARK, "");
    let mut members = Vec::new();
    for entry in roster.split([',', '\n']).map(str::trim).filter(|entry| !entry.is_empty()) {
        let (name, url) = entry.split_once('=').ok_or_else(|| invalid(entry))?;
        let member = format!("{}={}", name.trim(), url.trim());
        let is_complete = !name.is_empty() && !url.is_empty();
        if !is_complete || member.contains(is_stray) || Config::parse_cluster(&member).is_err() {
            return Err(invalid(entry));
        }
        members.push(member);
    }
    Config::parse_cluster(&members.join(",")).map_err(|_| invalid(&roster))
}

/// Prints each change to standard error, until the membership is `wanted`.
async fn wait(mut client: Client, wanted: &[RosterEntry], mut members: Vec<Member>) -> Outcome {
    let mut shown = String::new();
    let mut failures = 0;
    loop {
        let polled = async {
            members = client.call(&MemberListRequest { linearizable: false }).await?.members;
            Ok::<_, Error>(client.call(&RosterListRequest {}).await?.entries)
        };
        match polled.await {
            Ok(entries) => {
                failures = 0;
                if staying_urls(&entries) != staying_urls(wanted) {
                    return Err(Failure::Rejected("the roster was changed meanwhile".into()));
                }
                let pending = entries.iter().filter_map(describe).collect::<Vec<_>>().join(", ");
                if pending.is_empty() {
                    return Ok(());
                }
                if pending != shown {
                    eprintln!("Waiting: {pending}.");
                    shown = pending;
                }
            }
            Err(error) if failures == FAILURES_MAX => {
                return Err(
                    Failure::from(error).within("cannot tell whether the roster is reached: ", "")
                );
            }
            Err(_) => {
                failures += 1;
                client = with_members(&client, &members);
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Adds the members' own URLs, because the roster may remove all of `--endpoints`.
fn with_members(client: &Client, members: &[Member]) -> Client {
    let mut settings = client.settings().clone();
    for url in members.iter().flat_map(|member| &member.client_ur_ls) {
        if !settings.endpoints.contains(url) {
            settings.endpoints.push(url.clone());
        }
    }
    Client::new(settings)
}

fn staying_urls(entries: &[RosterEntry]) -> BTreeSet<&String> {
    let staying = entries.iter().filter(|it| it.state() != State::Leaving);
    staying.flat_map(|it| &it.peer_urls).collect()
}

/// `None` if the entry needs nothing more.
fn describe(entry: &RosterEntry) -> Option<String> {
    let what = match entry.state() {
        State::Absent => "is absent",
        State::Joining => "is catching up",
        State::Leaving => "is leaving",
        State::Voter | State::Learner => return None,
    };
    Some(format!("{} {what}", entry.name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn layout_is_no_part_of_a_name() {
        let clean = Config::parse_cluster("a=http://a:1,b=http://b:1").expect("valid");
        for roster in ["a=http://a:1, b = http://b:1", "\u{feff}a=http://a:1\r\n  b=http://b:1\r"] {
            assert_eq!(parse(roster).expect(roster), clean);
        }
        for roster in ["a=http://a:1,http://a:2", "a=", "=http://a:1", "a\rb=http://a:1"] {
            assert!(parse(roster).is_err(), "{roster}");
        }
    }
}
