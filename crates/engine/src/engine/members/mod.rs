//! Cluster membership and membership changes (R14).
//!
//! ```text
//! core 0      validates ─▶ logs the new configuration in lane 0 ─▶ it is committed ─▶ responds
//! any member  all its lanes switch to it
//! leader      logs an entry in each lane ─▶ all are committed ─▶ the next change starts
//! ```
//!
//! A new member becomes a voter once it has caught up and the membership records its directory ID.
//! The leader checks this every turn and then logs another configuration. Until then, the quorum
//! must not depend on the new member: it may need a new checkpoint, which cannot be created without
//! a quorum.
//!
//! The membership records each member's directory ID, so that an empty data directory cannot take
//! the place of a lost one (`cluster::check_data_identity`). The first membership with directory
//! IDs is committed before the cluster serves clients.
//!
//! Members are added, removed or promoted one at a time, so that old and new quorums overlap. A
//! configuration takes effect as soon as it is committed in lane 0, regardless of the epoch.
//!
//! The client's response does not wait for the other lanes. When a single-member cluster grows,
//! they commit only after the second member starts, and the operator starts it only after the
//! response.

pub mod changes;
pub mod membership;

use std::sync::Arc;

use cored_store::redo::{Configuration, Record};
use cored_store::types::CoreId;

use crate::engine::lanes::proposals::TrackedRecord;
use crate::engine::{Effects, Engine, LaneState};
use membership::Membership;

#[derive(Debug)]
pub enum Message {
    /// Lane 0 has committed a configuration. All of the receiver's lanes switch to it.
    Switch { configuration: Arc<Configuration> },
    /// One of the sender's lanes has committed an entry under the latest configuration.
    Configured,
    /// To the coordinator: a joining member has nearly all entries of the lanes of `core`.
    CaughtUp { core: CoreId, member: u64 },
}

impl Message {
    pub fn is_epoch_scoped(&self) -> bool {
        matches!(self, Message::Configured | Message::CaughtUp { .. })
    }
}

pub fn receive(engine: &mut Engine, message: Message, fx: &mut Effects) {
    match message {
        Message::Switch { configuration } => engine.configure(configuration, fx),
        Message::Configured => {
            engine.coordinate(|it, core| it.leading.members.lane_configured(core, fx));
        }
        Message::CaughtUp { core: from, member } => {
            engine.coordinate(|it, core| it.leading.members.caught_up(core, from, member));
        }
    }
}

impl Engine {
    /// Switches all lanes of this core to a committed configuration.
    fn configure(&mut self, configuration: Arc<Configuration>, fx: &mut Effects) {
        let core = &mut self.core;
        if !configuration.replaces(&core.members.configuration) {
            return;
        }
        let before = core.members.others();
        changes::note_changes(core, &configuration, fx);
        core.members = Membership::new(core.members.id, configuration);
        let voters = &core.members.voters;
        core.lanes.iter_mut().for_each(|state| state.group.configure(voters));
        core.want_turn();
        before.for_each(|member| self.log.notify_if_removed(core, member, fx));
        changes::publish_members(core, fx);
        if !core.members.has_vote() {
            // An earlier leader may have removed this member. raft-rs drops proposals from a leader
            // that is not a member.
            if core.lanes.iter().any(|state| state.group.is_leader()) {
                core.set_step_down_reason("it is no longer a voter");
            }
            for state in &mut core.lanes {
                // The others could still elect it.
                if state.group.is_leader() || state.group.campaign_term().is_some() {
                    state.group.step_down();
                }
            }
            return self.check_leadership(fx);
        }
        if !core.is_leading() {
            return;
        }
        if core.members.is_alone {
            core.replies.confirm_all(fx);
        }
        if let Some(coordinator) = &mut self.coordinator {
            coordinator.leading.members.reply(core, fx);
        }
        let epoch = core.epoch();
        for lane in core.lanes.iter().map(LaneState::lane).collect::<Vec<_>>() {
            core.log(lane, TrackedRecord::Configured, &Record::NoOp { epoch });
        }
    }
}
