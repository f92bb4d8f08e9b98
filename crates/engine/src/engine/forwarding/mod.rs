//! Handles client requests while this member is not the leader (R4).
//!
//! Reads are served locally. A linearizable read first waits until this member has reached a
//! position confirmed by the leader. A request for such a position is a *read index*. All other
//! requests are forwarded to the leader, and executed at most once. Their replies are held until
//! this member has applied everything up to the reply's position, with a few exceptions; see
//! `Forwarding::receive_reply`.
//!
//! Without a leader, a request waits for a few seconds. If the leader is lost after a request was
//! forwarded, the outcome is unknown, and the client gets an error saying so. A leader that was
//! merely replaced still responds: it has either executed the request or rejects it, and a rejected
//! request goes to the new leader.
//!
//! After a restart, a core is restored once it has applied everything that the logs prove to be
//! committed, and open once it serves clients normally. In between, this module decides whether
//! it serves serializable reads without a leader (R15).
//!
//! This module also accepts the requests that other members forward. [`stop_notices`] tells the
//! other members that this one is shutting down, and `digests` requests the hashes of their stores.
//! `timeouts` decides how long a request may wait.

pub mod digests;
pub mod stop_notices;
mod timeouts;

use std::collections::{BTreeSet, VecDeque};

use cored_store::probe::{probe, probe_if};
use cored_store::types::{CoreId, Position};

use crate::engine::core::replies::{FollowerRequest, Intake, RequestStage, is_forwarded};
use crate::engine::core::{Core, WaitAction};
use crate::engine::message::{epoch, forwarding::Message};
use crate::engine::peer_message::{PeerMessage, QUEUE_NOTICE, READ_INDEX, RemoteOrigin};
use crate::engine::turn::Effects;
use crate::order::Role;
use crate::request::{Error, Reply, ReplyBody, Request, RequestId, Responder};
use digests::PeerDigests;
use stop_notices::{StopNotices, is_stop_notice, send_notice};
use timeouts::RequestTimeouts;

/// This core's view of the leader, and the state of requests waiting for the leader or for a
/// revision. The requests themselves are in `Replies::as_follower`.
///
/// Invariants:
/// - A request is forwarded again only after a response has said that it was not executed.
/// - A read is confirmed only by a read index that was requested after the read arrived.
#[derive(Default)]
pub struct Forwarding {
    leader: Option<KnownLeader>,
    /// Set when the leader has rejected a request, for example because it is not serving. Nothing
    /// is sent to it until the next tick or a leader change.
    has_rejected: bool,
    /// When `leader` last changed. Cleared after `Timeouts::old_leader_ms`, when the requests that
    /// are still waiting for an earlier leader's response fail.
    replaced_ms: Option<u64>,
    /// The latest epoch whose leader has sent a stop notice. A delayed frontier of that epoch must
    /// not make this core forward to that leader again.
    stopped_epoch: u64,
    /// Set only during shutdown.
    stop_notices: Option<StopNotices>,
    /// The read indexes in flight, oldest first. A retry adds a read index without cancelling the
    /// earlier ones. Otherwise no read would complete if a round trip took longer than the retry
    /// interval. The queue is bounded, because the oldest read index is dropped once its reads have
    /// timed out.
    read_indexes: VecDeque<ReadIndex>,
    /// When the next read index is sent as a retry, if one is still in flight.
    retry_at_ms: u64,
    /// The reads that no read index in flight covers. The next read index takes them.
    unconfirmed: Vec<RequestId>,
    digests: PeerDigests,
    timeouts: RequestTimeouts,
    /// The last number used in the ID of a read index or of a request from a peer.
    last_number: u64,
    /// Since when this member has known no leader. Tracked only from startup until the core opens.
    alone_since_ms: Option<u64>,
    /// Whether this core serves serializable reads without a leader, before it has opened.
    serves_alone: bool,
    /// Whether this core is restored, and its wait for a leader has timed out. It may then
    /// authorize clients with the users from before its restart. Once true, stays true.
    has_waited_alone: bool,
    /// The peers that were found to have exited before this core opened.
    exited: BTreeSet<u64>,
    /// The number of read indexes whose reads have been confirmed.
    pub confirmed_read_indexes: u64,
    /// The number of read indexes that have failed.
    pub failed_read_indexes: u64,
    /// The number of read indexes that were sent as retries.
    pub slow_read_indexes: u64,
    /// Changes on every restart, so that responses to requests from before the restart are ignored.
    session: u64,
}

#[derive(Clone, Copy)]
struct KnownLeader {
    member: u64,
    epoch: u64,
}

