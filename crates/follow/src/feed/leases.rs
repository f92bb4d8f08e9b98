//! The source's leases, which a watch does not report.
//!
//! A revision is held back until the TTLs of its leases are known, so no key lacks its lease.

use std::collections::BTreeSet;
use std::mem;
use std::ops::Bound::{Excluded, Unbounded};

use cored_proto::history::Changes;
use cored_proto::{call, etcdserverpb as pb};
use cored_store::types::LeaseId;

use super::{Feed, Session, Sink, latest};
use crate::{Error, Remote, all};

/// A lease without keys can be revoked and granted again under its ID without a trace. Each poll
/// therefore checks this many of the known leases in turn.
pub(crate) const RECHECKED_PER_POLL: usize = 64;

/// The most leases that a sink gets in one call.
pub(crate) const LEASES_PER_BATCH: usize = 4096;

/// How many TTLs are requested concurrently.
const LOOKUPS_MAX: usize = 64;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaseTtl {
    pub id: LeaseId,
    /// The TTL that the source has granted, or 0 if the lease has ended there.
    pub ttl_s: i64,
}

impl<S: Session> Feed<S> {
    pub(super) async fn poll_leases(
        &mut self,
        sink: &mut impl Sink<S::File>,
        rechecked: usize,
    ) -> Result<(), Error> {
        let listed = self.session.call(&pb::LeaseLeasesRequest {}).await?.leases;
        let there: BTreeSet<LeaseId> = listed.iter().map(|it| LeaseId(it.id)).collect();
        let earlier = ..=self.rechecked;
        let later = (Excluded(self.rechecked), Unbounded);
        let in_turn = self.leases.range(later).chain(self.leases.range(earlier));
        let mut ids: Vec<LeaseId> = in_turn.take(rechecked).copied().collect();
        self.rechecked = ids.last().copied().unwrap_or(self.rechecked);
        ids.extend(there.symmetric_difference(&self.leases));
        // The sink would let such a lease expire, although it has been granted again.
        ids.extend(mem::take(&mut self.ended).intersection(&there));
        ids.sort_unstable();
        ids.dedup();
        for ids in ids.chunks(LEASES_PER_BATCH) {
            let mut leases = self.granted_ttls(ids).await?;
            let at = latest(&self.session, sink.revision()).await?;
            // The feed may be closed during any wait, and then relies on the sink having all of
            // `self.leases`. So a lease leaves that set before its revocation, and enters it only
            // after its grant.
            leases.retain(|lease| lease.ttl_s > 0 || self.leases.remove(&lease.id));
            let passed: Vec<LeaseId> = leases.iter().map(|lease| lease.id).collect();
            let revoked = sink.set_leases(leases, at).await?;
            self.leases.extend(passed);
            for id in revoked {
                self.leases.remove(&id);
            }
        }
        Ok(())
    }

    pub(super) async fn granted_ttls(&mut self, ids: &[LeaseId]) -> Result<Vec<LeaseTtl>, Error> {
        let mut found = Vec::new();
        for ids in ids.chunks(LOOKUPS_MAX) {
            let responses = all(ids.iter().map(|id| times(&self.session, *id))).await;
            for (id, times) in ids.iter().zip(responses) {
                found.push(LeaseTtl { id: *id, ttl_s: times?.granted_ttl.max(0) });
            }
        }
        self.ended.extend(found.iter().filter(|lease| lease.ttl_s == 0).map(|lease| lease.id));
        Ok(found)
    }
}

/// The leases to which these revisions attach keys, sorted.
pub(super) fn lease_ids(revisions: &[Changes]) -> Vec<LeaseId> {
    let keys = revisions.iter().flat_map(|it| &it.events).flat_map(|it| &it.kv);
    let ids = keys.map(|kv| LeaseId(kv.lease)).filter(|id| id.is_some());
    BTreeSet::from_iter(ids).into_iter().collect()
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
