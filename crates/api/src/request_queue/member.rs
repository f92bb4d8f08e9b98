//! The requests that the API makes in the member's name, which the engine does not check. None of
//! them gives a caller anything that it has not been permitted. For any other request, a handler
//! needs its caller's permit.

use bytes::Bytes;
use cored_engine::request::{
    self, Error, LargeRange, Reply, Request, RequestId, Slice, SliceReply, StatusReply,
};
use cored_proto::etcdserverpb as pb;
use cored_proto::mvccpb::KeyValue;
use cored_store::auth::Permit;
use cored_store::types::Revision;
use pb::compare::{CompareResult, CompareTarget, TargetUnion};

use super::RequestQueue;
use crate::shares::memory::Reservation;

impl RequestQueue {
    /// Returns the current revision, confirmed by a quorum, once this member has applied it.
    pub(crate) async fn read_index(&self) -> Result<Revision, Error> {
        Ok(self.call(Permit::MEMBER, request::ReadIndex).await?.revision)
    }

    /// The engine's status, for health checks and for choosing an error. It is available even while
    /// the engine is not serving.
    pub(crate) async fn own_status(&self) -> Result<StatusReply, Error> {
        Ok(self.call(Permit::MEMBER, request::Status).await?.body)
    }

    /// Reads a range for a health check, and discards the result.
    pub(crate) async fn probe(&self, range: pb::RangeRequest) -> Result<(), Error> {
        self.call(Permit::MEMBER, range).await.map(drop)
    }

    /// Continues a large range, whose permit was checked when its revision was pinned. That
    /// revision can be read under any leader.
    ///
    /// The slice counts as `work` in the window of `held`'s owner until the engine replies. Otherwise a
    /// client that cancels its calls could queue any number of reads for the disk.
    pub(crate) async fn slice(
        &self,
        slice: Box<Slice>,
        held: &Reservation,
        work: usize,
    ) -> Result<Reply<SliceReply>, Error> {
        loop {
            let ticket = held.enter(|| work).await;
            let request = Request::Slice(slice.clone());
            match self.call_with_ticket(Permit::MEMBER, request, ticket).await {
                Err(Error::LeaderChanged) => {}
                reply => return reply.map(Reply::typed),
            }
        }
    }

    /// Like [`RequestQueue::slice`], but has the leader read all rows of the range, in a transaction.
    pub(crate) async fn rows_at_leader(
        &self,
        range: &LargeRange,
        held: Reservation,
    ) -> Result<(Vec<KeyValue>, Reservation), Error> {
        let request = pb::RangeRequest::clone(&range.request);
        let request = pb::RangeRequest { revision: range.pin.0, serializable: false, ..request };
        let request = Some(pb::request_op::Request::RequestRange(request));
        let txn = pb::TxnRequest { success: vec![pb::RequestOp { request }], ..Default::default() };
        let (reply, held) =
            self.call_with_reservation(Permit::MEMBER, Request::Txn(txn), held).await?;
        let mut responses = reply.typed::<pb::TxnResponse>().body.responses;
        match responses.pop().and_then(|op| op.response) {
            Some(pb::response_op::Response::ResponseRange(range)) => Ok((range.kvs, held)),
            // A response of the wrong kind is a bug in the leader, and counts as lost.
            _ => Err(Error::Timeout),
        }
    }

    /// Deletes a key that a call has written at `written`, unless it was modified since. This cleans
    /// up after a caller that has left or lost its permission, so nobody waits for the reply.
    pub(crate) fn undo_put(&self, key: Bytes, written: Revision) {
        if self.closed.get().is_some() {
            return;
        }
        let compare = pb::Compare {
            result: CompareResult::Equal as i32,
            target: CompareTarget::Mod as i32,
            key: key.clone(),
            range_end: Bytes::new(),
            target_union: Some(TargetUnion::ModRevision(written.0)),
        };
        let delete = pb::DeleteRangeRequest { key, ..Default::default() };
        let request = Some(pb::request_op::Request::RequestDeleteRange(delete));
        let success = vec![pb::RequestOp { request }];
        let txn = pb::TxnRequest { compare: vec![compare], success, failure: Vec::new() };
        let id = RequestId::of_member(self.number());
        self.push(|inbox| inbox.requests.push((id, Request::Txn(txn))));
    }
}
