//! Replicates the source's leases and compactions to this standby cluster. A watch does not report
//! them, so they are polled.

use std::collections::BTreeSet;

use cored_engine::request::{self, ReplyBody, Request};
use cored_net::client::{self, revisions};
use cored_proto::etcdserverpb as pb;
use cored_store::redo::Chunks;
use cored_store::txn::TxnError;
use cored_store::types::LeaseId;

use super::replicator::Replicator;
use super::{Environment, Error};

impl<E: Environment> Replicator<'_, E> {
    /// Mirrors the source's lease grants, revocations and compaction.
    pub(super) async fn poll_source(&mut self) -> Result<(), Error> {
        let at_source = self.source.call(&pb::LeaseLeasesRequest {}).await?;
        let at_source: BTreeSet<LeaseId> =
            at_source.leases.iter().map(|it| LeaseId(it.id)).collect();
        for lease in at_source.difference(&self.leases).copied().collect::<Vec<_>>() {
            self.grant(lease).await?;
        }
        for lease in self.leases.difference(&at_source).copied().collect::<Vec<_>>() {
            self.revoke(lease).await?;
        }
        self.compact().await
    }

    /// Grants any unknown leases that these revisions attach keys to.
    pub(super) async fn grant_new(&mut self, revisions: &[Chunks]) -> Result<(), Error> {
        for (_, change) in revisions.iter().flat_map(Chunks::writes) {
            let lease = change.lease();
            if lease.is_some() && !self.leases.contains(&lease) {
                self.grant(lease).await?;
            }
        }
        Ok(())
    }

    /// Grants a lease with the TTL it has at the source.
    async fn grant(&mut self, id: LeaseId) -> Result<(), Error> {
        let ttl_s = self.granted_s(id).await?;
        if ttl_s > 0 {
            self.request_engine(Request::LeaseGrant { id, ttl_s, user: None }).await?;
            self.leases.insert(id);
        }
        Ok(())
    }

    /// Returns the lease's granted TTL at the source, or 0 if it no longer exists.
    async fn granted_s(&self, LeaseId(id): LeaseId) -> Result<i64, Error> {
        let request = pb::LeaseTimeToLiveRequest { id, keys: false };
        match self.source.call(&request).await {
            Ok(response) => Ok(if response.ttl < 0 { 0 } else { response.granted_ttl }),
            Err(Error::Source(client::Error::Status { message, .. }))
                if message.contains("lease not found") =>
            {
                Ok(0)
            }
            Err(error) => Err(error),
        }
    }

    /// Revokes a lease once it is gone at the source and has no keys left here. Its keys are
    /// deleted by imported revisions, so the revocation must not consume a revision itself.
    async fn revoke(&mut self, id: LeaseId) -> Result<(), Error> {
        if self.granted_s(id).await? > 0 {
            return Ok(());
        }
        let found = self.request_engine(Request::LeaseTimeToLive { id, keys: true }).await?.body;
        if matches!(&found, ReplyBody::TimeToLive { keys, .. } if keys.is_empty()) {
            self.request_engine(Request::LeaseRevoke { id, forbidden: Default::default() }).await?;
            self.leases.remove(&id);
        }
        Ok(())
    }

    /// Compacts up to the source's compaction revision.
    async fn compact(&mut self) -> Result<(), Error> {
        let read = revisions::read_at(self.compacted.max(1));
        match self.source.call(&read).await {
            Err(Error::Source(error)) if error.is_compacted() => {}
            response => return response.map(drop),
        }
        // The source may have compacted revisions that are received but not yet imported.
        let revision =
            self.source.unless_lost(self.environment.compacted()).await?.min(self.revision.0);
        if revision <= self.compacted {
            // The source did not report its compaction in time.
            return Ok(());
        }
        // After a restart `self.compacted` is unknown, so the revision may already be compacted.
        match self.request_engine(Request::Compact { revision, physical: false }).await {
            Ok(_) | Err(Error::Own(request::Error::Rejected(TxnError::Compacted))) => {}
            Err(error) => return Err(error),
        }
        self.compacted = revision;
        Ok(())
    }
}
