//! The source cluster of a simulated standby. To take over, a replicator fences it: it raises an
//! alarm there that blocks writes.
//!
//! The source is a model with three members, each of which can lose its peers or fall silent. It
//! executes each request immediately, and loses nothing unless it is [broken](Source::apply_break). The replicators are the real ones.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use cored_engine::request::Request;
use cored_proto::call::ClusterIdentity;
use cored_proto::coredpb::LimitListResponse;
use cored_proto::history::Changes;
use cored_proto::mvccpb::{Event, KeyValue, event::EventType};
use cored_proto::{Method, authpb, etcdserverpb as pb};
use cored_store::auth::Store;
use cored_store::redo::{Auth, Change, Write};
use cored_store::types::{LeaseId, Revision};
use prost::Message;

use super::checker::as_txn;
use super::model::{LimitsModel, Takeover};
use super::states::{States, digest, keys_of_lease, range};
use super::violation::{Violation, expect_equal};

/// The client URLs of the source's members.
pub(super) const URLS: [&str; 3] = ["source-1", "source-2", "source-3"];

/// The source's identity until it is restored.
pub(super) const FIRST_IDENTITY: ClusterIdentity =
    ClusterIdentity { cluster_id: 1, incarnation: 7 };

/// The fence of another standby.
const RIVALS_FENCE: u64 = 0xfe2c;

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) enum MemberState {
    #[default]
    Up,
    /// It has lost its peers, but still responds from its own state.
    Cut,
    /// The standby does not reach it, but its peers do.
    Silent,
}

/// A call that raises or clears an alarm. It can take effect long after its caller gave up.
pub(super) struct AlarmCall {
    pub(super) number: u64,
    pub(super) fence: u64,
    pub(super) on: bool,
}

/// What can end the history that a standby follows.
#[derive(Clone, Copy, Debug)]
pub(super) enum Break {
    /// It loses this many revisions and keeps its identity, as an old copy of its directory would.
    Forced(i64),
    /// Likewise, with a new cluster ID.
    Restored(i64),
    /// Like `Forced`, and its clients then repeat the lost revisions. One value differs, but `HashKV`
    /// is the same.
    Rewritten(i64),
    /// It is compacted at its latest revision.
    Compacted,
    /// All its members fall silent permanently.
    Lost,
}

/// The cluster that the standby replicates from.
#[derive(Default)]
pub(super) struct Source {
    states: States,
    leases: BTreeMap<LeaseId, i64>,
    compacted: Revision,
    pub(super) users: Store,
    limits: LimitsModel,
    /// The IDs of the alarms that replicators have raised to block writes.
    fences: BTreeSet<u64>,
    pub(super) members: [MemberState; 3],
    /// The calls that are on their way, and the number of all so far.
    pub(super) alarm_calls: Vec<AlarmCall>,
    pub(super) alarm_count: u64,
    /// The replicators' clock.
    pub(super) now: Duration,
    /// The history before the break, if there was one.
    earlier: Option<States>,
    restores: u64,
    /// Counts the events that close all connections.
    pub(super) restarts: u64,
    pub(super) is_lost: bool,
    /// Whether another standby has taken over, and accepts writes.
    pub(super) has_rival: bool,
}

impl Source {
    pub(super) fn header(&self) -> pb::ResponseHeader {
        pb::ResponseHeader {
            cluster_id: FIRST_IDENTITY.cluster_id + self.restores,
            revision: self.states.latest().0,
            ..<_>::default()
        }
    }

    pub(super) fn identity(&self) -> ClusterIdentity {
        let incarnation = FIRST_IDENTITY.incarnation + self.restores;
        ClusterIdentity { cluster_id: self.header().cluster_id, incarnation }
    }

    pub(super) fn is_broken(&self) -> bool {
        self.earlier.is_some()
    }

    pub(super) fn apply_break(&mut self, kind: Break) {
        self.earlier.get_or_insert_with(|| self.states.clone());
        let latest = self.states.latest();
        match kind {
            Break::Forced(lost) | Break::Restored(lost) => {
                let last = Revision(latest.0 - lost).max(self.compacted).max(Revision::FIRST);
                self.states.truncate(last);
                for row in self.states.at(last).expect("it is kept").values() {
                    self.leases.extend(row.lease.is_some().then_some((row.lease, 10)));
                }
                self.restores += u64::from(matches!(kind, Break::Restored(_)));
                self.restarts += 1;
                // Often, its clients pass the old revision before the standby reconnects.
                for count in 0..2 * lost * (lost % 2) {
                    let key = Bytes::from(crate::client::KEYS[count as usize % 8]);
                    let value = "after the break".into();
                    self.serve(
                        &Request::Put(pb::PutRequest { key, value, ..<_>::default() }),
                        last,
                    );
                }
            }
            Break::Rewritten(lost) => {
                let last = Revision(latest.0 - lost).max(self.compacted).max(Revision::FIRST);
                let mut repeated = self.states.writes.split_off(&last.next());
                self.states.truncate(last);
                change_one_value(repeated.values_mut().flat_map(|writes| readable(writes)));
                repeated.into_values().for_each(|writes| self.states.push(writes));
                self.restarts += 1;
            }
            Break::Compacted => self.compacted = latest,
            Break::Lost => (self.is_lost, self.members) = (true, [MemberState::Silent; 3]),
        }
    }

