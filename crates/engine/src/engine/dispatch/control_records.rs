//! Applies control records to each core's copy of the control state, and updates what depends on it
//! (R13). The leader, followers and recovery all use this code.

use cored_proto::etcdserverpb as pb;
use cored_store::format_version::Downgrade;
use cored_store::redo::Control;

use crate::engine::coordinator::{Coordinator, publish_quota};
use crate::engine::core::Core;
use crate::engine::message::moves::RangeMove;
use crate::engine::turn::{Effects, LogEvent};
use crate::engine::{Engine, members};

impl Engine {
    /// Advances this core's position to the watermark, and applies the control records up to there.
    ///
    /// Called before every input. A request therefore sees everything that was acknowledged before
    /// it arrived. Likewise, this core has reached the sender's position when it handles a message
    /// from another core.
    pub(crate) fn catch_up(&mut self, fx: &mut Effects) {
        self.core.load_position();
        while let Some(record) = self.core.cursor.next_record() {
            self.apply_control(record.control(), fx);
        }
    }

    pub(crate) fn apply_control(&mut self, control: &Control, fx: &mut Effects) {
        let core = &mut self.core;
        let mut revokes_access = false;
        let mut range_move = None;
        // These steps run before the record changes the control state. Most need the old state.
        match *control {
            // Setting the alarm in a copy shows whether the record changes anything.
            Control::Alarm { member, alarm, on }
                if core.is_coordinator() && core.control.alarms.clone().set(alarm, member, on) =>
            {
                let alarm = pb::AlarmMember { member_id: member, alarm };
                fx.log_events.push(LogEvent::Alarm { alarm, on });
            }
            Control::Auth(ref change) => {
                revokes_access = core.control.auth.is_access_revoked_by(change)
            }
            Control::Move { ref range, to } => {
                let from = core.control.map.source(range, to);
                range_move = from.map(|from| RangeMove { range: range.clone(), from, to });
            }
            // Whether the downgrade continues or is canceled, the records from here on use the older
            // formats. Remember where the newer ones end.
            Control::Version(_) if core.control.version.downgrade == Downgrade::Begun => {
                for state in &mut core.lanes {
                    state.newer_formats_index = state.group.commit_index();
                }
            }
            Control::Compact(at) => {
                for state in &mut core.lanes {
                    state.shard.compact(at);
                }
                self.garbage.is_due = true;
                core.want_turn();
            }
            _ => {}
        }
        let was_fenced = core.control.alarms.is_fenced();
        core.control.change(control);
        match control {
            Control::Limits(changes) => {
                core.update_tenants(changes);
                core.report_if_counted(fx);
            }
            // The users may have changed, and they inherit the default limits.
            Control::Auth(_) if core.control.limits.has_defaults() => core.update_tenants(&[]),
            Control::LeaseOwner { .. } | Control::Revoke(_) => core.meter_leases(),
            _ => {}
        }
        if revokes_access {
            self.watches.check_permissions(core, &mut self.reads, fx);
        }
        if let Some(range_move) = &range_move {
            core.range_moved(range_move);
        }
        let Some(coordinator) = &mut self.coordinator else { return };
        if let Some(range_move) = range_move {
            coordinator.moves.applied(range_move);
        }
        update_coordinator(coordinator, core, control, was_fenced, fx);
    }
}

/// Passes `control` to the coordinator once core 0 has applied it.
/// `was_fenced` describes the state before the record.
fn update_coordinator(
    coordinator: &mut Coordinator,
    core: &mut Core,
    control: &Control,
    was_fenced: bool,
    fx: &mut Effects,
) {
    match control {
        Control::Version(version) => {
            coordinator.checkpoint.version_changed(*version);
            fx.log_events.push(LogEvent::Version(*version));
        }
        Control::Quota(_) => publish_quota(core),
        // Run a turn to reject a queued membership change whose caller is no longer authorized.
        Control::Auth(_) if coordinator.members.has_waiting() => core.want_turn(),
        Control::Member(_) => members::publish_members(core, fx),
        // The fence is the alarm that a standby raises in this cluster to take over from it.
        // It blocks lease renewals, so give clients time to renew once it is cleared.
        Control::Alarm { .. } if was_fenced && !core.control.alarms.is_fenced() => {
            coordinator.leases.ends.clock.restart(core.now_ms());
        }
        // Only the leader tracks lease expiry. A new leader rebuilds it in `Leases::begin`.
        _ if core.is_leading() => coordinator.leases.applied(core, control),
        _ => {}
    }
}
