//! Serves requests that need a corrupt block from another member, while this one repairs itself.
//!
//! A corrupt member gives up its leadership, and the leader executes all writes and transactions.
//! So a failed write is retried, and a failed read is retried as a transaction. Its response must
//! then fit into one message between members.

use std::time::Duration;

use bytes::Bytes;
use cored_proto::{Method, etcdserverpb as pb};
use cored_store::txn::cost;

use super::gate::Call;
use super::read_txn::is_pinned_read;
use super::status::Status;
use super::{Api, Response, decode, encode};

/// Together, these allow for two leadership transfers.
const RETRY_DELAY: Duration = Duration::from_millis(20);
const ATTEMPTS_MAX: usize = 200;

impl Api {
    /// Retries a call that has failed with [`Status::CORRUPT`], and so has changed nothing. Returns
    /// that error if no other member can serve it.
    pub(super) async fn serve_elsewhere(
        &self,
        call: &Call,
        request: Bytes,
    ) -> Result<Response, Status> {
        for _ in 0..ATTEMPTS_MAX {
            if self.queue.is_alone() || self.alarms().await?.is_raised(pb::AlarmType::Corrupt) {
                break;
            }
            let served = match call.method {
                Method::Put => self.put(call, request.clone()).await,
                Method::DeleteRange => self.serve_delete(call, request.clone()).await,
                Method::Range => self.range_at_leader(call, decode(request.clone())?).await,
                Method::Txn => match decode(request.clone())? {
                    txn if is_pinned_read(&txn) => {
                        self.read_at_leader(call, txn, |it| encode(&it)).await
                    }
                    _ => self.serve_txn(call, request.clone()).await,
                },
                _ => break,
            };
            match served {
                Err(status) if status == Status::CORRUPT => {
                    (self.settings.sleep)(RETRY_DELAY).await
                }
                Err(status) if status == Status::RESPONSE_TOO_LARGE => break,
                served => return served,
            }
        }
        Err(Status::CORRUPT)
    }

    async fn range_at_leader(
        &self,
        call: &Call,
        range: pb::RangeRequest,
    ) -> Result<Response, Status> {
        let request = Some(pb::request_op::Request::RequestRange(range));
        let txn = pb::TxnRequest { success: vec![pb::RequestOp { request }], ..Default::default() };
        let unwrap = |mut txn: pb::TxnResponse| match txn.responses.pop().and_then(|op| op.response)
        {
            Some(pb::response_op::Response::ResponseRange(range)) => {
                encode(&pb::RangeResponse { header: txn.header, ..range })
            }
            other => unreachable!("{other:?} is not a range response"),
        };
        self.read_at_leader(call, txn, unwrap).await
    }

    async fn read_at_leader(
        &self,
        call: &Call,
        txn: pb::TxnRequest,
        respond: impl FnOnce(pb::TxnResponse) -> Bytes,
    ) -> Result<Response, Status> {
        let held = call.memory.reserve(cost::txn_response(&txn)).await;
        let (response, held) = self.txn(&call.who, txn, held).await?;
        Ok(Response::whole(respond(response), held))
    }
}
