//! Changes to alarms, users and roles, limits, the standby's state, and published member names and
//! client URLs. Except for the names and URLs, the coordinator checks changes against the
//! *proposed state*, which includes the records that are logged but not yet in effect.

use std::sync::Arc;

use cored_proto::etcdserverpb as pb;
use cored_store::auth::{self, Principal};
use cored_store::redo::Control;
use cored_store::standby::{SourceRecord, Standby, StandbyChange, is_fence};
use cored_store::tenants::{self, Limit};
use pb::AlarmType;
use pb::alarm_request::AlarmAction;

use super::records::{ControlRecords, OnEffect};
use crate::control_state::Alarms;
use crate::engine::{core::Core, message::Origin};
use crate::request::{Error, MemberError, ReplyBody};

/// The limit on raised alarms. It is needed because a client may raise alarms of any kind for any
/// ID, and every status response lists them all.
const ALARMS_MAX: usize = 64;

/// The state as it will be once all logged records are in effect.
#[derive(Default)]
pub struct ProposedState {
    alarms: Alarms,
    auth: Arc<auth::Store>,
    limits: tenants::Table,
    standby: Standby,
}

impl ProposedState {
    /// Copies the current control state on becoming leader.
    pub fn begin(&mut self, core: &Core) {
        self.alarms.clone_from(&core.control.alarms);
        self.auth.clone_from(&core.control.auth);
        self.limits.clone_from(&core.control.limits);
        self.standby.clone_from(&core.control.standby);
    }

    /// Raises an alarm for `member`. Returns false if it is already raised.
    pub fn raise(
        &mut self,
        core: &mut Core,
        records: &mut ControlRecords,
        member: u64,
        alarm: i32,
    ) -> bool {
        let changes = self.alarms.set(alarm, member, true);
        if changes {
            records.log(core, Control::Alarm { member, alarm, on: true }, OnEffect::Nothing);
        }
        changes
    }

    /// Clears the alarms of type `kind` of all members.
    pub fn clear(&mut self, core: &mut Core, records: &mut ControlRecords, kind: i32) {
        let over = self.alarms.logged().filter(|(alarm, _)| *alarm == kind);
        for (alarm, member) in over.collect::<Vec<_>>() {
            self.alarms.set(alarm, member, false);
            records.log(core, Control::Alarm { member, alarm, on: false }, OnEffect::Nothing);
        }
    }

    pub fn standby(&self) -> &Standby {
        &self.standby
    }

    /// Replaces the standby's record of its source cluster. The change restricts no writes, so it
    /// bypasses `ControlRecords`, which would wait for all cores to apply it.
    pub fn replace_source(&mut self, core: &mut Core, source: Arc<SourceRecord>) {
        self.standby.source = Arc::clone(&source);
        core.log_control(Control::Source(source));
    }

    /// Promotes the standby, and responds once that is in effect on all cores.
    pub fn end_following(&mut self, core: &mut Core, records: &mut ControlRecords, origin: Origin) {
        self.standby.apply(&StandbyChange::Promote);
        let record = Control::Standby(StandbyChange::Promote);
        records.log(core, record, OnEffect::Reply(origin, Ok(ReplyBody::Done)));
    }

    /// Lists, raises or clears alarms. As in etcd, the response to a change contains that alarm, or
    /// nothing if the alarm to clear was not raised.
    pub fn alarm(
        &mut self,
        core: &mut Core,
        records: &mut ControlRecords,
        origin: Origin,
        request: pb::AlarmRequest,
    ) {
        let pb::AlarmRequest { action, member_id, alarm } = request;
        let on = match AlarmAction::try_from(action) {
            Ok(AlarmAction::Activate) => true,
            Ok(AlarmAction::Deactivate) => false,
            Ok(AlarmAction::Get) | Err(_) => {
                let alarms = core.control.alarms.of(alarm).collect();
                return core.reply_state(origin, Ok(ReplyBody::Alarms(alarms)));
            }
        };
        if alarm == AlarmType::None as i32 {
            return core.reply_state(origin, Ok(ReplyBody::Alarms(Vec::new())));
        }
        if on && !self.has_room_for(core, pb::AlarmMember { member_id, alarm }) {
            return core.reply_state(origin, Err(Error::TooManyRequests));
        }
        let changes = self.alarms.set(alarm, member_id, on);
        let reported =
            if on || changes { vec![pb::AlarmMember { member_id, alarm }] } else { Vec::new() };
        let reply = Ok(ReplyBody::Alarms(reported));
        // While earlier changes are pending, log a record even if it changes nothing, so that the
        // reply waits until they are in effect.
        if changes || !records.is_empty() {
            let record = Control::Alarm { member: member_id, alarm, on };
            records.log(core, record, OnEffect::Reply(origin, reply));
        } else {
            core.reply_after_writes(origin, reply);
        }
    }

