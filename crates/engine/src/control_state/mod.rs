//! Control state: leases, alarms, users, the last compaction, and the range map.
//!
//! Only lane 0's redo records change it, in log order, so all cores and members agree on it,
//! including after a restart or a restore. A checkpoint stores it as the records returned by
//! [`ControlState::controls`].

mod alarms;

use std::collections::BTreeMap;
use std::sync::Arc;

pub use alarms::{Alarms, cost_bytes};

use cored_proto::etcdserverpb as pb;
use cored_store::auth;
use cored_store::format_version::ClusterVersion;
use cored_store::lease::{self, LoggedLease};
use cored_store::redo::{Configuration, Control, Record};
use cored_store::types::{LeaseId, Revision};

use crate::route::RangeMap;

/// The replicated state other than keys. The default is that of an empty store.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ControlState {
    pub map: RangeMap,
    pub leases: lease::Table,
    pub alarms: Alarms,
    pub auth: Arc<auth::Store>,
    /// Member names and client URLs, by member ID.
    pub published: BTreeMap<u64, pb::Member>,
    /// The revision of the last compaction; [`Revision::NEVER`] before the first one.
    pub compacted: Revision,
    /// Determines which formats the members may write and send.
    pub version: ClusterVersion,
    /// Revoked leases, indexed by the revision that deleted their keys. A lease is removed from
    /// `leases` before the watermark reaches that revision, so it is kept here for rollbacks and
    /// for checkpoints at a lower revision.
    ended: BTreeMap<Revision, (LeaseId, LoggedLease)>,
}

impl Default for ControlState {
    fn default() -> ControlState {
        ControlState {
            published: BTreeMap::new(),
            map: RangeMap::default(),
            leases: lease::Table::default(),
            alarms: Alarms::default(),
            auth: Arc::default(),
            compacted: Revision::NEVER,
            version: ClusterVersion::default(),
            ended: BTreeMap::new(),
        }
    }
}

impl ControlState {
    /// Returns `configuration` with the names and client URLs that its members have published.
    pub fn known_members(&self, configuration: &Configuration) -> Configuration {
        let known = |member: &pb::Member| match self.published.get(&member.id) {
            Some(pb::Member { name, client_ur_ls, .. }) => pb::Member {
                name: name.clone(),
                client_ur_ls: client_ur_ls.clone(),
                ..member.clone()
            },
            None => member.clone(),
        };
        let members = configuration.members.iter().map(known).collect();
        Configuration { members, ..configuration.clone() }
    }

    /// Applies a record of lane 0.
    pub fn apply(&mut self, record: &Record) {
        match record {
            Record::Control { control, .. } => self.change(control),
            Record::Revoke { lease, .. } => {
                self.leases.revoke(*lease);
            }
            Record::Write { .. }
            | Record::NoOp { .. }
            | Record::Epoch { .. }
            | Record::Members(_) => {}
        }
    }

    /// Applies a control record. Idempotent.
    pub fn change(&mut self, control: &Control) {
        match control {
            Control::Grant { lease, ttl_s } => self.leases.grant(*lease, *ttl_s),
            Control::Remaining(leases) => {
                leases.iter().for_each(|(lease, left_s)| self.leases.set_left(*lease, *left_s));
            }
            Control::Compact(at) => self.compacted = self.compacted.max(*at),
            Control::Alarm { member, alarm, on } => {
                self.alarms.set(*alarm, *member, *on);
            }
            // A checkpoint may hold newer users than the records replayed after it, which must not
            // roll them back. On a standby the auth revision is the source's, and may decrease.
            Control::Auth(change) if self.auth.is_after(change) && !self.alarms.is_standby() => {}
            Control::Auth(change) => Arc::make_mut(&mut self.auth).apply(change),
            Control::Member(member) => {
                self.published.insert(member.id, member.clone());
            }
            Control::Map { version, ranges } => {
                self.map = RangeMap::new(*version, ranges.clone());
            }
            Control::Version(version) => self.version = *version,
        }
    }

    /// Revokes a lease whose keys are deleted at revision `at`, which is still above the watermark.
    pub fn revoke_lease_at(&mut self, lease: LeaseId, at: Revision) {
        if let Some(logged) = self.leases.revoke(lease) {
            self.ended.insert(at, (lease, logged));
        }
    }

    /// Restores the leases revoked above `watermark`.
    pub fn drop_above(&mut self, watermark: Revision) {
        for (lease, logged) in self.ended.split_off(&watermark.next()).into_values() {
            self.leases.insert(lease, logged);
        }
    }

    /// The highest revision passed to [`ControlState::revoke_lease_at`], or zero if
    /// [`ControlState::prune_revoked`] has discarded them all.
    pub fn latest_revocation(&self) -> Revision {
        self.ended.last_key_value().map_or(Revision::ZERO, |(at, _)| *at)
    }

