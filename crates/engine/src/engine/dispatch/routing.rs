//! Accepts client requests, and routes them to the shard, core or member that serves them.

use cored_store::mvcc::PREFETCH_KEYS;
use cored_store::types::{CoreId, LaneId};

use crate::engine::Engine;
use crate::engine::core::replies::{FollowerRequest, RequestStage};
use crate::engine::core::{waits, work::Work};
use crate::engine::members::roster;
use crate::engine::message::requests::Message;
use crate::engine::message::{CoreMessage, Origin, operations};
use crate::engine::requests::backpressure::{self, STARTED_MAX};
use crate::engine::requests::writes::ranges_of;
use crate::engine::turn::{Effects, Input};
use crate::request::validate::{self, Sender};
use crate::request::{Error, LocalRequest, Reply, ReplyBody, Request, RequestId, Route};

impl Engine {
    /// Handles a request of this member or of one of its clients.
    #[inline]
    pub(crate) fn own_request(&mut self, id: RequestId, request: Request, fx: &mut Effects) {
        match validate::request(&request, Sender::ThisMember) {
            Ok(()) => self.request(id, request, fx),
            Err(invalid) => fx.replies.push((id, Err(invalid.into()))),
        }
    }

    /// Handles a validated request, which another member may have forwarded.
    pub(crate) fn request(&mut self, id: RequestId, request: Request, fx: &mut Effects) {
        let core = &mut self.core;
        if core.is_stopping() {
            return core.replies.deliver(id, Err(Error::Stopped), fx);
        }
        if matches!(request, Request::PeerHash { .. })
            || (matches!(request, Request::Status) && core.is_restored())
        {
            // These requests need no leader, and work even before this core serves clients.
            return self.dispatch(id, request, fx);
        }
        if let Err(error) = backpressure::check_size(core, &request) {
            return core.replies.deliver(id, Err(error), fx);
        }
        if !core.is_leading() || core.replies.holds_back(id) {
            // Writes to a standby come only from the task that replicates the source cluster. Fail
            // them instead of forwarding, so that the task stops when leadership is lost.
            let is_standby_write = core.control.standby.is_active && request.cost_bytes().is_some();
            if is_standby_write || matches!(request, Request::Import(_)) {
                return core.replies.deliver(id, Err(Error::NoLeader), fx);
            }
            // A leader that is transferring leadership queues the request as a follower does, for
            // the next leader.
            let waiting = FollowerRequest {
                request,
                since_ms: core.now_ms(),
                restarted_ms: core.now_ms(),
                stage: RequestStage::Waits,
            };
            core.replies.as_follower.insert(id, waiting);
            return self.start_if_possible(id, fx);
        }
        core.replies.expect(id);
        if !core.members.is_alone {
            core.replies.confirming.add(id, &request);
        }
        if core.order.write_budget().bytes_per_s().is_some() || !self.backpressure.is_empty() {
            return self.throttle(id, request, fx);
        }
        self.dispatch(id, request, fx);
    }

    /// Starts a request if the budget for writes allows it. Otherwise `start_throttled` will.
    #[cold]
    fn throttle(&mut self, id: RequestId, request: Request, fx: &mut Effects) {
        let core = &self.core;
        match self.backpressure.admit(core, id, request) {
            Some(request) => self.dispatch(id, request, fx),
            None => waits::begin(Origin { core: core.id, id }, backpressure::cause(core), fx),
        }
    }

    /// Tries to start a request in `Replies::as_follower`: on this member, or through the leader.
    fn start_if_possible(&mut self, id: RequestId, fx: &mut Effects) {
        if let Some(request) = self.forwarding.start(&mut self.core, id, fx) {
            self.dispatch(id, request, fx);
        }
    }

    /// Restarts a request that this member has forwarded, and that the receiver has rejected
    /// without executing it.
    pub(super) fn restart(&mut self, id: RequestId, fx: &mut Effects) {
        if !self.core.is_leading() {
            return self.start_if_possible(id, fx);
        }
        if let Some(waiting) = self.core.replies.as_follower.remove(&id) {
            self.request(id, waiting.request, fx);
        }
    }

    /// Tries to start every request that is waiting for a leader, or for this core to serve
    /// clients.
    pub(crate) fn start_waiting(&mut self, fx: &mut Effects) {
        let waiting: Vec<_> = self.core.replies.as_follower.keys().copied().collect();
        for id in waiting {
            self.start_if_possible(id, fx);
        }
    }

    /// Routes a request to the local shard or core that can serve it. Each route checks the
    /// *permit* (the auth revision at which the caller was authorized) where the request takes
    /// effect (R13): a shard when it evaluates the request, this core in `serve_here`, and the
    /// coordinator in `Coordinator::command`.
    pub(super) fn dispatch(&mut self, id: RequestId, request: Request, fx: &mut Effects) {
        self.reports.requests += 1;
        if let Some(key) = request.sole_key() {
            let lane = self.core.control.map.lane_of(key);
            if self.core.core_of(lane) == self.core.id {
                return self.submit_local(id, lane, request, fx);
            }
            return self.send_to_shard(id, lane, request, fx);
        }
        let cost_bytes = request.cost_bytes();
        match request.route() {
            Route::Shards(request) => self.send_to_shards(id, request, fx),
            Route::Here(request) => self.serve_here(id, request, fx),
            Route::Coordinator(command) => {
                self.core.send(CoreId(0), Message::Command { id, command, cost_bytes }, fx);
            }
        }
    }

