//! One core's view of the member's role. All cores change the role together, between two turns (R7).

use crate::order::{Role, RoleRequests};

/// Invariants:
/// - The role changes only in [`RoleState::finish_change`].
/// - A change that has begun is never canceled.
/// - A leader's next role is following, so that it rolls back before it leads another epoch.
#[derive(Default)]
pub struct RoleState {
    /// The requests that the last role change carried out. They determine the role.
    requests: RoleRequests,
    /// Whether this core has seen a newer request, so that this turn is its last in the role.
    is_changing: bool,
    /// Why this member just stepped down or stopped following its leader, until that is logged.
    pub step_down_reason: Option<&'static str>,
}

impl RoleState {
    pub fn current(&self) -> Role {
        self.requests.role()
    }

    /// Whether `latest` has a request that no role change has carried out yet.
    pub fn is_outdated(&self, latest: RoleRequests) -> bool {
        latest != self.requests
    }

    pub fn is_changing(&self) -> bool {
        self.is_changing
    }

    pub fn begin_change(&mut self) {
        self.is_changing = true;
    }

    pub fn finish_change(&mut self, requests: RoleRequests) {
        debug_assert!(
            self.current() == Role::Following || requests.role() == Role::Following,
            "a leader's only next role is following"
        );
        self.requests = requests;
        self.is_changing = false;
    }
}
