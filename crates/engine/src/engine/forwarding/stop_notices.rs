//! The shutdown handshake that ensures that no forwarded request is lost.
//!
//! Once a stopping member is no longer the leader, each of its cores sends every peer a *stop
//! notice*, announcing that it accepts no more requests. Every core of the peer acknowledges the
//! notice and stops forwarding. A core's acknowledgement arrives after all requests that this core
//! has forwarded. Once all acknowledgements are in, the stopping member has therefore received and
//! rejected every forwarded request.
//!
//! The last rejections may still be on their way, and a peer that learns of the exit first would
//! report an unknown outcome. So each notice is sent a second time. That one follows the rejections,
//! and its acknowledgements show that they have arrived.
//!
//! A stop notice is a forwarded request whose ID has the [`STOP_NOTICE`] bit set. The request
//! itself, a `ReadIndex`, is only a placeholder.

use std::collections::BTreeMap;

use cored_store::types::Revision;

use crate::engine::core::replies::STOP_NOTICE;
use crate::engine::peer_message::{PeerMessage, RemoteOrigin};
use crate::engine::{core::Core, turn::Effects};
use crate::request::{Error, Reply, ReplyBody, Request, RequestId};

pub fn is_stop_notice(id: RequestId) -> bool {
    id.number & STOP_NOTICE != 0
}

pub fn send_notice(to: u64, requester: RemoteOrigin, fx: &mut Effects) {
    fx.peers.push((to, PeerMessage::Forward { requester, request: Request::ReadIndex }));
}

pub struct StopNotices {
    unacknowledged: BTreeMap<RequestId, StopNotice>,
    deadline_ms: u64,
}

struct StopNotice {
    to: u64,
    /// The number of the peer's cores that have not acknowledged yet. `None` until the first
    /// acknowledgement, which carries the peer's core count.
    missing: Option<i64>,
    /// Whether it has been sent for the second time.
    is_repeated: bool,
}

impl StopNotices {
    pub fn send(core: &Core, session: u64, fx: &mut Effects) -> StopNotices {
        let mut unacknowledged = BTreeMap::new();
        for (count, to) in (0..).zip(core.members.others()) {
            let permit = core.control.auth.permit();
            let id = RequestId::new(STOP_NOTICE | count, permit);
            unacknowledged.insert(id, StopNotice { to, missing: None, is_repeated: false });
            send_notice(to, RemoteOrigin { session, core: core.id, id }, fx);
        }
        StopNotices { unacknowledged, deadline_ms: core.now_ms() + core.timeouts.stop_notice_ms }
    }

    /// A core's acknowledgement of a stop notice. Its revision field carries the member's core
    /// count.
    pub fn reply(core: &Core) -> Reply {
        Reply { revision: Revision(core.core_count.into()), body: ReplyBody::Done }
    }

    /// Returns the member to which the notice `id` must now be sent for the second time, if any.
    pub fn on_reply(&mut self, id: RequestId, reply: &Result<Reply, Error>) -> Option<u64> {
        let notice = self.unacknowledged.get_mut(&id)?;
        let Revision(cores) = reply.as_ref().ok()?.revision;
        let missing = notice.missing.get_or_insert(cores);
        *missing -= 1;
        if *missing > 0 {
            return None;
        }
        if notice.is_repeated {
            self.unacknowledged.remove(&id);
            return None;
        }
        notice.missing = None;
        notice.is_repeated = true;
        Some(notice.to)
    }

    pub fn member_gone(&mut self, member: u64) {
        self.unacknowledged.retain(|_, notice| notice.to != member);
    }

    /// Whether all peers have acknowledged, or the timeout has passed.
    pub fn have_replies(&self, now_ms: u64) -> bool {
        self.unacknowledged.is_empty() || now_ms >= self.deadline_ms
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_may_exit_once_every_core_of_every_peer_has_acknowledged_twice() {
        let id = |count| RequestId::of_member(STOP_NOTICE | count);
        let notice = |to| StopNotice { to, missing: None, is_repeated: false };
        let unacknowledged = [(id(0), notice(2)), (id(1), notice(3)), (id(2), notice(4))].into();
        let mut notices = StopNotices { unacknowledged, deadline_ms: 1100 };
        let of_cores = |cores| Ok(Reply { revision: Revision(cores), body: ReplyBody::Done });
        notices.on_reply(id(0), &of_cores(3));
        assert_eq!(notices.on_reply(id(1), &of_cores(1)), Some(3));
        assert_eq!(notices.on_reply(id(1), &of_cores(1)), None);
        notices.on_reply(id(0), &of_cores(3));
        notices.member_gone(4);
        assert!(!notices.have_replies(101), "a core of member 2 has not acknowledged");
        assert!(notices.have_replies(1100), "the wait times out");
        assert_eq!(notices.on_reply(id(0), &of_cores(3)), Some(2));
        for _ in 0..3 {
            assert!(!notices.have_replies(101), "member 2 may still lack a rejection");
            notices.on_reply(id(0), &of_cores(3));
        }
        assert!(notices.have_replies(101));
    }
}
