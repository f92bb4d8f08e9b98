//! The control state as a plain sequential function of the history's records.
//!
//! It also rejects records that no correct leader logs, such as a key with an unknown lease.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use cored_engine::control_state::ControlState;
use cored_engine::route::RangeMap;
use cored_proto::{authpb, etcdserverpb as pb};
use cored_store::auth::{self, ROOT};
use cored_store::format_version::ClusterVersion;
use cored_store::lease::LoggedLease;
use cored_store::redo::{Change, Control, Epoch, FULL_MEMBER, Write};
use cored_store::standby::{Standby, StandbyChange};
use cored_store::tenants::{Kind, Limit};
use cored_store::types::{LeaseId, Position, Revision};

use crate::client::OWNED_LEASES_MAX;
use crate::states::{Rows, keys_of_lease};

/// The replicated state, apart from keys and members.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct ControlModel {
    pub(super) leases: BTreeMap<LeaseId, LoggedLease>,
    /// The leases that count toward a user's limit.
    pub(super) owners: BTreeMap<LeaseId, Bytes>,
    pub(super) auth: Arc<auth::Store>,
    pub(super) limits: LimitsModel,
    /// By alarm type and member ID.
    pub(super) alarms: BTreeSet<(i32, u64)>,
    pub(super) compacted: Revision,
    pub(super) epoch: Epoch,
    standby: Standby,
    version: ClusterVersion,
    map: RangeMap,
    roster: Vec<pb::Member>,
}

/// The maxima, by subject and kind.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct LimitsModel(BTreeMap<(Bytes, Kind), i64>);

impl LimitsModel {
    pub(super) fn apply(&mut self, changes: &[Limit]) {
        for limit in changes {
            let key = (limit.subject.clone(), limit.kind());
            match limit.max {
                ..0 => self.0.remove(&key),
                max => self.0.insert(key, max),
            };
        }
    }

    pub(super) fn get(&self, subject: &Bytes, kind: Kind) -> Option<i64> {
        self.0.get(&(subject.clone(), kind)).copied()
    }

    pub(super) fn list(&self) -> Vec<Limit> {
        let limit = |((subject, kind), max): (&(Bytes, Kind), &i64)| Limit {
            kind: (*kind).into(),
            subject: subject.clone(),
            max: *max,
            ..Limit::default()
        };
        self.0.iter().map(limit).collect()
    }
}

/// A standby's last imported revision, and its control state then.
#[derive(Default)]
pub(super) struct Takeover {
    pub(super) revision: Revision,
    /// The TTLs of the leases, except those that have ended.
    pub(super) leases: BTreeMap<LeaseId, i64>,
    pub(super) users: Arc<auth::Store>,
    pub(super) limits: LimitsModel,
}

impl ControlModel {
    /// Copies the state of a core or checkpoint, for comparison.
    pub(super) fn of(state: &ControlState) -> ControlModel {
        let mut limits = LimitsModel::default();
        limits.apply(&state.limits.limits());
        ControlModel {
            leases: state.leases.iter().collect(),
            owners: state.leases.owners().map(|(lease, user)| (lease, user.clone())).collect(),
            limits,
            auth: Arc::clone(&state.auth),
            alarms: state.alarms.logged().collect(),
            compacted: state.compacted,
            epoch: state.epoch.clone(),
            standby: state.standby.clone(),
            version: state.version,
            map: state.map.clone(),
            roster: state.roster.clone(),
        }
    }

    /// The takeover, if the record `control` at `revision` is one.
    pub(super) fn takeover(&self, control: &Control, revision: Revision) -> Option<Takeover> {
        let ttls =
            self.leases.iter().map(|(id, it)| (*id, it.ttl_s)).filter(|(_, ttl_s)| *ttl_s > 0);
        matches!(control, Control::Standby(StandbyChange::Promote)).then(|| Takeover {
            revision,
            leases: ttls.collect(),
            users: Arc::clone(&self.auth),
            limits: self.limits.clone(),
        })
    }

    /// The alarms as clients see them.
    pub(super) fn shown_alarms(&self) -> BTreeSet<(i32, u64)> {
        let shown = |&(alarm, member): &(i32, u64)| match alarm {
            FULL_MEMBER => (pb::AlarmType::Nospace as i32, member),
            _ => (alarm, member),
        };
        self.alarms.iter().map(shown).collect()
    }

    /// The limit that applies to `user`: its own, or else the default unless it has the root role.
    pub(super) fn limit_of(&self, user: &Bytes, kind: Kind) -> Option<i64> {
        let own = self.limits.get(user, kind);
        let inherits =
            |it: &authpb::User| it.name == *user && !it.roles.iter().any(|it| it == ROOT);
        match self.limits.get(&Bytes::new(), kind) {
            Some(default) if own.is_none() && self.auth.users().any(inherits) => Some(default),
            _ => own,
        }
    }

