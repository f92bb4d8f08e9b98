//! Tells operators who leads, who stands for election, and why a leader was lost.

use crate::engine::{Core, Effects, Note};

/// What was noted last.
#[derive(Default)]
pub struct LeaderNotes {
    leader: Option<u64>,
    /// The term of `leader`.
    term: u64,
    /// Whether this member has stood for election since there was a leader.
    stands: bool,
    /// Why the last leader no longer leads.
    why_lost: Option<&'static str>,
}

impl LeaderNotes {
    /// Notes what has changed in lane 0 since the last call.
    pub fn proceed(&mut self, core: &mut Core, fx: &mut Effects) {
        let group = &core.lanes[0].group;
        let (leader, term, stands) = (group.leader(), group.term(), group.stands_for());
        let known = core.take_why_lead_ends();
        if leader != self.leader || (leader.is_some() && term != self.term) {
            if let Some(lost) = self.leader {
                let reason = known.unwrap_or(match (lost == core.members.id, term > self.term) {
                    (true, false) => "no majority has answered it for an election timeout",
                    (false, false) => "it has sent nothing for an election timeout",
                    (false, true) if stands.is_some() => "it has asked this member to take over",
                    (_, true) => "another member stands for election",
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
