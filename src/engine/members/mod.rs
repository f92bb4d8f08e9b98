//! The members of the cluster, and how they change (R15).
//!
//! ```text
//! core 0      checks ─▶ logs the new configuration in lane 0 ─▶ it is committed ─▶ answers
//! any member  all its lanes switch to it
//! leader      logs an entry in each lane ─▶ all are committed ─▶ the next change begins
//! ```
//!
//! A new member gets its vote when it has caught up and the list has its mark. The leader checks that in each turn, and then
//! logs one more configuration. Until then a quorum does not need the new member. That is
//! necessary, because it may need a new checkpoint, which cannot be made while a quorum is missing.
//!
//! The list also has the mark of each member's data directory, so that an empty directory cannot take the place of one
//! that is lost (`cluster::check_marks`). The first list with marks is committed before the cluster answers clients.
//!
//! One member is added, removed or promoted at a time, so that a quorum of the old configuration
//! and one of the new have a member in common. A configuration counts as soon as it is committed in
//! lane 0, whatever the epoch.
//!
//! The client's answer does not wait for the other lanes. When a cluster of one member grows, they
//! commit only after the second member has started, and its operator starts it after the answer.

pub mod changes;
pub mod membership;

use std::sync::Arc;

use crate::engine::lanes::proposals::TrackedRecord;
use crate::engine::{Effects, Engine, LaneState};
use crate::keys::CoreId;
use crate::redo::{Configuration, Record};
use membership::Membership;

#[derive(Debug)]
pub enum Message {
    /// Lane 0 has committed a list of members. All lanes of the receiving core switch to it.
    Switch { configuration: Arc<Configuration> },
    /// A lane of the sending core has committed an entry under the newest list of members.
    Configured,
    /// To the core of lane 0: a joining member has nearly all entries of all lanes of `core`.
    CaughtUp { core: CoreId, member: u64 },
}

impl Message {
    pub fn is_of_epoch(&self) -> bool {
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
        before.for_each(|member| self.log.tell_if_removed(core, member, fx));
        changes::tell_members(core, fx);
        if !core.members.has_vote() {
            // An earlier leader may have removed this member. raft-rs drops the proposals of a
            // leader that is no member.
            if core.lanes.iter().any(|state| state.group.is_leader()) {
                core.note_why_lead_ends("it has no vote any more");
            }
            for state in &mut core.lanes {
                // The others may still elect it.
                if state.group.is_leader() || state.group.stands_for().is_some() {
                    state.group.step_down();
                }
            }
            return self.check_lead(fx);
        }
        if !core.leads() {
            return;
        }
        if core.members.is_alone {
            core.answers.confirm_all(fx);
        }
        if let Some(coordinator) = &mut self.coordinator {
            coordinator.leading.members.answer(core, fx);
        }
        let epoch = core.epoch();
        for lane in core.lanes.iter().map(LaneState::lane).collect::<Vec<_>>() {
            core.log(lane, TrackedRecord::Configured, &Record::NoOp { epoch });
        }
    }
}