    /// Applies the control record that follows position `before`, whose keys are `rows`.
    pub(super) fn apply(
        &mut self,
        control: &Control,
        before: Position,
        rows: &Rows,
    ) -> Result<(), String> {
        match control {
            Control::Grant { lease, ttl_s } => {
                // A TTL of 0 starts the revocation of an existing lease.
                let before = self.leases.insert(*lease, LoggedLease { ttl_s: *ttl_s, left_s: 0 });
                // A standby takes each TTL from its source, where the ID may have been granted again.
                if before.is_some() != (*ttl_s == 0) && !self.standby.is_active {
                    return Err(format!("{lease:?} is granted {ttl_s} s after {before:?}"));
                }
            }
            Control::Revoke(leases) => {
                for lease in leases {
                    if let Some(key) = keys_of_lease(rows, *lease).next() {
                        return Err(format!("{lease:?} is revoked without its key {key:?}"));
                    }
                    self.revoke(*lease)?;
                }
            }
            Control::Remaining(remaining) => {
                for (lease, left_s) in remaining {
                    self.leases.entry(*lease).and_modify(|lease| lease.left_s = *left_s);
                }
            }
            Control::Compact(at) if *at <= self.compacted || *at > before.revision => {
                return Err(format!("a compaction at {at} follows one at {}", self.compacted));
            }
            Control::Compact(at) => self.compacted = *at,
            Control::Alarm { member, alarm, on: true } => {
                self.alarms.insert((*alarm, *member));
            }
            Control::Alarm { member, alarm, on: false } => {
                self.alarms.remove(&(*alarm, *member));
                // Clients see the two as one alarm.
                if *alarm == pb::AlarmType::Nospace as i32 {
                    self.alarms.remove(&(FULL_MEMBER, *member));
                }
            }
            Control::Auth(change) => Arc::make_mut(&mut self.auth).apply(change),
            Control::Standby(_) | Control::Source(_) if !self.standby.is_active => {
                return Err(format!("{control:?} is logged, but the cluster is not a standby"));
            }
            Control::Standby(change) => self.standby.apply(change),
            Control::Source(source) => self.standby.source = Arc::clone(source),
            Control::Version(version) => self.version = *version,
            Control::Roster(roster) => self.roster.clone_from(roster),
            Control::Move { range, to } if self.map.source(range, *to).is_some() => {
                self.map = self.map.moved(range, *to);
            }
            Control::Epoch(epoch)
                if epoch.resume != before || epoch.number <= self.epoch.number =>
            {
                return Err(format!("{epoch:?} follows epoch {}", self.epoch.number));
            }
            Control::Epoch(epoch) => self.epoch = epoch.clone(),
            Control::Map { .. } => return Err("only checkpoints contain a whole range map".into()),
            Control::Limits(changes) => self.limits.apply(changes),
            Control::LeaseOwner { lease, user } => {
                self.owners.insert(*lease, user.clone());
                if self.owners.len() > OWNED_LEASES_MAX || !self.leases.contains_key(lease) {
                    return Err(format!("the leases {:?} exceed their user's limit", self.owners));
                }
            }
            Control::Move { .. }
            | Control::Member(_)
            | Control::Forget(_)
            | Control::Origin(_)
            | Control::Quota(_)
            | Control::Archiver(_)
            | Control::NoOp => {}
        }
        Ok(())
    }

    pub(super) fn revoke(&mut self, lease: LeaseId) -> Result<(), String> {
        self.owners.remove(&lease);
        self.leases.remove(&lease).map(drop).ok_or_else(|| format!("{lease:?} is revoked twice"))
    }

    /// Checks that keys are attached only to existing leases.
    pub(super) fn check_writes(&self, writes: &[Write]) -> Result<(), String> {
        let is_missing = |lease: LeaseId| lease.is_some() && !self.leases.contains_key(&lease);
        let is_orphan =
            |it: &&Write| matches!(it.change, Change::Put { lease, .. } if is_missing(lease));
        match writes.iter().find(is_orphan) {
            Some(write) => Err(format!("the lease of {write:?} does not exist")),
            None => Ok(()),
        }
    }
}

impl fmt::Debug for ControlModel {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ControlModel {
            leases,
            owners,
            auth,
            limits,
            alarms,
            compacted,
            epoch,
            standby,
            version,
            map,
            roster,
        } = self;
        let lease = |(id, it): (&LeaseId, &LoggedLease)| (id.0, (it.ttl_s, it.left_s));
        let leases: BTreeMap<_, _> = leases.iter().map(lease).collect();
        let users = auth.users().count();
        let permit = auth.permit();
        write!(out, "(leases {leases:?}, {users} users with {permit:?}, alarms {alarms:?}, ")?;
        write!(out, "{limits:?}, owners {owners:?}, ")?;
        write!(out, "compacted at {compacted}, epoch {}, {version:?}, ", epoch.number)?;
        write!(out, "{standby:?}, range map {}, roster of {})", map.version(), roster.len())
    }
}
