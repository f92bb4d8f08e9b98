//! One core's view of the member's role. All cores change the role together, between two turns
//! (R7).

use crate::order::{Role, RoleRequests};

/// Invariants:
/// - The role changes only in [`RoleState::finish_change`].
/// - A change that has begun is never canceled.
/// - A leader always becomes a follower before it leads another epoch, so that it first rolls back
///   everything above the watermark.
#[derive(Default)]
pub struct RoleState {
    /// The member's requests to lead and to follow, as of the last role change. They determine the
    /// current role.
    requests: RoleRequests,
    /// Whether this core has seen a newer request, so that this turn is its last in the role.
    is_changing: bool,
    /// Why this member has just stepped down or stopped following its leader. Kept until the event
    /// is written to the operator's log.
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
