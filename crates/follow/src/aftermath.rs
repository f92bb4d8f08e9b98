//! What every member does about the former source after a takeover. It needs no leader.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use cored_engine::request::{ReplyBody, Request, StatusReply, TimeToLiveReply};
use cored_proto::{call, etcdserverpb as pb};
use cored_store::standby::{Progress, is_fence};
use cored_store::types::{LeaseId, Revision};

use super::feed::{LOOKUPS_MAX, Sink as _, times};
use super::replicator::Replicator;
use super::{Environment, Error, all, fence};

/// How often the former source is checked for renewals. The shortest TTL is four times as long.
const GUARD_INTERVAL: Duration = Duration::from_millis(500);

/// A lease whose remaining time has been below a second for this long has expired.
const EXPIRED_AFTER: Duration = Duration::from_secs(2);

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
        let may_be_later =
            status.cored_followed_ms > self.record.caught_up_ms || is_restored_etcd(&status);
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

    /// After the takeover, renews here what the former source renews. A fenced etcd keeps doing that
    /// for clients that have not moved, and they would otherwise lose their locks without knowing.
    ///
    /// Returns how many of this cluster's leases the source may still renew. `alive_at` has the time at
    /// which each was last seen with a second or more left there, or `Duration::MAX` once it has
    /// expired there.
    async fn renew_as_source(
        &mut self,
        alive_at: &mut BTreeMap<LeaseId, Duration>,
    ) -> Result<usize, Error> {
        let source = self.environment;
        let response = match source.call(&pb::LeaseLeasesRequest {}).await {
            Err(Error::Source(call::Error::OtherCluster { .. })) => return Ok(0),
            response => response?,
        };
        if response.header.unwrap_or_default().cluster_id != self.record.cluster_id {
            return Ok(0);
        }
        let there: BTreeSet<LeaseId> = response.leases.iter().map(|it| LeaseId(it.id)).collect();
        let mut ids = self.lease_ids().await?;
        ids.retain(|id| there.contains(id) && alive_at.get(id) != Some(&Duration::MAX));
        // The most urgent come first, and the next pass must return to them in time.
        let end = source.now() + GUARD_INTERVAL;
        for ids in ids.chunks(LOOKUPS_MAX) {
            if source.now() >= end {
                break;
            }
            let responses = all(ids.iter().map(|id| times(source, *id))).await;
            for (&id, times) in ids.iter().zip(responses) {
                let left_s = times?.ttl;
                let now = source.now();
                let alive_at = alive_at.entry(id).or_insert(now);
                if left_s <= 0 {
                    if now >= *alive_at + EXPIRED_AFTER {
                        *alive_at = Duration::MAX;
                    }
                    continue;
                }
                *alive_at = now;
                let own = self.request_engine(Request::LeaseTimeToLive { id, keys: false }).await?;
                // Both TTLs are rounded down, so with equal ones the lease may expire here first.
                if matches!(own.body, ReplyBody::TimeToLive(TimeToLiveReply { ttl_s, .. }) if ttl_s <= left_s)
                {
                    self.request_engine(Request::LeaseKeepAlive { ids: vec![id] }).await?;
                }
            }
        }
        Ok(ids.len())
    }
}

/// A restored etcd has fewer Raft entries than revisions, because its log starts over.
fn is_restored_etcd(status: &pb::StatusResponse) -> bool {
    let writes = status.header.unwrap_or_default().revision - Revision::FIRST.0;
    status.cored_version.is_empty() && status.raft_index.cast_signed() < writes
}
