//! Some small requests cost the engine much time or memory, which no reservation describes. A core
//! has only a few of each kind in flight. The others wait here, where a canceled call leaves nothing
//! behind, and not in the engine, where it would keep its place.

use std::cell::RefCell;
use std::collections::HashMap;
use std::sync::{Arc, Weak};

use cored_engine::request::Request;

use crate::shares::{self, Semaphore, Ticket};

/// Maximum requests of each kind that a core has in flight.
const IN_FLIGHT_MAX: usize = 2;

/// A request that names a lease carries a copy of its caller's forbidden ranges. Copies up to this size
/// are bounded only by the limit on requests in flight.
const FORBIDDEN_BYTES_UNCOUNTED: usize = 2 << 10;

/// The budgets for larger copies.
const FORBIDDEN_BYTES_PER_USER: usize = 1 << 20;
const FORBIDDEN_BYTES_PER_CORE: usize = 4 << 20;

pub(crate) struct CostlyRequests {
    /// Each reads the whole store.
    digests: Arc<Semaphore>,
    /// Each copies the IDs of all leases.
    lease_lists: Arc<Semaphore>,
    /// Each logs a whole user or role.
    auth_changes: Arc<Semaphore>,
    /// Bytes.
    forbidden: Arc<Semaphore>,
    forbidden_by_user: RefCell<HashMap<Arc<str>, Weak<Semaphore>>>,
}

impl Default for CostlyRequests {
    fn default() -> CostlyRequests {
        let limit = || Arc::new(Semaphore::new(IN_FLIGHT_MAX));
        CostlyRequests {
            digests: limit(),
            lease_lists: limit(),
            auth_changes: limit(),
            forbidden: Arc::new(Semaphore::new(FORBIDDEN_BYTES_PER_CORE)),
            forbidden_by_user: RefCell::default(),
        }
    }
}

impl CostlyRequests {
    /// Waits until `request` may be submitted. Returns `None` if it is not costly.
    pub(crate) async fn enter(&self, request: &Request) -> Ticket {
        let limit = match request {
            Request::Hash | Request::HashKv { .. } => &self.digests,
            Request::LeaseLeases => &self.lease_lists,
            Request::Auth { .. } => &self.auth_changes,
            _ => return None,
        };
        Arc::clone(limit).acquire_owned().await.ok()
    }

    /// Waits until `user` may copy `bytes` of forbidden ranges. Returns its part of its own budget and
    /// of the core's. Because it waits for its own first, others never wait behind its backlog.
    pub(crate) async fn enter_forbidden(&self, user: &Arc<str>, bytes: usize) -> (Ticket, Ticket) {
        if bytes <= FORBIDDEN_BYTES_UNCOUNTED {
            return (None, None);
        }
        let bytes = bytes.min(FORBIDDEN_BYTES_PER_USER) as u32;
        let of_user = self.budget_of(user).acquire_many_owned(bytes).await.ok();
        let of_core = Arc::clone(&self.forbidden).acquire_many_owned(bytes).await.ok();
        (of_user, of_core)
    }

    fn budget_of(&self, user: &Arc<str>) -> Arc<Semaphore> {
        let mut all = self.forbidden_by_user.borrow_mut();
        if let Some(budget) = all.get(user).and_then(Weak::upgrade) {
            return budget;
        }
        let budget = Arc::new(Semaphore::new(FORBIDDEN_BYTES_PER_USER));
        let is_live = |it: &Weak<Semaphore>| it.strong_count() > 0;
        shares::insert(&mut all, Arc::clone(user), Arc::downgrade(&budget), is_live);
        budget
    }
}
