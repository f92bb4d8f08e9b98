//! The coordinator's queue of control records that are not yet in effect on all cores (R13). A
//! record's *stamp* is the revision counter when it was logged. It takes effect once it is
//! committed and the watermark W has reached the stamp.

use std::collections::BTreeMap;

use cored_proto::etcdserverpb as pb;
use cored_store::auth;
use cored_store::format_version::ClusterVersion;
use cored_store::redo::{self, Control, Record};
use cored_store::types::{LaneId, LeaseId, Revision};

use crate::engine::core::{Core, TrackedRecord, WaitAction};
use crate::engine::message::control::{ControlChange, Message};
use crate::engine::message::moves::RangeMove;
use crate::engine::{message::Origin, turn::Effects};

/// What to do once a control record is in effect on all cores.
pub enum OnEffect {
    /// Respond to a compaction. With `true`, wait for garbage collection first.
    Compacted(Revision, bool, Origin),
    /// Report the completion of an automatic compaction that started at this time in milliseconds.
    AutoCompacted(Revision, u64),
    /// Respond to a lease grant, with the TTL in seconds.
    Granted(LeaseId, i64, Origin),
    /// Acknowledge a member's published name and client URLs.
    Published(Origin),
    /// Respond to a renewal, with each lease's TTL in seconds.
    Renewed(Vec<i64>, Revision, Origin),
    /// Acknowledge or reject a change to users or roles.
    Auth(Result<(), auth::AuthError>, Origin),
    /// Respond to an alarm change; `None` if there was no alarm to clear.
    Alarm(Option<pb::AlarmMember>, Origin),
    /// Respond to the operator who changed the cluster version, if any.
    Version(ClusterVersion, Option<Origin>),
    /// Acknowledge the standby's promotion.
    FollowingEnded(Origin),
    /// Resume the revocation operation, whose leases without keys are now revoked.
    LeasesRevoked,
    Nothing,
}

/// Pending control records, in log order.
#[derive(Default)]
pub struct ControlRecords {
    pending: BTreeMap<u64, PendingRecord>,
    latest: u64,
}

struct PendingRecord {
    stamp: Revision,
    change: ControlChange,
    /// The index of its entry, once committed.
    index: Option<u64>,
    sent: bool,
    acks: u16,
    then: OnEffect,
}

impl ControlRecords {
    pub fn is_empty(&self) -> bool {
        self.pending.is_empty()
    }

    pub fn log(&mut self, core: &mut Core, control: Control, then: OnEffect) {
        self.log_change(core, control, None, then);
    }

    pub fn log_map(&mut self, core: &mut Core, control: Control, range_move: RangeMove) {
        self.log_change(core, control, Some(range_move), OnEffect::Nothing);
    }

    fn log_change(
        &mut self,
        core: &mut Core,
        control: Control,
        range_move: Option<RangeMove>,
        then: OnEffect,
    ) {
        let stamp = core.order.counter();
        let record = Record::Control { stamp, control: control.clone() };
        let number = self.add(stamp, ControlChange::Logged(control, range_move), then);
        core.log(LaneId(0), TrackedRecord::Control(number), &record);
    }

    pub fn log_revocations(&mut self, core: &mut Core, leases: &[LeaseId]) {
        let at = core.order.counter();
        let number = self.add(at, ControlChange::Ended(leases.into()), OnEffect::LeasesRevoked);
        let release = core.release();
        let state = core.lane(LaneId(0));
        for &lease in leases {
            let record = Record::Revoke { at, lease, writes: Vec::new() };
            redo::encode(state.proposals.batch(), &record, release);
        }
        state.add_item(TrackedRecord::Control(number), Some(at));
    }

    fn add(&mut self, stamp: Revision, change: ControlChange, then: OnEffect) -> u64 {
        self.latest += 1;
        let pending = PendingRecord { stamp, change, index: None, sent: false, acks: 0, then };
        self.pending.insert(self.latest, pending);
        self.latest
    }

    /// Called when a record is committed at `index` in lane 0. It takes effect once W reaches its
    /// stamp.
    pub fn committed(&mut self, core: &mut Core, number: u64, index: u64) {
        let pending = self.pending.get_mut(&number).expect("logged by this engine");
        pending.index = Some(index);
        core.waiting.push(pending.stamp, WaitAction::TakeEffect(number));
    }

    /// Sends a committed record to all cores once W has reached its stamp. Stamps ascend, so
    /// records are sent in log order.
    pub fn release(&mut self, core: &mut Core, number: u64, fx: &mut Effects) {
        let pending = self.pending.get_mut(&number).expect("a pending record");
        pending.sent = true;
        let change = || Message::TakeEffect { number, change: pending.change.clone() };
        core.send_to_all(change, fx);
    }

    /// The index in lane 0 up to which all committed control records have taken effect, or
    /// `u64::MAX` if none is waiting.
    pub fn effective_index(&self) -> u64 {
        let next = self.pending.values().find(|pending| !pending.sent);
        next.and_then(|pending| pending.index).map_or(u64::MAX, |index| index - 1)
    }

    /// Counts one core's acknowledgement. After the last one, returns the record's follow-up
    /// action.
    pub fn done(&mut self, core: &Core, number: u64) -> Option<OnEffect> {
        let pending = self.pending.get_mut(&number).expect("a pending record");
        pending.acks += 1;
        if pending.acks < core.core_count {
            return None;
        }
        self.pending.remove(&number).map(|pending| pending.then)
    }
}
