//! The Lock service, which waits for a lock on the caller's behalf. It uses transactions, ranges
//! and watches like any client. As in etcd, their errors are returned with the code `Unknown`.

use cored_engine::request::Request;
use cored_engine::request::validate;
use cored_proto::etcdserverpb as pb;
use cored_proto::v3lockpb as lockpb;
use cored_store::types::{LeaseId, Revision};
use pb::request_op::Request as Op;

use super::key_queue::{KeyQueue, SendOnDrop, created_at, op, read_at};
use super::memory::Reservation;
use super::status::Status;
use super::{Api, Caller};

impl Api {
    pub(super) async fn lock(
        &self,
        caller: &Caller,
        request: lockpb::LockRequest,
    ) -> Result<lockpb::LockResponse, Status> {
        let lease = self.session(caller, LeaseId(request.lease)).await?;
        let keys = KeyQueue::new(&request.name);
        let key = keys.key_of(lease);
        // If the lock is uncontended, one transaction suffices: create this lease's key (or find
        // the existing one) and read the head of the queue.
        let put = pb::PutRequest { key: key.clone(), lease: lease.0, ..Default::default() };
        let get = pb::RangeRequest { key: key.clone(), keys_only: true, ..Default::default() };
        let first = pb::RangeRequest { keys_only: true, ..keys.first() };
        let txn = pb::TxnRequest {
            compare: vec![created_at(&key, 0)],
            success: vec![op(Op::RequestPut(put)), op(Op::RequestRange(first.clone()))],
            failure: vec![op(Op::RequestRange(get)), op(Op::RequestRange(first))],
        };
        let response = self.checked_txn(caller, txn).await?;
        let taken = response.header.map_or(0, |header| header.revision);
        let mine = match read_at(&response, 0) {
            Some(kv) if !response.succeeded => kv.create_revision,
            _ => taken,
        };
        if read_at(&response, 1).is_none_or(|first| first.create_revision == mine) {
            return Ok(lockpb::LockResponse { header: response.header, key });
        }
        drop(response);

        let delete = pb::DeleteRangeRequest { key: key.clone(), ..Default::default() };
        let on_disconnect = SendOnDrop::new(&self.queue, Request::DeleteRange(delete));
        let taken = self.wait_until_first(caller, &keys, &key, Revision(mine)).await?;
        on_disconnect.cancel();
        let revision = taken.ok_or(Status::LOCK_SESSION_EXPIRED)?;
        Ok(lockpb::LockResponse { header: Some(self.queue.header(revision.0)), key })
    }

    pub(super) async fn unlock(
        &self,
        caller: &Caller,
        request: lockpb::UnlockRequest,
    ) -> Result<lockpb::UnlockResponse, Status> {
        let delete = pb::DeleteRangeRequest { key: request.key, ..Default::default() };
        validate::delete_range(&delete)?;
        let header = self
            .delete_range(&self.identify(caller), delete, Reservation::default())
            .await?
            .0
            .header;
        Ok(lockpb::UnlockResponse { header })
    }
}

#[cfg(test)]
mod tests;
