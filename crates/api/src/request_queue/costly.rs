//! Some small requests cost the engine much time or memory, which no reservation describes. A core
//! has only a few of each kind in flight. The others wait here, where a canceled call leaves nothing
//! behind, and not in the engine, where it would keep its place.

use std::sync::Arc;

use cored_engine::request::Request;

use crate::shares::{Semaphore, Ticket};

/// Of each kind, per core.
const IN_FLIGHT_MAX: usize = 2;

pub(super) struct CostlyRequests {
    /// Each reads the whole store.
    digests: Arc<Semaphore>,
    /// Each copies the IDs of all leases.
    lease_lists: Arc<Semaphore>,
    /// Each logs a whole user or role.
    auth_changes: Arc<Semaphore>,
}

impl Default for CostlyRequests {
    fn default() -> CostlyRequests {
        let limit = || Arc::new(Semaphore::new(IN_FLIGHT_MAX));
        CostlyRequests { digests: limit(), lease_lists: limit(), auth_changes: limit() }
    }
}

impl CostlyRequests {
    /// Waits until `request` may be submitted. Returns `None` if it is not costly.
    pub(super) async fn enter(&self, request: &Request) -> Ticket {
        let limit = match request {
            Request::Hash | Request::HashKv { .. } => &self.digests,
            Request::LeaseLeases => &self.lease_lists,
            Request::Auth { .. } => &self.auth_changes,
            _ => return None,
        };
        Arc::clone(limit).acquire_owned().await.ok()
    }
}
