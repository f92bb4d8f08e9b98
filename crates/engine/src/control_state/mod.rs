//! Control state: leases, alarms, users, limits, the last compaction, the range map, published
//! member attributes, the roster, the standby's state, the quota, the archiver's last report, the
//! cluster version and the epoch.
//!
//! Only control records change this state. Each record is applied exactly once, in the order of the
//! positions. At a given position, the state is therefore the same on all cores and members (R13).
//! A checkpoint stores it as the records returned by [`ControlState::controls`].

mod alarms;

use std::collections::BTreeMap;
use std::sync::Arc;

pub use alarms::Alarms;

use bytes::Bytes;
use cored_proto::etcdserverpb as pb;
use cored_store::auth;
use cored_store::format_version::ClusterVersion;
use cored_store::lease;
use cored_store::redo::{ArchiverReport, Configuration, Control, Epoch};
use cored_store::standby::{SourceRecord, Standby, StandbyChange};
use cored_store::tenants;
use cored_store::types::Revision;

use crate::request::{Error, Request};
use crate::route::RangeMap;

/// The replicated state other than keys and the membership. The default is that of an empty store.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ControlState {
    pub map: RangeMap,
    pub leases: lease::Table,
    pub alarms: Alarms,
    pub auth: Arc<auth::Store>,
    /// The tenants' limits, per user and per key prefix.
    pub limits: tenants::Table,
    /// Member names and client URLs, by member ID. The next membership change that completes drops
    /// those of former members.
    pub published: BTreeMap<u64, pb::Member>,
    /// The names and peer URLs of the members that the cluster should have. Empty once the
    /// membership matches.
    pub roster: Vec<pb::Member>,
    pub standby: Standby,
    /// The revision of the last compaction; [`Revision::NEVER`] before the first one.
    pub compacted: Revision,
    /// The cluster's quota, which is negative for no limit. `None` until the voters have agreed on one.
    pub quota_bytes: Option<i64>,
    /// The last report of an archiver, while the cluster expects one.
    pub archiver: Option<ArchiverReport>,
    /// Determines which formats the members may write and send.
    pub version: ClusterVersion,
    pub epoch: Epoch,
}

