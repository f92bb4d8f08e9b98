//! The Lease service. It generates an ID if the client supplies none; the engine does the rest.

use std::iter;
use std::rc::Rc;

use bytes::Bytes;
use cored_engine::request::{self, Reply, Request};
use cored_proto::etcdserverpb as pb;
use cored_store::auth::{Access, Permit, Store};
use cored_store::tenants::Kind;
use cored_store::txn::{TxnError, cost};
use cored_store::types::{LeaseId, Revision};

use crate::auth::authorize::Credential;
use crate::call::Call;
use crate::request_queue::KEEP_ALIVE_BATCH_MAX;
use crate::status::Status;
use crate::stream::{Requests, Responses};
use crate::{Api, Caller, Response, decode, decode_streamed, encode, validate};

/// Reserved for the keys of a lease, whose size is known only once they are copied. A core thus
/// copies only two or three leases' keys at a time.
const LEASE_KEYS_BYTES: usize = 24 << 20;

impl Api {
    pub(crate) async fn lease_revoke(
        &self,
        call: &Call,
        request: pb::LeaseRevokeRequest,
    ) -> Result<pb::LeaseRevokeResponse, Status> {
        let id = LeaseId(request.id);
        if call.is_raw {
            return self.revoke_if_empty(call, id).await;
        }
        let revoke = async |who: Credential, _| {
            // Check the caller's access to the lease's keys before the revocation starts, so that a
            // denied request leaves the lease untouched.
            let permit = self.check_lease_keys(&who, Access::Write, Some(vec![id])).await?;
            let (_of_user, ticket) = self.wait_to_copy_forbidden(&who).await?;
            let forbidden = self.forbidden(&who, Access::Write)?;
            let revoke = Request::LeaseRevoke { id, forbidden };
            Ok(self.queue.call_with_ticket(permit, revoke, ticket).await?)
        };
        let header = self.queue.header(self.retry_if_outdated(call, revoke).await?.revision.0);
        Ok(pb::LeaseRevokeResponse { header: Some(header) })
    }

    pub(crate) async fn time_to_live(
        &self,
        call: &Call,
        request: Bytes,
    ) -> Result<Response, Status> {
        let request: pb::LeaseTimeToLiveRequest = decode(request)?;
        if request.keys {
            // So that a denied caller costs no copy of the keys.
            self.check_lease_keys(&call.who, Access::Read, Some(vec![LeaseId(request.id)])).await?;
        }
        let held = call.memory.reserve(if request.keys { LEASE_KEYS_BYTES } else { 0 }).await;
        let permit = self.permit(&call.who, Store::check_authenticated)?;
        let query = request::LeaseTimeToLive { id: LeaseId(request.id), keys: request.keys };
        let (reply, held) = self.queue.call_with_reservation(permit, query, held).await?;
        let Reply { revision, body: lease } = reply;
        if !lease.keys.is_empty() {
            self.queue.auth()?.admit(permit)?;
            self.forbidden(&call.who, Access::Read)?.check(&lease.keys)?;
        }
        let header = Some(self.queue.header(revision.0));
        let response = pb::LeaseTimeToLiveResponse {
            header,
            id: request.id,
            ttl: lease.ttl_s,
            granted_ttl: lease.granted_s,
            keys: lease.keys,
        };
        Ok(Response::whole(encode(&response), held))
    }

    pub(crate) async fn leases(
        &self,
        call: &Call,
        _: pb::LeaseLeasesRequest,
    ) -> Result<pb::LeaseLeasesResponse, Status> {
        let list = async |_, _| {
            let ticket = self.queue.costly.enter(&Request::LeaseLeases).await;
            // Users may have changed while the call was waiting.
            let permit = self.check_lease_keys(&self.identify(call), Access::Read, None).await?;
            Ok(self.queue.call_with_ticket(permit, Request::LeaseLeases, ticket).await?)
        };
        let reply = self.retry_if_outdated(call, list).await?;
        let Reply { revision, body: ids } = reply.typed::<Vec<LeaseId>>();
        Ok(pb::LeaseLeasesResponse {
            header: Some(self.queue.header(revision.0)),
            leases: ids.into_iter().map(|id| pb::LeaseStatus { id: id.0 }).collect(),
        })
    }

