//! Checks a core's internal state (users, compaction, membership) after each turn. Clients would
//! notice a violation only after several rare failures in a row, so it is checked directly.

use cored_engine::PeerMessage;

use super::{CoreIndex, World};
use crate::checker::Violation;

impl World {
    /// Records that a member has reported this membership version as committed.
    pub(super) fn record_committed_membership(&mut self, version: u64) {
        let first_cores = self.members.iter().filter_map(|member| member.cores.first());
        let term = first_cores.map(|core| core.engine.term()).max().unwrap_or(0);
        let latest = self.lists.entry(term).or_default();
        *latest = version.max(*latest);
    }

    /// Called after each turn of a core, before its effects are carried out.
    pub(super) fn check_knowledge(&mut self, (member, core): CoreIndex) -> Result<(), Violation> {
        if self.plan.malformed {
            return Ok(());
        }
        let core = &self.members[member].cores[core];
        // A standby takes its users, and their revision, from the source.
        if core.is_open && !self.plan.follows {
            self.restarts.served(member, &core.engine)?;
        }
        // A control record takes effect only once the watermark reaches its stamp (R13), so the
        // compaction revision can never be above the watermark.
        let (compacted, watermark) = (core.engine.compacted(), core.engine.order().watermark());
        if compacted > watermark {
            let text = format!("has compacted below {compacted}, and its watermark is {watermark}");
            return Err(Violation::new(format!("member {} {text}", member + 1)));
        }
        let known = core.engine.membership_version();
        for (_, message) in &core.fx.peers {
            // A new leader must know the latest committed membership before it takes over a lane.
            // Otherwise the quorum that it fetches entries from could miss committed ones (R5).
            if let PeerMessage::FetchEntries { term, .. } = message
                && let Some((_, newer)) = self.lists.range(..term).find(|(_, it)| **it > known)
            {
                let text =
                    format!("takes a lane with membership {known}, but {newer} is committed");
                return Err(Violation::new(format!("member {} {text}", member + 1)));
            }
        }
        Ok(())
    }
}
