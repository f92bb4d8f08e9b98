//! Runs the steps of the core's [queue of work](crate::engine::core::work).

use cored_store::probe::probe;
use cored_store::types::LaneId;

use crate::engine::core::replies::is_forwarded;
use crate::engine::core::work::{Class, Work};
use crate::engine::message::Origin;
use crate::engine::requests::shard::{self, Arrival};
use crate::engine::{Engine, turn::Effects};
use crate::request::{Error, Request, RequestId};

impl Engine {
    /// Handles a new single-key request whose key this core owns. A request from this core's own
    /// client bypasses the queue. One that a follower forwarded goes through [`Engine::submit`].
    #[inline]
    pub(super) fn submit_local(
        &mut self,
        id: RequestId,
        lane: LaneId,
        request: Request,
        fx: &mut Effects,
    ) {
        let origin = Origin { core: self.core.id, id };
        if is_forwarded(id) {
            return self.submit(Work::Request(origin, lane, request), fx);
        }
        // A request from this core's own client needs no budget, because the drive loop stops
        // taking such requests when the turn's time is up.
        self.core.turn.meter.begin_timed_step();
        shard::process(&mut self.core, origin, lane, request, Arrival::First, fx);
        self.core.turn.meter.end_timed_step();
    }

    /// Does `work` now if nothing waits before it and the turn has budget left, or queues it. Reads
    /// of key ranges or history (`Class::Read`) are always queued, so that writes come first.
    pub(super) fn submit(&mut self, work: Work, fx: &mut Effects) {
        let class = work.class();
        if class != Class::Read && self.work.is_empty() && self.core.turn.meter.has_budget() {
            self.run_step(work, fx);
        } else {
            self.work.push(class, work);
        }
    }

    /// Resumes the operations whose values have arrived from the disk, and then does queued work,
    /// until the turn's budget is spent.
    pub(crate) fn drain_work(&mut self, fx: &mut Effects) {
        self.resume_with_values(fx);
        while self.core.turn.meter.has_budget()
            && let Some(work) = self.work.pop()
        {
            let class = work.class();
            let keys = self.run_step(work, fx);
            self.work.charge(class, keys);
            // The step may have sent its operation's next message to this same core.
            self.run_local(fx);
        }
        if !self.work.is_empty() {
            probe("work waits for the next turn");
            self.core.want_turn();
        }
    }

    /// Runs one item of work, and returns its cost in key visits.
    fn run_step(&mut self, work: Work, fx: &mut Effects) -> usize {
        self.core.turn.meter.begin_step();
        match work {
            Work::Request(origin, lane, request) => {
                shard::process(&mut self.core, origin, lane, request, Arrival::First, fx);
            }
            Work::Read(from, read) => shard::process_read(&mut self.core, from, read, fx),
            Work::Operation(message) => super::on_operation_step(self, message, fx),
            Work::Unlatched(lane) => {
                let has_resumed_all = self.core.resume_unlatched(lane, fx);
                if !has_resumed_all {
                    probe("the waiters for a latch take several turns");
                    self.work.push(Class::Latched, Work::Unlatched(lane));
                }
            }
        }
        self.core.turn.meter.end_step()
    }

    /// Removes a read from the queue, if it is still there, because its client is gone.
    pub(crate) fn abandon(&mut self, id: RequestId, fx: &mut Effects) {
        let origin = Origin { core: self.core.id, id };
        if self.work.remove_read(origin) {
            // No client receives this error. Replying frees the memory that was reserved for the
            // read's response.
            self.core.respond(origin, Err(Error::TooManyRequests), fx);
        }
    }
}
