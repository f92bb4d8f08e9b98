//! The *fence*: a `CORRUPT` alarm that stops a cluster's writes while its *successor* takes over.
//!
//! The alarm goes through the cluster's log, so it is ordered with its writes, and leases do not
//! expire while it is active. It is raised for a nonexistent member ID. The upper half of that ID comes
//! from the successor's cluster ID, so any leader of the successor can recognize it and lift it. The
//! ID differs for each attempt, so a delayed request to lift one fence cannot lift the next.
//! A cored lists such an alarm as `FENCED`.

use cored_proto::etcdserverpb as pb;
pub use cored_store::standby::fence_id as id;
use pb::alarm_request::AlarmAction;

use super::{Error, Remote};

pub async fn raise(cluster: &impl Remote, id: u64) -> Result<(), Error> {
    change(cluster, AlarmAction::Activate, id).await
}

/// Succeeds also if there is no such fence.
pub async fn lift(cluster: &impl Remote, id: u64) -> Result<(), Error> {
    change(cluster, AlarmAction::Deactivate, id).await
}

/// The IDs of the fences that `successor` has raised, or without one, of all fences and `CORRUPT` alarms.
pub async fn find(cluster: &impl Remote, successor: Option<u64>) -> Result<Vec<u64>, Error> {
    let alarms = cluster.call(&pb::AlarmRequest::default()).await?.alarms.into_iter();
    let stops_writes =
        |it: &pb::AlarmMember| matches!(it.alarm(), pb::AlarmType::Corrupt | pb::AlarmType::Fenced);
    let ids = alarms.filter(stops_writes).map(|it| it.member_id);
    Ok(ids.filter(|id| successor.is_none_or(|successor| id >> 32 == successor >> 32)).collect())
}

async fn change(cluster: &impl Remote, action: AlarmAction, member_id: u64) -> Result<(), Error> {
    let request =
        pb::AlarmRequest { action: action.into(), member_id, alarm: pb::AlarmType::Corrupt.into() };
    cluster.call(&request).await.map(drop)
}
