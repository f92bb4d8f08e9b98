//! Admits client requests, and routes them to the shard, core or member that serves them.

use cored_store::txn::{self, Footprint};
use cored_store::types::{CoreId, KeyRange, LaneId};

use crate::control_state::cost_bytes;
use crate::engine::core::replies::{FollowerRequest, RequestStage};
use crate::engine::message::requests::Message;
use crate::engine::message::{Origin, operations};
use crate::engine::requests::backpressure::STARTED_MAX;
use crate::engine::{Engine, turn::Effects};
use crate::request::{Error, Reply, ReplyBody, Request, RequestId};

enum RequestRoute {
    /// To the lane that owns all its keys.
    Lane(LaneId),
    /// A read that spans several shards.
    ShardedRead,
    /// A write that spans several shards, logged in the lowest of their lanes.
    CrossShard(LaneId),
    Coordinator,
    /// To this core, because the request involves no keys.
    Here,
}

impl Engine {
    /// Handles a request from a client or forwarded by another member.
    pub(crate) fn request(&mut self, id: RequestId, request: Request, fx: &mut Effects) {
        let core = &mut self.core;
        if core.is_stopping() {
            return core.replies.deliver(id, Err(Error::Stopped), fx);
        }
        if let Request::PeerHash { member, revision, within_ms } = request {
            return self.forwarding.request_digest(core, id, (member, within_ms), revision, fx);
        }
        if matches!(request, Request::Status) && core.is_restored() {
            // The status is available without a leader.
            return self.reads.begin_status(core, id, fx);
        }
        if !core.is_leading() || core.replies.holds_back(id) {
            // Writes to a standby come only from the task that replicates the source cluster. Fail
            // them instead of forwarding, so that the task stops when leadership is lost.
            let changes = core.control.alarms.is_standby() && cost_bytes(&request).is_some();
            if changes || matches!(request, Request::Import(_)) {
                return core.replies.deliver(id, Err(Error::NoLeader), fx);
            }
            let (since_ms, stage) = (core.now_ms(), RequestStage::Waits);
            core.replies.as_follower.insert(id, FollowerRequest { request, since_ms, stage });
            return self.start_if_possible(id, fx);
        }
        core.replies.expect(id);
        if !core.members.is_alone {
            core.replies.confirming.add(id, &request);
        }
        if core.control.alarms.rejection(&request).is_none()
            && self.backpressure.holds_back(&request, core.now_ms())
        {
            return self.backpressure.wait(id, request);
        }
        self.dispatch(id, request, fx);
    }

    fn start_if_possible(&mut self, id: RequestId, fx: &mut Effects) {
        if let Some(request) = self.forwarding.start(&mut self.core, id, fx) {
            self.dispatch(id, request, fx);
        }
    }

    /// Restarts a request that the old leader rejected.
    pub(super) fn restart(&mut self, id: RequestId, fx: &mut Effects) {
        if !self.core.is_leading() {
            return self.start_if_possible(id, fx);
        }
        if let Some(waiting) = self.core.replies.as_follower.remove(&id) {
            self.request(id, waiting.request, fx);
        }
    }

    pub(crate) fn start_waiting(&mut self, fx: &mut Effects) {
        let waiting: Vec<_> = self.core.replies.as_follower.keys().copied().collect();
        waiting.into_iter().for_each(|id| self.start_if_possible(id, fx));
    }

