//! Logs the engine's events and slow requests, using etcd's messages where they exist.

use std::time::Duration;

use cored_config::{Retention, go};
use cored_engine::{Decision, LogEvent, MembershipChange, Step};
use cored_metrics::slow_requests::SlowRequest;
use cored_os::timestamp;
use cored_proto::Method;
use cored_proto::etcdserverpb::{AlarmMember, AlarmType};
use cored_store::cluster::MemberLabel;
use cored_store::format_version::{ClusterVersion, Downgrade};
use cored_store::redo::FULL_MEMBER;
use cored_store::standby::is_fence;

pub(crate) fn log(event: LogEvent) {
    match event {
        LogEvent::Alarm { alarm, on } => log_alarm(alarm, on),
        LogEvent::Election { term, why_lost } => {
            let reason = match why_lost {
                Some(why) => format!("the previous leader lost leadership: {why}"),
                None => "this member has not heard from a leader since startup".to_owned(),
            };
            tracing::info!(term, reason, "starting an election");
        }
        LogEvent::Leads { leader, term } => {
            tracing::info!(%leader, term, "a member became leader")
        }
        LogEvent::LeaderLost { leader, reason } => {
            tracing::warn!(%leader, reason, "a member lost leadership");
        }
        LogEvent::Version(ClusterVersion { release, downgrade }) => match downgrade {
            Downgrade::No => {
                tracing::info!(cluster_version = %release, "the cluster version changed")
            }
            Downgrade::Begun => {
                tracing::info!(cluster_version = %release, "downgrading the cluster to an older release")
            }
            Downgrade::Written => {}
        },
        LogEvent::Member { member, change } => log_member(&member, change),
        LogEvent::Disk { member, is_full } => {
            if is_full {
                tracing::warn!(%member, "the disk of another member is full");
            } else {
                tracing::info!(%member, "the disk of another member has space again");
            }
        }
        LogEvent::Decision(decision) => log_decision(decision),
        LogEvent::SlowDisk { to, is_stalled } => {
            let reason = if is_stalled {
                "a write to this member's disk has stalled"
            } else {
                "the disks of other members are much faster"
            };
            tracing::warn!(%to, reason, "transferring leadership");
        }
        LogEvent::Preferred { to, priority } => {
            let reason = "that member has a higher --leader-priority";
            tracing::info!(%to, priority, reason, "transferring leadership");
        }
        // These change a condition, which is logged instead.
        LogEvent::Corrupt { .. } | LogEvent::Repaired | LogEvent::OwnMemory { .. } => {}
        LogEvent::Memory { member, is_full: true } => {
            tracing::warn!(%member, "the memory of another member is full");
        }
        LogEvent::Memory { member, is_full: false } => {
            tracing::info!(%member, "the memory of another member has room again");
        }
        LogEvent::LeftBehind { member } => {
            tracing::warn!(%member, "the data does not fit in the memory of another member, which falls behind");
        }
        LogEvent::AutoCompaction { at, retention, step } => log_compaction(at.0, retention, step),
    }
}

fn log_alarm(alarm: AlarmMember, on: bool) {
    let from = format!("{:x}", alarm.member_id);
    let alarm = match AlarmType::try_from(alarm.alarm) {
        Ok(_) if is_fence(&alarm) => "FENCED, because another cluster takes over".to_owned(),
        Ok(known) => known.as_str_name().to_owned(),
        Err(_) if alarm.alarm == FULL_MEMBER => "NOSPACE (full disk or memory)".to_owned(),
        Err(_) => alarm.alarm.to_string(),
    };
    if on {
        tracing::warn!(alarm, from, "alarm raised");
    } else {
        tracing::warn!(alarm, from, "alarm disarmed");
    }
}

