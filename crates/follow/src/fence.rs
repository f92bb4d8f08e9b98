//! The *fence*: a `CORRUPT` alarm that stops a cluster's writes while a standby takes over.
//!
//! The alarm goes through the cluster's log, so it is ordered with its writes, and leases do not
//! expire while it is active. It is raised for a nonexistent member ID, which is random for each
//! attempt. So a delayed request to lift one fence cannot lift the next, and no standby can take
//! another's fence for its own. A cored lists such an alarm as `FENCED`.

use cored_proto::etcdserverpb as pb;
use pb::alarm_request::AlarmAction;

use super::{Error, Remote};

pub(crate) async fn raise(cluster: &impl Remote, id: u64) -> Result<(), Error> {
    change(cluster, AlarmAction::Activate, id).await
}

/// Succeeds also if there is no such fence.
pub async fn lift(cluster: &impl Remote, id: u64) -> Result<(), Error> {
    change(cluster, AlarmAction::Deactivate, id).await
}

/// Fails unless this client may raise and lift fences. Changes nothing.
pub(crate) async fn check_permission(cluster: &impl Remote) -> Result<(), Error> {
    let no_alarm = pb::AlarmRequest { action: AlarmAction::Deactivate.into(), ..<_>::default() };
    cluster.call(&no_alarm).await.map(drop)
}

/// The IDs of all fences and other `CORRUPT` alarms. The read is linearizable.
pub(crate) async fn list(cluster: &impl Remote) -> Result<Vec<u64>, Error> {
    let alarms = cluster.call(&pb::AlarmRequest::default()).await?.alarms.into_iter();
    let stops_writes =
        |it: &pb::AlarmMember| matches!(it.alarm(), pb::AlarmType::Corrupt | pb::AlarmType::Fenced);
    Ok(alarms.filter(stops_writes).map(|it| it.member_id).collect())
}

async fn change(cluster: &impl Remote, action: AlarmAction, member_id: u64) -> Result<(), Error> {
    let request =
        pb::AlarmRequest { action: action.into(), member_id, alarm: pb::AlarmType::Corrupt.into() };
    cluster.call(&request).await.map(drop)
}
