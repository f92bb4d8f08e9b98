//! `status`: a row for each member, and the findings of `report`.

use clap::Args;
use cored_proto::etcdserverpb::StatusResponse;
use serde_json::{Value, json};

use super::collect::{ClusterReport, Depth, MemberReport, collect, links};
use super::machine;
use super::verdict::{Facts, Verdict, verdict};
use crate::client::{Client, ClusterIdentity, Response as _};
use crate::failure::Failure;
use crate::flags::Context;
use crate::print::{Format, Outcome, size};

const COLUMNS: usize = 80;

/// Shows the whole cluster on one screen: members, leader, lag, size, conditions and latest backup.
///
/// Lag is in revisions, and the size is what counts toward the quota. The exit code is 1 if writes fail.
#[derive(Args, Debug)]
pub struct Status {}

impl Status {
    pub async fn run(self, context: Context) -> Outcome {
        let out = &context.out;
        if !matches!(out.format(), Format::Simple | Format::Table | Format::Json) {
            return Err(out.unsupported());
        }
        let mut settings = context.settings()?;
        if !context.has_command_timeout() {
            // A member that is silent delays each step.
            settings.command_timeout = settings.dial_timeout;
        }
        let ClusterReport { members, found, failed_endpoints } =
            collect(&Client::new(settings), Depth::Current).await;
        check_one_cluster(&found)?;
        let facts: Vec<Facts> = found.iter().map(|found| found.facts.clone()).collect();
        let Verdict { lines, do_writes_fail } =
            verdict(&facts, &failed_endpoints, &links(&facts, &members), &[], machine::seconds());

        let headers = found.iter().filter_map(|it| it.status.as_ref()?.header);
        let latest = headers.max_by_key(|header| header.revision);
        let revision = latest.map_or(0, |header| header.revision);
        if out.format() == Format::Json {
            let members: Vec<_> = found.iter().map(|member| as_json(member, revision)).collect();
            out.json(&json!({
                "cluster_id": latest.map(|header| format!("{:x}", header.cluster_id)),
                "revision": latest.map(|header| header.revision),
                "writes_fail": do_writes_fail,
                "members": members,
                "findings": lines,
            }))?;
        } else {
            if let Some(latest) = latest {
                out.line(format_args!("Cluster {:x} at revision {revision}\n", latest.cluster_id))?;
                let mut rows =
                    vec![["MEMBER", "ID", "ROLE", "LAG", "SIZE", "RELEASE"].map(String::from)];
                rows.extend(found.iter().map(|member| row(member, revision)));
                out.line(table(&rows))?;
            }
            out.lines(lines.iter().map(|line| list_item(line)))?;
        }
        if do_writes_fail { Err(Failure::AlreadyPrinted) } else { Ok(()) }
    }
}

/// The revisions and roles of two clusters cannot be compared.
fn check_one_cluster(found: &[MemberReport]) -> Outcome {
    let mut seen: Vec<(&str, ClusterIdentity)> = Vec::new();
    for MemberReport { facts, status, .. } in found {
        let Some(status) = status else { continue };
        let cluster_id = status.header().cluster_id;
        let own = ClusterIdentity { cluster_id, incarnation: status.cored_incarnation };
        let endpoint = &facts.endpoint;
        if let Some((other, theirs)) = seen.iter().find(|(_, theirs)| theirs.contradicts(own)) {
            let text =
                format!("{endpoint} is in cluster {own}, but {other} is in cluster {theirs}");
            return Err(Failure::Rejected(text));
        }
        seen.push((endpoint, own));
    }
    Ok(())
}

fn row(member: &MemberReport, latest_revision: i64) -> [String; 6] {
    let Facts { name, id, release, .. } = &member.facts;
    let Some(status) = own_status(member) else {
        return [name.as_str(), id, "unknown", "–", "–", "–"].map(String::from);
    };
    let lag = (latest_revision - status.header().revision).to_string();
    [name.as_str(), id, role(status), &lag, &size(size_bytes(status)), release].map(String::from)
}

/// What a member has not reported is null.
fn as_json(member: &MemberReport, latest_revision: i64) -> Value {
    let Facts { name, id, endpoint, release, conditions, .. } = &member.facts;
    let status = own_status(member);
    // etcd's errors have no names.
    let names = conditions.iter().map(|it| &it.name).filter(|name| !name.is_empty());
    json!({
        "name": name,
        "id": id,
        "endpoint": endpoint,
        "role": status.map_or("unknown", role),
        "lag": status.map(|status| latest_revision - status.header().revision),
        "size_bytes": status.map(size_bytes),
        "quota_bytes": status.map(|status| status.db_size_quota).filter(|bytes| *bytes > 0),
        "release": status.map(|_| release),
        "conditions": names.collect::<Vec<_>>(),
    })
}

/// Several members may advertise one URL, so the response there may be another's.
fn own_status(MemberReport { facts, status, .. }: &MemberReport) -> Option<&StatusResponse> {
    status.as_ref().filter(|status| format!("{:x}", status.header().member_id) == facts.id)
}

fn role(status: &StatusResponse) -> &'static str {
    match status.leader {
        _ if status.is_learner => "learner",
        0 => "no leader",
        leader if leader == status.header().member_id => "leader",
        _ => "follower",
    }
}

/// The size that the quota limits: etcd's whole file, but only what cored has in use.
fn size_bytes(status: &StatusResponse) -> u64 {
    let is_etcd = status.cored_version.is_empty();
    if is_etcd { status.db_size } else { status.db_size_in_use }.unsigned_abs()
}

/// Aligns the columns. A name that would make its row too wide gets a line of its own.
fn table(rows: &[[String; 6]]) -> String {
    let width =
        |column: usize| rows.iter().map(|row| row[column].chars().count()).fold(0, usize::max);
    let rest_width: usize = (1..6).map(|column| 2 + width(column)).sum();
    let name_width = width(0).min(COLUMNS.saturating_sub(rest_width));
    let mut text = String::new();
    for row in rows {
        let mut line = format!("{:name_width$}", row[0]);
        if line.chars().count() > name_width {
            line += &format!("\n{:name_width$}", "");
        }
        for (column, cell) in row.iter().enumerate().skip(1) {
            line += &format!("  {cell:0$}", width(column));
        }
        text += line.trim_end();
        text.push('\n');
    }
    text
}

/// Wraps a finding at spaces.
fn list_item(finding: &str) -> String {
    let mut text = "-".to_owned();
    let mut column = 1;
    for word in finding.split_whitespace() {
        let width = 1 + word.chars().count();
        if column > 1 && column + width > COLUMNS {
            text += "\n ";
            column = 1;
        }
        text += &format!(" {word}");
        column += width;
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_size_is_the_one_that_the_quota_limits() {
        let etcd = StatusResponse { db_size: 9, db_size_in_use: 5, ..StatusResponse::default() };
        assert_eq!(size_bytes(&etcd), 9);
        assert_eq!(size_bytes(&StatusResponse { cored_version: "0.7.0".into(), ..etcd }), 5);
    }
}
