//! Requests of clients while this member does not lead (R7).
//!
//! The member reads for its clients itself, at a revision that the leader has confirmed. It
//! forwards all other requests to the leader, each one once. Their answers wait until this member
//! has installed everything up to the answer's revision.
//!
//! If there is no leader, a request waits for some seconds. If the leader is lost after a request
//! was forwarded to it, it is unknown whether the request was carried out. Then the client gets an
//! error that says so. A leader that was only replaced still answers: it has either carried out the
//! request or refuses it, and a refused request goes to the new leader.
//!
//! A member that stops tells the others before; see [`stop_notices`](crate::engine::forwarding::stop_notices).

pub mod digests;
pub mod stop_notices;

use std::collections::BTreeSet;

use crate::engine::requests::answers::{
    FollowerRequest, Intake, READ_INDEX, RequestStage, is_forwarded,
};
use crate::engine::{Asker, Core, Effects, Engine, EpochRole, PeerMessage, Then};
use crate::request::{Answer, Error, Request, RequestId};
use digests::PeerDigests;
use stop_notices::{StopNotices, is_stop_notice};

/// Between the cores of a member that does not lead. Valid in every epoch.
#[derive(Debug)]
pub enum Message {
    /// Another member stops, and takes no more requests.
    StopNotice {
        /// The member.
        from: u64,
        /// Identifies the notice there.
        asker: Asker,
    },
}

pub fn receive(engine: &mut Engine, message: Message, fx: &mut Effects) {
    let Message::StopNotice { from, asker } = message;
    engine.forwarding.receive_stop_notice(&engine.core, from, asker, fx);
}

/// A request waits for a leader and its response for this time and two election timeouts, as in etcd.
const WAIT_MS: u64 = 5000;

/// The same for the digest that another member wants. To compute it takes long in a large store.
const DIGEST_MS: u64 = 600_000;

/// How long a replaced leader may take to answer the requests that were forwarded to it.
const LATE_ANSWERS_MS: u64 = 1000;

/// If a member that has just started knows no leader for this time, it answers what it can without
/// one, with the data that it has (R12). Before that it waits, since the others may have newer data.
const ALONE_AFTER_MS: u64 = 1000;

/// If the disk of this member hangs, it cannot install the revisions for which requests wait. After this time, they get an
/// error, so that their clients ask other members.
const HANGING_MS: u64 = 1000;

/// If the leader has not returned a confirmed revision within this time, it is asked again.
const ASK_AGAIN_MS: u64 = 500;

/// The leader that this core knows, and the state of the requests that wait for the leader or for a
/// revision. The requests are in [`Answers::as_follower`](crate::engine::requests::answers::Answers::as_follower).
#[derive(Default)]
pub struct Forwarding {
    /// The leader and its epoch.
    leader: Option<(u64, u64)>,
    /// The leader has refused a request, because it does not serve yet, or not any more. Requests wait for the next
    /// tick or another leader.
    has_refused: bool,
    /// The time at which `leader` has changed, while earlier leaders may still answer requests that
    /// were forwarded to them.
    replaced_ms: Option<u64>,
    /// The newest epoch whose leader has sent a stop notice.
    over: u64,
    /// Only while this member stops.
    stop_notices: Option<StopNotices>,
    /// The request for a confirmed revision that has no answer yet.
    read_index: Option<ReadIndex>,
    /// Reads that need the next confirmed revision.
    unconfirmed: Vec<RequestId>,
    /// Digests that this member wants of others.
    digests: PeerDigests,
    numbers: u64,
    /// Before this member serves clients: since when it knows no leader, and whether it answers without
    /// one.
    alone_since_ms: Option<u64>,
    answers_alone: bool,
    /// How often the leader has not confirmed a revision, and how often it had to be asked again.
    pub failed_asks: u64,
    pub slow_asks: u64,
    /// Differs after each start of the core. Answers to requests of an earlier start are ignored.
    session: u64,
}

/// A request for a revision that the leader confirms.
struct ReadIndex {
    id: RequestId,
    sent_ms: u64,
    /// The reads that need the revision.
    reads: Vec<RequestId>,
}

/// Which member can answer a request.
enum AnsweredBy {
    /// This member, with the data that it has.
    This,
    /// This one, when it has everything up to a revision that the leader confirms.
    ThisConfirmed,
    /// Only the leader.
    Leader,
}

/// Whether each member answers the request with the data that it has.
pub fn needs_no_leader(request: &Request) -> bool {
    matches!(answered_by(request), AnsweredBy::This)
}