/// A request to the leader for a confirmed position.
struct ReadIndex {
    id: RequestId,
    /// The reads that arrived since the previous read index was sent. The response confirms them,
    /// and also the reads of all earlier read indexes.
    reads: Vec<RequestId>,
}

impl Forwarding {
    pub fn new(session: u64) -> Forwarding {
        Forwarding { session, ..Forwarding::default() }
    }

    fn leader(&self) -> Option<u64> {
        self.leader.map(|leader| leader.member)
    }

    fn accepting_leader(&self) -> Option<u64> {
        if self.has_rejected { None } else { self.leader() }
    }

    /// How many more read indexes must be confirmed to cover all reads so far. Without a leader,
    /// that includes one that cannot be sent yet.
    pub fn pending_read_indexes(&self) -> u64 {
        let needs_another = !self.unconfirmed.is_empty() || self.accepting_leader().is_none();
        self.read_indexes.len() as u64 + u64::from(needs_another)
    }

    /// Starts a request that is waiting for a leader, if possible: forwards it, or queues it for
    /// the next read index. Returns the request if it can be read locally right away.
    pub fn start(&mut self, core: &mut Core, id: RequestId, fx: &mut Effects) -> Option<Request> {
        let is_open = core.is_open();
        let serves_here = is_open || self.serves_alone;
        let follows = core.follows();
        let is_restored = core.is_restored();
        let waiting = core.replies.as_follower.get_mut(&id)?;
        let is_status = matches!(waiting.request, Request::Status);
        if waiting.stage != RequestStage::Waits || !follows {
            return None;
        }
        let responder = match waiting.request {
            // Another member wants the digest at a revision that this member may not have yet, so
            // catch up with the leader first, as for a linearizable read.
            Request::HashKv { .. } | Request::HashContent { .. } if is_forwarded(id) => {
                Responder::ThisConfirmed
            }
            _ => waiting.request.responder(),
        };
        probe_if(
            "a linearizable read waits for a restarted member to open",
            !is_open && self.leader.is_some() && matches!(responder, Responder::ThisConfirmed),
        );
        match (responder, self.accepting_leader()) {
            (Responder::This | Responder::ThisSlowly, _)
                if serves_here || (is_status && is_restored) =>
            {
                waiting.stage = RequestStage::Runs;
                return Some(waiting.request.clone());
            }
            // With a leader, a restarted member serves no read until it is open (R15).
            (Responder::ThisConfirmed, Some(_)) if is_open => {
                waiting.stage = RequestStage::Reads;
                self.unconfirmed.push(id);
                core.want_turn();
            }
            (Responder::Leader | Responder::LeaderWriting, Some(leader)) => {
                waiting.stage = RequestStage::Sent(leader);
                // `ConfirmPermit` cannot be encoded in a peer message. The leader checks the permit
                // of a `ReadIndex` too, so send that instead.
                let request = match &waiting.request {
                    Request::ConfirmPermit => Request::ReadIndex,
                    request => request.clone(),
                };
                let requester = RemoteOrigin { session: self.session, core: core.id, id };
                fx.peers.push((leader, PeerMessage::Forward { requester, request }));
            }
            _ => {}
        }
        None
    }

    /// Sends a read index to the leader if reads are waiting and none is in flight. Also sends one
    /// as a retry, if the latest read index may have been lost.
    pub fn request_read_index(&mut self, core: &Core, fx: &mut Effects) {
        let is_retry = !self.read_indexes.is_empty();
        let is_due =
            if is_retry { core.now_ms() >= self.retry_at_ms } else { !self.unconfirmed.is_empty() };
        if !is_due || !core.follows() {
            return;
        }
        let Some(leader) = self.accepting_leader() else { return };
        // Forget the reads that have timed out meanwhile.
        self.unconfirmed.retain(|id| core.replies.as_follower.contains_key(id));
        if self.unconfirmed.is_empty() && !is_retry {
            return;
        }
        probe_if("a read index is retried", is_retry);
        if is_retry {
            self.slow_read_indexes += 1;
        }
        self.retry_at_ms = core.now_ms() + core.timeouts.read_retry_ms;
        self.last_number += 1;
        let id = RequestId::of_member(READ_INDEX | self.last_number);
        let reads = std::mem::take(&mut self.unconfirmed);
        self.read_indexes.push_back(ReadIndex { id, reads });
        let requester = RemoteOrigin { session: self.session, core: core.id, id };
        fx.peers.push((leader, PeerMessage::Forward { requester, request: Request::ReadIndex }));
    }

