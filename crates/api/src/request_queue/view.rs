//! What a core's calls know about its engine.

use std::sync::Arc;
use std::time::Instant;

use cored_engine::Engine;
use cored_store::auth::Store;
use cored_store::format_version::ClusterVersion;
use cored_store::standby::SourceRecord;
use cored_store::tenants::Tenants;

/// The engine's state at the end of its latest turn. No call runs during a turn, so one that has a
/// reply sees at least the state from which that reply was made.
#[derive(Clone, Debug, Default)]
pub struct EngineView {
    /// Users and roles.
    pub auth: Arc<Store>,
    pub tenants: Arc<Tenants>,
    pub version: ClusterVersion,
    /// The Raft term of lane 0.
    pub term: u64,
    /// Whether this cluster is a standby, which proxies calls to its source.
    pub follows: bool,
    pub source_record: Arc<SourceRecord>,
    /// Whether another cluster has stopped this one's writes, in order to take over.
    pub is_fenced: bool,
    /// Whether the cluster has had another member since this one started.
    pub has_peers: bool,
    /// Monotonic time in milliseconds. May be up to 100 ms stale.
    pub now_ms: u64,
    /// When the turn finished, and its replies became ready.
    pub turn_ended: Option<Instant>,
}

impl EngineView {
    /// Updates the fields that come from the engine itself.
    pub fn copy_from(&mut self, engine: &Engine) {
        share(&mut self.auth, engine.auth());
        share(&mut self.tenants, engine.tenants());
        share(&mut self.source_record, &engine.control().source);
        self.version = engine.version();
        self.term = engine.term();
        self.follows = engine.follows();
        self.is_fenced = engine.control().alarms.is_fenced();
    }
}

/// Avoids the clone if it can, because other cores use the same reference count.
fn share<T>(own: &mut Arc<T>, current: &Arc<T>) {
    if !Arc::ptr_eq(own, current) {
        own.clone_from(current);
    }
}
