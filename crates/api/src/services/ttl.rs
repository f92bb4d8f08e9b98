//! What the TTL of a raw value needs beyond etcd's API. Each write with a TTL has a lease of its own,
//! and revokes the one that it replaces:
//!
//! ```text
//! LeaseGrant    the new lease
//! Txn           reads the key's lease and writes the key, so each of several writers learns another lease
//! LeaseRevoke   the replaced lease, unless it has a key
//! ```
//!
//! Anyone may have attached a key to the replaced lease. The engine checks that under the lease's latch
//! (R9), so the revocation never deletes a key. A standby's source cannot be asked for that, so a
//! standby proxies only the write, and rejects a TTL.

use std::sync::Arc;

use cored_engine::request::Request;
use cored_proto::etcdserverpb as pb;
use cored_store::auth::ForbiddenKeys;
use cored_store::types::{KeyRange, LeaseId};
use pb::request_op::Request as Operation;

use crate::Api;
use crate::call::Call;
use crate::status::{Code, Status};

/// Not a denial, which the audit log would record.
const HAS_KEYS: Status = Status::fixed(Code::FailedPrecondition, "the lease has keys");

/// Makes an authorized write of one key return that key's previous row, without its value. This needs
/// no permission to read the key, because the client does not get the row.
pub(super) fn read_replaced_lease(write: &mut Request) {
    let Request::Txn(txn) = write else { return };
    let key = match txn.success.first().and_then(|it| it.request.as_ref()) {
        Some(Operation::RequestPut(put)) => put.key.clone(),
        Some(Operation::RequestDeleteRange(delete)) => delete.key.clone(),
        _ => return,
    };
    let range = pb::RangeRequest { key, keys_only: true, ..Default::default() };
    txn.success.insert(0, pb::RequestOp { request: Some(Operation::RequestRange(range)) });
}

impl Api {
    /// Any user may do this, just as any user may revoke a lease without keys in etcd.
    pub(super) async fn revoke_if_empty(
        &self,
        call: &Call,
        id: LeaseId,
    ) -> Result<pb::LeaseRevokeResponse, Status> {
        let forbidden = Arc::new(ForbiddenKeys { ranges: vec![KeyRange::all()], ..<_>::default() });
        match self.call_as_user(call, Request::LeaseRevoke { id, forbidden }).await {
            Ok(reply) => {
                Ok(pb::LeaseRevokeResponse { header: Some(self.queue.header(reply.revision.0)) })
            }
            Err(status) if status == Status::PERMISSION_DENIED => Err(HAS_KEYS),
            Err(status) => Err(status),
        }
    }
}