fn answered_by(request: &Request) -> AnsweredBy {
    match request {
        Request::Range(range) if range.serializable => AnsweredBy::This,
        // The revision of the long range is confirmed already.
        Request::Slice(_)
        | Request::HashKv { .. }
        | Request::Hash
        | Request::Checkpoint
        | Request::Status
        | Request::Watermark => AnsweredBy::This,
        Request::Range(_) | Request::ReadIndex => AnsweredBy::ThisConfirmed,
        Request::Put(_)
        | Request::DeleteRange(_)
        | Request::Txn(_)
        | Request::Compact { .. }
        | Request::LeaseGrant { .. }
        | Request::LeaseRevoke { .. }
        | Request::LeaseKeepAlive { .. }
        | Request::LeaseTimeToLive { .. }
        | Request::LeaseLeases
        | Request::CheckLeaseKeys { .. }
        | Request::PeerHash { .. }
        | Request::Members(_)
        | Request::Alarm(_)
        | Request::Publish(_)
        | Request::Downgrade { .. }
        | Request::Auth { .. }
        | Request::Import(_) => AnsweredBy::Leader,
    }
}

impl Forwarding {
    pub fn new(session: u64) -> Forwarding {
        Forwarding { session, ..Forwarding::default() }
    }

    fn leader(&self) -> Option<u64> {
        self.leader.map(|(member, _)| member)
    }

    fn accepting_leader(&self) -> Option<u64> {
        self.leader().filter(|_| !self.has_refused)
    }

    /// Starts a request that waits for a leader, if it is possible now. Returns it if this member
    /// can read for it at once.
    pub fn start(&mut self, core: &mut Core, id: RequestId, fx: &mut Effects) -> Option<Request> {
        let is_open = core.is_open();
        let answers_here = is_open || self.answers_alone;
        let (follows, is_restored) = (core.follows(), core.is_restored());
        let waiting = core.answers.as_follower.get_mut(&id)?;
        let is_status = matches!(waiting.request, Request::Status);
        if waiting.stage != RequestStage::Waits || !follows {
            return None;
        }
        let answered_by = match waiting.request {
            // Another member wants the digest at a revision that this member may not have yet.
            Request::HashKv { .. } if is_forwarded(id) => AnsweredBy::ThisConfirmed,
            _ => answered_by(&waiting.request),
        };
        match (answered_by, self.accepting_leader()) {
            (AnsweredBy::This, _) if answers_here || is_status && is_restored => {
                waiting.stage = RequestStage::Runs;
                return Some(waiting.request.clone());
            }
            // Until this core is open, its W can be above the leader's, and a later read at another member
            // would return older data (R7).
            (AnsweredBy::ThisConfirmed, Some(_)) if is_open => {
                waiting.stage = RequestStage::Reads;
                self.unconfirmed.push(id);
                core.want_turn();
            }
            (AnsweredBy::Leader, Some(leader)) => {
                waiting.stage = RequestStage::Sent(leader);
                let request = waiting.request.clone();
                let asker = Asker { session: self.session, core: core.id, id };
                fx.peers.push((leader, PeerMessage::Forward { asker, request }));
            }
            _ => {}
        }
        None
    }

    /// Asks the leader for a confirmed revision, if reads need one and it was not asked already.
    pub fn ask_read_index(&mut self, core: &Core, fx: &mut Effects) {
        let is_idle = self.read_index.is_some() || self.unconfirmed.is_empty();
        if is_idle || !core.follows() {
            return;
        }
        let Some(leader) = self.accepting_leader() else { return };
        // Some may have waited for too long.
        self.unconfirmed.retain(|id| core.answers.as_follower.contains_key(id));
        if self.unconfirmed.is_empty() {
            return;
        }
        self.numbers += 1;
        // The leader answers only if it knows the same users and roles. Otherwise this member could
        // read for clients that have lost a permission, or refuse clients that have got one.
        let id =
            RequestId { number: READ_INDEX | self.numbers, permit: core.control.auth.permit() };
        let reads = std::mem::take(&mut self.unconfirmed);
        self.read_index = Some(ReadIndex { id, sent_ms: core.now_ms(), reads });
        let asker = Asker { session: self.session, core: core.id, id };
        fx.peers.push((leader, PeerMessage::Forward { asker, request: Request::ReadIndex }));
    }

    /// Asks another member for its digest at `revision`.
    pub fn ask_digest(
        &mut self,
        core: &Core,
        id: RequestId,
        (member, within_ms): (u64, u64),
        revision: i64,
        fx: &mut Effects,
    ) {
        self.digests.expect(id, member, core.now_ms() + within_ms);
        let asker = Asker { session: self.session, core: core.id, id };
        let request = Request::HashKv { revision };
        fx.peers.push((member, PeerMessage::Forward { asker, request }));
    }