    /// Whether `new` may be raised. `ALARMS_MAX` does not apply to an alarm that is already raised,
    /// or to the alarms that protect the data:
    ///
    /// - `NOSPACE` or `CORRUPT` for an actual member.
    /// - The first fence: the alarm with which a standby stops writes here in order to take over.
    fn has_room_for(&self, core: &Core, new: pb::AlarmMember) -> bool {
        if self.alarms.logged().count() < ALARMS_MAX {
            return true;
        }
        if is_fence(&new) && !self.alarms.is_fenced() {
            return true;
        }
        let is_member =
            core.members.configuration.members.iter().any(|member| member.id == new.member_id);
        let stops_writes = matches!(new.alarm(), AlarmType::Nospace | AlarmType::Corrupt);
        let is_raised = self.alarms.of(new.alarm).any(|raised| raised == new);
        (is_member && stops_writes) || is_raised
    }

    /// Changes users or roles, if the caller `by` is permitted to. Permission is checked against
    /// all changes logged so far, so the reply must wait until they are in effect. If some are
    /// pending, a request that changes nothing logs a no-op, and its reply waits for that record.
    pub fn change_auth(
        &mut self,
        core: &mut Core,
        records: &mut ControlRecords,
        origin: Origin,
        by: Option<&Principal>,
        command: &auth::Command,
    ) {
        let change = self.auth.check_admin(by).and_then(|()| self.auth.change(command));
        let bytes_max = core.order.usage().memory.control_bytes_max();
        let (control, reply) = match change {
            Ok(Some(change)) if self.auth.would_exceed(&change, bytes_max) => {
                (Control::NoOp, Err(Error::NoSpace))
            }
            Ok(Some(change)) => {
                Arc::make_mut(&mut self.auth).apply(&change);
                (Control::Auth(change), Ok(ReplyBody::Done))
            }
            Ok(None) => (Control::NoOp, Ok(ReplyBody::Done)),
            Err(rejection) => (Control::NoOp, Err(rejection.into())),
        };
        if control == Control::NoOp && records.is_empty() {
            // The request may duplicate an earlier change, whose reply is still waiting for writes
            // that were admitted before that change. This reply must wait for them too (R13).
            return core.reply_after_writes(origin, reply);
        }
        records.log(core, control, OnEffect::Reply(origin, reply));
    }

    /// Sets or removes limits of users and prefixes. The change is rejected if it grows the table
    /// of limits and the table then takes too much memory.
    pub fn change_limits(
        &mut self,
        core: &mut Core,
        records: &mut ControlRecords,
        origin: Origin,
        changes: Vec<Limit>,
    ) {
        let mut changed = self.limits.clone();
        changed.apply(&changes);
        let shards = usize::from(core.lane_count);
        let bytes = changed.memory_bytes(shards);
        let bytes_max = core.order.usage().memory.control_bytes_max();
        if bytes > bytes_max && bytes > self.limits.memory_bytes(shards) {
            return core.reply_state(origin, Err(Error::NoSpace));
        }
        self.limits = changed;
        records.log(core, Control::Limits(changes), OnEffect::Reply(origin, Ok(ReplyBody::Done)));
    }

    /// Logs the changes that give a standby the limits of its source.
    pub fn copy_limits(&mut self, core: &mut Core, changes: Vec<Limit>) {
        self.limits.apply(&changes);
        core.log_control(Control::Limits(changes));
    }

    /// Replaces all users and roles with those of the source cluster.
    pub fn replace_users(
        &mut self,
        core: &mut Core,
        records: &mut ControlRecords,
        origin: Origin,
        users: &auth::Store,
    ) {
        let change = self.auth.diff_to(users);
        Arc::make_mut(&mut self.auth).apply(&change);
        records.log(core, Control::Auth(change), OnEffect::Reply(origin, Ok(ReplyBody::Done)));
    }
}

/// Logs a member's published name and client URLs.
pub fn publish_member(core: &mut Core, origin: Origin, member: pb::Member) {
    if core.members.voters.excludes(member.id) {
        return core.reply_state(origin, Err(MemberError::NotFound.into()));
    }
    if core.control.published.get(&member.id) == Some(&member) {
        return core.reply_state(origin, Ok(ReplyBody::Done));
    }
    let at = core.log_control(Control::Member(member));
    core.reply_at(at, origin, Ok(ReplyBody::Done));
}
