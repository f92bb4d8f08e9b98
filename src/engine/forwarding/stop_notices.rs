//! What a member tells the others before it ends, so that no forwarded request is lost.
//!
//! When a member stops and does not lead any more, each of its cores sends a *stop notice* to each
//! other member: the announcement that it takes no more requests. All cores of the other member
//! answer, and forward no more requests. An answer comes after all requests that the same core has
//! forwarded. So with the last answer, this member has received and refused all of them.
//!
//! A stop notice is a forwarded request whose number has the bit [`STOP_NOTICE`].

use std::collections::BTreeMap;

use crate::engine::requests::answers::STOP_NOTICE;
use crate::engine::{Asker, Core, Effects, PeerMessage};
use crate::keys::Revision;
use crate::request::{Answer, Error, Reply, Request, RequestId};

/// How long the others may take to answer.
const ANSWERS_MS: u64 = 1000;

pub fn is_stop_notice(id: RequestId) -> bool {
    id.number & STOP_NOTICE != 0
}

/// The stop notices of this core.
pub struct StopNotices {
    /// Those without all answers, by their numbers.
    open: BTreeMap<RequestId, StopNotice>,
    sent_ms: u64,
}

struct StopNotice {
    to: u64,
    /// How many cores have not answered; `None` before the first answer, which tells their number.
    missing: Option<i64>,
}

impl StopNotices {
    pub fn send(core: &Core, session: u64, fx: &mut Effects) -> StopNotices {
        let mut open = BTreeMap::new();
        for (count, to) in (0..).zip(core.members.others()) {
            let permit = core.control.auth.permit();
            let id = RequestId { number: STOP_NOTICE | count, permit };
            open.insert(id, StopNotice { to, missing: None });
            let asker = Asker { session, core: core.id, id };
            fx.peers.push((to, PeerMessage::Forward { asker, request: Request::ReadIndex }));
        }
        StopNotices { open, sent_ms: core.now_ms() }
    }

    /// The answer of a core to a stop notice. In place of a revision it has the number of cores that
    /// answer.
    pub fn answer(core: &Core) -> Answer {
        Answer { revision: Revision(core.core_count.into()), reply: Reply::Done }
    }

    /// A core of another member has answered.
    pub fn answered(&mut self, id: RequestId, answer: &Result<Answer, Error>) {
        let (Some(notice), Ok(answer)) = (self.open.get_mut(&id), answer) else { return };
        let Revision(cores) = answer.revision;
        let missing = notice.missing.get_or_insert(cores);
        *missing -= 1;
        if *missing <= 0 {
            self.open.remove(&id);
        }
    }

    /// The process of a member has ended, or cannot be reached.
    pub fn member_gone(&mut self, member: u64) {
        self.open.retain(|_, notice| notice.to != member);
    }

    /// Whether all members have answered, or the time for it has passed.
    pub fn are_answered(&self, now_ms: u64) -> bool {
        self.open.is_empty() || now_ms >= self.sent_ms + ANSWERS_MS
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_may_end_when_all_cores_of_all_others_have_answered() {
        let id = |count| RequestId::of_member(STOP_NOTICE | count);
        let notice = |to| StopNotice { to, missing: None };
        let open = [(id(0), notice(2)), (id(1), notice(3)), (id(2), notice(4))].into();
        let mut notices = StopNotices { open, sent_ms: 100 };
        let of_cores = |cores| Ok(Answer { revision: Revision(cores), reply: Reply::Done });
        notices.answered(id(0), &of_cores(3));
        notices.answered(id(1), &of_cores(1));
        notices.answered(id(0), &of_cores(3));
        notices.member_gone(4);
        assert!(!notices.are_answered(101), "a core of member 2 has not answered");
        assert!(notices.are_answered(100 + ANSWERS_MS), "it is not waited for");
        notices.answered(id(0), &of_cores(3));
        assert!(notices.are_answered(101));
    }
}