    /// Renews leases and responds in request order. Requests that arrive together are batched. An
    /// unknown lease gets a TTL of 0, and the stream stays open.
    pub(crate) async fn lease_keep_alive(
        &self,
        caller: &Caller,
        requests: &mut Requests,
        responses: &Responses,
    ) -> Result<(), Status> {
        if let Some(handover) = responses.handover() {
            // Between two requests, the stream has no state.
            let queue = Rc::clone(&self.queue);
            handover.allow(move || !queue.view().follows);
        }
        loop {
            let Some(first) = requests.next().await else { return Ok(()) };
            let messages = iter::once(first?).chain(iter::from_fn(|| requests.pop()));
            let mut ids = Vec::new();
            let mut end = Ok(());
            for message in messages.take(KEEP_ALIVE_BATCH_MAX) {
                match decode_streamed::<pb::LeaseKeepAliveRequest>(message) {
                    Ok(keep) => ids.push(LeaseId(keep.id)),
                    Err(status) => {
                        end = Err(status);
                        break;
                    }
                }
            }
            if let Err(rejected) = self.renew(caller, &ids, responses).await {
                if ids.len() == 1 {
                    return Err(rejected);
                }
                // Retry one lease at a time, to still renew those before the rejected one.
                for id in ids {
                    self.renew(caller, &[id], responses).await?;
                }
            }
            end?;
            responses.ready().await;
        }
    }

    async fn renew(
        &self,
        caller: &Caller,
        ids: &[LeaseId],
        responses: &Responses,
    ) -> Result<(), Status> {
        let respond = |revision: Revision, id: LeaseId, ttl| {
            let header = Some(self.queue.header(revision.0));
            responses.push(encode(&pb::LeaseKeepAliveResponse { header, id: id.0, ttl }));
        };
        let renew = async |who: Credential, permit| {
            let bytes = match who.user() {
                Some(user) => self.queue.auth()?.forbidden_bytes(user),
                None => 0,
            };
            // For the copy of the forbidden ranges.
            let _held = caller.memory.reserve_for_renewal(bytes).await;
            let forbidden = self.forbidden(&who, Access::Write)?;
            if forbidden.ranges.is_empty() {
                return Ok(self.queue.keep_alive(permit, ids, respond).await?);
            }
            let renewal = request::CheckedKeepAlive { ids: ids.to_vec(), forbidden };
            let Reply { revision, body: ttls_s } = self.queue.call(permit, renewal).await?;
            for (id, ttl_s) in ids.iter().zip(ttls_s) {
                respond(revision, *id, ttl_s);
            }
            Ok(())
        };
        self.retry_if_outdated(caller, renew).await
    }

    /// Runs `attempt` for an authenticated caller, and again if users or roles have changed meanwhile.
    /// An unrelated change must not fail a call, or close its stream.
    async fn retry_if_outdated<T>(
        &self,
        caller: &Caller,
        attempt: impl AsyncFn(Credential, Permit) -> Result<T, Status>,
    ) -> Result<T, Status> {
        loop {
            let who = self.identify(caller);
            let permit = self.permit(&who, Store::check_authenticated)?;
            match attempt(who, permit).await {
                Err(status) if self.catch_up_after(&status, permit).await => {}
                result => return result,
            }
        }
    }

    /// Grants a lease, raising its TTL to the minimum and generating an ID if the caller gave none.
    pub(crate) async fn lease_grant(
        &self,
        caller: &Caller,
        request: pb::LeaseGrantRequest,
    ) -> Result<pb::LeaseGrantResponse, Status> {
        let who = self.identify(caller);
        let permit = self.permit(&who, Store::check_authenticated);
        if !self.has_space(cost::LEASE_BYTES) {
            let may_write = |user| self.queue.auth().is_ok_and(|auth| auth.may_write_any(user));
            if let Ok(permit) = permit
                && who.user().is_none_or(may_write)
            {
                self.recheck_space(permit, cost::LEASE_BYTES).await?;
            } else {
                return Err(Status::NO_SPACE);
            }
        }
        let permit = permit?;
        let ttl_s = match validate::lease_ttl_s(request.ttl, self.settings.min_lease_ttl_s) {
            Ok(ttl_s) => ttl_s,
            // etcd checks the alarms before the TTL.
            Err(status) => {
                let rejected = self.alarms().await?.rejection_of_write(cost::LEASE_BYTES);
                return Err(rejected.map_or(status, Status::from));
            }
        };
        let requested = LeaseId(request.id);
        let id = if requested.is_some() { requested } else { random_lease_id() };
        let grant = request::LeaseGrant { id, ttl_s, user: who.user().cloned() };
        let reply = match self.call_checked(caller, permit, Store::check_authenticated, grant).await
        {
            Err(status) if status == TxnError::TooManyLeases.into() => {
                return Err(self.exceeded_by(&who, Kind::Leases));
            }
            reply => reply?,
        };
        let header = Some(self.queue.header(reply.revision.0));
        Ok(pb::LeaseGrantResponse { header, id: id.0, ttl: reply.body, error: String::new() })
    }
}

/// Returns a random positive ID. With 63 bits, collisions are negligible.
fn random_lease_id() -> LeaseId {
    let number = getrandom::u64().expect("the OS random source works");
    LeaseId((number >> 1).max(1).cast_signed())
}
