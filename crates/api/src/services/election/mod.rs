//! The Election service. Like the Lock service, it is built on a `key_queue`. The oldest key
//! belongs to the leader and holds the proclaimed value.

use bytes::Bytes;
use cored_proto::etcdserverpb as pb;
use cored_proto::mvccpb::{KeyValue, event::EventType};
use cored_proto::v3electionpb as electionpb;
use cored_store::auth::{Access, Principal, Store};
use cored_store::txn::cost;
use cored_store::types::{LeaseId, Revision};
use pb::request_op::Request as Op;

use crate::call::Call;
use crate::services::key_queue::{FirstKey, Head, KeyQueue, created_at, delete_if, op};
use crate::shares::memory::Reservation;
use crate::status::Status;
use crate::stream::Responses;
use crate::{Api, Caller, Response, decode, encode, validate};

impl Api {
    pub(crate) async fn campaign(
        &self,
        caller: &Caller,
        request: electionpb::CampaignRequest,
    ) -> Result<electionpb::CampaignResponse, Status> {
        let electionpb::CampaignRequest { name, lease, value } = request;
        let lease = self.session(caller, LeaseId(lease)).await?;
        let head = self.acquire(caller, &KeyQueue::new(&name), lease, value).await?;
        // The candidate's key is gone, e.g. because its lease expired. etcd would still report it
        // as elected, together with the next candidate.
        let Head { key, created, entered, .. } = head.ok_or(Status::ELECTION_NOT_LEADER)?;
        let leader = Some(electionpb::LeaderKey { name, key, rev: created.0, lease: lease.0 });
        Ok(electionpb::CampaignResponse { header: Some(self.queue.header(entered.0)), leader })
    }

    pub(crate) async fn serve_proclaim(
        &self,
        call: &Call,
        request: Bytes,
    ) -> Result<Response, Status> {
        let electionpb::ProclaimRequest { leader, value } = decode(request)?;
        let header = Some(self.proclaim(call, leader, value).await.map_err(Status::into_unknown)?);
        Ok(encode(&electionpb::ProclaimResponse { header }).into())
    }

    async fn proclaim(
        &self,
        caller: &Caller,
        leader: Option<electionpb::LeaderKey>,
        value: Bytes,
    ) -> Result<pb::ResponseHeader, Status> {
        let leader = leader.ok_or(Status::ELECTION_LEADER_MISSING)?;
        let compare = vec![created_at(&leader.key, leader.rev)];
        let put =
            pb::PutRequest { key: leader.key, value, lease: leader.lease, ..Default::default() };
        let txn =
            pb::TxnRequest { compare, success: vec![op(Op::RequestPut(put))], failure: Vec::new() };
        let response = self.checked_txn(caller, txn).await?;
        if !response.succeeded {
            return Err(Status::ELECTION_NOT_LEADER);
        }
        Ok(response.header.unwrap_or_default())
    }

    pub(crate) async fn leader(&self, call: &Call, request: Bytes) -> Result<Response, Status> {
        let electionpb::LeaderRequest { name } = decode(request)?;
        let first = self.read_one(call, KeyQueue::new(&name).first()).await;
        let FirstKey { revision, kv, held } = first.map_err(Status::into_unknown)?;
        let header = self.queue.header(revision.0);
        let kv = kv.ok_or(Status::ELECTION_NO_LEADER)?;
        let response = electionpb::LeaderResponse { header: Some(header), kv: Some(kv) };
        Ok(Response::whole(encode(&response), held))
    }

    pub(crate) async fn resign(
        &self,
        caller: &Caller,
        request: electionpb::ResignRequest,
    ) -> Result<electionpb::ResignResponse, Status> {
        let leader = request.leader.ok_or(Status::ELECTION_LEADER_MISSING)?;
        // Resigning is not an error if leadership was already lost.
        let resignation = delete_if(created_at(&leader.key, leader.rev));
        validate::txn(&resignation, self.settings.max_txn_ops)?;
        let (response, _) =
            self.txn(&self.identify(caller), resignation, Reservation::default()).await?;
        Ok(electionpb::ResignResponse { header: response.header })
    }

    /// Streams the current leader's value and all later values, in order. May miss a short-lived
    /// leader.
    pub(crate) async fn observe(
        &self,
        caller: &Caller,
        request: electionpb::LeaderRequest,
        responses: &Responses,
    ) -> Result<(), Status> {
        let keys = KeyQueue::new(&request.name);
        let (key, range_end) = keys.range();
        let may_read =
            |auth: &Store, by: Option<&Principal>| auth.check(by, Access::Read, &key, &range_end);
        let who = self.identify(caller);
        if let Err(denied) = self.permit(&who, may_read) {
            self.audit_keys("Observe", caller, &who, &key, &range_end, &Err(denied));
            // Like etcd, close the stream without an error.
            return Ok(());
        }
        loop {
            let FirstKey { revision, kv: first, .. } = self.read_one(caller, keys.first()).await?;
            let (revision, leader) = match first {
                Some(kv) => (revision, kv),
                None => match self.first_put(caller, &keys, revision).await? {
                    Some(kv) => (Revision(kv.mod_revision), kv),
                    // The history was compacted before we could read it. Start over.
                    None => continue,
                },
            };
            let key = Bytes::copy_from_slice(&leader.key);
            let header = self.queue.header(revision.0);
            if !send_leader(caller, responses, header, leader).await? {
                return Ok(());
            }
            let mut changes = self.changes(caller, key, Bytes::new(), revision.next(), false)?;
            'led: while let Some((header, events)) = changes.next().await? {
                for event in events {
                    if event.r#type() == EventType::Delete {
                        break 'led;
                    }
                    let Some(kv) = event.kv else { continue };
                    if !send_leader(caller, responses, header, kv).await? {
                        return Ok(());
                    }
                }
            }
        }
    }

    /// Waits for the first candidate. Returns `None` if the history was compacted.
    async fn first_put(
        &self,
        caller: &Caller,
        keys: &KeyQueue,
        since: Revision,
    ) -> Result<Option<KeyValue>, Status> {
        let (key, range_end) = keys.range();
        let mut changes = self.changes(caller, key, range_end, since.next(), false)?;
        while let Some((_, events)) = changes.next().await? {
            let mut puts = events.into_iter().filter(|event| event.r#type() == EventType::Put);
            if let Some(kv) = puts.find_map(|event| event.kv) {
                return Ok(Some(kv));
            }
        }
        Ok(None)
    }
}

/// Sends a response. Returns false if the client has disconnected.
async fn send_leader(
    caller: &Caller,
    responses: &Responses,
    header: pb::ResponseHeader,
    kv: KeyValue,
) -> Result<bool, Status> {
    let response = encode(&electionpb::LeaderResponse { header: Some(header), kv: Some(kv) });
    let bytes = response.len();
    // Small responses need no memory reservation.
    if cost::write_reservation(bytes) == 0 {
        responses.push(response);
    } else {
        let waiting = caller.memory.hold_request(2 * bytes)?;
        let held = caller.memory.reserve(bytes).await.start_sending(bytes);
        drop(waiting);
        responses.push(response);
        responses.drained().await;
        drop(held);
    }
    Ok(responses.ready().await)
}

#[cfg(test)]
mod tests;
