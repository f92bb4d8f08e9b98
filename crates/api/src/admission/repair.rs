//! Serves requests that need corrupt data from another member, while this one repairs itself.
//!
//! A corrupt member gives up its leadership, and the leader executes all writes and transactions.
//! So a failed write is retried, and a failed read is retried as a transaction. Its response must
//! then fit into one message between members. Larger responses and streams fail with `Unavailable`,
//! which makes etcd's clients retry or resume them at their next endpoint. A response that has
//! already begun is continued by `ranges::announced`.
//!
//! Leaving all retries to the client would not do: etcd's Go client retries a Range that fails with
//! `Unavailable`, but not a Put, a DeleteRange or a Txn, even a read-only one.

use bytes::Bytes;
use cored_proto::{Method, etcdserverpb as pb};
use cored_store::txn::cost;

use crate::call::Call;
use crate::corruption::{ATTEMPTS_MAX, RETRY_DELAY, corrupt_status, has_intact_peer};
use crate::methods::{Handler, properties};
use crate::ranges::read_txn::is_pinned_read;
use crate::status::Status;
use crate::{Api, Response, decode, encode};

impl Api {
    /// Retries a call that reads keys if it has failed with [`Status::CORRUPT`], and so has changed
    /// nothing.
    pub(super) async fn or_elsewhere(
        &self,
        call: &Call,
        request: &Bytes,
        served: Result<Response, Status>,
    ) -> Result<Response, Status> {
        let reads_keys = matches!(properties(call.method).handler, Handler::Kv | Handler::Keys(_));
        if !reads_keys || served.as_ref().err() != Some(&Status::CORRUPT) {
            return served;
        }
        for _ in 0..ATTEMPTS_MAX {
            if !has_intact_peer(&self.queue).await? {
                break;
            }
            let served = match call.method {
                Method::Put | Method::DeleteRange => self.serve_kv(call, request).await,
                Method::Range => self.range_at_leader(call, decode(request.clone())?).await,
                Method::Txn => match decode(request.clone())? {
                    txn if is_pinned_read(&txn) => {
                        self.read_at_leader(call, txn, |it| encode(&it)).await
                    }
                    _ => self.serve_kv(call, request).await,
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
        Err(corrupt_status(&self.queue).await)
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

#[cfg(test)]
mod tests {
    use cored_engine::request::Error;

    use super::*;
    use crate::Caller;
    use crate::corruption::REPAIRING;
    use crate::tests::double::World;

    #[test]
    fn a_stream_is_sent_to_another_member_only_if_one_is_intact() {
        for (is_alone, has_alarm, expected) in [
            (false, false, REPAIRING),
            (false, true, Status::CORRUPT),
            (true, false, Status::CORRUPT),
        ] {
            let mut world = World::new();
            world.queue.publish(|view| view.has_peers = !is_alone);
            world.model.alarms.set(pb::AlarmType::Corrupt as i32, 1, has_alarm);
            world.model.rejects = Some(Error::Corrupt);
            let mut stream = world.open("etcdserverpb.KV/RangeStream", Caller::default());
            world.send(&stream, &pb::RangeRequest { key: "a".into(), ..Default::default() });
            assert_eq!(world.receive_or_end::<pb::RangeStreamResponse>(&mut stream), None);
            assert_eq!(stream.end, Some(expected));
        }
    }
}
