//! An operator raises, lists and clears alarms, including a standby's fence.
//!
//! Only a single member gets them. In a cluster, a forwarded request could raise its alarm long after
//! its client has given up, when the run expects writes to succeed.

use cored_engine::request::Request;
use cored_proto::etcdserverpb as pb;
use cored_store::redo::FULL_MEMBER;
use cored_store::standby::fence_id;
use pb::AlarmType;
use pb::alarm_request::AlarmAction;

use super::World;
use super::finish::EarlyStop;

impl World {
    /// Clears an alarm more often than it raises one, so that most writes succeed.
    pub(super) fn change_an_alarm(&mut self) {
        if self.is_down(0) {
            return;
        }
        let alarms =
            [(AlarmType::Nospace, 1), (AlarmType::Corrupt, 1), (AlarmType::Corrupt, fence_id(1))];
        let (alarm, member_id) = alarms[self.random.index(alarms.len())];
        let request = match self.request_to_clear() {
            _ if self.random.one_in(5) => request(AlarmAction::Get, 0, 0),
            Some(clear) if !self.random.one_in(4) => clear,
            _ if self.random.coin() => request(AlarmAction::Activate, alarm as i32, member_id),
            _ => request(AlarmAction::Deactivate, alarm as i32, member_id),
        };
        self.send_request(0, request);
    }

    /// Ends all faults, and then the alarms.
    pub(super) fn clear_alarms(&mut self) -> Result<(), EarlyStop> {
        self.end_faults();
        self.run_until_idle()?;
        while let Some(request) = self.request_to_clear() {
            self.send_request(0, request);
            self.run_until_idle()?;
        }
        Ok(())
    }

    /// The request that clears one of the operator's alarms, if any is raised.
    fn request_to_clear(&self) -> Option<Request> {
        let mut alarms = self.invariants.history.latest().control.alarms.iter();
        let (alarm, member_id) = alarms.find(|(alarm, _)| *alarm != FULL_MEMBER)?;
        Some(request(AlarmAction::Deactivate, *alarm, *member_id))
    }
}

fn request(action: AlarmAction, alarm: i32, member_id: u64) -> Request {
    Request::Alarm(pb::AlarmRequest { action: action as i32, member_id, alarm })
}
