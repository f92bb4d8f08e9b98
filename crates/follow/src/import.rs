//! The standby as the sink of a feed: it imports into its engine.
//!
//! A lease that has already ended at the source is imported with a TTL of 0. Nobody can renew it, and
//! after a takeover it expires within a second.

use cored_engine::request::{self, Import, ReplyBody, Request, TimeToLiveReply};
use cored_proto::coredpb::Limit;
use cored_proto::history::Changes;
use cored_proto::mvccpb::event::EventType;
use cored_proto::mvccpb::{Event, KeyValue};
use cored_store::auth::Store;
use cored_store::redo::{Change, Chunks, Write};
use cored_store::txn::TxnError;
use cored_store::types::{LeaseId, Revision};

use super::feed::{LeaseTtl, Session, Sink, Snapshot};
use super::replicator::Replicator;
use super::{Environment, Error};

impl<E: Environment> Sink<()> for Replicator<'_, E> {
    /// The source sends these again after each reconnection, so they must be few: with etcd's default
    /// request limit, their values have at most 24 MiB.
    const RECENT_REVISIONS: i64 = 16;

    const NEEDS_USERS_FIRST: bool = true;

    fn revision(&self) -> Revision {
        self.revision
    }

    async fn verify(&mut self, source: &impl Session) -> Result<(), Error> {
        let revision = self.revision;
        let began = self.environment.now();
        let verified = self.compare(source).await;
        if let Ok(()) | Err(Error::Diverged(_)) = verified {
            let took = self.environment.now() - began;
            self.last_comparison = Some((revision, verified.is_ok(), took));
        }
        verified
    }

    async fn verify_revision(&mut self, changes: Changes) -> Result<(), Error> {
        let began = self.environment.now();
        let verified = self.compare_revision(changes).await;
        if let Err(Error::Diverged(_)) = verified {
            self.last_comparison = Some((self.revision, false, self.environment.now() - began));
        }
        verified
    }

    /// In the order of their expiry.
    async fn lease_ids(&mut self) -> Result<Vec<LeaseId>, Error> {
        let ids: Vec<LeaseId> = self.request_engine(Request::LeaseLeases).await?.typed().body;
        self.lease_count = ids.len();
        Ok(ids)
    }

    async fn apply(&mut self, revisions: Vec<Changes>, leases: Vec<LeaseTtl>) -> Result<(), Error> {
        let limits = &self.options.limits;
        let first = Revision(revisions[0].revision);
        let last = Revision(first.0 + revisions.len() as i64 - 1);
        let chunks =
            |changes: Changes| Chunks::of(changes.events.into_iter().filter_map(write), limits);
        let revisions = revisions.into_iter().map(chunks).collect();
        self.send(Import { first, revisions, leases: pairs(&leases), ..self.next_import() })
            .await?;
        self.revision = last;
        self.no_room = None;
        Ok(())
    }

    async fn set_leases(
        &mut self,
        leases: Vec<LeaseTtl>,
        _: Revision,
    ) -> Result<Vec<LeaseId>, Error> {
        self.send(Import { leases: pairs(&leases), ..self.next_import() }).await?;
        let mut revoked = Vec::new();
        for LeaseTtl { id, .. } in leases.into_iter().filter(|lease| lease.ttl_s == 0) {
            // Its keys are deleted by imported revisions, so the revocation must not take one itself.
            let request = Request::LeaseTimeToLive { id, keys: true };
            let found = match self.request_engine(request).await {
                // It has more keys than this member has the memory to list.
                Err(Error::Own(request::Error::Rejected(TxnError::ResponseTooLarge))) => continue,
                reply => reply?.body,
            };
            if matches!(&found, ReplyBody::TimeToLive(TimeToLiveReply { keys, .. }) if keys.is_empty())
            {
                self.request_engine(Request::LeaseRevoke { id, forbidden: Default::default() })
                    .await?;
                revoked.push(id);
            }
        }
        Ok(revoked)
    }

    async fn compact(&mut self, revision: i64) -> Result<(), Error> {
        match self.request_engine(Request::Compact { revision, physical: false }).await {
            Ok(_) if self.no_room.is_some() => {
                self.free_garbage().await;
                Ok(())
            }
            Ok(_) | Err(Error::Own(request::Error::Rejected(TxnError::Compacted))) => Ok(()),
            Err(error) => Err(error),
        }
    }

    fn users(&self) -> Option<&Store> {
        Some(&self.users)
    }

    async fn set_limits(&mut self, limits: Vec<Limit>) -> Result<(), Error> {
        self.send(Import { limits: Some(limits), ..self.next_import() }).await
    }

    async fn take_snapshot(&mut self, snapshot: Snapshot<()>, _: u64) -> Result<(), Error> {
        self.send(Import { users: Some(snapshot.users), ..self.next_import() }).await?;
        tracing::info!("users or roles of the source have changed, and were copied again");
        Ok(())
    }
}

fn pairs(leases: &[LeaseTtl]) -> Vec<(LeaseId, i64)> {
    leases.iter().map(|lease| (lease.id, lease.ttl_s)).collect()
}

fn write(event: Event) -> Option<Write> {
    let is_delete = event.r#type == EventType::Delete as i32;
    let KeyValue { key, create_revision, version, value, lease, .. } = event.kv?;
    let create = Revision(create_revision);
    let change = if is_delete {
        Change::Delete
    } else {
        Change::Put { value, create, version, lease: LeaseId(lease) }
    };
    Some(Write { key, change })
}