    /// As etcd, fails at or below the compaction revision.
    pub(super) fn hash(&self, at: Revision) -> Result<pb::HashKvResponse, &'static str> {
        self.check_readable(at.0, self.compacted.next())?;
        let hash = digest(&self.states, at, self.compacted);
        Ok(pb::HashKvResponse { hash, compact_revision: self.compacted.0, ..<_>::default() })
    }

    fn check_readable(&self, at: i64, first: Revision) -> Result<(), &'static str> {
        match at {
            1.. if at < first.0 => Err("etcdserver: mvcc: required revision has been compacted"),
            _ if at > self.states.latest().0 => {
                Err("etcdserver: mvcc: required revision is a future revision")
            }
            _ => Ok(()),
        }
    }

    /// Executes a client request, unless it is rejected. Never compacts above `imported`, since the
    /// standby would then diverge.
    pub(super) fn serve(&mut self, request: &Request, imported: Revision) {
        if !self.is_serving() || !self.has_quorum() {
            return;
        }
        let latest = self.states.latest();
        let writes = match request {
            Request::LeaseGrant { id, ttl_s, .. } => {
                self.leases.entry(*id).or_insert(*ttl_s);
                return;
            }
            Request::LeaseRevoke { id, .. } => {
                self.leases.remove(id);
                let rows = self.states.at(latest).expect("the latest revision");
                let delete = |key: &Bytes| Write { key: key.clone(), change: Change::Delete };
                keys_of_lease(rows, *id).map(delete).collect()
            }
            Request::Limits(changes) => return self.limits.apply(changes),
            Request::Compact { revision, .. } => {
                self.compacted = self.compacted.max(imported.min(Revision(*revision)));
                return;
            }
            request => {
                let Some(txn) = as_txn(request) else { return };
                let leases = self.leases.keys().copied().collect();
                // A rejected transaction changes nothing.
                self.states.execute(&txn, latest, leases).map_or(Vec::new(), |(_, writes)| writes)
            }
        };
        if !writes.is_empty() {
            self.states.push(writes);
        }
    }

    /// Executes an administrator's request, unless it is rejected.
    pub(super) fn change_users(&mut self) {
        if self.is_serving() && self.has_quorum() {
            change_role(&mut self.users, "of the source");
        }
    }

    pub(super) fn is_serving(&self) -> bool {
        self.fences.is_empty() && !self.is_lost
    }

    fn has_quorum(&self) -> bool {
        self.members.iter().filter(|it| **it == MemberState::Cut).count() <= 1
    }

    /// Whether the standby gets linearizable responses from this member.
    pub(super) fn serves_at(&self, member: usize) -> bool {
        self.members[member] == MemberState::Up && self.has_quorum()
    }

    /// Lets another standby take over, if no fence is raised, or lets an operator undo that.
    pub(super) fn toggle_rival(&mut self) {
        if self.has_rival {
            // If the fence is gone, the violation must remain visible.
            self.has_rival = !self.fences.remove(&RIVALS_FENCE);
        } else if self.is_serving() {
            self.has_rival = true;
            self.fences.insert(RIVALS_FENCE);
        }
    }

    /// Executes the alarm call at this index.
    pub(super) fn deliver(&mut self, at: usize) {
        let AlarmCall { fence, on, .. } = self.alarm_calls.remove(at);
        if on {
            self.fences.insert(fence);
        } else {
            self.fences.remove(&fence);
        }
    }

    pub(super) fn compacted(&self) -> Revision {
        self.compacted
    }

    /// Responds to a replicator's read, or returns the error's text.
    pub(super) fn read(&self, method: Method, request: &[u8]) -> Result<Vec<u8>, &'static str> {
        let header = Some(self.header());
        Ok(match method {
            Method::Range => {
                let request = pb::RangeRequest::decode(request).expect("a range");
                self.check_readable(request.revision, self.compacted)?;
                let at = if request.revision > 0 {
                    Revision(request.revision)
                } else {
                    self.states.latest()
                };
                let rows = self.states.at(at).expect("it is readable");
                pb::RangeResponse { header, ..range(&request, rows) }.encode_to_vec()
            }
            Method::LeaseLeases => {
                let leases = self.leases.keys().map(|id| pb::LeaseStatus { id: id.0 }).collect();
                pb::LeaseLeasesResponse { header, leases }.encode_to_vec()
            }
            Method::LeaseTimeToLive => {
                let id = pb::LeaseTimeToLiveRequest::decode(request).expect("a lease").id;
                let ttl = self.leases.get(&LeaseId(id)).copied().unwrap_or(0);
                // No remaining time, because nobody renews a lease here.
                pb::LeaseTimeToLiveResponse { granted_ttl: ttl, ..<_>::default() }.encode_to_vec()
            }
            Method::Alarm => {
                let alarm = |id: &u64| pb::AlarmMember {
                    member_id: *id,
                    alarm: pb::AlarmType::Corrupt.into(),
                };
                pb::AlarmResponse { header, alarms: self.fences.iter().map(alarm).collect() }
                    .encode_to_vec()
            }
            Method::AuthStatus => {
                let auth_revision = self.users.revision();
                pb::AuthStatusResponse { header, enabled: false, auth_revision }.encode_to_vec()
            }
            Method::Status => Vec::new(),
            Method::LimitList => {
                LimitListResponse { header, limits: self.limits.list() }.encode_to_vec()
            }
            other => unreachable!("a replicator does not call {other:?}"),
        })
    }

    /// The events of a revision, if it exists yet.
    pub(super) fn changes(&self, at: Revision) -> Option<Changes> {
        let event = |Write { key, change }: &Write| {
            let kv = KeyValue { key: key.clone(), mod_revision: at.0, ..<_>::default() };
            let (kind, kv) = match change.clone() {
                Change::Delete => (EventType::Delete, kv),
                Change::Put { value, create, version, lease } => (
                    EventType::Put,
                    KeyValue { value, create_revision: create.0, version, lease: lease.0, ..kv },
                ),
            };
            Event { r#type: kind.into(), kv: Some(kv), prev_kv: None }
        };
        Some(Changes {
            revision: at.0,
            events: self.states.writes.get(&at)?.iter().map(event).collect(),
        })
    }

    /// Checks that a standby has one history of the source up to its takeover. After
    /// a planned takeover, it must have everything, and exactly the same leases, users and limits.
    pub(super) fn check(&self, here: &States, takeover: &Takeover) -> Result<(), Violation> {
        let last = takeover.revision;
        if !self.is_lost {
            expect_equal("the leases after a takeover", &takeover.leases, &self.leases)?;
            expect_equal("the users after a takeover", &*takeover.users, &self.users)?;
            expect_equal("the limits after a takeover", &takeover.limits, &self.limits)?;
        }
        let is_prefix = |there: &States| there.writes.range(..=last).eq(here.writes.range(..=last));
        // If the source has compacted the differences away, the same keys are all that can be asked.
        let has_same_keys = |at: Revision| {
            let all =
                pb::RangeRequest { key: "\0".into(), range_end: "\0".into(), ..<_>::default() };
            let keys = |states: &States| states.at(at).ok().map(|rows| range(&all, rows).kvs);
            keys(&self.states) == keys(here)
        };
        let continues = is_prefix(&self.states)
            || self.is_broken() && self.compacted > Revision::ZERO && has_same_keys(last);
        let is_right = if self.is_lost {
            continues || self.earlier.as_ref().is_some_and(is_prefix)
        } else {
            continues && last == self.states.latest()
        };
        if is_right {
            Ok(())
        } else {
            Err(Violation::new(format!("up to {last}, the standby has no history of its source")))
        }
    }
}

