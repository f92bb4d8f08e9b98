//! Encodes changes of the standby's state. Until 0.5 has logged a cluster version, it writes an alarm
//! record or a member record for them. Only this module decodes those; all other code sees a
//! [`Control::Standby`].
//!
//! ```text
//! change           old record
//! Start, Promote   raises or clears the alarm `ALARM` for member ID 0
//! Source           a member record with ID 0, whose name and URLs hold the fields as text
//! ```

use cored_proto::etcdserverpb as pb;

use super::Control;
use crate::standby::{Progress, SourceRecord, StandbyChange};

/// The alarm type with which an old record marks a standby.
pub(super) const ALARM: i32 = i32::MIN + 1;

crate::variants! { StandbyChange {
    0 Start,
    1 Source(source),
    2 Promote,
} }

crate::variants! { Progress {
    0 Replicating,
    1 TakingOver,
    2 Failing(reason),
    3 Diverged(reason),
} }

crate::fields! { SourceRecord { cluster_id, caught_up_ms, progress, members } }

/// `None` for a real alarm, a real member and all other records.
pub(super) fn from_old_record(control: &Control) -> Option<StandbyChange> {
    match control {
        Control::Alarm { member: 0, alarm: ALARM, on: true } => Some(StandbyChange::Start),
        Control::Member(member) if member.id == 0 => {
            Some(StandbyChange::Source(from_member(member)?.into()))
        }
        Control::Alarm { member: 0, alarm: ALARM, on: false } => Some(StandbyChange::Promote),
        _ => None,
    }
}

/// The name holds the cluster ID, `caught_up_ms`, the progress and its reason. Each of the two URL lists
/// has one entry per member of the source, with that member's URLs separated by spaces. The peer URL list
/// may have a further entry, with the member IDs.
fn from_member(member: &pb::Member) -> Option<SourceRecord> {
    let words: Vec<&str> = member.name.splitn(4, ' ').collect();
    let [cluster_id, caught_up_ms, progress, reason] = words[..] else { return None };
    let progress = match progress {
        "replicating" => Progress::Replicating,
        "taking-over" => Progress::TakingOver,
        "failing" => Progress::Failing(reason.to_owned()),
        "diverged" => Progress::Diverged(reason.to_owned()),
        _ => return None,
    };
    let urls = |urls: &str| urls.split_whitespace().map(str::to_owned).collect();
    let ids = member.peer_ur_ls.get(member.client_ur_ls.len()).map_or("", String::as_str);
    let mut ids = ids.split(' ').map(|id| u64::from_str_radix(id, 16).unwrap_or(0));
    let mut members = Vec::new();
    for (peer, client) in member.peer_ur_ls.iter().zip(&member.client_ur_ls) {
        members.push(pb::Member {
            id: ids.next().unwrap_or(0),
            peer_ur_ls: urls(peer),
            client_ur_ls: urls(client),
            ..pb::Member::default()
        });
    }
    Some(SourceRecord {
        cluster_id: u64::from_str_radix(cluster_id, 16).ok()?,
        caught_up_ms: caught_up_ms.parse().ok()?,
        progress,
        members,
    })
}