    pub fn request_digest(
        &mut self,
        core: &Core,
        id: RequestId,
        member: u64,
        within_ms: u64,
        request: Request,
        fx: &mut Effects,
    ) {
        self.digests.expect(id, member, core.now_ms() + within_ms);
        let requester = RemoteOrigin { session: self.session, core: core.id, id };
        fx.peers.push((member, PeerMessage::Forward { requester, request }));
    }

    /// Handles another member's response. Returns the request's ID if that member rejected it with
    /// `Error::NoLeader`. The caller must then start the request again.
    ///
    /// `others` is the number of control records that the sender had applied. Together with the
    /// reply's revision, it forms the position at which the sender responded.
    pub fn receive_reply(
        &mut self,
        core: &mut Core,
        requester: RemoteOrigin,
        reply: Result<Reply, Error>,
        others: u64,
        fx: &mut Effects,
    ) -> Option<RequestId> {
        if requester.session != self.session {
            // A response to a request from before the last restart.
            probe("a response arrives after a restart");
            return None;
        }
        let id = requester.id;
        let position = |reply: &Reply| Position { revision: reply.revision, others };
        if id.number & QUEUE_NOTICE != 0 {
            self.timeouts.receive_notice(core, id, reply.is_ok());
            return None;
        }
        if is_stop_notice(id) {
            if let Some(notices) = &mut self.stop_notices
                && let Some(member) = notices.on_reply(id, &reply)
            {
                send_notice(member, requester, fx);
            }
            return None;
        }
        if id.number & READ_INDEX != 0 {
            let confirmed = reply.ok().map(|reply| position(&reply));
            self.receive_read_index(core, id, confirmed);
            return None;
        }
        let reply = self.digests.receive(id, reply, fx)?;
        let reached = core.position();
        let is_open = core.is_open();
        let waiting = core.replies.as_follower.get_mut(&id)?;
        let RequestStage::Sent(to) = waiting.stage else { return None };
        match reply {
            // A reply of the wrong type is a bug in the leader. The request may still have been
            // executed, so report a timeout, which tells the client that the outcome is unknown.
            Ok(reply) if !reply.body.matches(&waiting.request) => {
                core.replies.reply_as_follower(id, Err(Error::Timeout), fx);
            }
            // The receiver did not execute the request, so it is safe to start it again.
            Err(Error::NoLeader) => {
                probe("a forwarded request is rejected by a former leader");
                waiting.stage = RequestStage::Waits;
                self.has_rejected |= self.leader() == Some(to);
                return Some(id);
            }
            // Deliver this reply without waiting to reach its position. As in etcd, its header then
            // has this member's own revision, but never a later one at which a lease may be gone.
            Ok(Reply { revision, body }) if overtakes_entries(&waiting.request, &body, is_open) => {
                let reply = Reply { revision: reached.revision.min(revision), body };
                core.replies.reply_as_follower(id, Ok(reply), fx);
            }
            // Hold the reply until this member has reached its position. The exception is the reply
            // to this member's own removal, after which it receives no more entries.
            Ok(reply) if position(&reply) > reached && !removes(&reply, core.members.id) => {
                waiting.stage = RequestStage::Reads;
                core.waiting.push(position(&reply), WaitAction::Forwarded(id, Ok(reply)));
                core.want_turn();
            }
            reply => core.replies.reply_as_follower(id, reply, fx),
        }
        None
    }

    /// Handles the response to the read index `id`. `confirmed` is `None` if it was rejected.
    fn receive_read_index(&mut self, core: &mut Core, id: RequestId, confirmed: Option<Position>) {
        let Some(index) = self.read_indexes.iter().position(|sent| sent.id == id) else { return };
        if let Some(confirmed) = confirmed {
            self.confirmed_read_indexes += index as u64 + 1;
            for read in self.read_indexes.drain(..=index).flat_map(|sent| sent.reads) {
                core.waiting.push(confirmed, WaitAction::Read(read));
            }
        } else {
            // `request_read_index` retries on the next tick, or as soon as the leader changes.
            self.failed_read_indexes += 1;
            self.has_rejected = true;
            let rejected = self.read_indexes.remove(index).expect("the index was just found");
            self.unconfirmed.extend(rejected.reads);
        }
        self.drop_unneeded_read_indexes(core);
        core.want_turn();
    }

    /// Records that `member` leads in `epoch`. Returns true if that is new, in which case the
    /// caller must start all requests waiting for a leader.
    pub fn follow(&mut self, core: &Core, member: u64, epoch: u64) -> bool {
        let is_old = self.leader.is_some_and(|known| known.epoch >= epoch);
        if is_old || epoch <= self.stopped_epoch || core.is_leading() {
            return false;
        }
        self.set_leader(core, Some(KnownLeader { member, epoch }));
        true
    }