impl Default for ControlState {
    fn default() -> ControlState {
        ControlState {
            published: BTreeMap::new(),
            roster: Vec::new(),
            standby: Standby::default(),
            map: RangeMap::default(),
            leases: lease::Table::default(),
            alarms: Alarms::default(),
            auth: Arc::default(),
            limits: tenants::Table::default(),
            compacted: Revision::NEVER,
            quota_bytes: None,
            archiver: None,
            version: ClusterVersion::default(),
            epoch: Epoch::default(),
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

    /// Returns the error for `request` if an alarm forbids it, or if it writes keys while this
    /// cluster is a standby. A standby's keys change only through imports from its source. Reads
    /// are always allowed.
    pub fn rejection(&self, request: &Request) -> Option<Error> {
        // `cost_bytes` is `None` for a read-only transaction.
        if self.standby.is_active
            && matches!(request, Request::Put(_) | Request::Txn(_) | Request::DeleteRange(_))
            && request.cost_bytes().is_some()
        {
            return Some(Error::NoLeader);
        }
        self.alarms.rejection(request)
    }

    /// Whether lease expiry is suspended. A corrupt store must not change on its own, and a
    /// standby's leases expire at the source.
    pub fn suspends_lease_expiry(&self) -> bool {
        self.alarms.is_raised(pb::AlarmType::Corrupt) || self.standby.is_active
    }

    /// Applies a control record.
    pub fn change(&mut self, control: &Control) {
        match control {
            Control::Grant { lease, ttl_s } => self.leases.grant(*lease, *ttl_s),
            Control::Remaining(leases) => {
                for (lease, left_s) in leases {
                    self.leases.set_left(*lease, *left_s);
                }
            }
            Control::Revoke(leases) => {
                for lease in leases {
                    self.leases.revoke(*lease);
                }
            }
            // Take the maximum, because the checkpoint that this member started from may already
            // include a later compaction; see `CheckpointBuild::compact`.
            Control::Compact(at) => self.compacted = self.compacted.max(*at),
            Control::Alarm { member, alarm, on } => {
                self.alarms.set(*alarm, *member, *on);
            }
            Control::Auth(change) => Arc::make_mut(&mut self.auth).apply(change),
            Control::Limits(limits) => self.limits.apply(limits),
            Control::LeaseOwner { lease, user } => self.leases.set_owner(*lease, user),
            Control::Member(member) => {
                self.published.insert(member.id, member.clone());
            }
            Control::Forget(members) => self.published.retain(|id, _| !members.contains(id)),
            Control::Map { version, ranges } => {
                self.map = RangeMap::new(*version, ranges.clone());
            }
            Control::Standby(change) => self.standby.apply(change),
            Control::Source(source) => self.standby.source = Arc::clone(source),
            Control::Roster(roster) => self.roster.clone_from(roster),
            Control::Quota(bytes) => self.quota_bytes = Some(*bytes),
            Control::Archiver(report) => self.archiver = *report,
            Control::Version(version) => {
                self.version = *version;
                // After a downgrade, no checkpoint may contain these records.
                if !version.release.has_cluster_quota() {
                    self.quota_bytes = None;
                }
                if !version.release.has_archiver_record() {
                    self.archiver = None;
                }
            }
            Control::Move { range, to } => {
                // A move has no effect unless the whole range belongs to one lane other than `to`.
                if self.map.source(range, *to).is_some() {
                    self.map = self.map.moved(range, *to);
                }
            }
            Control::Epoch(epoch) => self.epoch = epoch.clone(),
            Control::NoOp | Control::Origin(_) => {}
        }
    }

    /// Returns the control records that rebuild this state.
    pub fn controls(&self) -> impl Iterator<Item = Control> {
        self.controls_except_leases().into_iter().chain(lease_controls(&self.leases))
    }

    /// The part of [`ControlState::controls`] that does not grow with the store.
    pub(crate) fn controls_except_leases(&self) -> Vec<Control> {
        let map = Control::Map { version: self.map.version(), ranges: self.map.starts().to_vec() };
        let mut controls = vec![map, Control::Compact(self.compacted)];
        let limits = self.limits.limits();
        if !limits.is_empty() {
            controls.push(Control::Limits(limits));
        }
        let raised = |(alarm, member)| Control::Alarm { member, alarm, on: true };
        controls.extend(self.alarms.logged().map(raised));
        controls.extend(self.published.values().cloned().map(Control::Member));
        if self.standby.is_active {
            controls.push(Control::Standby(StandbyChange::Start));
        }
        if *self.standby.source != SourceRecord::default() {
            controls.push(Control::Source(Arc::clone(&self.standby.source)));
        }
        if !self.auth.is_empty() {
            controls.push(Control::Auth(self.auth.record()));
        }
        if self.version != ClusterVersion::default() {
            controls.push(Control::Version(self.version));
        }
        controls.extend(self.quota_bytes.map(Control::Quota));
        if self.archiver.is_some() {
            controls.push(Control::Archiver(self.archiver));
        }
        if !self.roster.is_empty() {
            controls.push(Control::Roster(self.roster.clone()));
        }
        if self.epoch != Epoch::default() {
            controls.push(Control::Epoch(self.epoch.clone()));
        }
        controls
    }
}

/// Returns the control records that rebuild `leases`. They are produced lazily, because collecting
/// them would take more memory than the leases themselves.
pub(crate) fn lease_controls(leases: &lease::Table) -> impl Iterator<Item = Control> {
    let left = leases.iter().filter(|(_, logged)| logged.left_s > 0);
    let left = left.map(|(lease, logged)| (lease, logged.left_s)).collect();
    let grants = leases.iter().map(|(lease, logged)| Control::Grant { lease, ttl_s: logged.ttl_s });
    let owner = |(lease, user): (_, &Bytes)| Control::LeaseOwner { lease, user: user.clone() };
    grants.chain([Control::Remaining(left)]).chain(leases.owners().map(owner))
}

#[cfg(test)]
mod tests {
    use cored_proto::authpb;
    use cored_store::format_version::{Downgrade, Release};
    use cored_store::redo::{Auth, FULL_MEMBER};
    use cored_store::types::{KeyRange, LaneId, LeaseId};

    use super::*;

    #[test]
    fn a_state_is_rebuilt_from_its_records() {
        let user = authpb::User { name: "root".into(), ..Default::default() };
        let auth = Auth { users: vec![("root".into(), Some(user))], ..Auth::default() };
        let ranges = vec![(Bytes::new(), LaneId(0)), ("m".into(), LaneId(1))];
        let source = SourceRecord { fences: vec![7], ..Default::default() };
        let mut state = ControlState::default();
        for control in [
            Control::Map { version: 7, ranges },
            Control::Grant { lease: LeaseId(2), ttl_s: 60 },
            Control::Grant { lease: LeaseId(-1), ttl_s: 10 },
            Control::Remaining(vec![(LeaseId(2), 30), (LeaseId(9), 1)]),
            Control::Alarm { member: 3, alarm: 1, on: true },
            Control::Alarm { member: 5, alarm: FULL_MEMBER, on: true },
            Control::Alarm { member: 4, alarm: 1, on: true },
            Control::Alarm { member: 4, alarm: 1, on: false },
            Control::Member(pb::Member { id: 3, name: "old".into(), ..Default::default() }),
            Control::Member(pb::Member { id: 3, name: "new".into(), ..Default::default() }),
            Control::Compact(Revision(5)),
            Control::Grant { lease: LeaseId(3), ttl_s: 10 },
            Control::Revoke(vec![LeaseId(3)]),
            Control::Move { range: KeyRange::single(b"a"), to: LaneId(1) },
            Control::Epoch(Epoch { number: 3, ..Epoch::default() }),
            Control::Auth(auth),
            Control::Standby(StandbyChange::Start),
            Control::Source(source.into()),
            Control::Limits(vec![tenants::Limit { subject: "ann".into(), ..Default::default() }]),
            Control::LeaseOwner { lease: LeaseId(2), user: "ann".into() },
            Control::Version(ClusterVersion { downgrade: Downgrade::Begun, ..Default::default() }),
        ] {
            state.change(&control);
        }
        let mut again = ControlState::default();
        state.controls().for_each(|control| again.change(&control));
        assert_eq!(again, state);
        assert_eq!((state.leases.len(), state.compacted), (2, Revision(5)));
    }

    #[test]
    fn a_roster_from_the_log_of_an_older_version_survives_a_checkpoint() {
        let version = |release| Control::Version(ClusterVersion { release, ..Default::default() });
        let roster = Control::Roster(vec![pb::Member::default()]);
        let mut state = ControlState::default();
        let older = Release::from_number(Release::OLDEST.number() - 1);
        for control in [version(older), roster, version(Release::OLDEST)] {
            state.change(&control);
        }
        let mut again = ControlState::default();
        state.controls().for_each(|control| again.change(&control));
        assert_eq!(again.roster.len(), 1);
    }

    #[test]
    fn the_quota_survives_a_checkpoint_but_not_a_downgrade() {
        let version = |release| Control::Version(ClusterVersion { release, ..Default::default() });
        let mut state = ControlState::default();
        state.change(&version(Release::OWN));
        state.change(&Control::Quota(7));
        let mut again = ControlState::default();
        state.controls().for_each(|control| again.change(&control));
        assert_eq!(again.quota_bytes, Some(7));
        state.change(&version(Release::OLDEST));
        assert_eq!(state.quota_bytes, None);
    }

    #[test]
    fn a_move_needs_exactly_one_other_owner() {
        let mut state = ControlState::default();
        let mut version_after = |start: &[u8], end: &[u8], to| {
            state.change(&Control::Move {
                range: KeyRange::from_request(start, end),
                to: LaneId(to),
            });
            state.map.version()
        };
        assert_eq!(version_after(b"m", b"x", 1), 1);
        assert_eq!([version_after(b"m", b"x", 1), version_after(b"a", b"n", 2)], [1, 1]);
        assert_eq!(version_after(b"c", b"a", 2), 1, "an empty range");
    }
}
