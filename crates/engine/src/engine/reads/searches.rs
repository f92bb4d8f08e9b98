//! Checks on the coordinator that leases have no key that the caller may not access. Every renewal
//! by a user with restricted permissions needs such a search, so a search must not wait for
//! anything that a client can hold. It takes no latch, and does not queue with the
//! [operations over all shards](super::all_shards).
//!
//! A search asks all cores, and each looks at all leased keys of its shards. Only a range move can
//! hide a key from it:
//!
//! ```text
//! new owner   has no forbidden key, and says so
//! old owner   pauses the search, because its turn is over
//! old owner   hands a range with a forbidden key over
//! old owner   has no forbidden key, and says so
//! ```
//!
//! A search that finds nothing therefore counts only if no move has taken effect since it began.
//! Otherwise it begins again once the keys have arrived. That hand-over takes a few messages between
//! cores, and needs neither a latch nor a quorum (R10). A move never waits for a search.

use std::collections::BTreeMap;
use std::sync::Arc;

use cored_store::auth::ForbiddenKeys;
use cored_store::probe::probe;
use cored_store::types::LeaseId;

use crate::engine::message::reads::{LeasedSearch, Message, ShardsQuery};
use crate::engine::{core::Core, message::Origin, turn::Effects};

pub struct SearchRequest {
    pub search: Arc<LeasedSearch>,
    pub origin: Origin,
    /// Whether the leases are renewed if they have no forbidden key.
    pub renews: bool,
}

impl SearchRequest {
    /// Only checks the keys of `leases`, or of all leases if it is `None`.
    pub fn check(
        origin: Origin,
        leases: Option<Vec<LeaseId>>,
        forbidden: Arc<ForbiddenKeys>,
    ) -> SearchRequest {
        SearchRequest {
            search: Arc::new(LeasedSearch { leases, forbidden }),
            origin,
            renews: false,
        }
    }

    pub fn renewal(
        origin: Origin,
        leases: Vec<LeaseId>,
        forbidden: Arc<ForbiddenKeys>,
    ) -> SearchRequest {
        SearchRequest { renews: true, ..SearchRequest::check(origin, Some(leases), forbidden) }
    }
}

/// The result of a search, once all cores have replied.
pub enum SearchOutcome {
    Forbidden,
    Permitted,
    /// A range has moved meanwhile, so the search must begin again.
    Overtaken,
}

/// The leader's searches. The limit on the requests in flight bounds their number.
#[derive(Default)]
pub struct LeaseSearches {
    /// By operation ID.
    running: BTreeMap<u64, RunningSearch>,
    /// The searches that begin when the keys of the latest move have arrived.
    pub waiting: Vec<SearchRequest>,
}

struct RunningSearch {
    request: SearchRequest,
    /// The version of the range map when the search began.
    map_version: u64,
    /// The number of cores that have not replied yet.
    missing: u16,
    has_found: bool,
}

impl LeaseSearches {
    /// Sends a search to all cores. No keys may be on their way to another shard.
    pub fn begin(&mut self, core: &mut Core, request: SearchRequest, fx: &mut Effects) {
        let op = core.new_operation();
        let query = ShardsQuery::Search(Arc::clone(&request.search));
        let map_version = core.control.map.version();
        let missing = core.core_count;
        self.running.insert(op, RunningSearch { request, map_version, missing, has_found: false });
        core.send_to_all(|| Message::QueryAll { op, query: query.clone() }, fx);
    }

    /// Records one core's reply, and returns the search after the last one. Ignores the replies to
    /// a search of an earlier epoch.
    pub fn receive(
        &mut self,
        core: &Core,
        op: u64,
        has_found: bool,
    ) -> Option<(SearchRequest, SearchOutcome)> {
        let running = self.running.get_mut(&op)?;
        running.has_found |= has_found;
        running.missing -= 1;
        if running.missing > 0 {
            return None;
        }
        let ended = self.running.remove(&op).expect("it was just seen");
        let outcome = if ended.has_found {
            SearchOutcome::Forbidden
        } else if ended.map_version == core.control.map.version() {
            SearchOutcome::Permitted
        } else {
            probe("a move overtakes a search of leases");
            SearchOutcome::Overtaken
        };
        Some((ended.request, outcome))
    }
}
