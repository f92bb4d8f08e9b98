//! What a call can do if it needs data that is corrupt on this member: retry at the leader, or tell
//! its client to use another member.

use std::time::Duration;

use cored_proto::etcdserverpb::AlarmType;

use crate::request_queue::RequestQueue;
use crate::status::{Code, Status};

/// Together, these allow for two leadership transfers.
pub(crate) const RETRY_DELAY: Duration = Duration::from_millis(20);
pub(crate) const ATTEMPTS_MAX: usize = 200;

pub(crate) const REPAIRING: Status =
    Status::fixed(Code::Unavailable, "this member is repairing corrupt data; use another member");

/// Whether another member can serve what is corrupt here.
pub(crate) async fn has_intact_peer(queue: &RequestQueue) -> Result<bool, Status> {
    if !queue.view().has_peers {
        return Ok(false);
    }
    let alarms = queue.own_status().await?.alarms;
    Ok(alarms.iter().all(|raised| raised.alarm() != AlarmType::Corrupt))
}

/// The status for a call that needs corrupt data, and that only its client can retry.
pub(crate) async fn corrupt_status(queue: &RequestQueue) -> Status {
    match has_intact_peer(queue).await {
        Ok(true) => REPAIRING,
        Ok(false) => Status::CORRUPT,
        Err(status) => status,
    }
}