    /// Receives an answer of another member. Returns a request that this member must carry out, or
    /// forward to the new leader, because the old one has refused it.
    pub fn receive_answer(
        &mut self,
        core: &mut Core,
        asker: Asker,
        answer: Result<Answer, Error>,
        fx: &mut Effects,
    ) -> Option<RequestId> {
        if asker.session != self.session {
            // The answer to a request from before the last start.
            return None;
        }
        let (id, watermark) = (asker.id, core.order.watermark());
        if is_stop_notice(id) {
            self.stop_notices.iter_mut().for_each(|notices| notices.answered(id, &answer));
            return None;
        }
        if id.number & READ_INDEX != 0 {
            let ReadIndex { reads, .. } = self.read_index.take_if(|sent| sent.id == id)?;
            match answer {
                Ok(Answer { revision, .. }) => {
                    for read in reads {
                        core.waiting.push(revision, Then::Read(read));
                    }
                }
                // `ask_read_index` asks again at the next tick, or as soon as there is another leader.
                Err(_) => {
                    self.failed_asks += 1;
                    self.has_refused = true;
                    self.unconfirmed.extend(reads);
                }
            }
            core.want_turn();
            return None;
        }
        let answer = self.digests.receive(id, answer, fx)?;
        let waiting = core.answers.as_follower.get_mut(&id)?;
        let RequestStage::Sent(to) = waiting.stage else { return None };
        match answer {
            // The leader has a bug. It may have carried out the request.
            Ok(answer) if !answer.reply.answers(&waiting.request) => {
                core.answers.answer_as_follower(id, Err(Error::Timeout), fx);
            }
            // That member has not carried out the request.
            Err(Error::NoLeader) => {
                waiting.stage = RequestStage::Waits;
                self.has_refused |= self.leader() == Some(to);
                return Some(id);
            }
            Ok(answer) if answer.revision > watermark => {
                waiting.stage = RequestStage::Reads;
                core.waiting.push(answer.revision, Then::Forwarded(id, Ok(answer)));
                core.want_turn();
            }
            answer => core.answers.answer_as_follower(id, answer, fx),
        }
        None
    }

    /// Another member leads in `epoch`. Returns whether this core did not know that: then all
    /// requests that wait for a leader must be started.
    pub fn follow(&mut self, core: &Core, member: u64, epoch: u64) -> bool {
        let is_old = self.leader.is_some_and(|(_, newest)| newest >= epoch);
        if is_old || epoch <= self.over || core.leads() {
            return false;
        }
        self.set_leader(core, Some((member, epoch)));
        true
    }

    fn set_leader(&mut self, core: &Core, leader: Option<(u64, u64)>) {
        (self.leader, self.replaced_ms) = (leader, Some(core.now_ms()));
        self.has_refused = false;
        if let Some(ReadIndex { reads, .. }) = self.read_index.take() {
            self.failed_asks += 1;
            self.unconfirmed.extend(reads);
        }
    }

    /// The process of a member has ended, or cannot be reached. Requests that were sent to it are
    /// answered with an error, since they may have been carried out.
    pub fn member_gone(&mut self, core: &mut Core, member: u64, fx: &mut Effects) {
        if self.leader() == Some(member) {
            self.set_leader(core, None);
        }
        core.answers.fail_sent(|to| to == member, fx);
        self.stop_notices.iter_mut().for_each(|notices| notices.member_gone(member));
        self.digests.member_gone(member, fx);
    }

    /// While this member stops: sends a stop notice to the others, as soon as it does not lead.
    pub fn send_stop_notices(&mut self, core: &Core, fx: &mut Effects) {
        if core.is_stopping() && core.follows() && self.stop_notices.is_none() {
            self.stop_notices = Some(StopNotices::send(core, self.session, fx));
        }
    }

    /// Whether this member, which stops, may end without losing forwarded requests. This is so when
    /// all other members have answered its stop notices, or the time for their answers has passed. A
    /// single member and a leader send no stop notices, so it is always true for them.
    pub fn may_end(&self, core: &Core) -> bool {
        let are_answered = |notices: &StopNotices| notices.are_answered(core.now_ms());
        core.members.is_alone
            || core.leads()
            || self.stop_notices.as_ref().is_some_and(are_answered)
    }

    /// Another member stops, and takes no more requests. This core forwards none to it from now on.
    pub fn receive_stop_notice(&mut self, core: &Core, from: u64, asker: Asker, fx: &mut Effects) {
        if let Some((leader, epoch)) = self.leader
            && leader == from
        {
            self.over = epoch;
            self.set_leader(core, None);
        }
        let answer = Ok(StopNotices::answer(core));
        fx.peers.push((from, PeerMessage::Answered { asker, answer }));
    }