    fn set_leader(&mut self, core: &Core, leader: Option<KnownLeader>) {
        self.leader = leader;
        self.replaced_ms = Some(core.now_ms());
        self.has_rejected = false;
        if !self.read_indexes.is_empty() {
            self.failed_read_indexes += 1;
        }
        self.unconfirmed.extend(self.read_indexes.drain(..).flat_map(|sent| sent.reads));
    }

    fn drop_unneeded_read_indexes(&mut self, core: &Core) {
        let waits = |id: &RequestId| core.replies.as_follower.contains_key(id);
        while let Some(oldest) = self.read_indexes.front()
            && !oldest.reads.iter().any(waits)
        {
            self.read_indexes.pop_front();
        }
    }

    /// Handles the possible loss of messages to and from `member`. Requests sent to it fail instead
    /// of being retried, since they may have been executed.
    pub fn disconnected(&mut self, core: &mut Core, member: u64, fx: &mut Effects) {
        if self.leader() == Some(member) {
            self.retry_at_ms = 0;
        }
        core.replies.fail_sent(|to| to == member, fx);
        self.digests.member_gone(member, fx);
    }

    /// Handles a member that has exited.
    pub fn member_gone(&mut self, core: &mut Core, member: u64, fx: &mut Effects) {
        if self.leader() == Some(member) {
            self.set_leader(core, None);
            core.send(CoreId(0), epoch::Message::LeaderGone, fx);
        }
        if !core.is_open() {
            self.exited.insert(member);
        }
        self.disconnected(core, member, fx);
        if let Some(notices) = &mut self.stop_notices {
            notices.member_gone(member);
        }
    }

    /// At shutdown, sends stop notices as soon as this member is no longer the leader.
    pub fn send_stop_notices(&mut self, core: &Core, fx: &mut Effects) {
        if core.is_stopping() && core.follows() && self.stop_notices.is_none() {
            self.stop_notices = Some(StopNotices::send(core, self.session, fx));
        }
    }

    /// Whether this member can exit without losing forwarded requests: all peers have acknowledged
    /// its stop notices, or the wait has timed out. Always true for a single member or a leader,
    /// which send no notices.
    pub fn can_exit(&self, core: &Core) -> bool {
        let have_replies = |notices: &StopNotices| notices.have_replies(core.now_ms());
        core.members.is_alone
            || core.is_leading()
            || self.stop_notices.as_ref().is_some_and(have_replies)
    }

    /// Stops forwarding requests to a member that is shutting down.
    pub fn receive_stop_notice(
        &mut self,
        core: &Core,
        from: u64,
        requester: RemoteOrigin,
        fx: &mut Effects,
    ) {
        if let Some(leader) = self.leader
            && leader.member == from
        {
            self.stopped_epoch = leader.epoch;
            self.set_leader(core, None);
        }
        let reply = Ok(StopNotices::reply(core));
        fx.peers.push((from, PeerMessage::Reply { requester, reply, others: 0 }));
    }

    /// Called on becoming leader. Returns the waiting requests, which this member must now execute.
    pub fn take_over(&mut self, core: &mut Core, fx: &mut Effects) -> Vec<(RequestId, Request)> {
        self.set_leader(core, None);
        self.unconfirmed.clear();
        // Deliver the replies of an earlier leader that were held for the watermark. They are still
        // valid, because the new epoch includes every acknowledged write.
        let replies = core.waiting.take_over();
        // Requests already sent to an earlier leader still get their response from it.
        let is_unsent =
            |_: &_, waiting: &mut FollowerRequest| !matches!(waiting.stage, RequestStage::Sent(_));
        let waiting: Vec<_> = core.replies.as_follower.extract_if(.., is_unsent).collect();
        let mut replied = BTreeSet::new();
        for (id, reply) in replies {
            probe("a new leader holds a reply of its predecessor");
            replied.insert(id);
            fx.replies.push((id, reply));
        }
        let waiting = waiting.into_iter().filter(|(id, _)| !replied.contains(id));
        waiting.map(|(id, FollowerRequest { request, .. })| (id, request)).collect()
    }

