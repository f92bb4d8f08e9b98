//! Logs leader changes and elections for operators, including why a leader was lost.

use crate::engine::{Core, Effects, Note};

/// The state that was last logged.
#[derive(Default)]
pub struct LeaderNotes {
    leader: Option<u64>,
    /// The term of `leader`.
    term: u64,
    /// Whether this member has campaigned since there was last a leader.
    stands: bool,
    /// Why the last leader was lost.
    why_lost: Option<&'static str>,
}

impl LeaderNotes {
    /// Logs what has changed in lane 0 since the last call.
    pub fn proceed(&mut self, core: &mut Core, fx: &mut Effects) {
        let group = &core.lanes[0].group;
        let (leader, term, stands) = (group.leader(), group.term(), group.stands_for());
        let known = core.take_why_lead_ends();
        if leader != self.leader || (leader.is_some() && term != self.term) {
            if let Some(lost) = self.leader {
                let reason = known.unwrap_or(match (lost == core.members.id, term > self.term) {
                    (true, false) => "it has not heard from a majority for an election timeout",
                    (false, false) => "it has sent nothing for an election timeout",
                    (false, true) if stands.is_some() => "it has asked this member to take over",
                    (_, true) => "another member has started an election",
                });
                fx.notes.push(Note::LeaderLost { leader: core.named(lost), reason });
                self.why_lost = Some(reason);
            }
            if let Some(leader) = leader {
                fx.notes.push(Note::Leads { leader: core.named(leader), term });
            }
            (self.leader, self.term, self.stands) = (leader, term, false);
        }
        if let Some(term) = stands.filter(|_| !self.stands) {
            self.stands = true;
            fx.notes.push(Note::Election { term, why_lost: self.why_lost });
        }
    }
}
