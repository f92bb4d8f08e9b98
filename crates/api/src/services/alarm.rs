//! Lets a member raise and clear its own alarms. This is not for handlers, which act for a caller.

use cored_proto::etcdserverpb as pb;
use pb::AlarmType;
pub use pb::alarm_request::AlarmAction;

use cored_engine::request::{Error, Request};
use cored_store::auth::Permit;

use crate::request_queue::RequestQueue;

/// Asks the leader to raise or clear an alarm for a member. Fails if there is no leader or this
/// member is shutting down.
pub async fn change(
    queue: &RequestQueue,
    member_id: u64,
    alarm: AlarmType,
    action: AlarmAction,
) -> Result<(), Error> {
    let change = pb::AlarmRequest { action: action as i32, member_id, alarm: alarm as i32 };
    // After a leader change the outcome is unknown, but the request is idempotent, so it is retried.
    queue.call_any_leader(Permit::MEMBER, Request::Alarm(change)).await.map(drop)
}
