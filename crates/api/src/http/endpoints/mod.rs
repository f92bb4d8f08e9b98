//! The `/health`, `/livez`, `/readyz` and `/version` endpoints, with etcd's check names. They
//! render the member's conditions, and try a read as etcd does. Also dispatches `/debug/`.

use std::fmt::Write as _;
use std::rc::Rc;

use bytes::Bytes;
use cored_conditions::{Finding, Impact, Kind};
use cored_config::{ETCD_VERSION, VERSION};
use cored_proto::etcdserverpb as pb;
use cored_store::format_version::Release;

use crate::services::maintenance::alarm_name;
use crate::status::{Code, FENCED, Status};
use crate::{Api, Caller, ETCD_CLUSTER_VERSION};

pub const TEXT: &str = "text/plain; charset=utf-8";
pub const JSON: &str = "application/json";

/// An endpoint's HTTP response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Page {
    pub status: u16,
    pub content_type: &'static str,
    pub body: Bytes,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Check {
    /// Specific to cored, so it is listed only when it fails.
    DiskWrite,
    /// Likewise.
    Standby,
    DataCorruption,
    SerializableRead,
    LinearizableRead,
    NonLearner,
}

impl Check {
    fn name(self) -> &'static str {
        match self {
            Check::DiskWrite => "disk_write",
            Check::Standby => "standby",
            Check::DataCorruption => "data_corruption",
            Check::SerializableRead => "serializable_read",
            Check::LinearizableRead => "linearizable_read",
            Check::NonLearner => "non_learner",
        }
    }
}

const LIVE: &[Check] = &[Check::SerializableRead];
const READY: &[Check] = &[
    Check::DiskWrite,
    Check::Standby,
    Check::DataCorruption,
    Check::SerializableRead,
    Check::LinearizableRead,
    Check::NonLearner,
];

impl Api {
    /// Serves `path`. Returns `None` if there is no such endpoint.
    pub async fn page(self: Rc<Api>, path: String, query: String, caller: Caller) -> Option<Page> {
        match path.as_str() {
            "/health" => Some(self.health_page(&query).await),
            cored_conditions::PATH => {
                let body = self.settings.conditions.to_json().to_string().into();
                Some(Page { status: 200, content_type: JSON, body })
            }
            "/version" => Some(version_page(self.queue.view().version.release)),
            _ => {
                let (root, check) = match path.strip_prefix('/')?.split_once('/') {
                    None => (&path[1..], None),
                    Some((root, check)) => (root, Some(check)),
                };
                let all = match root {
                    "livez" => LIVE,
                    "readyz" => READY,
                    "debug" => return self.debug_page(check?, &query, &caller).await,
                    _ => return None,
                };
                let wanted: Vec<Check> = match check {
                    Some(name) => vec![*all.iter().find(|check| check.name() == name)?],
                    None => {
                        let excluded: Vec<String> = values(&query, "exclude").collect();
                        let is_included =
                            |check: &&Check| !excluded.iter().any(|x| x == check.name());
                        all.iter().filter(is_included).copied().collect()
                    }
                };
                let verbose = values(&query, "verbose").next().is_some();
                Some(self.checks_page(root, &wanted, verbose).await)
            }
        }
    }

    /// Serves `/health`. Like etcd, checks alarms, then the leader, then a read.
    async fn health_page(&self, query: &str) -> Page {
        let serializable = values(query, "serializable").next().as_deref() == Some("true");
        let excluded: Vec<String> = values(query, "exclude").collect();
        let conditions = self.settings.conditions.all();
        let findings = || conditions.iter().map(|condition| &condition.finding);
        let is_included =
            |alarm: pb::AlarmMember| !excluded.iter().any(|it| *it == alarm_name(alarm.alarm));
        let alarm = findings().find(|it| it.alarm.is_some_and(is_included));
        let outage = findings().find(|it| it.alarm.is_none() && it.kind.impact().fails_writes());
        let problem = if serializable { alarm } else { alarm.or(outage) };
        let reason = match problem {
            Some(finding) => Some(health_reason(finding)),
            None => {
                let failed = self.read(serializable).await.err();
                failed.map(|status| format!("RANGE ERROR:{}", status.message))
            }
        };
        let healthy = reason.is_none();
        // Such a member still serves, so a load balancer must keep it.
        let impaired =
            findings().find(|it| it.alarm.is_none() && it.kind.impact() == Impact::Impaired);
        let reason = reason.or(impaired.map(|finding| finding.kind.summary().to_owned()));
        count_result(&self.metrics.health, healthy);
        let mut body = serde_json::json!({
            "health": if healthy { "true" } else { "false" },
            "reason": reason.unwrap_or_default(),
        })
        .to_string();
        if !healthy {
            body.push('\n');
        }
        Page { status: if healthy { 200 } else { 503 }, content_type: TEXT, body: body.into() }
    }