    /// Discards the leases revoked at or below `watermark`, since no earlier state is needed.
    pub fn prune_revoked(&mut self, watermark: Revision) {
        if self.ended.first_key_value().is_some_and(|(at, _)| *at <= watermark) {
            self.ended = self.ended.split_off(&watermark.next());
        }
    }

    /// Returns the control records that rebuild the state as of revision `at`, which must not be
    /// below the watermark last passed to [`ControlState::prune_revoked`].
    pub fn controls(&self, at: Revision) -> Vec<Control> {
        let (version, ranges) = (self.map.version(), self.map.starts().to_vec());
        let later = self.ended.range(at.next()..).map(|(_, lease)| *lease);
        let leases: BTreeMap<LeaseId, LoggedLease> = self.leases.iter().chain(later).collect();
        let left = leases.iter().filter(|(_, logged)| logged.left_s > 0);
        let left = left.map(|(lease, logged)| (*lease, logged.left_s)).collect();
        let mut controls = vec![Control::Map { version, ranges }, Control::Compact(self.compacted)];
        let grants = leases.iter().map(|(lease, logged)| (*lease, logged.ttl_s));
        controls.extend(grants.map(|(lease, ttl_s)| Control::Grant { lease, ttl_s }));
        controls.push(Control::Remaining(left));
        let raised = |(alarm, member)| Control::Alarm { member, alarm, on: true };
        controls.extend(self.alarms.logged().map(raised));
        controls.extend(self.published.values().cloned().map(Control::Member));
        if !self.auth.is_empty() {
            controls.push(Control::Auth(self.auth.record()));
        }
        if self.version != ClusterVersion::default() {
            controls.push(Control::Version(self.version));
        }
        controls
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use cored_proto::authpb;
    use cored_store::format_version::Downgrade;
    use cored_store::redo::{Auth, FULL_DISK};
    use cored_store::types::LaneId;

    use super::*;

    #[test]
    fn a_state_is_rebuilt_from_its_records() {
        let user = authpb::User { name: "root".into(), ..Default::default() };
        let auth = Auth { users: vec![("root".into(), Some(user))], ..Auth::default() };
        let ranges = vec![(Bytes::new(), LaneId(0)), ("m".into(), LaneId(1))];
        let mut state = ControlState::default();
        for control in [
            Control::Map { version: 7, ranges },
            Control::Grant { lease: LeaseId(2), ttl_s: 60 },
            Control::Grant { lease: LeaseId(-1), ttl_s: 10 },
            Control::Remaining(vec![(LeaseId(2), 30), (LeaseId(9), 1)]),
            Control::Alarm { member: 3, alarm: 1, on: true },
            Control::Alarm { member: 5, alarm: FULL_DISK, on: true },
            Control::Alarm { member: 4, alarm: 1, on: true },
            Control::Alarm { member: 4, alarm: 1, on: false },
            Control::Member(pb::Member { id: 3, name: "old".into(), ..Default::default() }),
            Control::Member(pb::Member { id: 3, name: "new".into(), ..Default::default() }),
            Control::Compact(Revision(5)),
            Control::Compact(Revision(4)),
            Control::Auth(auth),
            Control::Version(ClusterVersion { downgrade: Downgrade::Begun, ..Default::default() }),
        ] {
            state.change(&control);
        }
        let mut again = ControlState::default();
        state.controls(Revision(9)).iter().for_each(|control| again.change(control));
        assert_eq!(again, state);
        assert_eq!((state.leases.len(), state.compacted), (2, Revision(5)));
    }

    #[test]
    fn replaying_a_record_does_not_roll_back_users() {
        let auth = |revision, enabled| Control::Auth(Auth { revision, enabled, ..Auth::default() });
        let records = [auth(2, false), auth(2, true), auth(3, false), auth(3, true)];
        let mut state = ControlState::default();
        for record in &records {
            let before = state.clone();
            state.change(record);
            assert_ne!(state, before);
        }
        for record in &records {
            state.change(record);
            assert_eq!((state.auth.revision(), state.auth.is_enabled()), (3, true));
        }
        state.change(&Control::Alarm { member: 0, alarm: cored_store::redo::FOLLOWS, on: true });
        state.change(&records[0]);
        assert_eq!(state.auth.revision(), 2, "the source was restored");
    }

    #[test]
    fn a_revoked_lease_is_still_part_of_earlier_states() {
        let mut state = ControlState::default();
        state.leases.insert(LeaseId(1), LoggedLease { ttl_s: 60, left_s: 20 });
        let before = state.controls(Revision(4));
        state.revoke_lease_at(LeaseId(1), Revision(5));
        assert_eq!((state.leases.len(), state.latest_revocation()), (0, Revision(5)));
        assert_eq!(state.controls(Revision(4)), before);
        assert!(
            !state.controls(Revision(5)).contains(&Control::Grant { lease: LeaseId(1), ttl_s: 60 })
        );
        state.prune_revoked(Revision(4));
        assert_eq!(state.controls(Revision(4)), before);
        state.prune_revoked(Revision(5));
        assert_eq!(state.latest_revocation(), Revision::ZERO);
    }
}
