//! Replicates the source's leases, limits and compactions, which a watch does not report.
//!
//! A lease is imported together with every key that is attached to it, so no key lacks its lease. If
//! the lease is already gone at the source, it gets a TTL of 0: nobody can renew it, and after a
//! takeover it expires within a second.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Excluded, Unbounded};
use std::time::Duration;

use cored_engine::request::{Import, ReplyBody, Request, TimeToLiveReply};
use cored_proto::coredpb::LimitListRequest;
use cored_proto::{call, etcdserverpb as pb, history};
use cored_store::redo::Chunks;
use cored_store::types::LeaseId;

use super::replicator::Replicator;
use super::verify::Replica as _;
use super::{Environment, Error, Remote, all};

/// How many known leases a takeover checks for having been revoked and granted again.
pub const RECHECKED_AT_TAKEOVER: usize = 4096;

/// How many TTLs are requested concurrently.
const LOOKUPS_MAX: usize = 64;

/// How often the former source is checked for renewals. The shortest TTL is four times as long.
pub(super) const GUARD_INTERVAL: Duration = Duration::from_millis(500);

/// A lease whose remaining time has been below a second for this long has expired.
const EXPIRED_AFTER: Duration = Duration::from_secs(2);

impl<E: Environment> Replicator<'_, E> {
    /// Replicates grants, revocations, limits and the compaction. `rechecked` is the number of known
    /// leases whose TTL is checked too.
    pub(super) async fn poll_source(&mut self, rechecked: usize) -> Result<(), Error> {
        let there = listed(self.source).await?;
        let earlier = ..=self.rechecked;
        let later = (Excluded(self.rechecked), Unbounded);
        let in_turn = self.leases.range(later).chain(self.leases.range(earlier));
        let mut ids: Vec<LeaseId> = in_turn.take(rechecked).copied().collect();
        self.rechecked = ids.last().copied().unwrap_or(self.rechecked);
        ids.extend(there.symmetric_difference(&self.leases));
        ids.sort_unstable();
        ids.dedup();
        for ids in ids.chunks(RECHECKED_AT_TAKEOVER) {
            let mut leases = self.granted_ttls(ids).await?;
            leases.retain(|(lease, ttl_s)| *ttl_s > 0 || self.leases.contains(lease));
            self.leases.extend(leases.iter().map(|(lease, _)| lease));
            self.send(Import { leases: leases.clone(), ..self.next_import() }).await?;
            for (lease, _) in leases.into_iter().filter(|(_, ttl_s)| *ttl_s == 0) {
                self.revoke(lease).await?;
            }
        }
        match self.source.call(&LimitListRequest {}).await {
            // etcd has no limits, so its standby has its own.
            Err(Error::Source(error)) if error.is_unimplemented() => {}
            listed => {
                self.send(Import { limits: Some(listed?.limits), ..self.next_import() }).await?
            }
        }
        self.follow_compaction().await
    }

    /// The leases to which these revisions attach keys, with their TTLs. Known ones are included,
    /// because they may have been granted again.
    pub(super) async fn leases_of(
        &self,
        revisions: &[Chunks],
    ) -> Result<Vec<(LeaseId, i64)>, Error> {
        let leases = revisions.iter().flat_map(Chunks::writes).map(|(_, change)| change.lease());
        let leases: BTreeSet<LeaseId> = leases.filter(|lease| lease.is_some()).collect();
        self.granted_ttls(&Vec::from_iter(leases)).await
    }

    async fn granted_ttls(&self, ids: &[LeaseId]) -> Result<Vec<(LeaseId, i64)>, Error> {
        let mut found = Vec::new();
        for ids in ids.chunks(LOOKUPS_MAX) {
            let responses = all(ids.iter().map(|id| times(self.source, *id))).await;
            for (id, times) in ids.iter().zip(responses) {
                found.push((*id, times?.granted_ttl));
            }
        }
        Ok(found)
    }

    /// This cluster's leases, in the order of their expiry.
    pub(super) async fn own_leases(&mut self) -> Result<Vec<LeaseId>, Error> {
        Ok(self.request_engine(Request::LeaseLeases).await?.typed().body)
    }

    /// Revokes a lease that is gone at the source, if it has no keys left here. Its keys are
    /// deleted by imported revisions, so the revocation must not consume a revision itself.
    async fn revoke(&mut self, id: LeaseId) -> Result<(), Error> {
        let found = self.request_engine(Request::LeaseTimeToLive { id, keys: true }).await?.body;
        if matches!(&found, ReplyBody::TimeToLive(TimeToLiveReply { keys, .. }) if keys.is_empty())
        {
            self.request_engine(Request::LeaseRevoke { id, forbidden: Default::default() }).await?;
            self.leases.remove(&id);
        }
        Ok(())
    }

    /// Compacts up to the source's compaction revision.
    async fn follow_compaction(&mut self) -> Result<(), Error> {
        match self.source.call(&history::read_at(self.compacted.max(1))).await {
            Err(Error::Source(error)) if error.is_compacted() => {}
            response => return response.map(drop),
        }
        // The source may have compacted revisions that are received but not yet imported.
        let revision = self.source.unless_lost(self.environment.compacted()).await?;
        self.compact(revision.min(self.revision.0)).await
    }

    /// After the takeover, renews here what the former source renews. A fenced etcd keeps doing that
    /// for clients that have not moved, and they would otherwise lose their locks without knowing.
    ///
    /// Returns how many of this cluster's leases the source may still renew. `alive_at` has the time at
    /// which each was last seen with a second or more left there, or `Duration::MAX` once it has
    /// expired there.
    pub(super) async fn renew_as_source(
        &mut self,
        alive_at: &mut BTreeMap<LeaseId, Duration>,
    ) -> Result<usize, Error> {
        let source = self.environment;
        let response = source.call(&pb::LeaseLeasesRequest {}).await?;
        if response.header.unwrap_or_default().cluster_id != self.record.cluster_id {
            return Ok(0);
        }
        let there: BTreeSet<LeaseId> = response.leases.iter().map(|it| LeaseId(it.id)).collect();
        let mut ids = self.own_leases().await?;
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

async fn listed(source: &impl Remote) -> Result<BTreeSet<LeaseId>, Error> {
    let leases = source.call(&pb::LeaseLeasesRequest {}).await?.leases;
    Ok(leases.iter().map(|it| LeaseId(it.id)).collect())
}

/// A lease's granted and remaining TTL at the source. The first is 0 if it is gone or being revoked.
async fn times(
    source: &impl Remote,
    LeaseId(id): LeaseId,
) -> Result<pb::LeaseTimeToLiveResponse, Error> {
    match source.call(&pb::LeaseTimeToLiveRequest { id, keys: false }).await {
        Err(Error::Source(call::Error::Status { message, .. }))
            if message.contains("lease not found") =>
        {
            Ok(pb::LeaseTimeToLiveResponse::default())
        }
        response => response,
    }
}