    async fn checks_page(&self, root: &str, checks: &[Check], verbose: bool) -> Page {
        let mut lines = String::new();
        let mut status = 200;
        for &check in checks {
            // Without a leader, a member that crashed mid-write may be unable to serve even
            // serializable reads. `/livez` must still pass, because a restart would not help.
            // Nor would it help one that is catching up.
            let holds = |kind| self.settings.conditions.get(kind).is_some();
            let is_skipped = root == "livez"
                && [Kind::NoLeader, Kind::NotFollowing, Kind::CatchingUp, Kind::Starting]
                    .into_iter()
                    .any(holds);
            let result = if is_skipped { Ok(()) } else { self.run_check(check).await };
            if matches!(check, Check::DiskWrite | Check::Standby) && result.is_ok() {
                continue;
            }
            let at = cored_metrics::CHECKS.iter().position(|known| *known == (root, check.name()));
            count_result(
                &self.metrics.checks[at.expect("every check has a metric")],
                result.is_ok(),
            );
            let line = match result {
                Ok(()) => writeln!(lines, "[+]{} ok", check.name()),
                Err(error) => {
                    status = 503;
                    writeln!(lines, "[-]{} failed: {}", check.name(), error.message)
                }
            };
            line.expect("a String grows");
            if matches!(check, Check::DiskWrite | Check::Standby) {
                // The other checks could wait for the disk or the source until the client times out,
                // and it would never see this failure.
                break;
            }
        }
        let body = match (status, verbose) {
            (200, true) => lines + "ok\n",
            (200, false) => "ok\n".to_owned(),
            // After a failure, the list is followed by an empty line.
            _ => lines + "\n",
        };
        Page { status, content_type: TEXT, body: body.into() }
    }

    async fn run_check(&self, check: Check) -> Result<(), Status> {
        let conditions = &self.settings.conditions;
        match check {
            Check::DiskWrite => match conditions.get(Kind::DiskStalled) {
                Some(stall) => Err(Status { code: Code::Unavailable, message: stall.cause.into() }),
                None => Ok(()),
            },
            Check::Standby => self.check_standby(),
            Check::DataCorruption if conditions.get(Kind::Fenced).is_some() => Err(FENCED),
            Check::DataCorruption if conditions.get(Kind::CorruptAlarm).is_some() => {
                Err(Status::fixed(Code::DataLoss, "alarm activated: CORRUPT"))
            }
            Check::DataCorruption => Ok(()),
            Check::SerializableRead => self.read(true).await,
            Check::LinearizableRead => self.read(false).await,
            Check::NonLearner => {
                // A rolling restart must wait until a new member votes.
                if self.is_learner(&self.queue.own_status().await?) || self.queue.view().is_joining
                {
                    return Err(Status::fixed(Code::FailedPrecondition, "member is a learner"));
                }
                Ok(())
            }
        }
    }

    async fn read(&self, serializable: bool) -> Result<(), Status> {
        let key = Bytes::from_static(b"\0");
        let range =
            pb::RangeRequest { key, limit: 1, keys_only: true, serializable, ..Default::default() };
        match self.read_at_source(&range).await {
            Some(read) => read,
            None => Ok(self.queue.probe(range).await?),
        }
    }
}

/// The `reason` of `/health`, in etcd's form.
fn health_reason(finding: &Finding) -> String {
    match finding.kind {
        Kind::Fenced => "ALARM FENCED".to_owned(),
        Kind::CorruptAlarm => "ALARM CORRUPT".to_owned(),
        Kind::NoSpace => "ALARM NOSPACE".to_owned(),
        Kind::UnknownAlarm => "ALARM UNKNOWN".to_owned(),
        Kind::NoLeader => "RAFT NO LEADER".to_owned(),
        Kind::DiskStalled => format!("DISK ERROR:{}", finding.cause),
        _ => format!("ERROR:{}", finding.cause),
    }
}

fn count_result(counts: &cored_metrics::CheckResults, is_ok: bool) {
    if is_ok { counts.success.add(1) } else { counts.error.add(1) }
}

fn version_page(cluster: Release) -> Page {
    let body = serde_json::json!({
        "etcdserver": ETCD_VERSION,
        "etcdcluster": ETCD_CLUSTER_VERSION,
        "storage": ETCD_CLUSTER_VERSION,
        "cored": VERSION,
        "coredcluster": cluster.to_string(),
    });
    Page { status: 200, content_type: JSON, body: body.to_string().into() }
}

/// Returns a query parameter's values, skipping those that are not UTF-8.
pub fn values<'a>(query: &'a str, name: &'a str) -> impl Iterator<Item = String> + 'a {
    decoded(query, name).filter_map(|value| String::from_utf8(value).ok())
}

/// Returns a query parameter's percent-decoded values.
pub(crate) fn decoded<'a>(query: &'a str, name: &'a str) -> impl Iterator<Item = Vec<u8>> + 'a {
    query.split('&').filter_map(move |pair| {
        let (key, value) = pair.split_once('=').unwrap_or((pair, ""));
        if unescape(key)? != name.as_bytes() {
            return None;
        }
        unescape(value)
    })
}

/// Decodes percent escapes and `+`. Returns `None` for an invalid escape; Go also ignores such
/// parameters.
fn unescape(text: &str) -> Option<Vec<u8>> {
    let is_escape = |rest: &str| rest.bytes().take(2).filter(u8::is_ascii_hexdigit).count() == 2;
    if !text.split('%').skip(1).all(is_escape) {
        return None;
    }
    Some(percent_encoding::percent_decode_str(&text.replace('+', " ")).collect())
}

#[cfg(test)]
mod tests;
