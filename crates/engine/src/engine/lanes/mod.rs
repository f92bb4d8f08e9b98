//! A core's lanes: their shards, their in-flight records, and the log that they share.
//!
//! ```text
//! state        one lane and its shard
//! proposals    uncommitted records and unfinished revisions (R2, R3)
//! log_writer   logs the Raft groups' records, and sends their messages once those are durable (R15)
//! ```

pub mod log_writer;
pub mod proposals;
pub mod state;

use cored_store::types::{CoreId, LaneId};

use crate::engine::{Effects, Engine, epoch, members};
use log_writer::LaneProgress;
use proposals::TrackedRecord;

impl Engine {
    pub(in crate::engine) fn lane_progressed(
        &mut self,
        lane_index: usize,
        done: LaneProgress,
        fx: &mut Effects,
    ) {
        if let Some(number) = done.confirmed {
            self.coordinate(|it, core| it.leading.rounds.ended(core, number, fx));
        }
        let Some(last) = done.committed.last() else { return };
        let core = &mut self.core;
        let (lane, index) = (core.lanes[lane_index].lane(), last.index);
        // The next parts of a large revision can now be proposed, or all parts applied.
        core.want_turn_if(core.lanes[lane_index].proposals.has_parts());
        let items = core.lanes[lane_index].proposals.commit(index);
        core.lanes[lane_index].group.applied(index);
        core.order.set_committed(lane, index);
        let mut is_configured = !core.is_leading() && lane == LaneId(0);
        for (index, item) in items {
            match item {
                TrackedRecord::Epoch => {
                    self.coordinate(|it, core| it.epoch_start.committed(core, index, fx));
                }
                TrackedRecord::Members => is_configured = true,
                TrackedRecord::Configured => {
                    self.core.send(CoreId(0), members::Message::Configured, fx)
                }
                TrackedRecord::Control(number) => {
                    self.coordinate(|it, core| it.leading.records.committed(core, number, index));
                }
            }
        }
        if is_configured
            && let Some(configuration) = members::changes::latest_configuration(&done.committed)
        {
            // Without the commit index, a restarted member could request votes from removed
            // members.
            self.log.log_members(&mut self.core, configuration.version, fx);
            members::changes::send_configuration(&mut self.core, configuration, fx);
        }
        if !self.core.is_leading() {
            epoch::follower::send_committed(&mut self.core, lane_index, done.committed, fx);
        }
    }
}
