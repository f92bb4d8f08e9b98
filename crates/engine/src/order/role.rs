//! A member's role, and the requests to change it (R7).
//!
//! Cores request a role during their turns. They read the role to switch to only while all cores
//! wait for each other. No request can arrive then, so they all read the same role. Each request
//! names a term, and a request with a later term supersedes it, so no request has to be withdrawn
//! or reset.

use std::sync::atomic::{AtomicU64, Ordering::SeqCst};

use cored_store::types::LaneId;
use parking_lot::Mutex;

use crate::lane::Cut;

/// What all cores of a member do with committed entries.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Role {
    /// The cores apply the entries in order, as far as the leader allows (R8). This is the initial
    /// role.
    Following,
    /// The member leads the epoch with this number. It applies each write when it evaluates it, so
    /// nothing is left to apply when the entry commits.
    Leading(u64),
}

/// The latest request to lead and the latest request to follow. Both fields are Raft terms, and
/// only increase.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct RoleRequests {
    /// The latest epoch that the member was ready to lead.
    ready: u64,
    /// The latest term in which the member lost the leadership of a lane.
    lost: u64,
}

impl RoleRequests {
    /// The resulting role. A lost lane overrides the request to lead in its term.
    pub fn role(self) -> Role {
        if self.ready > self.lost { Role::Leading(self.ready) } else { Role::Following }
    }
}

/// What a member's cores share to change their role.
#[derive(Debug)]
pub struct RoleChanges {
    ready: AtomicU64,
    lost: AtomicU64,
    /// Each lane's cut at the time when this member stepped down as leader. As a follower, it
    /// resumes applying entries after these cuts.
    cuts: Mutex<Vec<Cut>>,
}

impl RoleChanges {
    pub fn new(lanes: u16) -> RoleChanges {
        let cuts = Mutex::new(vec![Cut::default(); usize::from(lanes)]);
        RoleChanges { ready: AtomicU64::new(0), lost: AtomicU64::new(0), cuts }
    }

    pub fn request_lead(&self, epoch: u64) {
        self.ready.fetch_max(epoch, SeqCst);
    }

    /// Requests a step-down, because a lane that was won in `term` is lost.
    pub fn request_follow(&self, term: u64) {
        self.lost.fetch_max(term, SeqCst);
    }

    pub fn requests(&self) -> RoleRequests {
        RoleRequests { ready: self.ready.load(SeqCst), lost: self.lost.load(SeqCst) }
    }

    pub fn set_cut(&self, lane: LaneId, cut: Cut) {
        self.cuts.lock()[usize::from(lane.0)] = cut;
    }

    pub fn cuts(&self) -> Vec<Cut> {
        self.cuts.lock().clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lost_lane_overrides_the_request_to_lead_in_either_order() {
        let roles = RoleChanges::new(1);
        roles.request_lead(2);
        assert_eq!(roles.requests().role(), Role::Leading(2));
        roles.request_follow(2);
        assert_eq!(roles.requests().role(), Role::Following);
        roles.request_follow(3);
        roles.request_lead(3);
        assert_eq!(roles.requests().role(), Role::Following);
        roles.request_lead(4);
        assert_eq!(roles.requests().role(), Role::Leading(4));
    }
}