    fn send_to_shard(&mut self, id: RequestId, lane: LaneId, request: Request, fx: &mut Effects) {
        let core = &mut self.core;
        let owner = core.core_of(lane);
        if owner == core.id {
            self.submit(Work::Request(Origin { core: owner, id }, lane, request), fx);
        } else {
            core.post(owner, Message::Request { id, lane, request }, fx);
        }
    }

    /// Routes a request by the owners of its ranges. If a write spans several lanes, the lowest one
    /// logs it.
    fn send_to_shards(&mut self, id: RequestId, mut request: Request, fx: &mut Effects) {
        let core = &mut self.core;
        let mut lanes = Vec::new();
        let map = &core.control.map;
        if let Request::Slice(slice) = &mut request {
            // A slice (one portion of a large range) is read from a single shard, so limit it to
            // the keys up to the next shard boundary.
            slice.keys = map.first_subrange(&slice.keys);
        }
        for range in ranges_of(&request) {
            match map.sole_owner(&range) {
                Some(lane) => lanes.push(lane),
                None => lanes.extend(map.split(&range).into_iter().map(|(_, lane)| lane)),
            }
        }
        let lowest = lanes.iter().copied().min().unwrap_or(LaneId(0));
        if lanes.iter().all(|lane| *lane == lowest) {
            self.send_to_shard(id, lowest, request, fx);
        } else if let Request::Range(range) = request {
            self.reads.ranges.begin(core, id, range, fx);
        } else {
            let origin = Origin { core: core.id, id };
            core.send(
                core.core_of(lowest),
                operations::Message::CrossShard { origin, request },
                fx,
            );
        }
    }

    fn serve_here(&mut self, id: RequestId, request: LocalRequest, fx: &mut Effects) {
        let core = &mut self.core;
        if let Err(error) = core.control.auth.admit(id.permit) {
            return core.reply(id, Err(error.into()), fx);
        }
        match request {
            LocalRequest::Status => self.reads.statuses.begin(core, id, fx),
            LocalRequest::Roster => {
                let body = ReplyBody::Roster(roster::entries(core));
                core.reply(id, Ok(Reply { revision: core.revision(), body }), fx);
            }
            LocalRequest::PeerHash { member, revision, within_ms } => {
                let request = Request::HashContent { revision };
                self.forwarding.request_digest(core, id, member, within_ms, request, fx);
            }
            // A linearizable read must see the latest membership change (R14). Reply with the
            // position of that change's no-ops, which no member can reach without knowing the new
            // membership.
            LocalRequest::ReadIndex if core.leadership.configured_at > core.position() => {
                let origin = Origin { core: core.id, id };
                core.reply_at(core.leadership.configured_at, origin, Ok(ReplyBody::Done));
            }
            LocalRequest::ReadIndex | LocalRequest::Watermark | LocalRequest::ConfirmPermit => {
                let revision = core.revision();
                core.reply(id, Ok(Reply { revision, body: ReplyBody::Done }), fx);
            }
        }
    }

    /// How many requests one prefetch covers.
    pub const PREFETCH_REQUESTS: usize = PREFETCH_KEYS;

    /// Announces the next requests of this core's clients, so that their keys are [loaded
    /// together](cored_store::mvcc::Store::prefetch_lookups). It only saves time, and a driver need not call it.
    pub fn prefetch<'a>(&self, requests: impl Iterator<Item = &'a Request>) {
        // Otherwise most of them will wait, for the leader or for the budget.
        if self.core.is_leading() && self.backpressure.is_empty() {
            self.prefetch_keys(requests);
        }
    }

    /// Calls [`Engine::step`] for each message from core `from`, and prefetches the keys of their
    /// requests.
    pub fn step_messages(
        &mut self,
        from: CoreId,
        messages: Vec<CoreMessage>,
        now_ms: u64,
        fx: &mut Effects,
    ) {
        let mut messages = messages.into_iter();
        while messages.len() > 0 {
            if let next @ [_, _, ..] = messages.as_slice() {
                let next = next.iter().take(Self::PREFETCH_REQUESTS);
                self.prefetch_keys(next.filter_map(CoreMessage::shard_request));
            }
            for message in messages.by_ref().take(Self::PREFETCH_REQUESTS) {
                self.step(Input::Mesh(from, message), now_ms, fx);
            }
        }
    }

    fn prefetch_keys<'a>(&self, requests: impl Iterator<Item = &'a Request>) {
        let core = &self.core;
        let keys = requests.take(Self::PREFETCH_REQUESTS).filter_map(Request::sole_key);
        let keys = keys.map(|key| (core.control.map.lane_of(key), key));
        let mut keys = keys.filter(|(lane, _)| core.core_of(*lane) == core.id).peekable();
        // A core rarely has more than one shard with keys.
        let Some(&(first, _)) = keys.peek() else { return };
        let store = core.lanes[core.lane_index(first)].shard.store();
        store.prefetch_lookups(keys.filter(|(lane, _)| *lane == first).map(|(_, key)| key));
    }

    /// Starts the throttled writes that the budget now allows.
    pub(crate) fn start_throttled(&mut self, fx: &mut Effects) {
        if self.backpressure.is_empty() {
            return;
        }
        for started in 0..STARTED_MAX {
            let Some((id, request)) = self.backpressure.next(&self.core) else { return };
            if started % Engine::PREFETCH_REQUESTS == 0 {
                self.prefetch_keys([&request].into_iter().chain(self.backpressure.upcoming()));
            }
            waits::end(Origin { core: self.core.id, id }, fx);
            if self.core.is_stopping() {
                self.core.replies.deliver(id, Err(Error::Stopped), fx);
            } else {
                self.dispatch(id, request, fx);
            }
        }
        self.core.want_turn_if(!self.backpressure.is_empty());
    }
}
