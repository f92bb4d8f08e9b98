//! `status`: a row for each member, and the findings of `report`.

use clap::Args;
use cored_proto::etcdserverpb::StatusResponse;

use super::verdict::{Facts, Verdict, verdict};
use super::{Depth, MemberReport, collect, links, machine};
use crate::client::{Client, ClusterIdentity, Response as _};
use crate::failure::Failure;
use crate::flags::Context;
use crate::print::{Format, Outcome, size};

const COLUMNS: usize = 80;

/// Shows the whole cluster on one screen: members, leader, lag, size, conditions and latest backup.
///
/// Lag is in revisions. The exit code is 1 if writes fail.
#[derive(Args, Debug)]
pub struct Status {}

impl Status {
    pub async fn run(self, context: Context) -> Outcome {
        let out = &context.out;
        if !matches!(out.format(), Format::Simple | Format::Table) {
            return Err(out.unsupported());
        }
        let mut settings = context.settings()?;
        if !context.has_command_timeout() {
            // A member that is silent delays each step.
            settings.command_timeout = settings.dial_timeout;
        }
        let (members, found) = collect(&Client::new(settings), Depth::Current).await;
        check_one_cluster(&found)?;
        let facts: Vec<Facts> = found.iter().map(|found| found.facts.clone()).collect();
        let Verdict { lines, do_writes_fail } =
            verdict(&facts, &links(&facts, &members), &[], machine::seconds());

        let headers = found.iter().filter_map(|it| it.status.as_ref()?.header);
        if let Some(latest) = headers.max_by_key(|header| header.revision) {
            let revision = latest.revision;
            out.line(format_args!("Cluster {:x} at revision {revision}\n", latest.cluster_id))?;
            let mut rows =
                vec![["MEMBER", "ID", "ROLE", "LAG", "SIZE", "RELEASE"].map(String::from)];
            rows.extend(found.iter().map(|member| row(member, revision)));
            out.line(table(&rows))?;
        }
        out.lines(lines.iter().map(|line| list_item(line)))?;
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

fn row(MemberReport { facts, status, .. }: &MemberReport, latest_revision: i64) -> [String; 6] {
    let Facts { name, id, release, .. } = facts;
    // Several members may advertise one URL.
    let is_own = |status: &&StatusResponse| format!("{:x}", status.header().member_id) == *id;
    let Some(status) = status.as_ref().filter(is_own) else {
        return [name.as_str(), id, "unknown", "–", "–", "–"].map(String::from);
    };
    let role = match status.leader {
        _ if status.is_learner => "learner",
        0 => "no leader",
        leader if leader == status.header().member_id => "leader",
        _ => "follower",
    };
    let lag = (latest_revision - status.header().revision).to_string();
    [name.as_str(), id, role, &lag, &size(status.db_size.unsigned_abs()), release].map(String::from)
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
