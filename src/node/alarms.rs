//! Clears this member's `CORRUPT` alarm after a repair, through the leader.

use std::rc::Rc;
use std::time::Duration;

use cored_api::request_queue::RequestQueue;
use cored_api::services::alarm::{self, AlarmAction};
use cored_engine::request::Error;
use cored_net::runtime;
use cored_proto::etcdserverpb::AlarmType;

use crate::background::worker::{Background, Job};

const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// Clears the `CORRUPT` alarm after the corrupt checkpoint has been replaced.
pub(super) async fn clear_after_repair(queue: Rc<RequestQueue>, background: Background) {
    let member = queue.identity().member_id;
    let clear = || alarm::change(&queue, member, AlarmType::Corrupt, AlarmAction::Deactivate);
    while let Err(error) = clear().await {
        if error == Error::Stopped {
            return;
        }
        runtime::sleep(RETRY_INTERVAL).await;
    }
    background.push(Job::ClearRepairMarker);
}