    /// Starts serving serializable reads without a leader, if no leader has been known for
    /// `Timeouts::serve_alone_ms` and this member has recovered everything that clients saw before
    /// its restart (`is_all_proven`). Returns true on that transition; the caller must then start
    /// all waiting requests.
    ///
    /// Also sets `has_waited_alone`, after `Timeouts::authorize_alone_ms`, or already after
    /// `serve_alone_ms` if so many peers have exited that no quorum is left.
    pub fn start_serving_alone(&mut self, core: &Core, is_all_proven: bool) -> bool {
        if core.is_open() || core.order.leader().id().is_some() {
            self.alone_since_ms = None;
            self.serves_alone = false;
            return false;
        }
        let since_ms = *self.alone_since_ms.get_or_insert(core.now_ms());
        let has_waited = core.now_ms() >= since_ms + core.timeouts.serve_alone_ms;
        let is_hopeless = core.now_ms() >= since_ms + core.timeouts.authorize_alone_ms
            || !core.members.has_quorum_without(&self.exited);
        self.has_waited_alone |= core.is_restored() && has_waited && is_hopeless;
        let is_new = !self.serves_alone && core.is_restored() && is_all_proven && has_waited;
        probe_if("a restarted member serves without a leader", is_new);
        self.serves_alone |= is_new;
        is_new
    }

    pub fn has_waited_alone(&self) -> bool {
        self.has_waited_alone
    }

    /// Whether [`Forwarding::tick`] has nothing to do, apart from timing out the requests in
    /// `Replies::as_follower`, which the caller checks separately.
    pub fn is_idle(&self) -> bool {
        self.read_indexes.is_empty() && !self.has_rejected && self.digests.is_empty()
    }

    /// Fails the requests that have timed out.
    ///
    /// Returns true if the leader has rejected requests since the last tick. The caller must then
    /// start the waiting requests again.
    pub fn tick(&mut self, core: &mut Core, fx: &mut Effects) -> bool {
        let now_ms = core.now_ms();
        self.digests.tick(now_ms, fx);
        self.timeouts.tick(core, fx);
        if let Some(replaced_ms) = self.replaced_ms
            && now_ms >= replaced_ms + core.timeouts.old_leader_ms
        {
            // Stop waiting for the responses of earlier leaders.
            self.replaced_ms = None;
            let leader = self.leader();
            core.replies.fail_sent(|to| leader != Some(to), fx);
        }
        self.drop_unneeded_read_indexes(core);
        std::mem::take(&mut self.has_rejected)
    }

    /// Accepts a request forwarded by another member and returns its local ID. Rejects it and
    /// returns `None` if this member is stopping or transferring leadership, or if too many are
    /// pending. A follower rejects all but digest requests. A stop notice is passed to all cores,
    /// and also yields `None`.
    pub fn receive_request(
        &mut self,
        core: &mut Core,
        from: u64,
        requester: RemoteOrigin,
        request: &Request,
        fx: &mut Effects,
    ) -> Option<RequestId> {
        if is_stop_notice(requester.id) {
            // Each core forwards requests on its own, so all must learn of the stop notice.
            core.send_to_all(|| Message::StopNotice { from, requester }, fx);
            return None;
        }
        let accepts = match core.role() {
            _ if core.is_stopping() => false,
            Role::Leading(_) => core.replies.intake == Intake::Open,
            Role::Following => {
                matches!(request, Request::HashKv { .. } | Request::HashContent { .. })
            }
        };
        self.last_number += 1;
        let memory = &core.order.usage().memory;
        let accepted = if accepts {
            core.replies.expect_forwarded(from, requester, self.last_number, request, memory)
        } else {
            None
        };
        if accepted.is_none() {
            let reply = Err(if accepts { Error::TooManyRequests } else { Error::NoLeader });
            fx.peers.push((from, PeerMessage::Reply { requester, reply, others: 0 }));
        }
        accepted
    }
}

/// Whether the leader's reply is delivered immediately, even if this member has not applied the
/// entries up to the reply's position.
fn overtakes_entries(request: &Request, body: &ReplyBody, is_open: bool) -> bool {
    match (request, body) {
        // Every administrative call waits for this confirmation, and a member must remain available
        // to its administrators even if it lags or its disk is full.
        (Request::ConfirmPermit, _) => true,
        // A lease renewal must not wait behind the entries on a slow link, or the lease would
        // expire. A reply with a failed renewal (a TTL of 0) does wait.
        (_, ReplyBody::Ttls(all)) => is_open && !all.contains(&0),
        (Request::CheckedKeepAlive { .. }, _) => is_open,
        _ => false,
    }
}

/// Whether `reply` is a list of members that does not include `member`.
fn removes(reply: &Reply, member: u64) -> bool {
    matches!(&reply.body, ReplyBody::Members(list) if list.iter().all(|it| it.id != member))
}
