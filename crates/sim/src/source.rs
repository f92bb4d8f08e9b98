//! The source cluster of a simulated standby. To take over, a replicator *fences* it: it raises an
//! alarm there that blocks writes.
//!
//! The source is a model with three members, each of which can lose its peers or fall silent. It
//! executes each request immediately, and loses nothing. The replicators are the real ones.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use cored_engine::request::Request;
use cored_net::client::revisions::Changes;
use cored_proto::mvccpb::{Event, KeyValue, event::EventType};
use cored_proto::{Method, etcdserverpb as pb};
use cored_store::auth::Store;
use cored_store::redo::{Change, Write};
use cored_store::types::{LeaseId, Revision};
use prost::Message;

use super::checker::{States, Violation, as_txn, keys_of_lease};

/// The client URLs of the source's members.
pub(super) const URLS: [&str; 3] = ["source-1", "source-2", "source-3"];

/// How many of them `--follow` names.
pub(super) const ENDPOINTS: usize = 2;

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

/// The cluster that the standby replicates from.
#[derive(Default)]
pub(super) struct Source {
    states: States,
    leases: BTreeMap<LeaseId, i64>,
    compacted: Revision,
    /// The IDs of the alarms that replicators have raised to block writes.
    fences: BTreeSet<u64>,
    pub(super) members: [MemberState; 3],
    /// The calls that are on their way, and the number of all so far.
    pub(super) alarm_calls: Vec<AlarmCall>,
    pub(super) alarm_count: u64,
    /// The replicators' clock.
    pub(super) now: Duration,
    /// The standby's leases at takeover, once a replicator knows that it succeeded.
    pub(super) taken_over: Option<BTreeSet<LeaseId>>,
}

impl Source {
    /// Executes a client request, unless it is rejected. Never compacts above `imported`, since the
    /// standby would then have to copy the source again.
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

    pub(super) fn is_serving(&self) -> bool {
        self.fences.is_empty()
    }

    fn has_quorum(&self) -> bool {
        self.members.iter().filter(|it| **it == MemberState::Cut).count() <= 1
    }

    /// Whether the standby gets linearizable responses from this member.
    pub(super) fn serves_at(&self, member: usize) -> bool {
        self.members[member] == MemberState::Up && self.has_quorum()
    }

    /// Whether some member serves, and an endpoint of `--follow` can tell its URL.
    pub(super) fn can_be_found(&self) -> bool {
        (0..URLS.len()).any(|member| self.serves_at(member))
            && self.members[..ENDPOINTS].iter().any(|it| *it != MemberState::Silent)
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
        let header =
            Some(pb::ResponseHeader { revision: self.states.latest().0, ..<_>::default() });
        Ok(match method {
            Method::Range => {
                let at = pb::RangeRequest::decode(request).expect("a range").revision;
                if (1..self.compacted.0).contains(&at) {
                    return Err("etcdserver: mvcc: required revision has been compacted");
                }
                pb::RangeResponse { header, ..<_>::default() }.encode_to_vec()
            }
            Method::LeaseLeases => {
                let leases = self.leases.keys().map(|id| pb::LeaseStatus { id: id.0 }).collect();
                pb::LeaseLeasesResponse { header, leases }.encode_to_vec()
            }
            Method::LeaseTimeToLive => {
                let id = pb::LeaseTimeToLiveRequest::decode(request).expect("a lease").id;
                let ttl = self.leases.get(&LeaseId(id)).copied().unwrap_or(-1);
                pb::LeaseTimeToLiveResponse { ttl, granted_ttl: ttl, ..<_>::default() }
                    .encode_to_vec()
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
                let auth_revision = Store::default().revision();
                pb::AuthStatusResponse { header, enabled: false, auth_revision }.encode_to_vec()
            }
            Method::MemberList => {
                let member =
                    |url: &str| pb::Member { client_ur_ls: vec![url.to_owned()], ..<_>::default() };
                pb::MemberListResponse { header, members: URLS.map(member).into() }.encode_to_vec()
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

    /// Checks that a promoted standby has all the source's leases and revisions. It may have an
    /// extra lease, granted late after an abandoned attempt, which has no keys and will expire.
    pub(super) fn check(&self, here: &States) -> Result<(), Violation> {
        let leases: BTreeSet<LeaseId> = self.leases.keys().copied().collect();
        if let Some(taken) = self.taken_over.as_ref().filter(|taken| !leases.is_subset(taken)) {
            let text = format!("the source has the leases {leases:?}, not {taken:?}");
            return Err(Violation::new(text));
        }
        for (at, writes) in &self.states.writes {
            if here.writes.get(at) != Some(writes) {
                let here = here.writes.get(at);
                let text = format!("the source has written {writes:?} at {at}, and not {here:?}");
                return Err(Violation::new(text));
            }
        }
        Ok(())
    }
}
