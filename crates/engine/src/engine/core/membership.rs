//! This core's view of the cluster membership.

use std::collections::BTreeSet;
use std::sync::Arc;

use cored_store::redo::Configuration;

use crate::lane::Voters;

/// The latest committed configuration (a version of the membership), and this member's place in it.
pub struct Membership {
    /// This member's Raft ID.
    pub id: u64,
    pub configuration: Arc<Configuration>,
    /// The IDs of the voters and of the learners in `configuration`.
    pub voters: Voters,
    /// Whether this member is the only voter, and there are no learners.
    pub is_alone: bool,
}

impl Membership {
    pub fn new(id: u64, configuration: Arc<Configuration>) -> Membership {
        let voters = Voters::from(&*configuration);
        let is_alone = voters == Voters::single(id);
        Membership { id, configuration, voters, is_alone }
    }

    /// The other voters and learners. The iterator does not borrow the membership.
    pub fn others(&self) -> impl Iterator<Item = u64> + use<> {
        let all = self.voters.voters.iter().chain(&self.voters.learners).copied();
        let all: Vec<u64> = all.filter(|member| *member != self.id).collect();
        all.into_iter()
    }

    pub fn is_voter(&self, member: u64) -> bool {
        self.voters.voters.contains(&member)
    }

    pub fn has_vote(&self) -> bool {
        self.is_voter(self.id)
    }

    pub fn has_quorum_without(&self, absent: &BTreeSet<u64>) -> bool {
        let present = self.voters.voters.iter().filter(|voter| !absent.contains(voter));
        present.count() >= self.quorum()
    }

    pub fn quorum(&self) -> usize {
        self.voters.voters.len() / 2 + 1
    }
}
