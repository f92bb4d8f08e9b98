//! Requests other members' digests (the result of `HashKV`), to compare their data with this
//! member's (`Request::PeerHash`).
//!
//! The query is sent like a forwarded request. Any member responds, not only the leader, once it
//! has applied the requested revision.

use std::collections::BTreeMap;

use crate::engine::turn::Effects;
use crate::request::{Error, Reply, ReplyBody, RequestId};

/// The pending requests. There are few, because clients cannot issue them.
#[derive(Default)]
pub struct PeerDigests {
    pending: BTreeMap<RequestId, PendingDigest>,
}

struct PendingDigest {
    member: u64,
    due_ms: u64,
}

impl PeerDigests {
    pub fn expect(&mut self, id: RequestId, member: u64, due_ms: u64) {
        self.pending.insert(id, PendingDigest { member, due_ms });
    }

    pub fn is_empty(&self) -> bool {
        self.pending.is_empty()
    }

    /// If `id` is a pending digest request, delivers `reply` and returns `None`. Otherwise returns
    /// `reply` for the caller to handle.
    pub fn receive(
        &mut self,
        id: RequestId,
        reply: Result<Reply, Error>,
        fx: &mut Effects,
    ) -> Option<Result<Reply, Error>> {
        if self.pending.remove(&id).is_none() {
            return Some(reply);
        }
        let reply = match reply {
            // A response of the wrong kind is a bug in the peer, and counts as lost.
            Ok(reply) if !matches!(reply.body, ReplyBody::Hash(_)) => Err(Error::Timeout),
            reply => reply,
        };
        fx.replies.push((id, reply));
        None
    }

    /// Fails the requests to `member`, whose responses may be lost.
    pub fn member_gone(&mut self, member: u64, fx: &mut Effects) {
        self.fail(|pending| pending.member == member, fx);
    }

    pub fn tick(&mut self, now_ms: u64, fx: &mut Effects) {
        self.fail(|pending| pending.due_ms <= now_ms, fx);
    }

    fn fail(&mut self, is_lost: impl Fn(&PendingDigest) -> bool, fx: &mut Effects) {
        let lost = self.pending.extract_if(.., |_, pending| is_lost(pending));
        fx.replies.extend(lost.map(|(id, _)| (id, Err(Error::Timeout))));
    }
}