/// The last write of each key in one revision. No read can return an earlier one.
fn readable(writes: &mut [Write]) -> Vec<&mut Write> {
    let last: BTreeMap<_, _> = writes.iter_mut().map(|write| (write.key.clone(), write)).collect();
    last.into_values().collect()
}

/// Changes the first value that is long enough, and keeps the CRC-32C of anything that contains it.
fn change_one_value<'a>(writes: impl Iterator<Item = &'a mut Write>) {
    /// Adding the CRC's own polynomial to a message does not change the remainder.
    const POLYNOMIAL: [u8; 5] = [0xf1, 0x76, 0xec, 0x05, 0x01];
    for write in writes {
        if let Change::Put { value, .. } = &mut write.change
            && value.len() >= POLYNOMIAL.len()
        {
            let mut changed = value.to_vec();
            changed.iter_mut().zip(POLYNOMIAL).for_each(|(byte, term)| *byte ^= term);
            assert_eq!(crc32c::crc32c(&changed), crc32c::crc32c(value));
            *value = changed.into();
            return;
        }
    }
}

/// Adds the role `name`, or removes it if it exists.
pub(super) fn change_role(users: &mut Store, name: &'static str) {
    let role = authpb::Role { name: name.into(), ..<_>::default() };
    let role = if users.role(name).is_some() { None } else { Some(role) };
    let revision = users.revision() + 1;
    users.apply(&Auth { revision, roles: vec![(name.into(), role)], ..Auth::default() });
}
