//! The coordinator's side of starting an epoch. The parent module lists the steps and defines P, W
//! and barriers.

use cored_store::probe::probe;
use cored_store::redo::{self, Control, Epoch};
use cored_store::types::LaneId;

use crate::engine::members::MemberChanges;
use crate::engine::message::epoch::Message;
use crate::engine::transfer::tie_breaker;
use crate::engine::{core::Core, turn::Effects};
use crate::replay::Merge;

#[derive(Default)]
pub struct EpochStart {
    /// The term in which this member leads lane 0, and since when.
    term: u64,
    since_ms: u64,
    /// Whether all cores have been instructed to take their lanes.
    takes: bool,
    /// For each lane, the index of the term's first entry, once committed.
    opened: Vec<Option<u64>>,
    is_logged: bool,
}

impl EpochStart {
    /// Runs the next step if this member leads lane 0. A single member elects itself first. `merge`
    /// holds the entries that this core has received.
    pub fn proceed(
        &mut self,
        core: &mut Core,
        merge: &Merge,
        members: &MemberChanges,
        fx: &mut Effects,
    ) {
        let is_stopping = core.is_stopping();
        let group = &mut core.lanes[0].group;
        if core.members.is_alone && !group.is_leader() && !is_stopping {
            group.campaign();
        }
        if !group.is_leader() {
            return;
        }
        if is_stopping && !core.members.is_alone {
            probe("a stopping member wins lane 0");
            // This member is shutting down, but received lane 0 from another stopping member.
            return core.step_down_as_leader(None, "it is stopping", fx);
        }
        let term = group.term();
        if self.term != term {
            let opened = vec![None; usize::from(core.lane_count)];
            *self = EpochStart { term, since_ms: core.now_ms(), opened, ..EpochStart::default() };
            core.lanes[0].election.won = Some(term);
        }
        if core.now_ms() >= self.since_ms + core.timeouts.epoch_start_ms && !self.is_logged {
            // Another voter may have entries that this member cannot fetch, so let it try.
            self.since_ms = core.now_ms();
            let group = &core.lanes[0].group;
            let others = group.followers().filter(|(member, _)| core.members.is_voter(*member));
            let next =
                others.max_by_key(|(member, matched)| (*matched, tie_breaker(*member, term)));
            if let Some((member, _)) = next {
                probe("a new leader cannot take all lanes");
                let reason = "it could not take over all logs in time";
                return core.step_down_as_leader(Some(member), reason, fx);
            }
        }
        // Wait for lane 0's barrier to commit. Until then, this member may not know the latest
        // membership, which the other lanes' elections need (R5).
        if self.opened[0].is_some() && !self.takes {
            self.takes = true;
            core.send_to_all(|| Message::Take { term }, fx);
        }
        self.log_record(core, merge, members);
    }

    pub fn opened(&mut self, lane: LaneId, term: u64, index: u64) {
        if self.term == term {
            self.opened[usize::from(lane.0)] = Some(index);
        }
    }

    /// Computes P and logs the epoch record, once all lanes have committed their barriers and this
    /// core has received all entries up to them.
    fn log_record(&mut self, core: &mut Core, merge: &Merge, members: &MemberChanges) {
        let Some(barriers) = self.opened.iter().copied().collect::<Option<Vec<u64>>>() else {
            return;
        };
        if self.is_logged || !merge.has_received(&barriers) {
            return;
        }
        self.is_logged = true;
        // Commit the quorum's directory IDs before serving the first client.
        let mut list = (*core.members.configuration).clone();
        if members.add_directory_ids(core, &mut list) {
            list.version += 1;
            core.log_members(list);
        }
        let (resume, release) = (merge.drained().at(), core.release());
        let epoch = Control::Epoch(Epoch { number: self.term, resume, barriers });
        redo::encode_control(
            core.lanes[0].proposals.batch(),
            resume.next_control(),
            &epoch,
            release,
        );
    }

    /// Requests the leader's role, once all cores have applied the epoch record.
    pub fn release(&self, core: &mut Core, fx: &mut Effects) {
        if self.is_logged && core.control.epoch.number == self.term {
            core.order.roles().request_lead(self.term);
            core.check_role(fx);
        }
    }
}
