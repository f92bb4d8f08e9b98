//! Logs leader changes and elections for operators, including why a leader was lost.

use crate::engine::{Core, Effects, LogEvent};

/// The state that was last logged.
#[derive(Default)]
pub struct LeaderEvents {
    leader: Option<u64>,
    term: u64,
    /// Whether this member has campaigned since there was last a leader.
    campaigning: bool,
    why_lost: Option<&'static str>,
}

impl LeaderEvents {
    /// Logs what has changed in lane 0 since the last call.
    pub fn proceed(&mut self, core: &mut Core, fx: &mut Effects) {
        let group = &core.lanes[0].group;
        let (leader, term, campaigning) = (group.leader(), group.term(), group.campaign_term());
        let known = core.take_step_down_reason();
        if leader != self.leader || (leader.is_some() && term != self.term) {
            if let Some(lost) = self.leader {
                let reason = known.unwrap_or(match (lost == core.members.id, term > self.term) {
                    (true, false) => "it has not heard from a majority for an election timeout",
                    (false, false) => "it has sent nothing for an election timeout",
                    (false, true) if campaigning.is_some() => {
                        "it has asked this member to take over"
                    }
                    (_, true) => "another member has started an election",
                });
                fx.log_events.push(LogEvent::LeaderLost { leader: core.named(lost), reason });
                self.why_lost = Some(reason);
            }
            if let Some(leader) = leader {
                fx.log_events.push(LogEvent::Leads { leader: core.named(leader), term });
            }
            (self.leader, self.term, self.campaigning) = (leader, term, false);
        }
        if let Some(term) = campaigning.filter(|_| !self.campaigning) {
            self.campaigning = true;
            fx.log_events.push(LogEvent::Election { term, why_lost: self.why_lost });
        }
    }
}
