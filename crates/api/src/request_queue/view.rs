//! What a core's calls know about its engine.

use std::sync::Arc;
use std::time::Instant;

use cored_engine::Engine;
use cored_engine::route::RangeMap;
use cored_store::auth::Store;
use cored_store::format_version::ClusterVersion;
use cored_store::standby::{Progress, SourceRecord};
use cored_store::tenants::Tenants;

/// The engine's state at the end of its latest turn. No call runs during a turn, so one that has a
/// reply sees at least the state from which that reply was made.
#[derive(Clone, Debug, Default)]
pub struct EngineView {
    /// Users and roles, or `None` until the engine [knows them](Engine::auth). No call is admitted
    /// before that, so a member of a standby also has `None` if it has no source to proxy calls to.
    pub auth: Option<Arc<Store>>,
    pub tenants: Arc<Tenants>,
    /// Which lane owns which keys.
    pub map: Arc<RangeMap>,
    pub version: ClusterVersion,
    /// This member's directory ID, which never changes.
    pub directory_id: u64,
    /// The cluster's incarnation ID, or 0 while it is unknown.
    pub incarnation: u64,
    /// The Raft term of lane 0.
    pub term: u64,
    /// The latest epoch that this core has applied, and the revision at which it began.
    pub epoch: u64,
    pub epoch_revision: i64,
    /// 0 if no leader is known.
    pub leader_id: u64,
    /// See [`Leader::is_behind`](cored_engine::order::Leader::is_behind).
    pub is_behind: bool,
    /// Whether this cluster is a standby, which proxies calls to its source.
    pub follows: bool,
    /// When this core last saw that.
    pub followed_ms: Option<u64>,
    /// Whether this member was started with `--follow`, which never changes.
    pub has_source: bool,
    pub source_record: Arc<SourceRecord>,
    /// Whether another cluster has stopped this one's writes, in order to take over.
    pub is_fenced: bool,
    /// Whether this member has no vote until it has caught up.
    pub is_joining: bool,
    /// Whether the cluster has had another member since this one started.
    pub has_peers: bool,
    /// Monotonic time in milliseconds. May be up to 100 ms stale.
    pub now_ms: u64,
    /// When the turn finished, and its replies became ready.
    pub turn_ended: Option<Instant>,
}

impl EngineView {
    /// Whether the auth store is known, and has no users.
    pub(crate) fn has_no_users(&self) -> bool {
        self.auth.as_ref().is_some_and(|auth| auth.users().next().is_none())
    }

    /// Whether this cluster is a standby whose takeover has begun, and has neither succeeded nor failed.
    pub(crate) fn is_taking_over(&self) -> bool {
        self.follows && matches!(self.source_record.progress, Progress::TakingOver)
    }

    /// The term for the header of a response that was read at `revision`, which is 0 if it has none.
    /// Clients recognize a stale member by its term, so that rises with the data, not with an election.
    pub(crate) fn term_at(&self, revision: i64) -> u64 {
        let is_earlier = (1..self.epoch_revision).contains(&revision);
        self.epoch - u64::from(is_earlier && self.epoch > 1)
    }

    /// Updates the fields that come from the engine itself.
    pub fn copy_from(&mut self, engine: &Engine) {
        self.follows = engine.is_standby();
        if self.follows {
            self.followed_ms = Some(self.now_ms);
        }
        let auth = if self.follows && !self.has_source { None } else { engine.auth() };
        match (&mut self.auth, auth) {
            (Some(own), Some(current)) if Arc::ptr_eq(own, current) => {}
            (own, current) => *own = current.cloned(),
        }
        share(&mut self.tenants, engine.tenants());
        share(&mut self.source_record, &engine.control().standby.source);
        if self.map.version() != engine.control().map.version() {
            self.map = Arc::new(engine.control().map.clone());
        }
        self.version = engine.version();
        // Until the log is replayed, a founder may not know that it has peers.
        if self.auth.is_some() {
            self.incarnation = engine.membership().incarnation_at(self.directory_id);
        }
        self.term = engine.term();
        self.epoch = engine.control().epoch.number;
        self.epoch_revision = engine.control().epoch.resume.revision.0;
        self.leader_id = engine.leader_id();
        self.is_behind = engine.order().leader().is_behind();
        self.is_fenced = engine.control().alarms.is_fenced();
        self.is_joining = engine.is_joining();
    }
}

/// Avoids the clone if it can, because other cores use the same reference count.
fn share<T>(own: &mut Arc<T>, current: &Arc<T>) {
    if !Arc::ptr_eq(own, current) {
        own.clone_from(current);
    }
}