fn log_compaction(revision: i64, retention: Retention, step: Step) {
    // A field whose value is `None` is not logged.
    let (kind, period, kept) = match retention {
        Retention::Period { ms } => ("periodic", Some(duration(ms)), None),
        Retention::Revisions(kept) => ("revision", None, Some(kept)),
    };
    let (progress, took) = match step {
        Step::Starting => ("starting", None),
        Step::Completed { took_ms } => ("completed", Some(duration(took_ms))),
        Step::Failed { error, retry_ms } => {
            return tracing::warn!(
                revision,
                "compact-period" = period,
                "revision-compaction-retention" = kept,
                "retry-interval" = duration(retry_ms),
                %error,
                "failed auto {kind} compaction"
            );
        }
    };
    tracing::info!(
        revision,
        "compact-period" = period,
        "revision-compaction-retention" = kept,
        took,
        "{progress} auto {kind} compaction"
    );
}

fn log_member(member: &MemberLabel, change: MembershipChange) {
    match change {
        MembershipChange::Added { urls, is_learner } => {
            tracing::info!(%member, urls = urls.join(","), is_learner, "a member was added");
        }
        MembershipChange::Promoted => tracing::info!(%member, "a learner was promoted"),
        MembershipChange::Votes => {
            tracing::info!(%member, "a new member has caught up and is now a voter");
        }
        MembershipChange::Updated { urls } => {
            tracing::info!(%member, urls = urls.join(","), "a member has new URLs");
        }
        MembershipChange::Removed => tracing::warn!(%member, "a member was removed"),
    }
}

/// Logs a request that exceeded `--warning-unary-request-duration`, with etcd's message and field
/// names, and its longest wait. Unknown counts are -1, as in etcd. Values are never logged.
pub(crate) fn log_slow(request: &SlowRequest) {
    let SlowRequest { method, key, range_end, keys, error, .. } = request;
    let keys = keys.map_or(-1, |keys| i64::try_from(keys).unwrap_or(i64::MAX));
    // Request and response counts, as etcd defines them.
    let (request_count, response_count) = match *method {
        Method::Put => (1, 0),
        Method::Range | Method::DeleteRange => (0, keys),
        Method::Txn => (keys, 0),
        _ => (-1, -1),
    };
    let mut content = String::new();
    for (name, bytes) in [("key", key), ("range_end", range_end)] {
        if !bytes.is_empty() {
            let space = if content.is_empty() { "" } else { " " };
            content.push_str(&format!("{space}{name}:\"{}\"", bytes.escape_ascii()));
        }
    }
    let longest = request.waits.longest();
    let remote = request.client.map_or_else(String::new, |client| client.to_string());
    tracing::warn!(
        "start time" = timestamp(request.since_1970_ms * 1000),
        "time spent" = go::duration(request.took),
        "waited for" = longest.name(),
        "time waited" = go::duration(request.waits[longest]),
        remote,
        "response type" = method.path(),
        "request count" = request_count,
        "request size" = request.request_bytes,
        "response count" = response_count,
        "response size" = request.response_bytes,
        "request content" = content,
        error = error.as_deref(),
        "request stats"
    );
}

/// Logs, at debug level, a decision that is invisible to clients.
fn log_decision(decision: Decision) {
    match decision {
        Decision::Checkpoint { reason, log_bytes, memory_bytes } => {
            tracing::debug!(reason, log_bytes, memory_bytes, "starting a checkpoint");
        }
        Decision::Move { range, from, to } => {
            let start = String::from_utf8_lossy(&range.start);
            let end = range.end.as_deref().map(String::from_utf8_lossy);
            tracing::debug!(
                start = &*start,
                end = end.as_deref(),
                from = from.0,
                to = to.0,
                "the balancer moves keys to another lane"
            );
        }
        Decision::Backpressure { on: true } => {
            tracing::debug!("throttling writes until a checkpoint is ready");
        }
        Decision::Backpressure { on: false } => tracing::debug!("no longer throttling writes"),
    }
}

fn duration(ms: u64) -> String {
    go::duration(Duration::from_millis(ms))
}
