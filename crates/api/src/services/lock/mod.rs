//! The Lock service, which waits for a lock on the caller's behalf. It uses transactions, ranges
//! and watches like any client. As in etcd, their errors are returned with the code `Unknown`.

use bytes::Bytes;
use cored_engine::request::Request;
use cored_proto::etcdserverpb as pb;
use cored_proto::v3lockpb as lockpb;
use cored_store::types::LeaseId;

use crate::services::key_queue::{Head, KeyQueue};
use crate::status::Status;
use crate::{Api, Caller, validate};

impl Api {
    pub(crate) async fn lock(
        &self,
        caller: &Caller,
        request: lockpb::LockRequest,
    ) -> Result<lockpb::LockResponse, Status> {
        let lease = self.session(caller, LeaseId(request.lease)).await?;
        let keys = KeyQueue::new(&request.name);
        let head = self.acquire(caller, &keys, lease, Bytes::new()).await?;
        let Head { key, seen, .. } = head.ok_or(Status::LOCK_SESSION_EXPIRED)?;
        Ok(lockpb::LockResponse { header: Some(self.queue.header(seen.0)), key })
    }

    pub(crate) async fn unlock(
        &self,
        caller: &Caller,
        request: lockpb::UnlockRequest,
    ) -> Result<lockpb::UnlockResponse, Status> {
        let delete = pb::DeleteRangeRequest { key: request.key, ..Default::default() };
        validate::delete_range(&delete)?;
        let delete = Request::DeleteRange(delete);
        let permit = self.permit_write(&self.identify(caller), &delete).await?;
        let header = Some(self.call_for_header(permit, delete).await?);
        Ok(lockpb::UnlockResponse { header })
    }
}

#[cfg(test)]
mod tests;
