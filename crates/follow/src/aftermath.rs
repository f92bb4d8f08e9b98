//! What every member does about the former source after a takeover. It needs no leader.

use std::collections::BTreeMap;
use std::time::Duration;

use cored_engine::request::{Request, StatusReply};
use cored_proto::etcdserverpb as pb;
use cored_store::standby::{Progress, is_fence};

use super::leases::GUARD_INTERVAL;
use super::replicator::Replicator;
use super::{Environment, Error, fence, lineage};

/// How often a source that has not responded, or is fenced, is checked again.
const FENCE_INTERVAL: Duration = Duration::from_secs(1);

impl<E: Environment> Replicator<'_, E> {
    /// Completes once the source has no live lease, unless the takeover was without the source.
    pub(super) async fn guard(&mut self) {
        if self.record.cluster_id == 0 {
            return;
        }
        let was_forced = self.record.progress != Progress::TakingOver;
        let mut alive_at = BTreeMap::new();
        let mut has_leases = true;
        let mut has_seen_fence = false;
        while has_leases || was_forced {
            if was_forced {
                // The source is usually gone.
                let _ = self.fence_former_source(&mut has_seen_fence).await;
            }
            if has_leases {
                has_leases = !matches!(self.renew_as_source(&mut alive_at).await, Ok(0));
            }
            let interval = if has_leases { GUARD_INTERVAL } else { FENCE_INTERVAL };
            self.environment.sleep_until(self.environment.now() + interval).await;
        }
    }

    /// Fences the source if it is back and accepts writes. If an operator has lifted a fence, that is
    /// only reported.
    async fn fence_former_source(&mut self, has_seen_fence: &mut bool) -> Result<(), Error> {
        let source = self.environment;
        // A standby passes this on, so one of this cluster responds with this cluster's ID.
        let listed = source.call(&pb::AlarmRequest::default()).await?;
        if listed.header.unwrap_or_default().cluster_id != self.record.cluster_id {
            return Ok(());
        }
        // The same flags give the same ID to a cluster that has taken over from this one in turn.
        let own: StatusReply = self.request_engine(Request::Status).await?.typed().body;
        if own.alarms.iter().any(is_fence) {
            return Ok(());
        }
        let status = source.call(&pb::StatusRequest {}).await?;
        let may_be_later = status.cored_followed_ms > self.record.caught_up_ms
            || lineage::is_restored_etcd(&status);
        let outcome = if listed.alarms.iter().any(is_fence) {
            *has_seen_fence = true;
            "is fenced".to_owned()
        } else if *has_seen_fence {
            "accepts writes, because its fence was lifted".to_owned()
        } else if may_be_later {
            "accepts writes. It is left alone, because it may have the later data".to_owned()
        } else if let Err(error) = fence::raise(source, self.new_fence()).await {
            format!("accepts writes, and cannot be fenced: {error}")
        } else {
            *has_seen_fence = true;
            "was accepting writes, but is fenced now".to_owned()
        };
        let endpoints = self.options.endpoints.join(",");
        let revision = status.header.unwrap_or_default().revision;
        source.report_return(format!(
            "the former source at {endpoints} has revision {revision}, and {outcome}"
        ));
        Ok(())
    }
}