    /// This member leads from now on. Returns the requests that wait, which it must carry out.
    pub fn take_over(&mut self, core: &mut Core, fx: &mut Effects) -> Vec<(RequestId, Request)> {
        self.set_leader(core, None);
        self.unconfirmed.clear();
        // The epoch contains every write that was acknowledged, so these answers are valid.
        let answers = core.waiting.take_over();
        // An earlier leader still answers those that were sent to it.
        let is_here = |_: &_, it: &mut FollowerRequest| !matches!(it.stage, RequestStage::Sent(_));
        let waiting: Vec<_> = core.answers.as_follower.extract_if(.., is_here).collect();
        let mut answered = BTreeSet::new();
        for (id, answer) in answers {
            answered.insert(id);
            fx.answers.push((id, answer));
        }
        let waiting = waiting.into_iter().filter(|(id, _)| !answered.contains(id));
        waiting.map(|(id, FollowerRequest { request, .. })| (id, request)).collect()
    }

    /// Answers without a leader from now on, if this member has known none for some time and has
    /// everything that it has ever shown. Returns true then: all requests that wait must be started.
    pub fn begin_to_answer_alone(&mut self, core: &Core, is_all_proven: bool) -> bool {
        if core.is_open() || core.order.leader().id().is_some() {
            (self.alone_since_ms, self.answers_alone) = (None, false);
            return false;
        }
        let since_ms = *self.alone_since_ms.get_or_insert(core.now_ms());
        let has_waited = core.now_ms() >= since_ms + ALONE_AFTER_MS;
        let is_new = !self.answers_alone && core.is_restored() && is_all_proven && has_waited;
        self.answers_alone |= is_new;
        is_new
    }

    /// Ends requests that have waited for too long, and asks again for a revision if the request
    /// for it may be lost. Returns true if the leader has refused requests: they must be started again.
    /// The time limit restarts at `last_part_ms`, when a large revision last made progress.
    pub fn tick(
        &mut self,
        core: &mut Core,
        last_part_ms: u64,
        raft_tick_ms: u64,
        fx: &mut Effects,
    ) -> bool {
        let now_ms = core.now_ms();
        let wait_ms = WAIT_MS + 2 * crate::lane::ELECTION_TICKS as u64 * raft_tick_ms;
        if core.order.hangs(now_ms) {
            let is_late = |id: &RequestId| {
                let waiting = core.answers.as_follower.get(id);
                waiting.is_some_and(|waiting| now_ms >= waiting.since_ms + HANGING_MS)
            };
            let late: Vec<_> = core.waiting.as_follower().filter(is_late).collect();
            for id in late {
                core.answers.answer_as_follower(id, Err(Error::Timeout), fx);
            }
        }
        self.digests.tick(now_ms, fx);
        // Those that have come later have higher numbers.
        let waiting = core.answers.as_follower.iter();
        let old = waiting.take_while(|(_, it)| now_ms >= it.since_ms.max(last_part_ms) + wait_ms);
        let is_late = |(id, waiting): &(&RequestId, &FollowerRequest)| match waiting.stage {
            RequestStage::Runs => false,
            _ => !is_forwarded(**id) || now_ms >= waiting.since_ms + DIGEST_MS,
        };
        for id in old.filter(is_late).map(|(id, _)| *id).collect::<Vec<_>>() {
            core.answers.answer_as_follower(id, Err(Error::Timeout), fx);
        }
        if self.replaced_ms.take_if(|at_ms| now_ms >= *at_ms + LATE_ANSWERS_MS).is_some() {
            let leader = self.leader();
            core.answers.fail_sent(|to| leader != Some(to), fx);
        }
        let is_late = |sent: &mut ReadIndex| now_ms >= sent.sent_ms + ASK_AGAIN_MS;
        if let Some(ReadIndex { reads, .. }) = self.read_index.take_if(is_late) {
            self.slow_asks += 1;
            self.unconfirmed.extend(reads);
        }
        std::mem::take(&mut self.has_refused)
    }

    /// Accepts a request that another member has forwarded, and returns its number here. Refuses it
    /// if this member does not lead, or will not lead for long, or if too many wait already. Digests are
    /// also accepted by members that follow.
    pub fn receive_request(
        &mut self,
        core: &mut Core,
        from: u64,
        asker: Asker,
        request: &Request,
        fx: &mut Effects,
    ) -> Option<RequestId> {
        if is_stop_notice(asker.id) {
            // The requests of all cores go to that member.
            core.send_to_all(|| Message::StopNotice { from, asker }, fx);
            return None;
        }
        let accepts = match core.role() {
            _ if core.is_stopping() => false,
            EpochRole::Leading(_) => core.answers.intake == Intake::Open,
            EpochRole::Following => matches!(request, Request::HashKv { .. }),
            EpochRole::Leaving(_) => false,
        };
        self.numbers += 1;
        let accepted = match accepts {
            true => core.answers.expect_forwarded(from, asker, self.numbers, request),
            false => None,
        };
        if accepted.is_none() {
            let answer = Err(if accepts { Error::TooManyRequests } else { Error::NoLeader });
            fx.peers.push((from, PeerMessage::Answered { asker, answer }));
        }
        accepted
    }
}