    /// Routes a request to the local shard or core that can serve it.
    pub(super) fn dispatch(&mut self, id: RequestId, mut request: Request, fx: &mut Effects) {
        let core = &mut self.core;
        if matches!(request, Request::Status) {
            return self.reads.begin_status(core, id, fx);
        }
        self.reports.requests += 1;
        if let Request::Slice(slice) = &mut request {
            // Each slice is read from one shard.
            slice.keys = core.control.map.first_subrange(&slice.keys);
        }
        let origin = Origin { core: core.id, id };
        match self.route(&request) {
            RequestRoute::Lane(lane) => match self.core.core_of(lane) {
                to if to == self.core.id => {
                    self.requests.receive(&mut self.core, origin, lane, request, fx);
                }
                to => self.core.post(to, Message::Request { id, lane, request }, fx),
            },
            RequestRoute::ShardedRead => {
                let Request::Range(range) = request else { unreachable!("it reads a range") };
                self.reads.ranges.begin(&mut self.core, id, range, fx);
            }
            RequestRoute::CrossShard(lane) => {
                let to = self.core.core_of(lane);
                self.core.send(to, operations::Message::CrossShard { origin, request }, fx);
            }
            RequestRoute::Coordinator => {
                self.core.send(CoreId(0), Message::Command { id, request }, fx);
            }
            RequestRoute::Here => {
                let core = &mut self.core;
                let body = core
                    .control
                    .auth
                    .admit(id.permit)
                    .map(|()| ReplyBody::Done)
                    .map_err(Error::from);
                if matches!(request, Request::ReadIndex) && core.configured_at > core.position() {
                    return core.reply_at(core.configured_at, origin, body);
                }
                let revision = core.revision();
                core.reply(id, body.map(|body| Reply { revision, body }), fx);
            }
        }
    }

    fn route(&self, request: &Request) -> RequestRoute {
        let map = &self.core.control.map;
        match request {
            Request::Put(put) => RequestRoute::Lane(map.lane_of(&put.key)),
            Request::Range(range) => {
                let keys = KeyRange::from_request(&range.key, &range.range_end);
                map.sole_owner(&keys).map_or(RequestRoute::ShardedRead, RequestRoute::Lane)
            }
            Request::Slice(slice) => RequestRoute::Lane(map.lane_of(&slice.keys.start)),
            Request::DeleteRange(delete) => {
                let keys = KeyRange::from_request(&delete.key, &delete.range_end);
                self.route_to_owners(std::iter::once(&keys))
            }
            Request::Txn(txn) => {
                if let Some(key) = txn::sole_key(txn) {
                    return RequestRoute::Lane(map.lane_of(key));
                }
                self.route_to_owners(Footprint::of(txn).ranges.iter())
            }
            Request::Compact { .. }
            | Request::LeaseGrant { .. }
            | Request::LeaseRevoke { .. }
            | Request::LeaseKeepAlive { .. }
            | Request::LeaseTimeToLive { .. }
            | Request::LeaseLeases
            | Request::CheckLeaseKeys { .. }
            | Request::HashKv { .. }
            | Request::Members(_)
            | Request::Hash
            | Request::Alarm(_)
            | Request::Publish(_)
            | Request::Downgrade { .. }
            | Request::Auth { .. }
            | Request::Limits(_)
            | Request::Import(_)
            | Request::Checkpoint => RequestRoute::Coordinator,
            Request::ReadIndex | Request::Watermark => RequestRoute::Here,
            Request::Status | Request::PeerHash { .. } => unreachable!("it has no route"),
        }
    }

    /// Routes to the lane that owns all of `ranges`. If they span several lanes, the lowest one
    /// logs the write.
    fn route_to_owners<'a>(&self, ranges: impl Iterator<Item = &'a KeyRange>) -> RequestRoute {
        let map = &self.core.control.map;
        let mut lanes = Vec::new();
        for range in ranges {
            match map.sole_owner(range) {
                Some(lane) => lanes.push(lane),
                None => lanes.extend(map.split(range).into_iter().map(|(_, lane)| lane)),
            }
        }
        let lowest = lanes.iter().copied().min().unwrap_or(LaneId(0));
        if lanes.iter().all(|lane| *lane == lowest) {
            RequestRoute::Lane(lowest)
        } else {
            RequestRoute::CrossShard(lowest)
        }
    }

    pub(crate) fn start_throttled(&mut self, fx: &mut Effects) {
        for _ in 0..STARTED_MAX {
            let Some((id, request)) = self.backpressure.next(self.core.now_ms()) else { return };
            if self.core.is_stopping() {
                self.core.replies.deliver(id, Err(Error::Stopped), fx);
            } else {
                self.dispatch(id, request, fx);
            }
        }
        self.core.want_turn_if(!self.backpressure.is_empty());
    }
}
