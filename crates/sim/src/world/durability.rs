//! Keeps each member's [model of its logs](crate::wal_model) up to date, and checks that whatever
//! leaves the member would survive a power loss at that moment.

use cored_engine::PeerMessage;
use cored_engine::lane::Cut;
use cored_engine::order::Role;
use cored_store::redo::Configuration;

use super::{CoreIndex, World};
use crate::member::Member;
use crate::statistics::Category;
use crate::trace::Brief;
use crate::violation::Violation;

impl World {
    /// Passes what a core's latest step has written, and has found durable, to the model.
    pub(super) fn update_wal_model(&mut self, (member, at): CoreIndex) -> Result<(), Violation> {
        let Member { cores, wal, .. } = &mut self.members[member];
        let core = &mut cores[at];
        if let Some(turn) = core.persisted.take() {
            for kind in wal.persist(at, turn, core.log.offset().segment) {
                self.triggers.observe(self.statistics.count(Category::Synced, &kind));
            }
        }
        if let Some((turn, records)) = core.written.take() {
            let kinds = wal.write(at, turn, records);
            for kind in kinds.map_err(|what| Violation::new(format!("{}: {what}", core.who)))? {
                self.triggers.observe(self.statistics.count(Category::Logged, kind));
            }
        }
        Ok(())
    }

    /// Called after each turn of a core, before its effects are carried out.
    pub(super) fn check_durability(&self, (member, at): CoreIndex) -> Result<(), Violation> {
        let Member { cores, wal, .. } = &self.members[member];
        let core = &cores[at];
        let wrong = |what: String| Err(Violation::new(format!("{} {what}", core.who)));
        for (to, message) in &core.fx.peers {
            let is_durable = match message {
                PeerMessage::Raft(lane, raft) => {
                    let mut peer =
                        self.members.iter().filter(|it| it.id == *to && it.has_started());
                    wal.backs(*lane, raft)
                        && peer.all(|peer| wal.agrees_with(&peer.wal, *lane, raft))
                }
                PeerMessage::Members(list) => self.may_send_membership(member, *to, list),
                _ => true,
            };
            if !is_durable {
                return wrong(format!("sends {}, which its log does not back", Brief(message)));
            }
        }
        // A quorum of another membership could commit what the others have overwritten (R14).
        let version = core.engine.membership().version;
        if core.engine.role() != Role::Following && version > wal.written_version() {
            return wrong(format!("leads with membership {version}, which it has not committed"));
        }
        Ok(())
    }

    /// A member exits when it learns of its removal, so the sender must never need its vote again.
    pub(super) fn may_send_membership(&self, from: usize, to: u64, list: &Configuration) -> bool {
        list.members.iter().any(|member| member.id == to)
            || self.members[from].wal.durable_version() >= list.version
    }

    /// Called when a core has started to recycle its log for a checkpoint with these `cuts`.
    pub(super) fn check_recycling(
        &self,
        (member, at): CoreIndex,
        cuts: &[Cut],
    ) -> Result<(), Violation> {
        let Member { cores, wal, .. } = &self.members[member];
        let who = cores[at].who;
        let oldest = cores[at].log.oldest_segment();
        let mut lanes = cuts.iter().enumerate().skip(at).step_by(cores.len());
        match lanes.find(|(lane, cut)| wal.needs_segment_below(*lane, **cut, oldest)) {
            Some((lane, _)) => {
                Err(Violation::new(format!("{who} recycles entries that lane {lane} needs")))
            }
            None => Ok(()),
        }
    }

    /// A member that has shut down must be able to serve alone what it served before (R15). One
    /// without peers elects itself instead.
    pub(super) fn check_shutdown(&self, member: usize) -> Result<(), Violation> {
        let Member { id, wal, stopped_at, .. } = &self.members[member];
        let has_peers = self.members[member].list().members.len() > 1;
        if !has_peers || !self.is_checked() {
            return Ok(());
        }
        match *stopped_at {
            Some(at) if !wal.proves(at, &self.invariants.history.cuts(at)?) => Err(Violation::new(
                format!("member {id} shuts down without logging the commit of {at}"),
            )),
            _ => Ok(()),
        }
    }
}
