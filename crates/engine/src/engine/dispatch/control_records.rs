//! Applies control records (leases, users, alarms, compactions, range maps) to each core's copy of
//! the control state, and updates what depends on it (R13).

use cored_proto::etcdserverpb as pb;
use cored_store::format_version::Downgrade;
use cored_store::redo::{Control, Record};
use cored_store::types::CoreId;

use crate::engine::message::control::{ControlChange, Message};
use crate::engine::message::moves::RangeMove;
use crate::engine::turn::{Effects, LogEvent};
use crate::engine::{Engine, members};

impl Engine {
    /// Applies a change to this core's copy of the control state and acknowledges it to the
    /// coordinator.
    pub(super) fn control_record(
        &mut self,
        from: CoreId,
        number: u64,
        change: ControlChange,
        fx: &mut Effects,
    ) {
        match change {
            ControlChange::Ended(leases) => {
                for &lease in leases.iter() {
                    self.core.control.leases.revoke(lease);
                    if let Some(coordinator) = &mut self.coordinator {
                        coordinator.leases.ends.gone(&mut self.core, lease);
                    }
                }
            }
            ControlChange::Logged(control, range_move) => {
                self.apply_control(control, range_move, fx);
            }
        }
        self.core.send(from, Message::Done { number }, fx);
    }

    /// Applies the control records that this core received as a follower, once W has reached their
    /// stamps.
    pub(crate) fn take_effect(&mut self, fx: &mut Effects) {
        let watermark = self.core.order.watermark();
        while let Some(record) = self.follower.next_control(watermark) {
            match record {
                // Each member has its own range map (R10).
                Record::Control { control: Control::Map { .. }, .. } => {}
                Record::Control { control, .. } => self.apply_control(control, None, fx),
                record => self.core.control.apply(&record),
            }
        }
    }

    /// Updates this core's control state and everything on this core that depends on it.
    pub(crate) fn apply_control(
        &mut self,
        control: Control,
        range_move: Option<RangeMove>,
        fx: &mut Effects,
    ) {
        let core = &mut self.core;
        if let Control::Alarm { member, alarm, on } = control
            && core.is_coordinator()
            && core.control.alarms.clone().set(alarm, member, on)
        {
            let alarm = pb::AlarmMember { member_id: member, alarm };
            fx.log_events.push(LogEvent::Alarm { alarm, on });
        }
        let revokes = matches!(&control, Control::Auth(change) if core.control.auth.is_access_revoked_by(change));
        core.control.change(&control);
        if revokes {
            self.watches.check_permissions(core, &mut self.reads, fx);
        }
        match control {
            // Followers need no lease clock. A new leader builds one; see `Leases::begin`.
            Control::Grant { .. } | Control::Remaining(_) if !core.is_leading() => {}
            Control::Grant { lease, ttl_s } => {
                if let Some(coordinator) = &mut self.coordinator {
                    coordinator.leases.ends.clock.grant(lease, ttl_s, 0, core.now_ms());
                }
            }
            Control::Remaining(leases) => {
                if let Some(coordinator) = &mut self.coordinator {
                    coordinator.leases.ends.clock.logged(&leases);
                }
            }
            Control::Compact(at) => {
                core.lanes.iter_mut().for_each(|state| state.shard.compact(at));
                self.garbage.is_due = true;
                core.want_turn();
            }
            Control::Alarm { .. } | Control::Auth(_) => {}
            Control::Version(version) => {
                if version.downgrade == Downgrade::Written {
                    for state in &mut core.lanes {
                        state.newer_formats_index = state.group.commit_index();
                    }
                }
                if let Some(coordinator) = &mut self.coordinator {
                    coordinator.checkpoint.version_changed();
                    fx.log_events.push(LogEvent::Version(version));
                }
            }
            Control::Member(_) => members::publish_members(core, fx),
            Control::Map { .. } => {
                if let Some(coordinator) = &mut self.coordinator {
                    coordinator.moves.mapped();
                }
                core.map_changed(range_move, fx);
            }
        }
    }

    /// The index in lane 0 up to which all committed control records have taken effect.
    pub(crate) fn effective_index(&self) -> u64 {
        self.coordinator.as_ref().map_or(u64::MAX, |it| it.leading.records.effective_index())
    }
}
