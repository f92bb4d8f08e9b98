//! `limit`: limits per user and per key prefix.

use bytes::Bytes;
use clap::{Args, Subcommand};
use cored_proto::coredpb::{LimitListRequest, LimitSetRequest};
use cored_store::tenants::{self, Kind, Limit, PREFIX_KINDS};

use crate::failure::Failure;
use crate::flags::Context;
use crate::print::{Format, Outcome, size};
use crate::readable;

const USER_KINDS: [Kind; 4] = [Kind::Requests, Kind::WriteBytes, Kind::Watchers, Kind::Leases];

/// Manages limits per user and per key prefix.
#[derive(Subcommand, Debug)]
pub enum LimitCommand {
    /// Sets limits of a user or prefix, and leaves its others alone. `none` removes a limit.
    Set(Set),
    /// Lists all limits, with their use and rejections on the member that responds.
    List,
    /// Removes all limits of a user or prefix.
    Remove(Subject),
}

#[derive(Args, Debug)]
#[group(required = true, multiple = false)]
pub struct Subject {
    /// The limited user.
    #[arg(long, value_name = "NAME", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    of_user: Option<String>,
    /// Each user who has no such limit of its own, except those with the root role.
    #[arg(long)]
    default_user: bool,
    /// The limited key prefix.
    #[arg(long)]
    prefix: Option<String>,
}

#[derive(Args, Debug)]
pub struct Set {
    #[command(flatten)]
    subject: Subject,
    /// A user's calls and stream messages per second on each member, such as 1000/s.
    #[arg(long, value_name = "N/s", value_parser = count_rate, conflicts_with = "prefix")]
    requests: Option<i64>,
    /// The keys and values that a user puts per second on each member, such as 10MB/s.
    #[arg(long, value_name = "SIZE/s", value_parser = rate, conflicts_with = "prefix")]
    write_bytes: Option<i64>,
    /// A user's watchers on each member.
    #[arg(long, value_name = "N", value_parser = count, conflicts_with = "prefix")]
    watchers: Option<i64>,
    /// A user's leases.
    #[arg(long, value_name = "N", value_parser = count, conflicts_with = "prefix")]
    leases: Option<i64>,
    /// The current keys and values under a prefix, such as 1GB or 512MiB.
    #[arg(long, value_name = "SIZE", value_parser = amount, conflicts_with_all = ["of_user", "default_user"])]
    bytes: Option<i64>,
    /// The keys under a prefix.
    #[arg(long, value_name = "N", value_parser = count, conflicts_with_all = ["of_user", "default_user"])]
    keys: Option<i64>,
}

impl LimitCommand {
    pub async fn run(self, context: Context) -> Outcome {
        let client = context.client()?;
        let out = &context.out;
        let (subject, changes, done): (_, Vec<_>, _) = match self {
            LimitCommand::List => {
                let response = client.call(&LimitListRequest {}).await?;
                if !matches!(out.format(), Format::Simple | Format::Table) {
                    return out.message(&response);
                }
                let rows: Vec<_> = response.limits.iter().map(row).collect();
                return out.table(&["OF", "NAME", "LIMIT", "MAX", "USED", "REJECTED"], &rows);
            }
            LimitCommand::Set(set) => {
                let Set { subject, requests, write_bytes, watchers, leases, bytes, keys } = set;
                let kinds = USER_KINDS.into_iter().chain(PREFIX_KINDS);
                let given = kinds.zip([requests, write_bytes, watchers, leases, bytes, keys]);
                (subject, given.filter_map(|(kind, max)| Some((kind, max?))).collect(), "set")
            }
            LimitCommand::Remove(subject) => {
                let kinds = if subject.prefix.is_some() { &PREFIX_KINDS[..] } else { &USER_KINDS };
                (subject, kinds.iter().map(|kind| (*kind, -1)).collect(), "removed")
            }
        };
        if changes.is_empty() {
            return Err(Failure::bad_args(
                "limit set needs a limit, such as --requests or --bytes",
            ));
        }
        let name = Bytes::from(subject.of_user.or(subject.prefix).unwrap_or_default());
        let limit = |(kind, max): (Kind, i64)| Limit {
            kind: kind.into(),
            subject: name.clone(),
            max,
            ..Limit::default()
        };
        let response = client
            .call(&LimitSetRequest { limits: changes.into_iter().map(limit).collect() })
            .await?;
        let shown =
            if subject.default_user { "the default user".into() } else { readable::word(&name) };
        out.lines_or_message([format!("Limits of {shown} {done}")], &response)
    }
}

fn row(limit: &Limit) -> Vec<String> {
    let kind = limit.kind();
    let is_default = limit.subject == tenants::DEFAULT_USER && !PREFIX_KINDS.contains(&kind);
    let is_rate = matches!(kind, Kind::Requests | Kind::WriteBytes);
    let max = show(kind, limit.max as f64);
    let used = show(kind, limit.used as f64);
    vec![
        if PREFIX_KINDS.contains(&kind) { "prefix" } else { "user" }.to_owned(),
        if is_default { "(default)".to_owned() } else { readable::word(&limit.subject) },
        tenants::name(kind).to_owned(),
        if is_rate { max + "/s" } else { max },
        if is_rate { used + " in total" } else { used },
        limit.rejected.to_string(),
    ]
}

fn show(kind: Kind, amount: f64) -> String {
    match kind {
        Kind::Bytes | Kind::WriteBytes => size(amount as u64),
        _ => format!("{amount:.0}"),
    }
}

fn rate(text: &str) -> Result<i64, String> {
    amount(text.strip_suffix("/s").unwrap_or(text))
}

fn count_rate(text: &str) -> Result<i64, String> {
    count(text.strip_suffix("/s").unwrap_or(text))
}

/// Like [`amount`], for things other than bytes.
fn count(text: &str) -> Result<i64, String> {
    if text.ends_with(['b', 'B']) {
        return Err("expected a count such as 1000 or 10k, not a size".to_owned());
    }
    amount(text)
}

/// Parses a number with an optional unit of bytes. `none` is -1.
fn amount(text: &str) -> Result<i64, String> {
    if text == "none" {
        return Ok(-1);
    }
    let (number, unit) = text.split_at(text.find(char::is_alphabetic).unwrap_or(text.len()));
    let unit = unit.to_ascii_lowercase();
    let unit = unit.strip_suffix('b').unwrap_or(&unit);
    let (unit, base) = match unit.strip_suffix('i') {
        Some(unit) => (unit, 1024_f64),
        None => (unit, 1000_f64),
    };
    let power = ["", "k", "m", "g", "t"].iter().position(|known| *known == unit);
    match (number.trim().parse::<f64>(), power) {
        // 0.5 would become 0, which rejects everything.
        (Ok(number), Some(0)) if number.fract() != 0.0 => Err("expected a whole number".to_owned()),
        (Ok(number @ 0.0..), Some(power)) => Ok((number * base.powi(power as i32)).round() as i64),
        _ => Err("expected a number such as 1000, 10MB or 1.5GiB, or none".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn amounts_have_decimal_and_binary_units() {
        let parsed = ["0", "10MB/s", "1.5KiB", "2k/s", "none"].map(rate);
        assert_eq!(parsed, [0, 10_000_000, 1536, 2000, -1].map(Ok));
        assert!(["", "-1", "1/min", "1XB", "MB", "0.5/s"].map(rate).iter().all(Result::is_err));
        assert_eq!(count_rate("1.001k/s"), Ok(1001));
        assert!(count("10MB").is_err());
    }
}
