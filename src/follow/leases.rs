//! What the watch does not tell: leases, and the last compaction.

use std::collections::BTreeSet;

use cored_proto::etcdserverpb as pb;

use super::Error;
use super::follower::Follower;
use crate::client::{self, Client, revisions};
use crate::keys::LeaseId;
use crate::redo::Chunks;
use crate::request::{self, Reply, Request};
use crate::txn::Refusal;

impl Follower {
    /// Grants and ends leases, and compacts, as the source has done.
    pub(super) async fn look(&mut self) -> Result<(), Error> {
        let there = self.source.call(&pb::LeaseLeasesRequest {}).await?;
        let there: BTreeSet<LeaseId> = there.leases.iter().map(|it| LeaseId(it.id)).collect();
        for lease in there.difference(&self.leases).copied().collect::<Vec<_>>() {
            self.grant(lease).await?;
        }
        for lease in self.leases.difference(&there).copied().collect::<Vec<_>>() {
            self.end(lease).await?;
        }
        self.compact().await
    }

    /// Grants the leases of these keys, if they are new.
    pub(super) async fn grant_new(&mut self, revisions: &[Chunks]) -> Result<(), Error> {
        for (_, change) in revisions.iter().flat_map(Chunks::writes) {
            let lease = change.lease();
            if lease.is_some() && !self.leases.contains(&lease) {
                self.grant(lease).await?;
            }
        }
        Ok(())
    }

    /// Grants a lease with the time to live that it has at the source.
    async fn grant(&mut self, id: LeaseId) -> Result<(), Error> {
        let ttl_s = self.granted_s(id).await?;
        if ttl_s > 0 {
            self.ask(Request::LeaseGrant { id, ttl_s }).await?;
            self.leases.insert(id);
        }
        Ok(())
    }

    /// The time to live of a lease of the source, as it was granted; 0 if it has ended.
    async fn granted_s(&self, LeaseId(id): LeaseId) -> Result<i64, Error> {
        let request = pb::LeaseTimeToLiveRequest { id, keys: false };
        match self.source.call(&request).await {
            Ok(answer) => Ok(if answer.ttl < 0 { 0 } else { answer.granted_ttl }),
            Err(client::Error::Status { message, .. }) if message.contains("lease not found") => {
                Ok(0)
            }
            Err(error) => Err(error.into()),
        }
    }

    /// Ends a lease, if it has ended at the source and its keys are deleted here. The keys of a lease are deleted by
    /// revisions of the source, so its end must not take one.
    async fn end(&mut self, id: LeaseId) -> Result<(), Error> {
        if self.granted_s(id).await? > 0 {
            return Ok(());
        }
        let found = self.ask(Request::LeaseTimeToLive { id, keys: true }).await?.reply;
        if matches!(&found, Reply::TimeToLive { keys, .. } if keys.is_empty()) {
            self.ask(Request::LeaseRevoke { id, forbidden: Default::default() }).await?;
            self.leases.remove(&id);
        }
        Ok(())
    }

    /// Compacts up to the last compaction of the source.
    async fn compact(&mut self) -> Result<(), Error> {
        if is_readable(&self.source, self.compacted.max(1)).await? {
            return Ok(());
        }
        // Later revisions may have arrived here, but were not imported yet.
        let revision = revisions::compacted(&self.source).await?.min(self.revision.0);
        if revision <= self.compacted {
            // The source is too slow to tell it now.
            return Ok(());
        }
        // After its start, this member does not know the last compaction.
        match self.ask(Request::Compact { revision, physical: false }).await {
            Ok(_) | Err(Error::Own(request::Error::Refused(Refusal::Compacted))) => {}
            Err(error) => return Err(error),
        }
        self.compacted = revision;
        Ok(())
    }
}

/// Whether the source still has a revision.
pub(super) async fn is_readable(source: &Client, revision: i64) -> Result<bool, Error> {
    let request =
        pb::RangeRequest { key: "\0".into(), revision, count_only: true, ..<_>::default() };
    match source.call(&request).await {
        Ok(_) => Ok(true),
        Err(client::Error::Status { message, .. }) if message.contains("compacted") => Ok(false),
        Err(error) => Err(error.into()),
    }
}
