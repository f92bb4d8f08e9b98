//! The set of active alarms and the requests they forbid. Deciding when to raise one happens
//! elsewhere.

use std::collections::BTreeSet;

use cored_proto::etcdserverpb as pb;
use cored_store::redo::FULL_MEMBER;
use cored_store::standby::is_fence;
use pb::AlarmType;

use crate::request::{Error, Request};

/// The active alarms, as (kind, member ID). Any integer is a valid kind, as in etcd.
///
/// [`FULL_MEMBER`] is an internal kind, raised for a member whose disk or memory is full. Clients
/// see it as `NOSPACE`. The leader clears it automatically, whereas a real `NOSPACE` alarm stays
/// until an operator clears it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Alarms(BTreeSet<(i32, u64)>);

impl FromIterator<pb::AlarmMember> for Alarms {
    fn from_iter<T: IntoIterator<Item = pb::AlarmMember>>(alarms: T) -> Alarms {
        Alarms(alarms.into_iter().map(|alarm| (alarm.alarm, alarm.member_id)).collect())
    }
}

impl Alarms {
    /// Raises or clears a member's alarm, and returns whether anything changed. Clearing `NOSPACE`
    /// also clears [`FULL_MEMBER`], because clients see the two as one alarm.
    pub fn set(&mut self, alarm: i32, member: u64, on: bool) -> bool {
        if on {
            return self.0.insert((alarm, member));
        }
        let mut has_changed = self.0.remove(&(alarm, member));
        if alarm == AlarmType::Nospace as i32 {
            has_changed |= self.0.remove(&(FULL_MEMBER, member));
        }
        has_changed
    }

    /// The (kind, member ID) pairs as logged, including internal kinds.
    pub fn logged(&self) -> impl Iterator<Item = (i32, u64)> {
        self.0.iter().copied()
    }

    pub fn is_raised(&self, alarm: AlarmType) -> bool {
        self.of(alarm as i32).next().is_some()
    }

    /// Whether a standby cluster has fenced this cluster: raised an alarm that stops all writes
    /// here, so that the standby can take over.
    pub fn is_fenced(&self) -> bool {
        self.logged().any(|(alarm, member_id)| is_fence(&pb::AlarmMember { member_id, alarm }))
    }

    /// The alarms of one kind as clients see them. Kind 0 (`NONE`) selects all.
    pub fn of(&self, alarm: i32) -> impl Iterator<Item = pb::AlarmMember> {
        let any = alarm == AlarmType::None as i32;
        let no_space = AlarmType::Nospace as i32;
        let shown = move |(kind, member_id)| match kind {
            // The member also has a real `NOSPACE` alarm, which must not be listed twice.
            FULL_MEMBER if self.0.contains(&(no_space, member_id)) => None,
            FULL_MEMBER => Some(pb::AlarmMember { member_id, alarm: no_space }),
            alarm => Some(pb::AlarmMember { member_id, alarm }),
        };
        self.logged().filter_map(shown).filter(move |shown| any || shown.alarm == alarm)
    }

    /// Returns the error for `request` if an alarm forbids it. As in etcd, `CORRUPT` forbids all
    /// writes, `NOSPACE` forbids those that grow the store, and reads are always allowed.
    pub fn rejection(&self, request: &Request) -> Option<Error> {
        if self.0.is_empty() {
            return None;
        }
        self.rejection_of_write(request.cost_bytes()?)
    }

    /// Like [`Alarms::rejection`], for a write that can add `cost_bytes` to the store.
    pub fn rejection_of_write(&self, cost_bytes: u64) -> Option<Error> {
        if self.is_raised(AlarmType::Corrupt) {
            Some(Error::Corrupt)
        } else if cost_bytes > 0 && self.is_raised(AlarmType::Nospace) {
            Some(Error::NoSpace)
        } else {
            None
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn alarms_are_kept_by_kind_and_member() {
        let mut alarms = Alarms::default();
        assert!(alarms.set(1, 9, true) && !alarms.set(1, 9, true));
        assert!(alarms.set(7, 5, true) && alarms.set(1, 3, true));
        let members =
            |alarms: &Alarms, kind| alarms.of(kind).map(|a| a.member_id).collect::<Vec<_>>();
        assert_eq!(members(&alarms, 0), [3, 9, 5]);
        assert_eq!(members(&alarms, 1), [3, 9]);
        assert!(alarms.is_raised(AlarmType::Nospace) && !alarms.is_raised(AlarmType::Corrupt));
        assert!(alarms.set(1, 3, false) && !alarms.set(1, 3, false));
        assert_eq!(members(&alarms, 1), [9]);
    }

    #[test]
    fn clients_see_a_full_disk_as_no_space() {
        let mut alarms = Alarms::default();
        let no_space = AlarmType::Nospace as i32;
        assert!(alarms.set(FULL_MEMBER, 3, true) && alarms.is_raised(AlarmType::Nospace));
        assert!(alarms.set(no_space, 3, true), "the quota is reached, too");
        let shown = [pb::AlarmMember { member_id: 3, alarm: no_space }];
        assert_eq!(alarms.of(0).collect::<Vec<_>>(), shown, "one alarm");
        assert!(alarms.set(FULL_MEMBER, 3, false));
        assert_eq!(alarms.of(no_space).collect::<Vec<_>>(), shown, "the quota is still reached");
        assert!(alarms.set(FULL_MEMBER, 3, true) && alarms.set(no_space, 3, false));
        assert_eq!(alarms, Alarms::default(), "an operator clears both");
    }
}
